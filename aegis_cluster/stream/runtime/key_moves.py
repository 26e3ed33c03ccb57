"""Orders the results of a captured table whose key has got other columns, or other names for them.

A feed is partitioned by the names and values of a key. So one task then deletes a row that another
one adds under the same key. Each output first sends only its deletions, and notes the new key.

The rule it protects: no output sends a row under a new key before all have committed that note.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import AegisError
from aegis_cluster.ids import TopicPartition
from aegis_cluster.stream.deployments.application import Application
from aegis_cluster.stream.stores.state import CHECKPOINT_KEY, prefix_of
from aegis_cluster.stream.stores.step_numbers import name_in
from aegis_cluster.stream.tables.output import KEYS, Keys
from aegis_cluster.wire.values import unpack

if TYPE_CHECKING:
    from aegis_cluster.client.read.subscriber import Subscriber
    from aegis_cluster.stream.runtime.active_tasks import ActiveTasks
    from aegis_cluster.stream.tables.output import OutputStep

POLL_INTERVAL_S: Final = 0.5


class KeyMoves:
    """Lets the waiting outputs of one worker go on."""

    def __init__(self, tasks: ActiveTasks) -> None:
        self._tasks = tasks
        self._app = Application(tasks.engine, tasks.application_id)
        self._poll_at = 0.0

    async def maintain(self, subscriber: Subscriber) -> None:
        now = self._tasks.engine.cluster.now()
        if now < self._poll_at or subscriber.consumer.transactional.must_rewind:
            return
        self._poll_at = now + POLL_INTERVAL_S
        for task in self._tasks.values():
            for output in task.outputs:
                if output.keys.is_waiting and await self._have_all_deleted(output):
                    output.release()
                    await task.settle()
                    self._tasks.commit_cycle.add(task)

    async def _have_all_deleted(self, output: OutputStep) -> bool:
        source = output.context.source
        with suppress(AegisError):  # the next round retries
            for number in range(self._tasks.layout.partitions[source.topic]):
                keys = await self._committed_keys(
                    TopicPartition(source.topic, number), output.node.name
                )
                if keys.shown not in (None, output.keys.shown):
                    return False
            return True
        return False

    async def _committed_keys(self, task: TopicPartition, step: str) -> Keys:
        # The checkpoint's fourth field has each step's label, by the prefix of its state.
        saved = await self._app.last_value(task, CHECKPOINT_KEY)
        if saved:
            for number, label in unpack(saved)[3].items():
                if name_in(label) == step:
                    return Keys.decoded(
                        await self._app.last_value(task, prefix_of(int(number), KEYS))
                    )
        return Keys()
