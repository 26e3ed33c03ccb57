"""Sends a source's batches of changes to the partitions of its feed.

Each frame carries the position of its last change. A partition gets no change that it already has.

A share is one partition's part of a batch.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from aegis_cluster.cdc.bad_changes import BadChange, SkipPolicy, how_to_skip
from aegis_cluster.cdc.consistency import COMPLETE, mark_consistent
from aegis_cluster.cdc.envelope import rows_of
from aegis_cluster.cdc.record_size import encode_within_limit
from aegis_cluster.cdc.source_order import BATCH_ENDS, batch_ends
from aegis_cluster.cdc.verify.checkpoints import feed_ends
from aegis_cluster.wire.batch import BatchBuilder
from aegis_cluster.wire.partitioner import partitions_for

if TYPE_CHECKING:
    from aegis_cluster.cdc.consistency import ConsistentPoint
    from aegis_cluster.cdc.envelope import EncodedChange
    from aegis_cluster.cdc.feed_log import FeedLog
    from aegis_cluster.cdc.source import PartitionResumeState, Source, SourceBatch
    from aegis_cluster.engine import StreamingEngine

FRAME_BYTES: Final = 6 << 20
"""The size at which a partition's part of a batch is split into frames. A snapshot's chunk fits
into one frame with its mark. Otherwise some of its rows would be repeated after a crash."""
ROW_BYTES: Final = 64
"""The approximate size of a record without key and value."""


class FeedSender:
    """Sends batches to the partitions of a feed, split into frames."""

    def __init__(
        self,
        engine: StreamingEngine,
        feed: FeedLog,
        points: list[PartitionResumeState],
        skips: SkipPolicy | None = None,
    ) -> None:
        self._engine = engine
        self._feed = feed
        self._positions = [point.position for point in points]
        self._compression = feed.info.settings.compression
        self._skips = skips or SkipPolicy(engine, feed.info.name)
        self._unmarked = set(range(len(points)))
        """The partitions that may not end with a consistent point of all tables."""

    async def send(self, batch: SourceBatch) -> None:
        """Send a batch. Returns once all of it is committed. Raises the error of a bad change that
        is not to be skipped."""
        info = self._feed.info
        now_ms = time.time_ns() // 1_000_000
        changes: list[EncodedChange] = []
        results = encode_within_limit(
            batch.changes, info.name, info.settings.max_message_bytes, now_ms
        )
        for change in results:
            if not isinstance(change, BadChange):
                changes.append(change)
            elif not await self._passes(change):
                if batch.is_plain:  # rows of a snapshot count only together with their mark
                    await self._send_all(changes, None, None)
                raise change.error(f"{change} {how_to_skip(change)}", skip=change.id)
            elif changes and _ends_transaction(change, batch):
                changes[-1].as_last()
        await self._send_all(changes, batch.only, batch.mark or batch.tail, batch.consistency)
        position = batch.position
        if position is not None:
            numbers = range(len(self._positions))
            await asyncio.gather(*(self._move(number, position, batch.mark) for number in numbers))
        if batch.consistency == COMPLETE and self._unmarked:
            ends = await feed_ends(self._engine, info.name)
            for number in sorted(self._unmarked):
                await self._feed.note_consistent(number, ends[number], self._engine.deadline(None))
            self._unmarked.clear()

    async def confirm(self, source: Source, batch: SourceBatch) -> None:
        """Let the source give up a batch that was sent. It may keep the feed's positions, to notice
        a feed that has gone back."""
        if batch.token is not None:
            if hasattr(source, "feed_positions"):
                source.feed_positions = tuple(self._positions)
            await source.confirm(batch.token)

    async def _passes(self, bad: BadChange) -> bool:
        """Whether the feed goes on without a change."""
        if bad.position <= min(self._positions):
            return True
        if not self._skips.has(bad):
            return await self._skips.was_skipped(bad)
        await self._skips.record(bad)
        return True

    async def _send_all(
        self,
        changes: list[EncodedChange],
        only: frozenset[int] | None,
        mark: bytes | None,
        point: ConsistentPoint | None = None,
    ) -> None:
        shares = self._shares(changes, only)
        bytes_max = self._feed.info.settings.max_message_bytes
        for number, share in enumerate(shares):
            if point and mark_consistent(share, point, bytes_max, is_alone=len(shares) == 1):
                self._unmarked.discard(number)
            elif share:
                self._unmarked.add(number)
        ends = batch_ends(shares)
        await asyncio.gather(
            *(self._send(number, share, mark, ends) for number, share in enumerate(shares) if share)
        )

    async def _move(self, number: int, position: tuple[int, int], mark: bytes | None) -> None:
        """Store position and mark in one partition, without a record."""
        await self._feed.append(number, position, None, self._engine.deadline(None), mark=mark)
        self._positions[number] = position

    def _shares(
        self, changes: list[EncodedChange], only: frozenset[int] | None
    ) -> list[list[EncodedChange]]:
        """Return the changes for each partition: those with its keys and those that concern whole
        tables, without the ones that it already has.

        only: the partitions that may lack these changes; None: all.
        """
        count = len(self._positions)
        if count == 1 and only is None:
            have = self._positions[0]
            return [[change for change in changes if change.position > have]]
        shares: list[list[EncodedChange]] = [[] for _ in range(count)]
        homes = partitions_for([change.record_key or b"" for change in changes], count)
        for change, home in zip(changes, homes, strict=True):
            for number in range(count) if change.is_broadcast else (home,):
                lacks = only is None or number in only
                if lacks and change.position > self._positions[number]:
                    shares[number].append(change)
        return shares

    async def _send(
        self, number: int, share: list[EncodedChange], mark: bytes | None, ends: bytes
    ) -> None:
        for data, position, is_last in self._frames(share, ends):
            deadline = self._engine.deadline(None)
            await self._feed.append(
                number, position, data, deadline, mark=mark if is_last else None
            )
            self._positions[number] = position

    def _frames(
        self, share: list[EncodedChange], ends: bytes
    ) -> Iterator[tuple[bytes, tuple[int, int], bool]]:
        """Yield frames, each with the position of its last change and whether it is the last frame.
        A change of more than `FRAME_BYTES` has its own frame.

        ends: a header with the batch's last position in each partition.
        """
        if not ends and _size_max(share) <= FRAME_BYTES:
            yield self._batch(share, None), share[-1].position, True
            return
        first = size = 0
        marked: tuple[int, bytes] | None = None
        for index, change in enumerate(share):
            key = change.record_key
            taken = ROW_BYTES + len(change.value)
            if key is not None:
                taken += 2 * len(key) + ROW_BYTES if change.op == "d" else len(key)
            if size and size + taken > FRAME_BYTES:
                yield self._batch(share[first:index], marked), share[index - 1].position, False
                first = index
                size = 0
                marked = None
            if ends and taken + len(ends) <= self._feed.info.settings.max_message_bytes:
                marked = (index - first, ends)
                ends = b""
            size += taken
        yield self._batch(share[first:], marked), share[-1].position, True

    def _batch(self, changes: list[EncodedChange], marked: tuple[int, bytes] | None) -> bytes:
        """Encode changes as one batch.

        marked: the index of the change that carries the batch's ends, and these.
        """
        rows = rows_of(changes)
        if marked is not None:
            at = len(rows_of(changes[: marked[0]]))
            time_ms, key, value, headers = rows[at]
            rows[at] = time_ms, key, value, [*headers, (BATCH_ENDS, marked[1])]
        builder = BatchBuilder(compression=self._compression)
        builder.append_rows(rows)
        return builder.build()


def _size_max(changes: list[EncodedChange]) -> int:
    """Return the size of changes as if each had a tombstone."""
    values = sum(map(len, map(attrgetter("value"), changes)))
    keys = sum(map(len, filter(None, map(attrgetter("record_key"), changes))))
    return values + 2 * (keys + ROW_BYTES * len(changes))


def _ends_transaction(bad: BadChange, batch: SourceBatch) -> bool:
    return any(change.position == bad.position and change.is_last for change in batch.changes)
