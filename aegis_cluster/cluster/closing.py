"""The commands with which a cluster that has keys begins to enforce its ACLs, as pure functions.

Grants always come before the change of the mode, so a controller that fails halfway has locked
nobody out. All of these commands are known to release 0.7.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, Final

from aegis_cluster import versions
from aegis_cluster.cluster.acls import administrators_in
from aegis_cluster.cluster.metadata import ChangeGrants, ChangeRules, SetMode
from aegis_cluster.limits import RULES_AT_ONCE_MAX
from aegis_cluster.security.acl.grants import Grant, by_rule
from aegis_cluster.security.acl.model import (
    ANONYMOUS,
    ANY,
    EVERYBODY,
    Effect,
    Kind,
    Mode,
    Operation,
    principal_of,
)
from aegis_cluster.security.acl.rules import RuleSet
from aegis_cluster.security.acl.sets import admin

if TYPE_CHECKING:
    from aegis_cluster.cluster.metadata import Command
    from aegis_cluster.cluster.metadata_table import MetadataTable

FIRST_ADMINISTRATORS: Final = ("admin", "client")
"""The names of key pairs that administer a cluster whose ACLs name no administrator."""
_GRANTS_AT_ONCE: Final = RULES_AT_ONCE_MAX // len(admin())


def is_closed(release: int) -> bool:
    """Whether a cluster with keys must have ACLs at this release."""
    return versions.supports_feature(versions.CLOSED_CLUSTERS, release)


def on_start(
    table: MetadataTable, key_owners: Collection[str], *, has_secret: bool
) -> list[Command]:
    """Close a cluster that is new, was restored, or has just been given keys.

    key_owners: the users whose key files the controller accepts.
    """
    if not is_closed(table.release):
        return []
    rules = table.acls.rules
    is_off = table.acls.mode is Mode.OFF
    users: set[str] = set()
    if is_off:  # these had full access so far, unless somebody has chosen their rights already
        users = {user for user in _stored_users(table) if not rules.allows_something(user)}
    if not has_secret and not administrators_in(rules):
        users |= {*FIRST_ADMINISTRATORS} & {*key_owners}
    commands = _granting(table, (Grant(user, "admin") for user in sorted(users)))
    return [*commands, SetMode(Mode.ENFORCE)] if is_off else commands


def on_upgrade(
    table: MetadataTable, key_owners: Collection[str], open_listeners: Collection[str]
) -> list[Command]:
    """Close a cluster of release 0.7, whose clients all keep what they could do.

    open_listeners: the kinds of listeners that ask for no login; see `kinds_without_login`.
    """
    mode = table.acls.mode
    if mode is Mode.ENFORCE:
        # From now on, only ACLs that name the anonymous user admit it.
        shared = (
            r for r in table.acls.rules if (r.principal, r.effect) == (EVERYBODY, Effect.ALLOW)
        )
        copies = (Grant.of(rule)._replace(user=ANONYMOUS) for rule in shared)
        return _granting(table, copies) if {*open_listeners} - {"http_metrics"} else []
    grants = _for_anonymous(open_listeners)
    if mode is Mode.AUDIT:  # it refuses nobody, and its administrator is choosing the rights
        is_admitted = table.acls.rules.allows_something(ANONYMOUS)
        return [] if is_admitted else _granting(table, grants)
    grants += [Grant(user, "admin") for user in sorted({*key_owners, *_stored_users(table)})]
    # A denial holds from now on, as it was meant to, but none may leave the cluster unmanageable.
    rules = table.acls.rules
    locking = tuple(r for r in rules if (r.effect, r.kind) == (Effect.DENY, Kind.CLUSTER))
    after = RuleSet([*by_rule(grants), *locking])
    removals = [ChangeRules((), locking)] if locking and not administrators_in(after) else []
    return [*removals, *_granting(table, grants), SetMode(Mode.ENFORCE)]


def without_anonymous(table: MetadataTable) -> None:
    """Take all rights from clients without a login, in the table of a restored cluster."""
    principal = principal_of(ANONYMOUS)
    rules = table.acls.rules
    rules.change((), [r for r in rules if (r.principal, r.effect) == (principal, Effect.ALLOW)])
    table.grants = {grant: None for grant in table.grants if grant.user != ANONYMOUS}


def _for_anonymous(open_listeners: Collection[str]) -> list[Grant]:
    if "data" in open_listeners:
        return [Grant(ANONYMOUS, "admin")]
    grants = [Grant(ANONYMOUS, "monitor")] if open_listeners else []
    if "http" in open_listeners:
        grants.append(
            Grant(ANONYMOUS, Effect.ALLOW.value, Operation.ALL.value, ((Kind.SUBJECT.value, ANY),))
        )
    return grants


def _stored_users(table: MetadataTable) -> set[str]:
    issued = (user for key, user in table.issued_keys.items() if key not in table.revoked_keys)
    return {*table.users, *issued}


def _granting(table: MetadataTable, grants: Iterable[Grant]) -> list[Command]:
    wanted = list(grants)
    commands: list[Command] = []
    for at in range(0, len(wanted), _GRANTS_AT_ONCE):
        some = wanted[at : at + _GRANTS_AT_ONCE]
        if presets := tuple(g for g in some if g.is_preset and g not in table.grants):
            commands.append(ChangeGrants(presets, ()))
        if rules := tuple(rule for rule in by_rule(some) if rule not in table.acls.rules):
            commands.append(ChangeRules(rules, ()))
    return commands
