"""Kafka's requests about quotas, which list and change those of `aegis quota`."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.admin.quotas import list_quotas, set_quotas
from aegis_cluster.errors import AegisError
from aegis_cluster.kafka.errors import ErrorCode, Refusal, refusal_of
from aegis_cluster.kafka.messages import security as messages
from aegis_cluster.kafka.security.access import access_of
from aegis_cluster.limits import QUOTA_NAME_CHARS_MAX
from aegis_cluster.security.acl.model import Kind
from aegis_cluster.wire.messages.quotas import DEFAULT, Direction, Entity, QuotaChange
from aegis_cluster.wire.protocol import NUMBER_MAX

if TYPE_CHECKING:
    from aegis_cluster.kafka.gateway import Caller, Gateway, Handlers
    from aegis_cluster.wire.messages.quotas import Quota

ANSWER_S: Final = 10.0
TYPES: Final = ("user", "client-id")
"""Kafka's names for the parts of an `Entity`."""
ADDRESS: Final = "ip"
"""Kafka's third type, which has only limits for connections."""
KEYS: Final = {"producer_byte_rate": Direction.WRITE, "consumer_byte_rate": Direction.READ}
EXACT, THE_DEFAULT, SPECIFIED = range(3)
"""How a part of a filter matches a name."""


def _invalid(why: str) -> Refusal:
    return Refusal(ErrorCode.INVALID_REQUEST, why)


async def describe_quotas(
    gateway: Gateway, caller: Caller, request: messages.DescribeClientQuotasRequest
) -> messages.DescribeClientQuotasResponse:
    try:
        access_of(gateway, caller, request).require(Kind.CLUSTER)
        wanted = _filter_of(request.components)
        quotas = await list_quotas(gateway.cluster, gateway.cluster.deadline_in(ANSWER_S))
    except (AegisError, Refusal) as error:
        return messages.DescribeClientQuotasResponse(0, *refusal_of(error), None)
    return messages.DescribeClientQuotasResponse(
        entries=[
            _entry(quota) for quota in quotas if _matches(quota.entity, wanted, request.strict)
        ]
    )


def _filter_of(components: Sequence[messages.ComponentData]) -> dict[str, str | None]:
    """Return the name that each type has to have; None: any. Raises `Refusal`."""
    wanted: dict[str, str | None] = {}
    for row in components:
        if row.entity_type in wanted or not row.entity_type:
            raise _invalid("The filter names a type of entity twice, or an empty one.")
        if row.entity_type not in (*TYPES, ADDRESS):
            raise Refusal(ErrorCode.UNSUPPORTED_VERSION, "There is no such type of entity.")
        if row.match_type not in (EXACT, THE_DEFAULT, SPECIFIED):
            raise _invalid(f"There is no match of type {row.match_type}.")
        if (row.match_type == EXACT) == (row.match is None):
            raise _invalid(
                "The filter is invalid. Give a name for an exact match, and none for other matches."
            )
        wanted[row.entity_type] = DEFAULT if row.match_type == THE_DEFAULT else row.match
    if ADDRESS in wanted and len(wanted) > 1:
        raise _invalid("A filter for addresses cannot name users or client ids.")
    return wanted


def _names(entity: Entity) -> dict[str, str]:
    return {kind: name for kind, name in zip(TYPES, entity, strict=True) if name is not None}


def _matches(entity: Entity, wanted: dict[str, str | None], is_strict: bool) -> bool:
    names = _names(entity)
    if is_strict and names.keys() != wanted.keys():
        return False
    return all(kind in names and name in (None, names[kind]) for kind, name in wanted.items())


def _entry(quota: Quota) -> messages.EntryData:
    rates = {key: quota.rate(direction) for key, direction in KEYS.items()}
    return messages.EntryData(
        [
            messages.EntityData(kind, None if name == DEFAULT else name)
            for kind, name in _names(quota.entity).items()
        ],
        [messages.ValueData(key, float(rate)) for key, rate in rates.items() if rate is not None],
    )


async def alter_quotas(
    gateway: Gateway, caller: Caller, request: messages.AlterClientQuotasRequest
) -> messages.AlterClientQuotasResponse:
    """A limit that is not kept here is refused, so that nobody believes in it."""
    access = access_of(gateway, caller, request)
    cluster = gateway.cluster
    deadline = cluster.deadline_in(ANSWER_S)

    def key_of(entry: messages.AlterEntryData) -> frozenset[tuple[str, str | None]]:
        return frozenset((part.entity_type, part.entity_name) for part in entry.entity)

    async def alter(entry: messages.AlterEntryData) -> messages.AlterEntryResult:
        try:
            access.require(Kind.CLUSTER)
            if times[key_of(entry)] > 1:
                raise _invalid("The request names this entity twice.")
            changes = _changes(entry)
            if changes and not request.validate_only:
                await set_quotas(cluster, changes, deadline)
                for entity, direction, rate in changes:
                    access.record(Kind.CLUSTER, detail=f"{_names(entity)} {direction}: {rate}")
        except (AegisError, Refusal) as error:
            return messages.AlterEntryResult(*refusal_of(error), entry.entity)
        return messages.AlterEntryResult(entity=entry.entity)

    times = Counter(map(key_of, request.entries))
    each = {key_of(entry): entry for entry in request.entries}.values()
    return messages.AlterClientQuotasResponse(entries=await map_concurrently(alter, each))


def _changes(entry: messages.AlterEntryData) -> list[QuotaChange]:
    """Convert one entry of a request to changes of quotas. Raises `Refusal`."""
    if len({step.key for step in entry.ops}) < len(entry.ops):
        raise _invalid("The request names a quota of this entity twice.")
    if any(step.key not in KEYS and not step.remove for step in entry.ops):
        raise _invalid(f"The only quotas here are {' and '.join(KEYS)}.")
    steps = [step for step in entry.ops if step.key in KEYS]
    return [QuotaChange(_entity(entry.entity), KEYS[step.key], _rate(step)) for step in steps]


def _entity(parts: Sequence[messages.EntityData]) -> Entity:
    names = {part.entity_type: part.entity_name for part in parts}
    if not names or len(names) < len(parts) or not names.keys() <= set(TYPES):
        raise _invalid("Cannot set a quota for this entity. Name a user, a client id, or both.")
    for name in names.values():
        if name is not None and (name == DEFAULT or not 0 < len(name) <= QUOTA_NAME_CHARS_MAX):
            raise _invalid(
                f"A name has 1 to {QUOTA_NAME_CHARS_MAX} characters, and is not {DEFAULT}."
            )
    return Entity(*((names[kind] or DEFAULT) if kind in names else None for kind in TYPES))


def _rate(step: messages.OpData) -> int | None:
    if step.remove:
        return None
    if not (math.isfinite(step.value) and step.value >= 1 and step.value.is_integer()):
        raise _invalid(f"A quota is a whole number of bytes per second, not {step.value}.")
    return min(int(step.value), NUMBER_MAX)


HANDLERS: Final[Handlers] = {
    messages.DescribeClientQuotasRequest: describe_quotas,
    messages.AlterClientQuotasRequest: alter_quotas,
}
