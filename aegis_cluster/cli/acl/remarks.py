"""Warnings about a change of ACLs that may not do what the administrator expects."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator
from typing import TYPE_CHECKING, Final

from aegis_cluster.security.acl.grants import Grant, by_rule
from aegis_cluster.security.acl.model import (
    ANONYMOUS,
    ANY,
    Caller,
    Effect,
    Kind,
    Pattern,
    Permission,
    user_of,
)
from aegis_cluster.security.acl.rules import decide
from aegis_cluster.security.acl.sets import WORKER_IDS

if TYPE_CHECKING:
    from aegis_cluster.security.acl.grants import Removal
    from aegis_cluster.security.acl.model import Rule
    from aegis_cluster.security.acl.rules import RuleSet

NAMES_SHOWN: Final = 10


def on_user(user: str, credentials: set[str] | None) -> Iterator[str]:
    if credentials is None or user in (ANY, ANONYMOUS):
        return
    if "gateway" in credentials:
        yield f"No ACL or quota applies to the key of {user!r}, which is that of a node's gateways."
    elif credentials <= {"revoked"}:
        yield f"No user {user!r} has a key or a password yet. `aegis user list --all` shows all."


def on_other_rules(
    known: RuleSet, user: str, changed: Iterable[Rule], effect: Effect
) -> Iterator[str]:
    """Name the ACLs of this effect by which a change of allowing ones makes no difference."""
    deciding: dict[Rule, None] = {}
    for rule in changed:
        name = rule.name + "\ud800" * (rule.pattern is Pattern.PREFIXED)  # what no other rule names
        other = decide(
            known, Caller(user, rule.host), Permission(rule.operation, rule.kind, name)
        ).rule
        if rule.effect is Effect.ALLOW and other is not None and other.effect is effect:
            deciding[other] = None
    for other in deciding:
        yield f"Another ACL still {'allows' if effect is Effect.ALLOW else 'denies'} it: {other}."


def on_removal(planned: Removal, kept: Iterable[Rule]) -> Iterator[str]:
    for rule in kept:
        yield f"Kept for `{planned.needed[rule]}`: {rule}."
    for grant in sorted({planned.needed[rule] for rule in planned.needed.keys() & planned.gone}):
        yield f"The preset `{grant}` now lacks an ACL."


def on_prefixes(known: RuleSet, added: Collection[Grant], topics: Collection[str]) -> Iterator[str]:
    """Warn where the prefixes in a stream processor's preset also cover others' resources."""
    new = by_rule(added)
    principals = {rule.principal for rule in new}
    others = [r for r in known if r.principal not in principals and r.effect is Effect.ALLOW]
    names = {*topics, *(rule.written_name for rule in others if rule.kind is Kind.TOPIC)}
    for grant in {grant.value: grant for grant in added if grant.option == "processor"}.values():
        if covered := _foreign(grant.value, names):
            yield f"This also allows reading and writing {covered}, by the prefix {grant.value}.*"
        for wide in filter(known.__contains__, grant.former_rules()):
            yield (
                f"The transactional ids {wide.written_name} include those of other applications."
                f" Run `{Grant.of(wide).command('remove')}`."
            )
    names = {rule.written_name for rule in new if rule.kind is Kind.TOPIC}
    for rule in others:
        app = rule.name.removesuffix(WORKER_IDS)
        if (
            rule.kind is Kind.TRANSACTIONAL_ID
            and app != rule.name
            and (covered := _foreign(app, names))
        ):
            user = user_of(rule.principal)
            yield f"{user} can also read and write {covered}, by `--processor {app}`."


def _foreign(app: str, names: Iterable[str]) -> str:
    """List the names under an application's prefix that are not of its internal topics."""
    dots = f"-{app.count('.')}" if "." in app else ""
    suffixes = rf"\*|dead|progress|questions|[^.]+\.repartition|.+\.changelog{dots}"
    foreign = re.compile(rf"{re.escape(app)}\.(?!({suffixes})$)")
    found = sorted(filter(foreign.match, names))
    more = f" and {len(found) - NAMES_SHOWN} more" if len(found) > NAMES_SHOWN else ""
    return ", ".join(found[:NAMES_SHOWN]) + more
