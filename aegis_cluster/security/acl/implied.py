"""Implied permissions on the transactional ids and leases that the Python client generates.

They follow from a user's other ACLs.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from aegis_cluster.limits import DEAD_LETTER_ID_NAME_CHARS
from aegis_cluster.security.acl.model import ANY, BACK_UP, Kind, Operation, Permission
from aegis_cluster.security.acl.rules import AclDecision, decide, decide_for_any

if TYPE_CHECKING:
    from aegis_cluster.security.acl.model import Caller
    from aegis_cluster.security.acl.rules import RuleSet

BACKUP_LEASES: Final = "aegis.backup/"
WRITE_ANY: Final = Permission(Operation.WRITE, Kind.TOPIC, ANY)
"""The permission to write some topic, which a producer needs to get its id."""
DEAD_LETTERS: Final = re.compile(r"dead-letters/([^/]+)/(.+)/(?:[0-9a-f]{32}|replay)", re.DOTALL)
EVENTS: Final = re.compile(r"events-[0-9a-f]{32}")
"""The transactional id of an event store's writer. Nobody can guess another writer's id, and only
users with an ACL for it can list it.
"""
_FORMER_WORKER: Final = re.compile(r"(.+-)([0-9a-f]{32})")
"""The worker name of a processor whose state directory is from a release up to 0.3."""


def decide_implied(rules: RuleSet, caller: Caller, need: Permission) -> AclDecision:
    """Decide as `decide` does. Where no ACL is about the need, one that implies it allows it."""
    decision = decide(rules, caller, need)
    if decision.is_allowed or decision.rule is not None:
        return decision
    implying = _implying(rules, caller, need)
    return implying if implying.is_allowed else decision


def may_produce(rules: RuleSet, caller: Caller) -> AclDecision:
    """Decide about `WRITE_ANY`."""
    on_topic = decide_for_any(rules, caller, Operation.WRITE, Kind.TOPIC)
    on_cluster = Permission(Operation.IDEMPOTENT_WRITE, Kind.CLUSTER)
    return on_topic if on_topic.is_allowed else decide(rules, caller, on_cluster)


def _implying(rules: RuleSet, caller: Caller, need: Permission) -> AclDecision:
    if need[:2] == (Operation.READ, Kind.GROUP) and need.name.startswith(BACKUP_LEASES):
        return decide(rules, caller, BACK_UP)
    if need[:2] != (Operation.WRITE, Kind.TRANSACTIONAL_ID):
        return AclDecision(False)
    if EVENTS.fullmatch(need.name):
        return may_produce(rules, caller)
    if found := DEAD_LETTERS.fullmatch(need.name):
        on_topic = _may_read(rules, caller, Kind.TOPIC, found[1])
        return _may_read(rules, caller, Kind.QUEUE, found[2]) if on_topic.is_allowed else on_topic
    if found := _FORMER_WORKER.fullmatch(need.name):
        return decide(rules, caller, need._replace(name=f"{found[1]}/{found[2]}"))
    return AclDecision(False)


def _may_read(rules: RuleSet, caller: Caller, kind: Kind, start: str) -> AclDecision:
    """Decide whether a caller may read the resource with this name.

    start: a name, or the beginning of a long one.
    """
    names = [start]
    if len(start) == DEAD_LETTER_ID_NAME_CHARS:
        names += [r.name for r in rules.about(caller, kind, None) if r.name.startswith(start)]
    decisions = (decide(rules, caller, Permission(Operation.READ, kind, name)) for name in names)
    return max(decisions, key=lambda decision: decision.is_allowed)
