"""Shares event time, and the stamp that joins wait for, between the processes of an application.

Workers publish it to an internal topic every second. Old or missing information does no harm: idle
partitions wait a little longer, and so do the joins that wait for them.

In the messages, "standings" lists the watermark and idleness of each partition.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.basics import arguments
from aegis_cluster.client.message import Message
from aegis_cluster.errors import AegisError
from aegis_cluster.ids import TopicPartition
from aegis_cluster.stream.common.listening import listen
from aegis_cluster.stream.deployments.layout import make_progress_topic
from aegis_cluster.stream.event_time import TIME_MS_MAX
from aegis_cluster.stream.operators.time_sources import followed_topics
from aegis_cluster.stream.runtime.idle_input import IdleInput, Pending, pending_by_topic
from aegis_cluster.stream.stores.state import NEVER, NO_TIME

if TYPE_CHECKING:
    from aegis_cluster import Subscriber
    from aegis_cluster.stream.runtime.active_tasks import ActiveTasks
    from aegis_cluster.stream.runtime.task import Task


SHARE_S: Final = 1.0
IDLE_S: Final = 5.0
"""Without an `idle_timeout`, a partition follows the others of its topic after this time."""
LAG_S: Final = 2.0
"""The timeout for finding out whether partitions are idle. Nothing is processed meanwhile."""
FRESH_S: Final = 5.0
"""The age in seconds above which information is ignored."""


class PartitionTime(NamedTuple):
    """The watermark of a source partition, and whether the partition is idle."""

    mark: int
    is_idle: bool


class WatermarkExchange:
    """Publishes the partition times of this worker, and stores those of the others."""

    def __init__(self, tasks: ActiveTasks) -> None:
        self.wanted = 0
        """The latest stamp that another worker has waited for."""
        self.finished: set[str] = set()
        """The tasks that have come to the end of their input, here or elsewhere."""
        self.is_finishing = False
        self.pending: dict[str, Pending] = {}
        """The windows for which this worker's tasks wait, by topic, with `close_after_idle`."""
        self._tasks = tasks
        self._engine = tasks.engine
        self._topic = tasks.layout.topology.progress_topic
        self._name = tasks.files.folder.identity
        self._heard: dict[TopicPartition, tuple[float, PartitionTime]] = {}
        self._pending: dict[str, tuple[float, dict[str, Pending]]] = {}

    def pending_elsewhere(self, now: float) -> list[dict[str, Pending]]:
        """Return the recent `pending` of each other worker."""
        self._pending = {
            worker: heard for worker, heard in self._pending.items() if now - heard[0] <= FRESH_S
        }
        return [pending for _, pending in self._pending.values()]

    def of_others(self, now: float) -> dict[TopicPartition, PartitionTime]:
        """Return the partition times that are not too old at the loop's time `now`."""
        return {
            p: partition_time
            for p, (at, partition_time) in self._heard.items()
            if now - at <= FRESH_S
        }

    async def share(self, mine: Callable[[], Mapping[TopicPartition, PartitionTime]]) -> None:
        """Exchange partition times until cancelled.

        mine: returns the current partition times of this worker; if there are none and no record
            waits, nothing is sent.
        """
        await listen(self._engine, self._topic, partial(self._share, mine))

    async def _share(
        self, mine: Callable[[], Mapping[TopicPartition, PartitionTime]], subscriber: Subscriber
    ) -> None:
        while True:
            times = [[*partition, *partition_time] for partition, partition_time in mine().items()]
            now_ms = self._tasks.now_ms()
            wanted = max(
                (t.wanted_at(now_ms) for t in self._tasks.values() if t.join_buffer), default=0
            )
            pending = self._pending_to_share()
            if times or wanted or self.finished or pending:
                news = {"worker": self._name, "standings": times, "wanted": wanted}
                if self.finished:
                    news |= {"finished": sorted(self.finished)}
                if pending:
                    news |= {"pending": pending}
                await self._engine.publish(self._topic, Message(payload=news))
            for message in await subscriber.poll(timeout=SHARE_S):
                self._on_news(message.payload)
            await asyncio.sleep(SHARE_S / 4)

    def _pending_to_share(self) -> dict[str, list[int]]:
        """Return what waits for the tasks of other workers."""
        here = {task.name for task in self._tasks.values()}
        return {
            topic: [*pending]
            for topic, pending in self.pending.items()
            if not here.issuperset(self._tasks.layout.writers(topic))
        }

    def _on_news(self, news: Any) -> None:
        if news["worker"] == self._name:
            return
        if (wanted := int(news.get("wanted", 0))) <= TIME_MS_MAX:
            self.wanted = max(self.wanted, wanted)
        if self.is_finishing:
            self.finished.update(map(str, news.get("finished", ())))
        now = asyncio.get_running_loop().time()
        if self._tasks.settings.close_after_idle is not None:
            pending = {topic: Pending(*dues) for topic, dues in news.get("pending", {}).items()}
            self._pending[news["worker"]] = now, pending
        for topic, partition, mark, is_idle in news["standings"]:
            self._heard[TopicPartition(topic, partition)] = now, PartitionTime(mark, is_idle)


def followed[Source](
    watermarks: Mapping[Source, int], idle: Collection[Source]
) -> dict[Source, int]:
    """Return new watermarks for idle partitions, so that a partition without records does not hold
    event time back.

    watermarks: those of the partitions that share their time. Idle partitions follow the slowest
        active one; if there is none, the fastest of all.
    """
    if not watermarks:
        return {}
    active = [mark for partition, mark in watermarks.items() if partition not in idle]
    target = min(active) if active else max(watermarks.values())
    return {partition: target for partition in idle if watermarks[partition] < target}


async def _lag(subscriber: Subscriber) -> dict[TopicPartition, int]:
    with suppress(AegisError):  # without an answer, partitions count as active
        return await subscriber.lag(timeout=LAG_S)
    return {}


class EventTime:
    """Moves the event time of a worker's idle partitions forward with all others."""

    def __init__(self, tasks: ActiveTasks, board: WatermarkExchange) -> None:
        self._tasks = tasks
        self._exchange = board
        topology = tasks.layout.topology
        idle_ms = tasks.settings._close_after_idle_ms  # noqa: SLF001
        may_be_late = tasks.settings.idle_timeout is not None or idle_ms is not None
        self._followed = {
            topic: followed_topics(topology, topic, may_be_late=may_be_late)
            for topic in topology.source_topics
        }
        self._idle_input = None if idle_ms is None else IdleInput(tasks, idle_ms)
        self._has_topic = tasks.layout.shares_progress
        self.newest_ms = 0
        """The time at which the cluster stored the newest record that this worker has read."""

    async def share(self) -> None:
        """Share event time with other workers, once the sources have several partitions."""
        while not self._has_topic:
            await asyncio.sleep(SHARE_S)
            if len(self._tasks.sources()) > 1 or self._exchange.is_finishing or self._idle_input:
                with suppress(AegisError):  # the next round retries
                    await make_progress_topic(self._tasks.engine, self._tasks.layout.topology)
                    self._has_topic = True
        await self._exchange.share(self._times_to_share)

    async def advance(self, subscriber: Subscriber, *, is_paused: bool, was_blocked: bool) -> None:
        """Move the partitions that are idle, or go by the clock."""
        await self._forget_deleted_partitions()
        now = asyncio.get_running_loop().time()
        sources = self._tasks.sources()
        mine = {source: task for source, task in self._tasks.items() if source in sources}
        for source, task in mine.items():
            if was_blocked or is_paused:
                self._tasks.touch(source)
            if task.goes_by_clock and not is_paused:
                await self._move_on(task, self._tasks.now_ms())
        await self._find_idle(subscriber, mine, now)
        times = self._exchange.of_others(now) | self._times()
        moves = [*self._moves(times, sources), *await self._closing_moves(times, now)]
        # An idle partition may have got records that cannot be read yet: it has no leader, or an
        # open transaction. So it is asked again, after the others have reached their watermarks.
        lag = await _lag(subscriber) if moves else {}
        for task, end, mark in moves:
            if lag.get(task.source) != 0:
                self._tasks.touch(task.source)
                continue
            await self._move(task, end, mark)

    async def _closing_moves(
        self, times: Mapping[TopicPartition, PartitionTime], now: float
    ) -> list[tuple[Task, None, int]]:
        """Return the watermarks that close the windows of idle sources."""
        if self._idle_input is None or not self._idle_input.take_turn():
            return []
        latest_ms = self.present_ms() - self._idle_input.idle_ms
        pending = pending_by_topic(self._tasks.values(), self._exchange.pending_elsewhere(now))
        self._exchange.pending = pending
        peers = {
            topic: set[str]().union(*followed_by.values())
            for topic, followed_by in self._followed.items()
            if topic in pending
        }
        idle = await self._idle_input.idle_topics(set[str]().union(*peers.values()))
        for source in self._tasks.sources():
            if source not in times or not times[source].is_idle:
                idle.discard(source.topic)
        moves = []
        for (topic, _), task in self._tasks.items():
            if topic in peers and peers[topic] <= idle:
                mark = pending[topic].target(latest_ms)
                if mark is not None and mark > task.time.watermark:
                    moves.append((task, None, mark))
        return moves

    def end_idle_timeout(self) -> None:
        """Let all partitions count as idle at the next tick, for tests of applications."""
        self._tasks.active_at.clear()
        self._tasks.read_at.clear()
        if self._idle_input is not None:
            self._idle_input.hurry()

    async def follow_fastest(self, task: Task) -> None:
        """Move a task as if all partitions were idle, because they are read to their ends."""
        times = self._exchange.of_others(asyncio.get_running_loop().time()) | self._times()
        idle = {
            source: PartitionTime(partition_time.mark, True)
            for source, partition_time in times.items()
        }
        for moved, end, mark in list(self._moves(idle, self._tasks.sources())):
            if moved is task:
                await self._move(task, end, mark)

    async def _move(self, task: Task, end: int | None, mark: int) -> None:
        if end is not None and task.limit is None:
            task.repartitions.followed[end] = min(mark, task.context.consistency.ceiling)
        await self._move_on(task, mark if end is None else NO_TIME)

    def _moves(
        self, times: Mapping[TopicPartition, PartitionTime], sources: Collection[TopicPartition]
    ) -> Iterator[tuple[Task, int | None, int]]:
        """Yield new watermarks for idle tasks, or for one of their repartition nodes."""
        # Workers of release 0.1.0 do not limit their watermarks.
        ahead_ms = self._tasks.settings._max_ahead_ms  # noqa: SLF001
        latest = NEVER if ahead_ms is None else self.present_ms() + ahead_ms
        for topic, followed_by in self._followed.items():
            for end, topics in followed_by.items():
                peers = sorted(source for source in sources if source.topic in topics)
                if not all(peer in times for peer in peers):
                    continue  # the unknown partition may be the slowest
                written = self._written_marks(end)
                marks = {p: max(times[p].mark, written.get(str(p), NO_TIME)) for p in peers}
                marks = {p: mark if mark <= latest else NO_TIME for p, mark in marks.items()}
                idle = dict.fromkeys(peer for peer in peers if times[peer].is_idle)
                for source, mark in followed(marks, idle).items():
                    task = self._tasks.get(source) if source.topic == topic else None
                    if task and (
                        end is None or task.repartitions.followed.get(end, NO_TIME) < mark
                    ):
                        yield task, end, mark

    def _written_marks(self, end: int | None) -> dict[str, int]:
        """Return the last known watermark of each task, by name, from the tasks that read its
        repartition topic. A task without state does not know it after a restart, and others would
        not follow it.

        end: the only node whose own watermarks count.
        """
        marks: dict[str, int] = {}
        for task in self._tasks.values():
            node = task.roots[0].node.number
            for name, mark in task.time.writers.items():
                if node == end or node not in self._followed.get(name.rpartition("/")[0], ()):
                    marks[name] = max(mark, marks.get(name, NO_TIME))
        return marks

    async def _move_on(self, task: Task, mark: int) -> None:
        """Move the event time of a partition to `mark`, without a record. This causes a commit only
        if the task has new results or state."""
        await task.follow(mark, self.present_ms())
        if task.has_done_something:
            self._tasks.commit_cycle.add(task)

    def present_ms(self) -> int:
        """Return the current time, but at least the time of the newest record that was read, since
        the clock may be slow."""
        return max(self._tasks.now_ms(), self.newest_ms)

    def _times(self) -> dict[TopicPartition, PartitionTime]:
        """Return the times of this worker's source partitions."""
        sources = self._tasks.sources()
        return {
            partition: PartitionTime(task.time.watermark, partition not in self._tasks.active_at)
            for partition, task in self._tasks.items()
            if partition in sources
        }

    def _times_to_share(self) -> dict[TopicPartition, PartitionTime]:
        """Return the times to publish; none if this worker has all partitions."""
        mine = self._times()
        return mine if len(mine) < len(self._tasks.sources()) else {}

    async def _find_idle(
        self, subscriber: Subscriber, mine: Collection[TopicPartition], now: float
    ) -> None:
        """Find partitions that were read to their end and have had no record for `idle_timeout`."""
        quiet_s = arguments.seconds(self._tasks.settings.idle_timeout or IDLE_S)
        if self._idle_input is not None:
            quiet_s = min(quiet_s, self._idle_input.idle_ms / 1000)
        active_at = self._tasks.active_at
        quiet = [source for source in mine if now - active_at.get(source, now) >= quiet_s]
        lag = await _lag(subscriber) if quiet else {}
        for source in quiet:
            active_at[source] = now
            if lag.get(source) == 0:
                del active_at[source]

    async def _forget_deleted_partitions(self) -> None:
        """Forget deleted partitions, which would hold back joins and windows for ever."""
        if not self._unknown_writers():
            return
        cluster = self._tasks.engine.cluster
        try:  # they may be new ones instead
            await cluster.catch_up(
                self._tasks.layout.topology.source_topics, cluster.deadline(LAG_S)
            )
        except AegisError:  # the next tick retries
            return
        deleted = self._unknown_writers()
        for task in self._tasks.values():
            if deleted & task.awaited:
                await task.forget(deleted)
                self._tasks.commit_cycle.add(task)

    def _unknown_writers(self) -> set[str]:
        """Return the source partitions that tasks wait for, and that the metadata lacks."""
        awaited = set[str]().union(*(task.awaited for task in self._tasks.values()))
        topics = self._tasks.layout.topology.source_topics
        unknown = awaited.difference(map(str, self._tasks.sources()))
        return {name for name in unknown if name.rpartition("/")[0] in topics}
