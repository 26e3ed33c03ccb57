"""Reads a Kafka cluster's quotas."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from aegis_cluster.errors import SourceError
from aegis_cluster.kafka.messages.security import DescribeClientQuotasRequest, EntryData
from aegis_cluster.migration.raw_requests import brokers_at
from aegis_cluster.wire.messages.quotas import DEFAULT, Direction, Entity, QuotaChange

_DIRECTIONS: Final = {"producer_byte_rate": Direction.WRITE, "consumer_byte_rate": Direction.READ}


async def read_quotas(
    address: str, settings: Mapping[str, str]
) -> tuple[list[QuotaChange], list[str]]:
    """See `Source.quotas`.

    settings: librdkafka's.
    """
    async with brokers_at(address, settings, "the quotas", "use `aegis quota set`") as brokers:
        reply = await brokers.ask(brokers.ids[0], DescribeClientQuotasRequest(), 0)
    if reply.error_code:
        raise SourceError(f"Cannot read the quotas at {address}: {reply.error_message}")
    return _converted(reply.entries or ())


def _converted(entries: Sequence[EntryData]) -> tuple[list[QuotaChange], list[str]]:
    changes, remarks = [], []
    for entry in entries:
        parts = [(part.entity_type, part.entity_name) for part in entry.entity]
        names = {kind: DEFAULT if name is None else name for kind, name in parts}
        for key, rate in ((value.key, value.value) for value in entry.values):
            if key in _DIRECTIONS and names.keys() <= {"user", "client-id"} and rate >= 1:
                entity = Entity(names.get("user"), names.get("client-id"))
                changes.append(QuotaChange(entity, _DIRECTIONS[key], min(int(rate), 2**62)))
            else:
                who = ", ".join(f"{kind} {name or '(default)'}" for kind, name in parts)
                remarks.append(f"The quota {key} of {who} has no equal here.")
    return changes, remarks
