"""Reads the tasks of a topic that may be in a given state, and skips all other offsets.

The cluster names `Candidates`: ranges of offsets, complete from `floor` on. A `QueueProgress`
(reach) describes one partition's log: the queue has finished (settled) all tasks below `first`, and
none from `end` on.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, aclosing
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from aegis_cluster.client.connection.coordinators import ask_coordinator
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.client.subscriptions.record_reader import RecordReader
from aegis_cluster.limits import KIB
from aegis_cluster.wire.messages.tasks import AskTasks, Candidates, ListOutcomes, ListTasks, State
from aegis_cluster.wire.task_header import header_in

if TYPE_CHECKING:
    from aegis_cluster.client.tasks.calls import TaskClient
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.messages.tasks import Position, QueueProgress
    from aegis_cluster.wire.records import Record

SPANS_AT_ONCE = 500
OFFSETS_AT_ONCE = 200
FETCH_BYTES: Final = 1
"""A fetch returns one whole batch. Batches of tasks are small, and candidates may be far apart."""
SCAN_BYTES: Final = 64 * KIB
INDEXED: Final = frozenset({State.SUCCEEDED, State.FAILED, State.CANCELLED, State.EXPIRED})


class TopicCursor(NamedTuple):
    """The place of a message among those of all partitions.

    stored_ms: when it was appended, which never falls within a partition.
    is_exact: false if that time is an estimate, for use only if the message is gone.
    """

    position: Position
    stored_ms: int
    is_exact: bool = False

    @property
    def order(self) -> tuple[int, Position]:
        return self.stored_ms, self.position


Found = tuple[TopicCursor, "Record"]


class TopicScan:
    """One search.

    state: None for all tasks.
    now_ms: the time of day, by which tasks expire.
    """

    def __init__(self, calls: TaskClient, state: str | None, now_ms: int, deadline: float) -> None:
        self._calls = calls
        self._state = state
        self._now_ms = now_ms
        self.deadline = deadline
        self._reader = RecordReader(calls.cluster, calls.topic)
        self._reach: dict[LogId, QueueProgress] | None = None

    async def bounds(self) -> dict[LogId, range]:
        """Return the offsets that each log of the topic has."""
        cluster = self._calls.cluster
        ends = await list_offsets(cluster, self._calls.topic, self.deadline)
        partitions = cluster.metadata.topic(self._calls.topic).partitions
        return {
            partitions[number].log_id: range(offsets.log_start, offsets.last_stable_offset)
            for number, offsets in ends.items()
        }

    async def newest_first(
        self, behind: TopicCursor | None, count: int
    ) -> AsyncGenerator[list[Found]]:
        """Merge the partitions, and yield up to `count` tasks at a time."""
        bounds = await self.bounds()
        if behind is not None:
            behind = await self._exact(behind, bounds)
            cuts = await asyncio.gather(*(self._cut(*entry, behind) for entry in bounds.items()))
            bounds = dict(zip(bounds, cuts, strict=True))
        async with AsyncExitStack() as stack:
            logs = [
                await stack.enter_async_context(aclosing(self.backwards(*entry)))
                for entry in bounds.items()
            ]
            read: list[list[Found]] = [[] for _ in logs]
            unread = set(range(len(logs)))
            while unread or any(read):
                for number in [number for number in sorted(unread) if not read[number]]:
                    found = await anext(logs[number], None)
                    read[number] = found or []
                    if found is None:
                        unread.remove(number)
                merged: list[Found] = []
                while len(merged) < count and any(read) and all(read[n] for n in unread):
                    merged.append(max(filter(None, read), key=lambda log: log[-1][0].order).pop())
                yield merged

    async def backwards(self, log: LogId, offsets: range) -> AsyncGenerator[list[Found]]:
        """Yield the candidates of one log from its end, in short lists of rising offsets."""
        below = offsets.stop
        while below > offsets.start:
            spans, floor = await self._candidates(log, below)
            floor = max(floor, offsets.start)
            for first, end in sorted(spans, key=lambda span: span[1], reverse=True):
                lowest = max(first, floor)
                for stop in range(min(end, below), lowest, -OFFSETS_AT_ONCE):
                    yield await self._tasks_in(log, max(lowest, stop - OFFSETS_AT_ONCE), stop)
                below = min(below, lowest)
            below = floor
            yield []  # so that the caller can look at its deadline

    async def _tasks_in(self, log: LogId, first: int, end: int) -> list[Found]:
        reader = self._reader
        reader.fetch_bytes = SCAN_BYTES if end - first == OFFSETS_AT_ONCE else FETCH_BYTES
        # A task that was never delivered has expired only if its time has passed.
        undelivered = await self._undelivered_from(log) if self._state == State.EXPIRED else end
        found = []
        for record in await reader.read(log, first, end, self.deadline):
            if (header := header_in(record.headers)) is None:
                continue
            expires_ms = header.terms.expires_ms
            if record.offset < undelivered or (
                expires_ms is not None and expires_ms <= self._now_ms
            ):
                stored_ms = await reader.appended_ms(log, record.offset, self.deadline)
                found.append((TopicCursor((log, record.offset), stored_ms or 0, True), record))
        return found

    # ---- candidates

    async def _candidates(self, log: LogId, below: int) -> Candidates:
        if self._state is None:
            return Candidates(((0, below),), 0)
        calls = self._calls
        fields = (cast("Any", self._state), log, below, SPANS_AT_ONCE)
        # In this order, because outcomes move from the coordinator to the disk.
        recent = await calls.ask(ListTasks, *fields, deadline=self.deadline)
        if self._state not in INDEXED:
            return recent
        request = ListOutcomes(calls.topic, *fields)
        flushed = await ask_coordinator(calls.cluster, request, self.deadline)
        return Candidates((*recent.spans, *flushed.spans), max(recent.floor, flushed.floor))

    async def _undelivered_from(self, log: LogId) -> int:
        reach = await self._reach_in(log)
        return 0 if reach is None else reach.end

    async def _reach_in(self, log: LogId) -> QueueProgress | None:
        if self._reach is None:
            reply = await self._calls.ask(AskTasks, (), deadline=self.deadline)
            self._reach = {reach.log: reach for reach in reply.reach}
        return self._reach.get(log)

    # ---- going on behind a task

    async def _exact(self, cursor: TopicCursor, bounds: dict[LogId, range]) -> TopicCursor:
        log, offset = cursor.position
        if cursor.is_exact or offset not in bounds.get(log, ()):
            return cursor
        stored_ms = await self._reader.appended_ms(log, offset, self.deadline)
        return cursor if stored_ms is None else TopicCursor(cursor.position, stored_ms, True)

    async def _cut(self, log: LogId, offsets: range, cursor: TopicCursor) -> range:
        """Return the offsets of a log that come behind a cursor, by a binary search."""
        if log == cursor.position[0]:
            return range(offsets.start, min(offsets.stop, cursor.position[1]))
        self._reader.fetch_bytes = FETCH_BYTES
        low = offsets.start
        high = offsets.stop
        while low < high:
            middle = (low + high) // 2
            stored = await self._reader.next_appended(log, middle, high, self.deadline)
            if stored is not None and (stored[1], (log, stored[0])) < cursor.order:
                low = stored[0] + 1
            else:
                high = middle
        return range(offsets.start, low)
