"""A short cut through `codec` for the most frequent messages: a write of one batch, and its offset.

librdkafka sends every batch in a request of its own. The rule it protects: the results are those of
`codec`, which gets everything else, including all that is wrong.
"""

from __future__ import annotations

import struct
from functools import lru_cache
from typing import Final

from aegis_cluster.kafka import codec
from aegis_cluster.kafka.messages.records import (
    PartitionProduceData,
    PartitionProduceResponse,
    ProduceRequest,
    ProduceResponse,
    TopicProduceData,
    TopicProduceResponse,
)

_FIRST_WITH_BATCHES: Final = 3
_FIRST_COMPACT: Final = 9
_ID: Final = struct.Struct(">h")
_TOPIC: Final = struct.Struct(">hiih")
"""Acks, timeout, the number of topics, and the length of the name."""
_PARTITION: Final = struct.Struct(">iii")
"""The number of partitions, the index, and the length of the batch."""
_COMPACT_TOPIC: Final = struct.Struct(">hiBB")
_COMPACT_PARTITION: Final = struct.Struct(">Bi")
_COMPACT_ONE: Final = 2
_COMPACT_END: Final = 3 * codec.NO_TAGS
_OFFSET: Final = struct.Struct(">q")


def decode(version: int, data: memoryview, at: int) -> ProduceRequest | None:
    """Return the request that follows the client's id at this position; None: ask `codec`."""
    try:
        if version >= _FIRST_COMPACT:
            return _compact(data, at)
        return _plain(data, at) if version >= _FIRST_WITH_BATCHES else None
    except (IndexError, struct.error, UnicodeDecodeError):
        return None


def _plain(data: memoryview, at: int) -> ProduceRequest | None:
    (id_bytes,) = _ID.unpack_from(data, at)
    id_at = at + _ID.size
    at = id_at + max(0, id_bytes)
    transactional_id = None if id_bytes < 0 else str(data[id_at:at], "utf-8")
    acks, timeout_ms, topics, name_bytes = _TOPIC.unpack_from(data, at)
    if id_bytes < codec.NULL or topics != 1 or name_bytes < 0:
        return None
    name_at = at + _TOPIC.size
    at = name_at + name_bytes
    partitions, index, size = _PARTITION.unpack_from(data, at)
    batch = data[at + _PARTITION.size :]
    if partitions != 1 or size != len(batch):
        return None
    topic = TopicProduceData(str(data[name_at:at], "utf-8"), [PartitionProduceData(index, batch)])
    return ProduceRequest(transactional_id, acks, timeout_ms, [topic])


def _compact(data: memoryview, at: int) -> ProduceRequest | None:
    """Lengths are one too high here, and those from 128 on take several bytes."""
    tags = data[at]
    id_bytes = data[at + 1]
    id_at = at + 2
    at = id_at + id_bytes - 1 if id_bytes else id_at
    transactional_id = str(data[id_at:at], "utf-8") if id_bytes else None
    acks, timeout_ms, topics, name_bytes = _COMPACT_TOPIC.unpack_from(data, at)
    if tags or id_bytes >= 0x80 or topics != _COMPACT_ONE or not 0 < name_bytes < 0x80:
        return None
    name_at = at + _COMPACT_TOPIC.size
    at = name_at + name_bytes - 1
    partitions, index = _COMPACT_PARTITION.unpack_from(data, at)
    if partitions != _COMPACT_ONE:
        return None
    size, batch_at = codec.read_varint(data, at + _COMPACT_PARTITION.size)
    end = batch_at + size - 1
    if not size or data[end:] != _COMPACT_END:
        return None
    partition = PartitionProduceData(index, data[batch_at:end])
    topic = TopicProduceData(str(data[name_at:at], "utf-8"), [partition])
    return ProduceRequest(transactional_id, acks, timeout_ms, [topic])


def encode(response: ProduceResponse, version: int) -> bytes | None:
    """Return all that follows the correlation id; None: ask `codec`."""
    topics = response.responses
    if len(topics) != 1 or len(topics[0].partition_responses) != 1 or response.throttle_time_ms:
        return None
    row = topics[0].partition_responses[0]
    if row != PartitionProduceResponse(row.index, 0, row.base_offset):
        return None
    before, after = _around_offset(version, topics[0].name, row.index)
    return before + _OFFSET.pack(row.base_offset) + after


@lru_cache(4_096)
def _around_offset(version: int, topic: str, index: int) -> tuple[bytes, bytes]:
    """The bytes that are the same in the responses for all batches of a partition."""

    def with_offset(offset: int) -> bytes:
        stored = TopicProduceResponse(topic, [PartitionProduceResponse(index, 0, offset)])
        tags = codec.NO_TAGS if version >= _FIRST_COMPACT else b""
        return tags + codec.encode(ProduceResponse([stored]), version)

    zeros = with_offset(0)
    ones = with_offset(-1)
    at = next(at for at, byte in enumerate(zeros) if byte != ones[at])
    return zeros[:at], zeros[at + _OFFSET.size :]
