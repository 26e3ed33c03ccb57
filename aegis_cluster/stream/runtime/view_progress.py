"""Says how far a worker's views have come, in a compacted topic of their application.

The rule it protects: an offset is published only once all results of the records before it are
committed, and written to the table sinks.

Each task has a `ViewProgress` record: the offset up to which its results are visible (shown), with
the id of its log and the version (generation) of the deployment. An SQL view `is_computed` if its
source database runs the query, and is held while it shows an earlier result.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary

import msgspec
from msgspec.structs import replace

from aegis_cluster.client.message import Message
from aegis_cluster.errors import AegisError
from aegis_cluster.ids import TopicPartition
from aegis_cluster.stream.common.progress_records import (
    ViewProgress,
    decoded,
    key_of_query,
    key_of_task,
    key_of_view,
)
from aegis_cluster.stream.common.reading import last_values
from aegis_cluster.stream.runtime.table_sinks import Databases

if TYPE_CHECKING:
    from aegis_cluster.client.read.subscriber import Subscriber
    from aegis_cluster.stream.runtime.active_tasks import ActiveTasks
    from aegis_cluster.stream.runtime.task import Task
    from aegis_cluster.stream.topology import Node, Topology
    from aegis_cluster.stream.views.step import ViewStep

REPEAT_S: Final = 60.0
"""All is published again after this time. So readers find it near the topic's end, and a late
message of a replaced worker does not stay."""
RETRY_S: Final = 1.0


class ProgressPublisher:
    """The offsets of one worker."""

    def __init__(self, tasks: ActiveTasks) -> None:
        self._tasks = tasks
        self._topology = topology = tasks.layout.topology
        self._routes = {
            key_of_view(node.name): _topics_of(topology, node) for node in topology.views
        }
        self._queries = {
            key_of_query(node.name): node.spec.text or node.spec.queries[-1][1]
            for node in topology.views
        }
        self._known: dict[str, Any] = {}
        self._unsent: dict[str, Any] = {}
        self._has_news = asyncio.Event()
        self._repeat_at = 0.0
        self._is_stopping = False
        self._last: WeakKeyDictionary[Task, ViewProgress] = WeakKeyDictionary()
        self._requests: WeakKeyDictionary[ViewStep, dict[int, ViewProgress | None]] = (
            WeakKeyDictionary()
        )
        """For each open request of a view to its source, how far its answer will take the view."""

    async def note(self, subscriber: Subscriber) -> None:
        """Call it between a commit's write to the table sinks and the next records."""
        tasks = self._tasks
        if not self._routes or subscriber.consumer.transactional.must_rewind:
            return
        if (now := tasks.engine.cluster.now()) >= self._repeat_at:
            self._repeat_at = now + REPEAT_S
            self._known = {}
        found: dict[str, Any] = {**self._routes, **self._queries}
        for source, task in [*tasks.items()]:
            if shown := self._shown(task, subscriber.consumer.buffer.position(source)):
                with suppress(AegisError):  # the next round retries
                    found[key_of_task(source)] = await self._with_held_views(task, shown)
        if news := {key: value for key, value in found.items() if self._known.get(key) != value}:
            self._known |= news
            self._unsent |= news
            self._has_news.set()

    def _shown(self, task: Task, read: int | None) -> ViewProgress | None:
        """Return how far a task's results have come.

        read: the offset up to which its partition was read, with the ends of transactions.
        """
        is_pending = task.source in self._tasks.commit_cycle.changed or Databases.unwritten([task])
        if task.shown is None or task.log is None or read is None or is_pending:
            return None
        offset, commit = task.shown
        is_idle = task.context.consistency.is_settled and not task.rebuild.progress.is_active
        generation = self._tasks.layout.deployment.generation
        offset = max(offset, read) if is_idle else offset
        confirmed = [view.confirmed for view in task.views if view.confirmed is not None]
        answered = None if self._is_stopping else min(confirmed, default=None)
        is_paced = self._tasks.settings.view_freshness is not None
        return ViewProgress(
            task.log, offset, commit, generation, confirmed=answered, is_paced=is_paced
        )

    async def _with_held_views(self, task: Task, shown: ViewProgress) -> ViewProgress:
        """Let each view that has failed, or waits for its source, stay where it has come to."""
        if views := [view for view in task.views if view.error or view.is_computed]:
            last = self._last.get(task) or await self._published(task, shown.log)
            held = {
                step.node.name: self._held(step, last.of_view(step.node.name), shown)
                for step in views
            }
            first = min(held.values(), key=lambda place: (place.generation, place.offset))
            shown = ViewProgress(
                shown.log, first.offset, first.commit, first.generation, held, shown
            )
        self._last[task] = shown
        return shown

    def _held(self, view: ViewStep, before: ViewProgress, shown: ViewProgress) -> ViewProgress:
        reached = None if view.is_outdated or view.sinks_to_retry else shown
        if view.is_computed:
            requests = self._requests.setdefault(view, {})
            requests[view.requested] = reached or requests.get(view.requested)
            served = [number for number in requests if number <= view.served]
            reached = [None, *filter(None, map(requests.pop, served))][-1]
        if view.error:
            failed_at = reached.offset if reached else before.failed_at
            return replace(
                before,
                error=view.error,
                failed_at=failed_at,
                failed_in=shown.generation,
                confirmed=(reached or before).confirmed,
            )
        return replace(reached or before, error="", is_computed=True, current_ms=view.current_ms)

    async def _published(self, task: Task, log: int) -> ViewProgress:
        """Return what an earlier worker has said of a task."""
        key = key_of_task(task.source).encode()
        partition = TopicPartition(self._topology.shown_topic, 0)
        last = decoded((await last_values(self._tasks.engine, partition, [key])).get(key))
        return last if last is not None and last.log == log else ViewProgress(log, 0, generation=-1)

    async def publish(self) -> None:
        """Run until cancelled."""
        while await self._has_news.wait():
            try:
                await self._send()
            except AegisError:
                await asyncio.sleep(RETRY_S)

    async def finish(self, subscriber: Subscriber) -> None:
        """Publish the last offsets before a stop."""
        self._is_stopping = True
        await self.note(subscriber)
        with suppress(AegisError):  # the next worker does it
            await self._send()

    async def _send(self) -> None:
        sent = {**self._unsent}
        messages = [Message(key, msgspec.json.encode(value)) for key, value in sent.items()]
        if messages:
            await self._tasks.engine.publish_many(self._topology.shown_topic, messages)
        self._unsent = {key: value for key, value in self._unsent.items() if sent.get(key) != value}
        if not self._unsent:
            self._has_news.clear()


def _topics_of(topology: Topology, view: Node) -> list[str]:
    (task_topic,) = (topic for topic in topology.task_topics if view in topology.steps(topic))
    return [*topology.upstream(task_topic), task_topic]
