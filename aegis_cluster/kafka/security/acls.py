"""Kafka's requests about ACLs, which list and change the rules of `aegis acl`.

They work in every mode, so that rules can be prepared before they are enforced.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple, TypeVar

from msgspec.structs import astuple

from aegis_cluster.client.admin.acls import change_rules
from aegis_cluster.errors import AegisError, ConfigError
from aegis_cluster.kafka.errors import ErrorCode, Refusal, refusal_of
from aegis_cluster.kafka.messages import security as messages
from aegis_cluster.kafka.security.access import OPERATIONS, access_of
from aegis_cluster.security.acl.model import ANY, Effect, Kind, Pattern, Rule, check_rule

if TYPE_CHECKING:
    from aegis_cluster.kafka.gateway import Caller, Gateway, Handlers
    from aegis_cluster.kafka.security.access import Access

T = TypeVar("T")

_log = logging.getLogger(__name__)

ANSWER_S: Final = 20.0
COMPARISONS_MAX: Final = 1_000_000
"""The most comparisons of a rule with a filter, in one request."""
KINDS: Final = {
    2: Kind.TOPIC,
    3: Kind.GROUP,
    4: Kind.CLUSTER,
    5: Kind.TRANSACTIONAL_ID,
    6: Kind.DELEGATION_TOKEN,
    7: Kind.USER,
}
"""Kafka has no numbers for queues and schema registry subjects, and its clients fail at unknown
ones. So they neither see nor delete rules about these."""
PATTERNS: Final = {3: Pattern.LITERAL, 4: Pattern.PREFIXED}
EFFECTS: Final = {2: Effect.DENY, 3: Effect.ALLOW}
EACH: Final = 1
"""In a filter, the number for any kind, pattern, operation or effect."""
MATCH: Final = 2
"""The pattern of a filter for all rules that apply to its name."""
_NUMBERS: Final = {
    value: number
    for values in (KINDS, PATTERNS, OPERATIONS, EFFECTS)
    for number, value in values.items()
}


class Filter(NamedTuple):
    """Chooses rules. None stands for any value.

    covers: also choose the prefix and wildcard rules that apply to the name (`MATCH`).
    """

    principal: str | None
    effect: Effect | None
    operation: str | None
    kind: Kind | None
    name: str | None
    pattern: Pattern | None
    host: str | None
    covers: bool

    def matches(self, rule: Rule) -> bool:
        wanted = self
        if self.covers and self.name is not None:
            is_prefix = rule.pattern is Pattern.PREFIXED
            if self.name.startswith(rule.name) if is_prefix else rule.name == ANY:
                wanted = self._replace(name=None)
        return all(value in (None, had) for value, had in zip(wanted, rule, strict=False))


def _value[T](values: Mapping[int, T], number: int, what: str) -> T:
    if number not in values:
        raise Refusal(ErrorCode.INVALID_REQUEST, f"An ACL cannot have the {what} {number}.")
    return values[number]


def _filter_of(row: messages.DescribeAclsRequest | messages.DeleteAclsFilter) -> Filter:
    """Convert Kafka's filter of ACLs. Raises `Refusal`."""

    def chosen(values: Mapping[int, T], number: int, what: str) -> T | None:
        return None if number == EACH else _value(values, number, what)

    covers = row.pattern_type_filter == MATCH
    return Filter(
        row.principal_filter,
        chosen(EFFECTS, row.permission_type, "permission type"),
        chosen(OPERATIONS, row.operation, "operation"),
        chosen(KINDS, row.resource_type_filter, "resource type"),
        row.resource_name_filter,
        None if covers else chosen(PATTERNS, row.pattern_type_filter, "pattern type"),
        row.host_filter,
        covers,
    )


def _rule_of(row: messages.AclCreation) -> Rule:
    """Convert Kafka's ACL to a rule. Raises `Refusal`."""
    rule = Rule(
        row.principal,
        _value(EFFECTS, row.permission_type, "permission type"),
        _value(OPERATIONS, row.operation, "operation"),
        _value(KINDS, row.resource_type, "resource type"),
        row.resource_name,
        _value(PATTERNS, row.resource_pattern_type, "pattern type"),
        row.host,
    )
    try:
        check_rule(rule)
    except ConfigError as error:
        raise Refusal(ErrorCode.INVALID_REQUEST, str(error)) from error
    return rule


def creation_of(rule: Rule) -> messages.AclCreation:
    """Return a rule in Kafka's numbers."""
    kind, pattern, operation, effect = (
        _NUMBERS[value] for value in (rule.kind, rule.pattern, rule.operation, rule.effect)
    )
    return messages.AclCreation(
        kind, rule.name, pattern, rule.principal, rule.host, operation, effect
    )


async def _present_rules(gateway: Gateway, access: Access) -> list[Rule]:
    """Return the rules that Kafka's ACLs can express. Raises `Refusal`, `Unavailable`."""
    access.require(Kind.CLUSTER)
    cluster = gateway.cluster
    cache = access.rules.copy
    await cache.refresh(cluster.deadline_in(ANSWER_S))
    return [rule for rule in cache.acls.rules if rule.kind in _NUMBERS]


async def _change(
    gateway: Gateway, access: Access, added: Sequence[Rule], removed: Sequence[Rule]
) -> None:
    """Add and remove rules, and audit the change. Raises the errors of the cluster."""
    if not added and not removed:
        return
    await change_rules(gateway.cluster, added, removed, gateway.cluster.deadline_in(ANSWER_S))
    for verb, rules in ("added", added), ("removed", removed):
        for rule in rules:
            access.record(Kind.CLUSTER, detail=f"{verb} {rule}")
    await access.rules.renew()


async def describe_acls(
    gateway: Gateway, caller: Caller, request: messages.DescribeAclsRequest
) -> messages.DescribeAclsResponse:
    try:
        rules = await _present_rules(gateway, access_of(gateway, caller, request))
        wanted = _filter_of(request)
    except (AegisError, Refusal) as error:
        return messages.DescribeAclsResponse(0, *refusal_of(error))
    acls = defaultdict(list)
    for row in map(creation_of, filter(wanted.matches, rules)):
        acls[row.resource_type, row.resource_name, row.resource_pattern_type].append(
            messages.AclDescription(row.principal, row.host, row.operation, row.permission_type)
        )
    return messages.DescribeAclsResponse(
        resources=[messages.DescribeAclsResource(*key, rows) for key, rows in acls.items()]
    )


async def create_acls(
    gateway: Gateway, caller: Caller, request: messages.CreateAclsRequest
) -> messages.CreateAclsResponse:
    access = access_of(gateway, caller, request)
    results = [messages.AclCreationResult() for _ in request.creations]
    rules = []
    try:
        await _present_rules(gateway, access)
        for number, row in enumerate(request.creations):
            try:
                rules.append(_rule_of(row))
            except Refusal as refusal:
                results[number] = messages.AclCreationResult(*refusal_of(refusal))
        await _change(gateway, access, rules, ())
    except (AegisError, Refusal) as error:
        failure = messages.AclCreationResult(*refusal_of(error))
        return messages.CreateAclsResponse(0, [r if r.error_code else failure for r in results])
    return messages.CreateAclsResponse(results=results)


async def delete_acls(
    gateway: Gateway, caller: Caller, request: messages.DeleteAclsRequest
) -> messages.DeleteAclsResponse:
    access = access_of(gateway, caller, request)
    try:
        chooser = _Chooser(await _present_rules(gateway, access))
        results = [chooser.choose(row) for row in request.filters]
        await _change(gateway, access, (), list(chooser.chosen))
    except (AegisError, Refusal) as error:
        results = [messages.DeleteAclsFilterResult(*refusal_of(error))] * len(request.filters)
    return messages.DeleteAclsResponse(filter_results=results)


class _Chooser:
    """Finds the rules of a request's filters. Tools send one filter for each rule to delete."""

    def __init__(self, rules: Sequence[Rule]) -> None:
        self.chosen: dict[Rule, None] = {}
        self._all = rules
        self._by_name: dict[tuple[str, str], list[Rule]] = {}
        self._comparisons = 0
        for rule in rules:
            self._by_name.setdefault((rule.principal, rule.name), []).append(rule)

    def choose(self, row: messages.DeleteAclsFilter) -> messages.DeleteAclsFilterResult:
        try:
            wanted = _filter_of(row)
            rules = list(filter(wanted.matches, self._candidates(wanted)))
        except Refusal as refusal:
            return messages.DeleteAclsFilterResult(*refusal_of(refusal))
        self.chosen |= dict.fromkeys(rules)
        rows = (astuple(creation_of(rule)) for rule in rules)
        return messages.DeleteAclsFilterResult(
            matching_acls=[messages.DeleteAclsMatchingAcl(0, None, *fields) for fields in rows]
        )

    def _candidates(self, wanted: Filter) -> Iterable[Rule]:
        rules = self._all
        if wanted.principal is not None and wanted.name is not None and not wanted.covers:
            rules = self._by_name.get((wanted.principal, wanted.name), [])
        self._comparisons += len(rules)
        if self._comparisons > COMPARISONS_MAX:
            why = "The request has too many filters for so many ACLs. Send this one in another."
            raise Refusal(ErrorCode.POLICY_VIOLATION, why)
        return rules


HANDLERS: Final[Handlers] = {
    messages.DescribeAclsRequest: describe_acls,
    messages.CreateAclsRequest: create_acls,
    messages.DeleteAclsRequest: delete_acls,
}
