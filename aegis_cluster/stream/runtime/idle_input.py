"""Closes windows while the input is idle, for `close_after_idle`.

Tasks say at which watermarks their open windows and timers are due. Once the sources of a window
have got nothing for the configured time, and are read to their ends, their watermarks move there,
but stay that time behind the clock. So event time moves no further than results need, and an
application without open windows writes nothing. Later steps get these watermarks as they get all
others: after the records, and only if every partition has moved.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.client.read.offsets import offsets_of
from aegis_cluster.errors import AegisError

if TYPE_CHECKING:
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.stream.runtime.active_tasks import ActiveTasks
    from aegis_cluster.stream.runtime.task import Task

POLL_S: Final = 1.0
"""The longest interval between two requests for the ends of the sources."""
TIMEOUT_S: Final = 2.0


class Pending(NamedTuple):
    """The watermarks at which the first and the last open windows or timers are due."""

    first: int
    last: int

    def delayed(self, delay_ms: int) -> Pending:
        return Pending(self.first + delay_ms, self.last + delay_ms)

    def target(self, latest_ms: int) -> int | None:
        """Return the watermark that closes all that is due by a time; None if nothing is."""
        return min(self.last, latest_ms) if self.first <= latest_ms else None


def combined(parts: Iterable[Pending | None]) -> Pending | None:
    given = [part for part in parts if part is not None]
    if not given:
        return None
    return Pending(min(part.first for part in given), max(part.last for part in given))


def pending_by_topic(
    tasks: Collection[Task], elsewhere: Iterable[Mapping[str, Pending]] = ()
) -> dict[str, Pending]:
    """Return the watermarks that the tasks of each topic have to reach, also for later tasks.

    elsewhere: the same, from other workers.
    """
    others = [*elsewhere]
    here: dict[str, Pending] = {}
    # Downstream tasks come first. A task's `roots` are its first steps.
    for task in sorted(tasks, key=lambda task: task.roots[0].node.number, reverse=True):
        parts = [here.get(task.source.topic)]
        parts += [
            Pending(*dues).delayed(step.delay) for step in task.steps if (dues := step.due_times())
        ]
        for step in task.repartitions.steps:
            topic = task.context.topology.repartition_topic(step.node)
            if later := combined(known.get(topic) for known in (here, *others)):
                parts.append(later.delayed(step.delay))
        if not task.time.by_clock and (pending := combined(parts)):
            here[task.source.topic] = pending
    return here


class IdleInput:
    """Measures for how long the source topics have got nothing, by asking their leaders.

    idle_ms: `close_after_idle`.
    """

    def __init__(self, tasks: ActiveTasks, idle_ms: int) -> None:
        self._tasks = tasks
        self.idle_ms = idle_ms
        self._interval_s = min(POLL_S, idle_ms / 4_000)
        self._poll_at = 0.0
        self._ends: dict[str, tuple[dict[TopicPartition, int], int]] = {}
        """By topic, the ends of its partitions, and since when these have been the same."""

    def take_turn(self) -> bool:
        """Whether the next poll is due."""
        now = asyncio.get_running_loop().time()
        if is_due := now >= self._poll_at:
            self._poll_at = now + self._interval_s
        return is_due

    def hurry(self) -> None:
        """Let the next poll be due."""
        self._poll_at = 0.0

    async def idle_topics(self, topics: Iterable[str]) -> set[str]:
        """Return those of the topics that are idle. Time counts only between answered polls, since
        producers cannot write in an outage."""
        before = self._ends
        self._ends = {}
        idle = set()
        for topic in sorted(topics):
            now_ms = self._tasks.now_ms()
            if (ends := await self._ends_of(topic)) is not None:
                known, since_ms = before.get(topic, (None, now_ms))
                since_ms = since_ms if known == ends else self._tasks.now_ms()
                self._ends[topic] = ends, since_ms
                if now_ms - since_ms >= self.idle_ms:
                    idle.add(topic)
        return idle

    async def _ends_of(self, topic: str) -> dict[TopicPartition, int] | None:
        """Return None for a topic that has new records, or does not answer at once."""
        cluster = self._tasks.engine.cluster
        partitions = sorted(source for source in self._tasks.sources() if source.topic == topic)
        recently = asyncio.get_running_loop().time() - self._interval_s
        if any(self._tasks.read_at.get(source, recently) > recently for source in partitions):
            return None
        try:
            found = await offsets_of(cluster, partitions, cluster.deadline(TIMEOUT_S))
        except AegisError:
            return None
        return {partition: offsets.high_watermark for partition, offsets in found.items()}
