"""The controller's decisions about ACL rules, as pure functions."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, NamedTuple

from aegis_cluster.cluster.metadata import ChangeGrants, ChangeRules, SetMode
from aegis_cluster.errors import Refused
from aegis_cluster.limits import RULES_MAX
from aegis_cluster.security.acl.model import (
    ADMINISTER,
    ANONYMOUS,
    Caller,
    Effect,
    Kind,
    Mode,
    check_rule,
)
from aegis_cluster.security.acl.rules import RuleSet, decide

if TYPE_CHECKING:
    from aegis_cluster.cluster.metadata_table import MetadataTable
    from aegis_cluster.security.acl.grants import Grant
    from aegis_cluster.security.acl.model import Rule


class KeyUsers(NamedTuple):
    """Who can reach a cluster with keys.

    users: the owners of its clients' keys.
    host: an address from which a request has just come.
    has_secret: whoever has the cluster's secret administers it.
    """

    users: Collection[str]
    host: str
    has_secret: bool = False


def has_administrator(rules: RuleSet, key_users: KeyUsers) -> bool:
    """Whether a user with a key may change the rules, from this host or from one that they name."""
    return key_users.has_secret or any(
        decide(rules, Caller(user, host), ADMINISTER).is_allowed
        for user in key_users.users
        for host in {key_users.host, *rules.hosts_allowed(user, Kind.CLUSTER)}
    )


def administrators_in(rules: RuleSet) -> list[str]:
    """Return the users who can log in and change the rules, given a key of their name."""
    users = sorted(rules.users(Kind.CLUSTER) - {ANONYMOUS})
    return [user for user in users if has_administrator(rules, KeyUsers([user], ""))]


def change_rules(
    table: MetadataTable, added: Sequence[Rule], removed: Sequence[Rule], key_users: KeyUsers | None
) -> ChangeRules | None:
    """Remove some rules and add others. Returns None if nothing changes. Raises `Refused`.

    key_users: None without keys, where every native client can change the rules.
    """
    for rule in added:
        check_rule(rule)
    rules = table.acls.rules
    staying = set(added)
    new = tuple(rule for rule in dict.fromkeys(added) if rule not in rules)
    gone = tuple(rule for rule in dict.fromkeys(removed) if rule in rules and rule not in staying)
    if not new and not gone:
        return None
    if table.acls.mode is Mode.OFF and any(rule.effect is Effect.DENY for rule in new):
        raise _without_effect(has_keys=key_users is not None)
    if len(rules) + len(new) - len(gone) > RULES_MAX:
        raise Refused(
            f"Cannot add the ACLs: a cluster is limited to {RULES_MAX} ACLs. Replace some"
            " by one for a prefix."
        )
    is_about_cluster = any(rule.kind is Kind.CLUSTER for rule in (*new, *gone))
    if is_about_cluster and key_users is not None and table.acls.mode is Mode.ENFORCE:
        after = RuleSet(rule for rule in rules if rule.kind is Kind.CLUSTER)
        after.change(new, gone)
        if has_administrator(rules, key_users) and not has_administrator(after, key_users):
            raise _locked_out("This change")
    return ChangeRules(new, gone)


def change_grants(
    table: MetadataTable, added: Sequence[Grant], removed: Sequence[Grant]
) -> ChangeGrants | None:
    """Record and forget grants. Returns None if nothing changes. Raises `Refused`."""
    new = tuple(grant for grant in dict.fromkeys(added) if grant not in table.grants)
    gone = tuple(grant for grant in dict.fromkeys(removed) if grant in table.grants)
    if not all(grant.can_be_recorded for grant in new):
        raise Refused("A grant is too long, or names an unknown operation or resource.")
    if len(table.grants) + len(new) - len(gone) > RULES_MAX:
        raise Refused(
            f"Cannot add the preset: a cluster is limited to {RULES_MAX} presets. Replace"
            " some by one for a prefix."
        )
    return ChangeGrants(new, gone) if new or gone else None


def set_mode(
    table: MetadataTable, mode: Mode, key_users: KeyUsers | None, *, without_keys: bool = False
) -> SetMode | None:
    """Return the command that sets the ACL mode; None if the cluster is in this mode. Raises
    `Refused`."""
    if mode is table.acls.mode:
        return None
    if mode is Mode.OFF and key_users is not None:
        raise Refused(
            "A cluster with keys cannot turn its ACLs off. To serve what they would refuse, and"
            " record it, run `aegis acl enable --audit`."
        )
    if mode is Mode.ENFORCE and key_users is None and not without_keys:
        raise Refused(
            "This cluster has no keys, so it cannot tell its native clients apart, and each of them"
            " could still do everything. Give it keys (`aegis cluster up --secure`). Or, with"
            " `--without-keys`, enforce the ACLs for Kafka clients and HTTP alone."
        )
    if mode is Mode.ENFORCE and key_users and not has_administrator(table.acls.rules, key_users):
        raise _locked_out("Enforcing the ACLs")
    return SetMode(mode)


def _without_effect(*, has_keys: bool) -> Refused:
    remedy = "Give the cluster keys (`aegis cluster up --secure`), or run"
    if has_keys:
        remedy = "End the upgrade with `aegis cluster finalize`, or run"
    return Refused(
        f"Cannot deny anything: the ACLs of this cluster are off. {remedy} `aegis acl enable`"
        " first."
    )


def _locked_out(what: str) -> Refused:
    return Refused(
        f"{what} would leave no administrator, so nobody could change the ACLs again. First give"
        " that permission to a user whose key the nodes accept, and which is no gateway's: `aegis"
        " acl add --user NAME --allow all --cluster`."
    )
