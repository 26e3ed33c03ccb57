"""Backfills ("fills") new steps with the records that a task processed before they were added.

The task's partition is paused meanwhile, and its committed offset stays where it is. The fill is
committed step by step like any other work, so another worker can go on with it.

Existing ("kept") steps on the way run as copies with temporary state, so their own is untouched.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.client.read.message_batch import Block
from aegis_cluster.errors import Corruption
from aegis_cluster.stream.deployments.deployment import sink_name
from aegis_cluster.stream.deployments.fill_paths import paths_of
from aegis_cluster.stream.deployments.migration import COPY_STEP_NUMBERS, delete_steps
from aegis_cluster.stream.operators.source_step import SourceStep
from aegis_cluster.stream.runtime.task import Task
from aegis_cluster.stream.stores.state import NO_TIME, prefix_of
from aegis_cluster.wire.values import pack, unpack

if TYPE_CHECKING:
    from aegis_cluster.client.read.message_batch import MessageBatch
    from aegis_cluster.stream.deployments.deployment import Deployment
    from aegis_cluster.stream.operators.steps import Step
    from aegis_cluster.stream.runtime.commit_cycle import CommitCycle
    from aegis_cluster.stream.topology import Topology
    from aegis_cluster.wire.records import RecordColumns

_TIMES: Final = prefix_of(COPY_STEP_NUMBERS[-1], b"t")
"""The key of the fill's own watermark, and of the time at which its last record was stored."""


class BackfillTask(Task):
    """Takes the place of a source's task, and runs only the paths to the new steps.

    left: the offsets that it still has to process.
    is_done: whether the next commit ends the fill.
    """

    placement_key = prefix_of(COPY_STEP_NUMBERS[-1], b"p")

    def __init__(
        self, left: range, topology: Topology, *args: Any, deployment: Deployment, **options: Any
    ) -> None:
        self.left = left
        self.is_done = False
        fill = deployment.fill
        self._edges = paths_of(topology, fill)
        self._paused = (0, NO_TIME, 0)
        super().__init__(topology, *args, deployment=deployment, **options)
        self._paused = super()._progress()
        self.time.watermark, self.time.stored_ms = unpack(
            self.state.get(_TIMES) or pack([NO_TIME, 0])
        )
        kept = [node for node in topology.nodes if node.is_stateful and node.name not in fill.steps]
        self._closed = {n.number: self.state.closed_until(n.number, self._paused[1]) for n in kept}
        self.state.numbers = {
            **self.state.numbers,
            **{n.number: COPY_STEP_NUMBERS[n.number] for n in kept},
        }
        # Materialized tables send nothing from these steps, and are not rebuilt meanwhile.
        self.context.consistency.filling = fill.steps
        self.rebuild.is_suspended = True
        self.build_steps()
        sinks = [node for node in topology.nodes if sink_name(node) not in ("", *fill.sinks)]
        # Failures in `repeating` steps were reported when these first got the records.
        repeating = self.context.repeating = {node.number for node in kept + sinks}
        for node in reversed(topology.nodes):
            if node.name in fill.steps:
                repeating.discard(node.number)
            elif node.number in repeating:
                repeating.update(port.node for port in node.inputs)

    @property
    def due(self) -> range | None:
        """The offsets to process next; None while it waits for a handover."""
        if self.limit is None:
            return self.left
        return range(self.left.start, min(self.left.stop, self.limit)) or None

    async def fill(self, stored: list[RecordColumns], left: range, cycle: CommitCycle) -> None:
        """Process the next records.

        left: those of the `due` offsets that come after them.
        """
        for columns in stored:
            for batch in decodable(Block(self.source, columns)):
                await self.process(batch, columns.appended_ms or 0, columns.appended_ms)
                cycle.add(self, batch)
                cycle.records += len(batch)
        self.left = range(left.start, self.left.stop)
        self.is_done = not self.left and self.limit is None
        if self.is_done:
            await self._catch_up()
        cycle.add(self)

    async def _catch_up(self) -> None:
        """Let the copies send all that the kept steps have sent."""
        position, watermark, stored_ms = self._paused
        self.time.watermark = max(self.time.watermark, watermark)
        for number, step in self._steps.items():
            await step.finish(
                max(self.time.watermark - step.delay, self._closed.get(number, NO_TIME))
            )
        self._paused = position, self.time.watermark, max(stored_ms, self.time.stored_ms)

    @property
    def is_stamping_source(self) -> bool:
        """False: the task reports no progress to joins, which have to wait for the old records."""
        return False

    async def follow(self, watermark: int, now_ms: int | None = None) -> None:
        """Do nothing, since the old records would be late."""

    def save(self) -> dict[bytes, bytes | None]:
        """Write all state to the store, and return the changes."""
        self.state.put(_TIMES, pack([self.time.watermark, self.time.stored_ms]))
        self.state.changes = super().save()
        if self.is_done:
            delete_steps(self.state, COPY_STEP_NUMBERS)
        changes = self.state.changes
        self.state.changes = {}
        return changes

    def _progress(self) -> tuple[int, int, int]:
        return self._paused

    def _wired(self) -> dict[int, Step]:
        steps = super()._wired()
        for step in steps.values():
            for followers in step.next.values():
                followers[:] = [(s, i) for s, i in followers if (s.node.number, i) in self._edges]
            # The copies must not send what the kept steps have yet to send.
            if isinstance(step, SourceStep) and self._paused[1] != NO_TIME:
                step.ceiling = self._paused[1]
        running = {edge.node for edge in self._edges}
        return {n: step for n, step in steps.items() if n in running or not step.node.inputs}


def decodable(block: Block) -> Iterator[MessageBatch]:
    """Leave out the records that cannot be decoded, which the task has skipped before."""
    while not block.is_empty:
        try:
            yield block.take_rest()
        except Corruption:
            block.at += 1
