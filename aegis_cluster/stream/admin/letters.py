"""Reads what an application's dead letters and late records say about its steps."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.errors import AegisError
from aegis_cluster.schemas.for_models import ModelDecoder
from aegis_cluster.stream import node_specs
from aegis_cluster.stream.common.reading import read_some, stored_offsets
from aegis_cluster.stream.operators.context import Context
from aegis_cluster.stream.operators.source_step import SourceStep
from aegis_cluster.stream.operators.watermarks import TaskTime
from aegis_cluster.stream.record import decoded_headers
from aegis_cluster.stream.runtime.dead_letters import APPLICATION, message_of
from aegis_cluster.stream.runtime.outdated_records import messages_at
from aegis_cluster.stream.runtime.wiring import STEPS
from aegis_cluster.stream.stores.state import NO_TIME, MemoryStore, TaskState
from aegis_cluster.stream.tables.specs import TableSpec

if TYPE_CHECKING:
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.stream.deployments.application import Application
    from aegis_cluster.stream.deployments.deployment import Deployment
    from aegis_cluster.stream.operators.steps import Step
    from aegis_cluster.stream.topology import Node, NodeOutput, Topology

NEWEST_MAX: Final = 10_000
"""So many letters of each partition are looked at for a correction."""
TRIALS_MAX: Final = 100
"""So many messages of each step are tried."""
_NOT_TRIED: Final = (
    node_specs.StreamJoin, node_specs.TableLookup, node_specs.TableJoin, node_specs.PooledMap,
    TableSpec,
)  # fmt: skip
"""One message alone shows nothing about a join, and a pool needs its worker."""


class Letter(NamedTuple):
    step: str
    stored_ms: int
    headers: Mapping[str, Any]


async def letters_in(app: Application, topic: str, newest: int = 0) -> AsyncIterator[Letter]:
    """Yield an application's letters. newest: how many of each partition, if not all."""
    for partition in app.logs([topic]):
        left = (await stored_offsets(app.engine, partition, settled=True))[-newest:]
        while left:
            batches, left = await read_some(app.engine, partition, left)
            for batch in batches:
                for headers in filter(None, map(decoded_headers, batch.headers)):
                    if "step" in headers and headers.get(APPLICATION, app.id) == app.id:
                        yield Letter(str(headers["step"]), batch.appended_ms or 0, headers)


async def late_records(app: Application) -> Counter[str]:
    """Count, by step, the late records that its present state lacks."""
    await app.engine.list_topics()
    stored = await app.deployment()
    # A generation is the time at which it began.
    since = {step.name: stored.dropped.get(step.name, 0) for step in stored.steps}
    late = letters_in(app, app.names.late_topic)
    return Counter(
        [it.step async for it in late if it.stored_ms >= since.get(it.step, float("inf"))]
    )


async def corrected_steps(
    app: Application, topology: Topology, stored: Deployment, dead_letter_topic: str
) -> frozenset[str]:
    """Return the steps that have failed, with the stored code, at a message which passes now."""
    unknown = [node for node in topology.nodes if isinstance(node.spec, _NOT_TRIED)]
    unknown += topology.behind(unknown)
    failed: dict[str, list[tuple[TopicPartition, int]]] = defaultdict(list)
    async for letter in letters_in(app, dead_letter_topic, NEWEST_MAX):
        place = message_of(letter.headers)
        is_message = place and place[0].topic in topology.source_topics
        if place and is_message and letter.stored_ms >= stored.edited_ms:
            failed[letter.step].append(place)
    corrected = set()
    for step in failed.keys() - {node.name for node in unknown}:
        for source, offset in failed[step][-TRIALS_MAX:]:
            if await _passes(app, topology, unknown, source, offset):
                corrected.add(step)
                break
    return frozenset(corrected)


async def _passes(
    app: Application, topology: Topology, unknown: list[Node], source: TopicPartition, offset: int
) -> bool:
    """Give one message to the steps on which state depends, with empty state and without sinks."""
    time = TaskTime((), None, by_clock=False)
    context = Context(topology, source, TaskState(MemoryStore()), time, "stop")
    steps: dict[int, Step] = {}
    for node in _before_state(topology):
        if node in topology.roots(source.topic):
            steps[node.number] = SourceStep(node, context, ModelDecoder(app.engine.session))
            continue
        inputs = [(n, _past_repartition(topology, port)) for n, port in enumerate(node.inputs)]
        inputs = [(index, port) for index, port in inputs if port.node in steps]
        if inputs and node not in unknown:
            step = steps[node.number] = STEPS[type(node.spec)](node, context)
            step.shifts = [0] * len(node.inputs)
            for index, port in inputs:
                steps[port.node].next.setdefault(port.output, []).append((step, index))
    try:
        async for message in messages_at(app.engine, source, [offset]):
            for step in steps.values():
                if isinstance(step, SourceStep):
                    await step.pass_on(message, NO_TIME, 0, copies=True)
                await step.finish(NO_TIME)
                await step.close()
            return True
    except AegisError:
        pass
    return False


def _before_state(topology: Topology) -> list[Node]:
    numbers: set[int] = set()
    for node in reversed(topology.nodes):
        if node.is_stateful or node.number in numbers:
            numbers.update([node.number, *(port.node for port in node.inputs)])
    skipped = node_specs.Repartition, node_specs.WriteTable
    return [n for n in topology.nodes if n.number in numbers and not isinstance(n.spec, skipped)]


def _past_repartition(topology: Topology, port: NodeOutput) -> NodeOutput:
    node = topology.nodes[port.node]
    return node.inputs[port.output] if isinstance(node.spec, node_specs.Repartition) else port
