"""Adds the steps to a topology that depend on its sources' partitions and on its deployment.

A `Route` step keys their rows by foreign key or group, and `Collect` brings joined rows back to
their own keys.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any, Final

from aegis_cluster.errors import ConfigError
from aegis_cluster.stream import node_specs as spec
from aegis_cluster.stream.tables import specs
from aegis_cluster.stream.tables.specs import Input
from aegis_cluster.stream.topology import BY_KEYS, SINGLE_PARTITION, Node, NodeOutput, Topology

FEED_WAIT_MS: Final = 5_000


class _Copy:
    """A topology that is built again, node by node. The old nodes keep their names."""

    def __init__(self, topology: Topology) -> None:
        self._id = topology.application_id
        self._repartitions = len(topology.repartitions)
        self.nodes: list[Node] = []
        self._topics: list[set[str]] = []
        self.numbers: dict[int, int] = {}
        """For each old node, the new one that has its results."""

    @property
    def topology(self) -> Topology:
        return Topology(self._id, tuple(self.nodes))

    def inputs(self, old: Node) -> list[NodeOutput]:
        return [NodeOutput(self.numbers[port.node], port.output) for port in old.inputs]

    def keep(self, old: Node, inputs: list[NodeOutput]) -> NodeOutput:
        self.numbers[old.number] = number = len(self.nodes)
        self.nodes.append(replace(old, number=number, inputs=tuple(inputs)))
        return NodeOutput(number)

    def add(self, name: str, step_spec: Any, *inputs: NodeOutput) -> NodeOutput:
        self.nodes.append(Node(len(self.nodes), name, step_spec, inputs, is_named=True))
        return NodeOutput(len(self.nodes) - 1)

    def repartition(self, *inputs: NodeOutput, is_single: bool = False) -> list[NodeOutput]:
        self._repartitions += 1
        name = f"{SINGLE_PARTITION if is_single else BY_KEYS}-{self._repartitions}"
        port = self.add(name, spec.Repartition(is_single), *inputs)
        return [NodeOutput(port.node, output) for output in range(len(inputs))]

    def topics(self, ports: Collection[NodeOutput]) -> set[str]:
        """Return the topics in whose tasks these outputs are; "" for any repartition topic."""
        for node in self.nodes[len(self._topics) :]:
            if isinstance(node.spec, spec.Source | spec.Repartition):
                self._topics.append({*getattr(node.spec, "topics", [""])})
            else:
                self._topics.append(
                    {topic for port in node.inputs for topic in self._topics[port.node]}
                )
        return {topic for port in ports for topic in self._topics[port.node]}


# ---- live tables in several tasks


def with_repartitions(topology: Topology, partitions: Mapping[str, int]) -> Topology:
    """Put repartitions around the joins and groups whose rows are not all in one task already.

    partitions: of each source; one that is missing counts as having one.

    Raises `ConfigError`.
    """
    for lookup in (lookup for lookups in _waits(topology).values() for lookup in lookups):
        if any(partitions.get(table.feed, 1) > 1 for table in _captured(topology, lookup)):
            raise ConfigError(
                f"{lookup.name} looks changes up in a table of their own feed, whose partitions"
                " have no common order. Read both with table() and join them with on=, or give the"
                " feed one partition.",
                key="join",
            )
    copy = _Copy(topology)
    for node in topology.nodes:
        inputs = copy.inputs(node)
        if not isinstance(node.spec, specs.LiveJoin | specs.GroupBy | specs.View):
            copy.keep(node, inputs)
            continue
        topic, *others = copy.topics(inputs)
        is_scattered = bool(others) or not topic or partitions.get(topic, 1) > 1
        if isinstance(node.spec, specs.View):
            _gather(copy, node, inputs, is_scattered=is_scattered)
        elif is_scattered:
            _distribute(copy, node, inputs)
        else:
            copy.keep(node, inputs)
    return copy.topology


def _gather(copy: _Copy, node: Node, inputs: list[NodeOutput], *, is_scattered: bool) -> None:
    """Give a view all rows in one task, each input in a step that it can watch."""
    if is_scattered:
        inputs = copy.repartition(*_routes(copy, node, inputs), is_single=True)
    for side, port in enumerate(inputs):
        if not isinstance(copy.nodes[port.node].spec, specs.CapturedTable):
            inputs[side] = copy.add(f"{node.name}/rows-{side}", specs.ViewInput(), port)
    copy.keep(node, inputs)


def _routes(copy: _Copy, node: Node, inputs: list[NodeOutput]) -> list[NodeOutput]:
    routes = []
    for side, (port, given) in enumerate(zip(inputs, node.spec.inputs, strict=True)):
        is_live = isinstance(copy.nodes[port.node].spec, specs.TableSpec)
        if is_live and "" not in copy.topics([port]):  # later tasks know nothing of the feed
            # Changes may move on only at the source's transaction boundaries.
            port = copy.add(f"{node.name}/input-{side}", specs.TableOutput((Input("rows"),)), port)
        route = specs.Route((given._replace(lineage=""),))
        routes.append(copy.add(f"{node.name}/route-{side}", route, port))
    return routes


def _distribute(copy: _Copy, node: Node, inputs: list[NodeOutput]) -> None:
    routes = _routes(copy, node, inputs)
    routed = tuple(Input(i.lineage, is_routed=i.route is not None) for i in node.spec.inputs)
    node = replace(node, spec=replace(node.spec, inputs=routed))
    results = copy.keep(node, copy.repartition(*routes))
    if isinstance(node.spec, specs.LiveJoin) and routed[0].is_routed:
        both = copy.repartition(results, NodeOutput(routes[0].node, 1))
        collect = copy.add(f"{node.name}/collect", specs.Collect((Input(), Input())), *both)
        copy.numbers[node.number] = collect.node


# ---- joins of streams with tables


def topics_before(topology: Topology, port: NodeOutput) -> set[str]:
    """Return the source topics from which an output gets its records."""
    sources = (node.spec for node in _upstream(topology, port) if not node.inputs)
    return {topic for source in sources for topic in source.topics}


def loaded_first(topology: Topology) -> set[str]:
    """Return the topics that are read to their ends before a join's records."""
    return {
        topic
        for node in topology.nodes
        if isinstance(node.spec, spec.TableLookup) and node.spec.load_first
        for topic in topics_before(topology, node.inputs[1])
        if topic not in topics_before(topology, node.inputs[0])
    }


def table_topics(topology: Topology, node: Node) -> set[str]:
    """Return the topics of a lookup's table that may have been filled after its records."""
    if not isinstance(node.spec, spec.TableLookup) or node.spec.load_first:
        return set()
    return topics_before(topology, node.inputs[1]) - topics_before(topology, node.inputs[0])


def with_feed_waits(topology: Topology, partitions: Mapping[str, int]) -> Topology:
    """Let changes wait for rows of their own feed. A connector appends to its partitions at the
    same time, so a row may be stored after a change that was committed later."""
    nodes = [*topology.nodes]
    ordered_steps = {node.number for topic in topology.ordered for node in topology.steps(topic)}
    for lookup in (lookup for lookups in _waits(topology).values() for lookup in lookups):
        left, right = (topics_before(topology, port) for port in lookup.inputs)
        is_scattered = any(partitions[feed] > 1 for feed in left & right)
        if is_scattered and lookup.number in ordered_steps and lookup.spec.wait_ms is None:
            nodes[lookup.number] = replace(lookup, spec=replace(lookup.spec, wait_ms=FEED_WAIT_MS))
    is_same = all(new is old for new, old in zip(nodes, topology.nodes, strict=True))
    return topology if is_same else Topology(topology.application_id, tuple(nodes))


# ---- streams of changes


def with_snapshot_steps(topology: Topology, stored: Collection[str]) -> Topology:
    """Add the steps of `snapshots` before the lookups of feeds, and the steps that count changes.

    stored: the names of the deployed steps. One that began without such a step goes on without it,
        as its other workers do.
    """

    def is_wanted(name: str, users: list[Node]) -> bool:
        are_new = not any(user.name in stored for user in users)
        return bool(users) and (name in stored or are_new)

    copy = _Copy(topology)
    waits = _waits(topology)
    for node in topology.nodes:
        inputs = copy.inputs(node)
        for side, port in enumerate(inputs):
            if lookups := waits.get((node.number, side)):
                name = f"{lookups[0].name}/wait"
                is_live = any(_captured(topology, lookup) for lookup in lookups)
                if is_live or is_wanted(name, lookups):
                    # Changes must wait while a snapshot reads the table that they look up.
                    inputs[side] = copy.add(name, specs.AwaitTable(is_live=is_live), port)
        port = copy.keep(node, inputs)
        if _is_stream_of_changes(node):
            name = f"{node.spec.reader.topic}/{','.join(node.spec.reader.parts)}/keys"
            name = name.replace(":", "_")
            name += "+" * sum(other.name.startswith(name) for other in copy.nodes)
            if is_wanted(name, _counting_steps(topology, node)):
                # Rows that a snapshot repeats have to become updates.
                copy.numbers[node.number] = copy.add(name, specs.SeenKeys(), port).node
    return copy.topology


def _is_stream_of_changes(node: Node) -> bool:
    reader = node.spec.reader if isinstance(node.spec, spec.Source) else None
    return reader is not None and reader.is_feed and not reader.is_table


def _counting_steps(topology: Topology, source: Node) -> list[Node]:
    kinds = spec.RunningAggregate, spec.WindowAggregate, spec.Process, spec.StreamJoin
    return [node for node in topology.behind([source]) if isinstance(node.spec, kinds)]


def _waits(topology: Topology) -> dict[tuple[int, int], list[Node]]:
    """Return the lookups of changes in their own feed, by the node and input at which the changes
    first come to state or leave the task of the feed."""
    waits: dict[tuple[int, int], list[Node]] = {}
    for lookup in (node for node in topology.nodes if isinstance(node.spec, spec.TableLookup)):
        node = lookup
        side = 0
        edge = (lookup.number, 0)
        while node.inputs:
            if node.is_stateful or isinstance(node.spec, spec.Repartition | spec.Merge):
                edge = node.number, side
            port = node.inputs[side]
            node = topology.nodes[port.node]
            side = port.output if isinstance(node.spec, spec.Repartition) else 0
        tables = [n.spec for n in _upstream(topology, lookup.inputs[1]) if not n.inputs]
        if _is_stream_of_changes(node) and any(node.spec.topics == t.topics for t in tables):
            waits.setdefault(edge, []).append(lookup)
    return waits


def _captured(topology: Topology, lookup: Node) -> list[specs.CapturedTable]:
    specs_upstream = (node.spec for node in _upstream(topology, lookup.inputs[1]))
    return [table for table in specs_upstream if isinstance(table, specs.CapturedTable)]


def _upstream(topology: Topology, port: NodeOutput) -> list[Node]:
    """Return the nodes from which an output gets its records."""
    found = {port: topology.nodes[port.node]}
    waiting = [port]
    while waiting:
        node = found[port := waiting.pop()]
        is_passing = isinstance(node.spec, spec.Repartition)
        for each in [node.inputs[port.output]] if is_passing else node.inputs:
            if each not in found:
                found[each] = topology.nodes[each.node]
                waiting.append(each)
    return [*found.values()]
