"""Compares a partition's copy with its source, offset by offset.

Each side compacts at its own time. So in a compacted topic, a record may be on one side only if a
later one of its key follows, or if it is a tombstone. A value that only the copy has, and that
nothing follows, was deleted by a tombstone that the source removed before it was copied.
"""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import aclosing
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.errors import SourceError
from aegis_cluster.migration.ranges import SourceRange, read_ranges
from aegis_cluster.migration.target import copied_records

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.migration.source import ImportSource, SourceRecord

_NO_VALUE: Final = -1
_UNKNOWN: Final = -2


class Difference(Exception):
    """The two sides differ, as this sentence says."""


class Comparison:
    """Merges the records of both sides. Its methods raise `Difference`.

    It remembers only the keys whose last record is on one side alone, and those in `watched`.

    watched: the result of `finish` in an earlier pass.
    """

    def __init__(self, *, is_compacted: bool, watched: Collection[bytes] = ()) -> None:
        self._source: deque[SourceRecord] = deque()
        self._is_compacted = is_compacted
        self._watched = frozenset(watched)
        self._newest: dict[bytes, list[int]] = {key: [_NO_VALUE, _NO_VALUE] for key in watched}
        """By a key's digest, the offsets of its value in the source and in the copy."""

    def begin_range(self, of_source: Iterable[SourceRecord]) -> None:
        """Take all records that the source has in the next range of offsets."""
        self._source.extend(of_source)

    def add(self, of_copy: Iterable[SourceRecord]) -> None:
        """Take the next records that the copy has in that range."""
        source = self._source
        for record in of_copy:
            while source and source[0][0] < record[0]:
                self._lack(source.popleft(), in_source=True)
            if source and source[0][0] == record[0]:
                self._match(source.popleft(), record)
            else:
                self._lack(record, in_source=False)

    def end_range(self) -> None:
        while self._source:
            self._lack(self._source.popleft(), in_source=True)

    def _match(self, theirs: SourceRecord, ours: SourceRecord) -> None:
        if theirs[:4] != ours[:4] or list(theirs[4]) != list(ours[4]):
            raise Difference(f"Kafka has another record at offset {ours[0]}")
        if not self._newest:
            return
        if (key := _digest(ours)) in self._watched:
            self._newest[key] = [_value_offset(ours)] * 2
        else:
            self._newest.pop(key, None)

    def _lack(self, record: SourceRecord, *, in_source: bool) -> None:
        if not self._is_compacted:
            side = "the copy" if in_source else "Kafka"
            raise Difference(f"{side} lacks the record at offset {record[0]}")
        if record[2] is not None:
            offsets = self._newest.setdefault(_digest(record), [_UNKNOWN, _UNKNOWN])
            offsets[0 if in_source else 1] = _value_offset(record)

    def finish(self) -> set[bytes]:
        """Check the newest value of each key, after all records.

        Returns the keys that need another pass: one side has deleted them, and the other side's
        earlier records were not remembered.
        """
        undecided = set()
        for key, (theirs, ours) in self._newest.items():
            if theirs > max(ours, _NO_VALUE):
                raise Difference(f"the copy lacks the newest value of the key at offset {theirs}")
            if ours > max(theirs, _NO_VALUE):
                raise Difference(
                    f"the key at offset {ours} was deleted in Kafka, and its tombstone was removed"
                    " before it was copied"
                )
            if theirs != ours:
                undecided.add(key)
        return undecided


def _value_offset(record: SourceRecord) -> int:
    return _NO_VALUE if record[3] is None else record[0]


def _digest(record: SourceRecord) -> bytes:
    return hashlib.blake2b(record[2] or b"", digest_size=16).digest()


async def compare(
    cluster: ClusterClient,
    source: ImportSource,
    ranges: Mapping[TopicPartition, range],
    *,
    is_final: bool,
    on_compared: Callable[[SourceRange], None] = lambda _: None,
) -> None:
    """Raise `SourceError` unless both sides have the same in these ranges. Raises `OutOfRange` too.

    is_final: the source has no later records that could have replaced these.
    on_compared: gets each part that is done.
    """
    watched: dict[TopicPartition, set[bytes]] = {partition: set() for partition in ranges}
    watched = await _compare_once(cluster, source, ranges, watched, is_final, on_compared)
    while watched:
        watched = await _compare_once(cluster, source, ranges, watched, is_final, lambda _: None)


async def _compare_once(
    cluster: ClusterClient,
    source: ImportSource,
    ranges: Mapping[TopicPartition, range],
    watched: Mapping[TopicPartition, set[bytes]],
    is_final: bool,
    on_compared: Callable[[SourceRange], None],
) -> dict[TopicPartition, set[bytes]]:
    """Compare the partitions of `watched`, and return those that need another pass."""
    infos = {partition: cluster.metadata.topic(partition.topic) for partition in watched}
    comparisons = {
        partition: Comparison(is_compacted=infos[partition].settings.compacts, watched=keys)
        for partition, keys in watched.items()
    }
    undecided = {}

    async def check(part: SourceRange) -> None:
        partition, offsets, records = part
        comparison = comparisons[partition]
        ours = copied_records(cluster, infos[partition], partition.partition, offsets)
        try:
            comparison.begin_range(records)
            async with aclosing(ours):
                async for some in ours:
                    comparison.add(some)
            comparison.end_range()
            is_last = is_final and offsets.stop == ranges[partition].stop
            if is_last and (keys := comparison.finish()):
                undecided[partition] = keys | watched[partition]
        except Difference as difference:
            advice = start_over(partition.topic)
            raise SourceError(f"{partition} differs: {difference}. {advice}") from None
        on_compared(part)

    async with aclosing(read_ranges(cluster, source, {p: ranges[p] for p in watched})) as theirs:
        async for parts in theirs:
            await map_concurrently(check, parts)
    return undecided


def start_over(topic: str) -> str:
    return f"Remove the copy with `aegis kafka import-remove --topics {topic}`, and import again."
