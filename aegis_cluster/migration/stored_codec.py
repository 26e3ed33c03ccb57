"""Finds how a topic's producers compress, which librdkafka does not tell its readers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from aegis_cluster.kafka.messages.records import FetchPartition, FetchRequest, FetchTopic
from aegis_cluster.limits import MIB
from aegis_cluster.migration.raw_requests import brokers_at
from aegis_cluster.wire.compression import CODEC_OF_NAME

if TYPE_CHECKING:
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.migration.source import SourceBounds

SAMPLED_OFFSETS: Final = 1_000
_WITH_ZSTD: Final = 10
"""The first version of `Fetch` that may return each codec."""
_SIZE: Final = slice(8, 12)
_ATTRIBUTES_AT: Final = 22


async def read_codec(
    address: str,
    settings: Mapping[str, str],
    partition: TopicPartition,
    leader: int,
    bounds: SourceBounds,
) -> str:
    """Return the codec of the newest compressed batch near a partition's end, or "none"."""
    offset = max(bounds.start, bounds.stable - SAMPLED_OFFSETS)
    wanted = FetchPartition(partition.partition, fetch_offset=offset, partition_max_bytes=MIB)
    request = FetchRequest(topics=[FetchTopic(partition.topic, [wanted])])
    async with brokers_at(address, settings, "the codec", "give --compression") as brokers:
        version = _WITH_ZSTD if await brokers.speaks(leader, FetchRequest, _WITH_ZSTD) else 4
        response = await brokers.ask(leader, request, version)
    found = (row.records for topic in response.responses for row in topic.partitions)
    batches = memoryview(bytes(next(found, None) or b""))  # type: ignore[arg-type]  # a buffer
    names = {number: name for name, number in CODEC_OF_NAME.items() if number}
    name = "none"
    while len(batches) > _ATTRIBUTES_AT:
        name = names.get(batches[_ATTRIBUTES_AT] & 7, name)
        batches = batches[_SIZE.stop + int.from_bytes(batches[_SIZE]) :]
    return name
