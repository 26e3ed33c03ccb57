"""A record reader returns messages by their offsets, from memory if it has read them already."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import Mock

import pytest

from aegis_cluster.client.subscriptions import record_reader
from aegis_cluster.client.subscriptions.record_reader import CachedBatch, RecordReader
from aegis_cluster.errors import CorruptRecord
from aegis_cluster.ids import LogId
from aegis_cluster.wire.batch import encode_batch
from aegis_cluster.wire.records import RecordColumns

LOG = LogId(1)


def batch(*offsets: int) -> RecordColumns:
    count = len(offsets)
    values: list[bytes | None] = [b"%d" % offset for offset in offsets]
    return RecordColumns(list(offsets), [0] * count, [None] * count, values, None)


class Reader(RecordReader):
    """Fetches from a list of batches. fetched: the offset of each fetch."""

    def __init__(self, stored: list[RecordColumns]) -> None:
        self.clock = Mock(**{"now.return_value": 0.0})
        super().__init__(self.clock, "t")  # type: ignore[arg-type]  # it asks no cluster
        self.stored = stored
        self.fetched: list[int] = []

    async def _fetch(
        self, log: LogId, offset: int, deadline: float
    ) -> tuple[list[CachedBatch], int]:
        self.fetched.append(offset)
        found = next(batch for batch in self.stored if batch.last_offset >= offset)
        return [CachedBatch(found)], found.last_offset + 1

    def values(self, first: int, end: int) -> list[Any]:
        return [record.value for record in asyncio.run(self.read(LOG, first, end, 0))]


def test_a_batch_is_decoded_only_when_its_messages_are_read() -> None:
    """Ten parked messages may lie among a hundred thousand others."""
    kept = [
        CachedBatch(None, encode_batch([(0, None, value, [])])) for value in (b"one", b"damaged")
    ]
    kept[1]._payload = kept[1]._payload[:-1] + b"?"
    assert [record.value for record in kept[0].between(0, 1)] == [b"one"]
    assert list(kept[1].offsets) == [0]
    with pytest.raises(CorruptRecord):
        kept[1].between(0, 1)


@pytest.mark.timeout(60)
def test_a_message_among_many_small_batches_is_found_quickly() -> None:
    reader = Reader([])
    count = 40_000
    reader.remember(LOG, (batch(offset) for offset in range(count)))

    async def read_all() -> None:
        for offset in range(count):
            (record,) = await reader.read(LOG, offset, offset + 1, 0)
            assert record.offset == offset

    asyncio.run(read_all())


def test_only_messages_not_in_memory_are_fetched_and_missing_ones_are_skipped(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    stored = [batch(0, 1, 2), batch(3, 6, 7), batch(9)]
    reader = Reader(stored)
    reader.remember(LOG, stored[:1])
    assert reader.values(1, 3) == [b"1", b"2"]
    assert reader.fetched == []
    assert reader.values(1, 10) == [b"1", b"2", b"3", b"6", b"7", b"9"]
    assert reader.fetched == [3, 8]
    assert reader.values(6, 10) == [b"6", b"7", b"9"]
    monkeypatch.setattr(record_reader, "REMEMBERED_BYTES_MAX", 0)
    reader.remember(LOG, stored[:1])  # the newest batch is kept even above the limit
    reader.fetched.clear()
    assert reader.values(0, 3) == [b"0", b"1", b"2"]
    assert reader.fetched == []
    assert reader.values(9, 10) == [b"9"]
    assert reader.fetched == [9]


def test_old_batches_leave_the_cache() -> None:
    stored = [batch(0), batch(1), batch(2)]
    reader = Reader(stored)
    for number, age_s in enumerate((0, 1, record_reader.REMEMBERED_S)):
        reader.clock.now.return_value = age_s
        reader.remember(LOG, stored[number : number + 1])
    assert reader.values(1, 3) == [b"1", b"2"]
    assert reader.fetched == []
    assert reader.values(0, 1) == [b"0"]
    assert reader.fetched == [0]
