"""Reads the batches of the messages that a share-group member has acquired in one partition.

The rule it protects: a message counts as removed only if the leader has a later batch, or if its
log starts later."""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from aegis_cluster.errors import AegisError, NotReady, OffsetOutOfRange
from aegis_cluster.kafka.records.empty_batches import offset_after
from aegis_cluster.kafka.share.scanning import messages_in
from aegis_cluster.limits import KIB, MIB
from aegis_cluster.wire.layout import batch_header

if TYPE_CHECKING:
    from aegis_cluster.wire.messages.subscriptions import DeliveredRun

    Read = Callable[[int, int], Awaitable[list[memoryview]]]
    """A function that returns the batches from an offset on, up to so many bytes, but at least
    one."""

FRAME_BYTES: Final = 100
"""A size above what a log entry adds to its batch."""


class Load:
    """The outcome of loading acquired messages.

    batches: they have those in `read`.
    replaced, lost: compaction or retention has removed these.
    left: there was no capacity for these, or `error` has kept them from being read.
    known: the batches of a read at `known_from`.
    """

    def __init__(self, read: Read, known_from: int, known: Iterable[memoryview]) -> None:
        self.batches: list[memoryview] = []
        self.size = 0
        self.read: list[DeliveredRun] = []
        self.replaced: list[DeliveredRun] = []
        self.lost: list[DeliveredRun] = []
        self.left: list[DeliveredRun] = []
        self.error: AegisError | None = None
        self._fetch_at = read
        self._known_from = known_from
        self._known = deque(known)
        self._start = 0
        self._message_bytes = KIB // 4
        self._is_over = False

    async def add(self, runs: Sequence[DeliveredRun], capacity: int, *, is_first: bool) -> None:
        """Add records.

        runs: in order.
        capacity: in bytes.
        is_first: one batch is taken whatever its size.
        """
        for run in runs:
            offset = run.first
            try:
                while offset < run.end and not self._is_over:
                    offset = await self._step(run, offset, capacity, is_first)
            except AegisError as error:
                self.error = error
                self._is_over = True
            _extend(self.left, run, offset, run.end)

    async def _step(self, run: DeliveredRun, offset: int, capacity: int, is_first: bool) -> int:
        """Deal with the next messages of a run, and return the offset after them."""
        if offset < self._start:
            return _extend(self.lost, run, offset, self._start)
        while self._known and offset_after(self._known[0]) <= offset:
            self._known.popleft()
        if not self._known or offset < self._known_from:
            await self._fetch(offset, run.end - offset)
            return offset
        batch = self._known[0]
        spans = [(max(low, offset), high) for low, high in messages_in(batch) if high > offset]
        spans = [span for span in spans if span[0] < run.end]
        if spans and not self._has(batch):
            if self.size + len(batch) > capacity and (self.batches or not is_first):
                self._is_over = True
                return offset
            self.batches.append(batch)
            self.size += len(batch)
        for low, high in spans:
            _extend(self.replaced, run, offset, low)
            offset = _extend(self.read, run, low, high)
        return _extend(self.replaced, run, offset, offset_after(batch))

    def _has(self, batch: memoryview) -> bool:
        return bool(self.batches) and offset_after(self.batches[-1]) == offset_after(batch)

    async def _fetch(self, offset: int, count: int) -> None:
        try:
            batches = await self._fetch_at(offset, min(count * self._message_bytes, MIB))
        except OffsetOutOfRange as error:
            start = error.details.get("log_start")
            if isinstance(start, int) and offset < start:
                self._start = start
                return
            batches = []
        if not batches or offset_after(batches[-1]) <= offset:
            raise NotReady(f"The leader does not know offset {offset} yet.")
        self._known_from = offset
        self._known = deque(batches)
        last = batches[-1]
        self._message_bytes = (len(last) + FRAME_BYTES) // max(1, batch_header(last).count) + 1


def _extend(runs: list[DeliveredRun], run: DeliveredRun, first: int, end: int) -> int:
    """Append a part of a run, and return the offset after it."""
    end = min(end, run.end)
    if first < end:
        if runs and runs[-1].end == first and _delivery(runs[-1]) == _delivery(run):
            runs[-1].end = end
        else:
            runs.append(replace(run, first=first, end=end))
    return end


def _delivery(run: DeliveredRun) -> tuple[int, int]:
    # `count` numbers the delivery; `deliveries` is how often consumers have received the messages.
    return run.count, run.deliveries
