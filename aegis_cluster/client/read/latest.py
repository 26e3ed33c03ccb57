"""Finds where the topics of a subscriber ended when `subscribe` was called.

The subscriber may start much later, at its first read. The call itself cannot wait, so the ends are
looked up in the background, and the engine's own writes to these topics wait for the answer.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.tasks import Tasks, map_concurrently
from aegis_cluster.client.message import now_ms
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.client.read.time_lookup import offsets_at
from aegis_cluster.errors import AegisError
from aegis_cluster.host import python_internals

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from aegis_cluster.client.session import Session
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.messages.records import FoundOffsets

LOOK_UP_S: Final = 2.0
"""The longest time for which writes, and a blocking `subscribe`, wait for the answer."""
LATE_MS: Final = 20
"""A lookup that begins later than this after the call goes by the times of the messages."""


class EarlyLookup:
    """A lookup that begins at the call of `subscribe`. If it fails, the start has to ask again."""

    def __init__(self, session: Session, timeout: float | None = None) -> None:
        self._session = session
        self._wait_s = min(LOOK_UP_S, (timeout or session.request_timeout) / 4)
        self._tasks = Tasks()

    def __bool__(self) -> bool:
        """Whether the lookup runs."""
        return bool(self._tasks)

    def begin(self, find: Callable[[], Awaitable[None]], reads: Callable[[str], bool]) -> None:
        """Run `find` if the engine is open on this event loop.

        reads: whether the writes to a topic have to wait.
        """
        session = self._session
        is_home = session.home is not None and session.home.loop is python_internals.running_loop()
        if not (is_home and session.is_open) or session.has_failed:
            return
        held = session.cluster.held_topics

        async def look_up() -> None:
            with suppress(AegisError, TimeoutError):
                async with asyncio.timeout(self._wait_s):
                    await find()

        def release(_: object) -> None:
            del held[self]
            session.users.discard(self)

        held[self] = reads
        session.users.add(self)
        self._tasks.start(look_up()).add_done_callback(release)

    async def wait(self) -> None:
        await self._tasks.wait()

    async def close(self) -> None:
        await self._tasks.close()


class LatestOffsets:
    """The start `"latest"` of one subscriber.

    end_of: chooses the end of a partition by the subscriber's isolation level.
    """

    def __init__(
        self, session: Session, timeout: float, end_of: Callable[[FoundOffsets], int]
    ) -> None:
        self._session = session
        self._end_of = end_of
        self._called_ms = now_ms()
        self._ends: dict[LogId, int] | None = None
        """None if they were not found at the call."""
        self.early = EarlyLookup(session, timeout)

    def look_up(
        self, topics: Callable[[float], Awaitable[list[TopicInfo]]], reads: Callable[[str], bool]
    ) -> None:
        """Begin the lookup.

        topics: finds the subscriber's topics by a deadline.
        reads: whether a name is one of them.
        """
        self.early.begin(partial(self._find, topics), reads)

    async def _find(self, topics: Callable[[float], Awaitable[list[TopicInfo]]]) -> None:
        if now_ms() - self._called_ms > LATE_MS:  # the program has blocked its event loop
            return
        deadline = self._session.deadline(None)
        found = await map_concurrently(
            lambda info: self._present_ends(info, deadline), await topics(deadline)
        )
        self._ends = {log: end for ends in found for log, end in ends.items()}

    async def _present_ends(self, info: TopicInfo, deadline: float) -> dict[LogId, int]:
        found = await list_offsets(self._session.cluster, info.name, deadline)
        return {p.log_id: self._end_of(found[p.partition]) for p in info.partitions}

    async def of(self, info: TopicInfo, deadline: float) -> dict[int, int]:
        """Return the first offset to read in each partition. One that is newer than the call is
        read from its beginning."""
        await self.early.wait()
        if self._ends is None:
            return await self._by_time(info, deadline)
        if all(p.log_id in self._ends for p in info.partitions):
            return {p.partition: self._ends[p.log_id] for p in info.partitions}
        found = await list_offsets(self._session.cluster, info.name, deadline)
        return {
            p.partition: self._ends.get(p.log_id, found[p.partition].log_start)
            for p in info.partitions
        }

    async def _by_time(self, info: TopicInfo, deadline: float) -> dict[int, int]:
        from aegis_cluster.client.subscriptions.record_reader import RecordReader

        cluster = self._session.cluster
        found = await offsets_at(cluster, info.name, deadline, time_ms=self._called_ms)
        reader = RecordReader(cluster, info.name)
        starts = {}
        for placed in info.partitions:
            end = self._end_of(found[placed.partition])
            start = found[placed.partition].at_time
            # Skip older messages whose producers have dated them ahead.
            while start is not None and start < end:
                batch = await reader.next_appended(placed.log_id, start, end, deadline)
                if batch is not None and batch[1] >= self._called_ms:
                    break
                start = None if batch is None else batch[0] + 1
            starts[placed.partition] = end if start is None else min(start, end)
        return starts
