"""Advice on denied requests: the grant that allows one, also after the application's restart.

The rule it protects: no advice contains a name that the library has drawn at random.

A `Grant` holds the options of one `aegis acl add` command, which adds a single ACL or a preset, the
set of ACLs for a role.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.topic_roles import SCHEDULES_PREFIX
from aegis_cluster.errors import Forbidden
from aegis_cluster.limits import RULE_NAME_BYTES_MAX
from aegis_cluster.security.acl import implied
from aegis_cluster.security.acl.grants import Grant
from aegis_cluster.security.acl.model import ANY, CLUSTER_NAME, Kind, Operation, Permission

if TYPE_CHECKING:
    from aegis_cluster.security.acl.model import Rule

GIVES: Final = "An administrator gives it with"
_NAME: Final = r"([A-Za-z0-9_.+-]+)"
_PUBLISHER: Final = rf"cdc-(?:outbox|debezium)/{_NAME}/.*"
_READ = Operation.READ
_WRITE = Operation.WRITE
_CREATE = Operation.CREATE
_OF_PRESETS: Final = (
    ("processor", Kind.TRANSACTIONAL_ID, [_WRITE], rf"{_NAME}-/.*"),
    ("processor", Kind.TOPIC, [_WRITE, _CREATE], rf"{_NAME}\.__topology\.changelog(?:-\d+)?"),
    ("connector", Kind.GROUP, [_READ], rf"cdc/{_NAME}"),
    ("connector", Kind.GROUP, [_READ], _PUBLISHER),
    ("connector", Kind.TRANSACTIONAL_ID, [_WRITE], _PUBLISHER),
    ("backup", Kind.GROUP, [_READ], rf"{re.escape(implied.BACKUP_LEASES)}().*"),
)
"""The permissions that only one preset has. The capture group of a pattern is the value of the
preset's option.
"""
_RANDOM_ID: Final = re.compile(r"(.+[-/])[0-9a-f]{32}")


def grant_for(user: str, need: Permission, others: Collection[Permission] = ()) -> Grant | None:
    """Return the grant to advise; None if no command can name the resource.

    others: what else the user lacks.
    """
    operation, kind, name = need
    writes_id = (operation, kind) == (_WRITE, Kind.TRANSACTIONAL_ID)
    if need == implied.WRITE_ANY or (writes_id and implied.EVENTS.fullmatch(name)):
        operation = Operation.IDEMPOTENT_WRITE
        kind = Kind.CLUSTER
        name = CLUSTER_NAME
    if user == ANY or not _is_plain(kind, name):
        return None
    for option, of_kind, operations, pattern in _OF_PRESETS:
        if kind is of_kind and operation in operations and (found := re.fullmatch(pattern, name)):
            return Grant(user, option, found[1])
    if kind is Kind.TOPIC and operation is _WRITE and name.startswith(SCHEDULES_PREFIX):
        return Grant(user, "scheduler", "", (("topic", name.removeprefix(SCHEDULES_PREFIX)),))
    if writes_id and (found := implied.DEAD_LETTERS.fullmatch(name)):
        return Grant(user, "consumer", "", (("queue", found[2]), ("topic", found[1])))
    if kind is Kind.TRANSACTIONAL_ID and (found := _RANDOM_ID.fullmatch(name)):
        app = found[1].removesuffix("-")
        if (
            writes_id
            and Permission(_READ, Kind.GROUP, app) in others
            and _is_plain(Kind.TOPIC, app)
        ):
            return Grant(user, "processor", app)
        name = found[1] + ANY
    return Grant(user, "allow", str(operation), ((str(kind), name),))


def _is_plain(kind: Kind, name: str) -> bool:
    """A client chooses the name, which must not become a prefix, or end the quoted command."""
    pattern = _NAME if kind is Kind.TOPIC else r"[^*`…]+"
    is_whole = name.isprintable() and len(name.encode()) <= RULE_NAME_BYTES_MAX
    return is_whole and re.fullmatch(pattern, name) is not None


def forbidden(
    user: str, need: Permission, denying: Rule | None = None, *, is_named: bool = True
) -> Forbidden:
    """Return the error of a denied request. It is the same whether the resource exists or not.

    is_named: False if the caller has not named the resource, and may not learn its name.
    """
    what = str(need) if is_named else f"{need.operation} on this {need.kind}"
    what = "write on any topic" if need == implied.WRITE_ANY else what
    advice = "`aegis acl refusals` shows an administrator what to do."
    if is_named and denying is not None:
        command = Grant.of(denying).command("remove")
        advice = f"An ACL denies it, which an administrator removes with `{command}`."
    elif is_named and (grant := grant_for(user, need)):
        advice = gives(grant)
    return Forbidden(
        f"User {user!r} lacks the permission {what}. {advice}",
        user=user,
        operation=need.operation.value,
        kind=need.kind.value,
        name=need.name if is_named else "",
    )


def gives(grant: Grant) -> str:
    return f"{GIVES} `{grant.command()}`."
