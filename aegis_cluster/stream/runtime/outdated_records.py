"""Makes the records of a repartition topic again if earlier steps were edited while they waited.

Each record names the source message that it came from (its `Trace`). The task that reads it runs
the present steps on that message, and takes their result in its place. So the record keeps its
position among the others, and counts once, whenever a worker dies.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections import defaultdict
from collections.abc import AsyncIterator, Collection
from typing import TYPE_CHECKING, Any

from aegis_cluster.client.read.message_batch import Block
from aegis_cluster.errors import AegisError, SourceError
from aegis_cluster.schemas.for_models import ModelDecoder
from aegis_cluster.stream.common.reading import read_some, stored_offsets
from aegis_cluster.stream.deployments.application import Application
from aegis_cluster.stream.operators.context import Context, Output, OutputRecords
from aegis_cluster.stream.operators.source_step import SourceStep, part_of
from aegis_cluster.stream.operators.watermarks import TaskTime
from aegis_cluster.stream.runtime.fill import decodable
from aegis_cluster.stream.runtime.repartition import Trace, packed_record, trace_of
from aegis_cluster.stream.runtime.wiring import STEPS
from aegis_cluster.stream.stores.changelog import record_key
from aegis_cluster.stream.stores.state import NO_TIME, MemoryStore, TaskState
from aegis_cluster.wire.partitioner import partitions_for
from aegis_cluster.wire.values import pack_key, plain_key, unpack

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.stream.deployments.layout import TopicLayout
    from aegis_cluster.stream.operators.source_step import Records
    from aegis_cluster.stream.operators.steps import Step
    from aegis_cluster.stream.topology import Node

LOG = logging.getLogger(__name__)

Row = list[Any]


class OutdatedRecords:
    """Replaces the records of other versions for the task with this context."""

    def __init__(self, engine: StreamingEngine, layout: TopicLayout, context: Context) -> None:
        self._engine = engine
        self._layout = layout
        self._context = context
        self._app = Application(engine, layout.topology.application_id)
        topic = context.source.topic
        self._node = layout.topology.repartitions[topic]
        self._version = self._newest = layout.deployment.record_versions.get(topic, 0)
        self._has_logged = False

    async def replace(self, offsets: list[int], rows: list[Row]) -> tuple[list[int], list[Row]]:
        """Return the offsets and records to process. Raises `ProcessingFailed`, and
        `TopologyChanged` for records of a later version that has changed the state."""
        traces = {
            at: trace for at, row in zip(offsets, rows, strict=True) if (trace := trace_of(row))
        }
        if (newest := max(trace.version for trace in traces.values())) > self._newest:
            await self._app.require(self._layout.deployment)
            self._newest = newest
        outdated = {
            at: trace
            for at, trace in traces.items()
            if trace.version < self._version and not self._gets_added_steps(at)
        }
        results = await self._made_again(outdated)
        replaced: list[tuple[int, Row]] = []
        for at, row in zip(offsets, rows, strict=True):
            if (trace := outdated.get(at)) is None:
                replaced.append((at, row))
            elif (sent := results.get((trace.log, trace.offset))) is not None:
                replaced += [(at, new) for new in self._in_place_of(at, row, trace, sent)]
            elif self._may_stay(at):
                replaced.append((at, row))
        return [at for at, _ in replaced], [row for _, row in replaced]

    def _gets_added_steps(self, offset: int) -> bool:
        topic, partition = self._context.source
        waiting = self._layout.deployment.waiting.get(topic, ())
        steps = (each.steps for each in waiting if offset < each.ends.get(partition, 0))
        return bool(next(steps, ()))

    async def _made_again(
        self, outdated: dict[int, Trace]
    ) -> dict[tuple[int, int], list[OutputRecords]]:
        """Return the results of the source messages that still exist, by log and offset."""
        wanted: dict[int, dict[int, int]] = defaultdict(dict)
        for at, trace in outdated.items():
            wanted[trace.log].setdefault(trace.offset, at)
        results = {}
        for source, log in self._app.logs(self._layout.topology.source_topics).items():
            if places := wanted.get(log):
                steps = _EarlierSteps(self._engine, self._context, source, self._node)
                async for message in messages_at(self._engine, source, places):
                    (offset,) = message.offsets
                    output = await steps.process(message)
                    self._note_failures(output, places[offset])
                    results[log, offset] = [s for s in output.sent if isinstance(s, OutputRecords)]
        return results

    def _note_failures(self, output: Output, at: int) -> None:
        own = self._context.output
        own.dead += [dead._replace(offset=at) for dead in output.dead]
        own.failed.update(output.failed)
        own.reasons |= output.reasons
        if skipped := output.counts["skipped"]:
            self._context.count("skipped", skipped)
            self._context.failures += skipped

    def _in_place_of(self, at: int, old: Row, trace: Trace, sent: list[OutputRecords]) -> list[Row]:
        """Return the new records that stand for an old one. Those whose keys now belong to other
        partitions are sent there."""
        context = self._context
        topic, partition = context.source
        output, _, _, old_time, *_ = old
        results = [(s.batch, n) for s in sent if s.output == output for n in range(len(s.batch))]
        rows = []
        for batch, index in results[trace.first : trace.stop]:
            key = plain_key(batch.keys[index])
            # The time of processing is that of the first attempt.
            time = batch.times[index] or old_time
            try:
                packed = packed_record(
                    output, key, batch.values[index], time, *batch.metadata(index)
                )
                name = record_key(pack_key(key))
            except AegisError as error:
                context.failed(self._node, at, error, key=key)
                continue
            if [*partitions_for([name], self._layout.partitions[topic])] == [partition]:
                rows.append(unpack(packed))
            else:
                moved = batch.taken([index])
                moved.times, moved.origins = [time], [at]
                context.send(self._node, output, moved)
        return rows

    def _may_stay(self, at: int) -> bool:
        """Decide on a record whose message is gone. It must not reach converted state."""
        text = (
            "Earlier steps were edited while the record waited, and its source no longer has the"
            " message from which to make it again"
        )
        steps = self._layout.topology.behind([self._node])
        if any(step.name in self._layout.deployment.conversions for step in steps):
            self._context.failed(self._node, at, SourceError(text))
            return False
        if not self._has_logged:
            self._has_logged = True
            LOG.info(
                "%s@%d stays as it is, as later records may. %s.", self._context.source, at, text
            )
        return True


class _EarlierSteps:
    """The steps without state from a source to a repartition, apart from any task."""

    def __init__(
        self, engine: StreamingEngine, reader: Context, source: TopicPartition, end: Node
    ) -> None:
        topology = reader.topology
        time = TaskTime((), None, by_clock=False)
        self._context = context = Context(
            topology, source, TaskState(MemoryStore()), time, reader.on_error, reader.skips
        )
        path = {end.number}
        for node in reversed(topology.nodes):
            if node.number in path:
                path.update(p.node for p in node.inputs if p.node not in topology.from_state)
        self._steps: dict[int, Step] = {}
        for node in (node for node in topology.steps(source.topic) if node.number in path):
            if node.inputs:
                step = STEPS[type(node.spec)](node, context)
            else:
                step = SourceStep(node, context, ModelDecoder(engine.session))
            step.shifts = [0] * len(node.inputs)
            for index, port in enumerate(node.inputs):
                if port.node in self._steps:
                    self._steps[port.node].next.setdefault(port.output, []).append((step, index))
            self._steps[node.number] = step

    async def process(self, message: Records) -> Output:
        for step in self._steps.values():
            if isinstance(step, SourceStep):
                await step.pass_on(message, NO_TIME, 0, copies=True)
            await step.finish(NO_TIME)
        output, self._context.output = self._context.output, Output()
        return output


async def messages_at(
    engine: StreamingEngine, source: TopicPartition, offsets: Collection[int]
) -> AsyncIterator[Records]:
    """Yield those of these messages that the partition has, each as a batch."""
    kept = await stored_offsets(engine, source)
    left = sorted(offset for offset in offsets if offset in kept)
    while left:
        batches, unread = await read_some(engine, source, range(left[0], left[-1] + 1))
        for columns in batches:
            for batch in decodable(Block(source, columns)):
                for index, offset in enumerate(batch.offsets):
                    if offset in offsets:
                        yield part_of(batch, index, index + 1)
        left = left[bisect_left(left, unread.start) :] if unread else []
