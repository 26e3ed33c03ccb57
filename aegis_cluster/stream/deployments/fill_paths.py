"""Finds the paths on which old records go from the sources to new steps, to backfill state.

The task of a source runs these paths alone, with copies of the kept (already deployed) steps that
lie on them. Behind a repartition topic, old records cannot be distinguished from new ones, and
reach every step.

The rule it protects: no kept step, and no sink that has had a record, gets that record again.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, NamedTuple

from aegis_cluster.stream.deployments.deployment import sink_name
from aegis_cluster.stream.node_specs import (
    Merge,
    Repartition,
    RunningAggregate,
    Source,
    TableLookup,
    TableOf,
    WriteTable,
)
from aegis_cluster.stream.tables.specs import Route, TableOutput, TableSpec, is_live
from aegis_cluster.stream.topology import changes_keys

if TYPE_CHECKING:
    from aegis_cluster.stream.deployments.deployment import Backfill
    from aegis_cluster.stream.topology import Node, NodeOutput, Topology


class Edge(NamedTuple):
    """One input of a node. `side` is its index, and a `NodeOutput` is the output that feeds it."""

    node: int
    side: int


def paths_to(
    topology: Topology, step: Node, topics: Collection[str], outputs: Collection[str] = ()
) -> set[Edge]:
    """Return the edges on which the records of these topics come to the state of a step.

    outputs: the output steps of materialized tables that send all their rows by themselves.
    """
    # Of the two inputs of a lookup, only the table is stored.
    sides = [1] if isinstance(step.spec, TableLookup) else range(len(step.inputs))
    edges = {Edge(step.number, side) for side in sides}
    for node in reversed(topology.nodes):
        for side, port in enumerate(node.inputs):
            if (node.number, side) in edges and node.name not in outputs:
                edges.update(_inputs_for(topology, port))
    roots = {root.number for topic in topics for root in topology.roots(topic)}
    carrying: set[Edge] = set()
    for edge in sorted(edges):
        port = _port(topology, edge)
        if port.node in roots or carrying.intersection(_inputs_for(topology, port)):
            carrying.add(edge)
    return carrying


def sources_of(topology: Topology, edges: Iterable[Edge]) -> list[Source]:
    """Return the sources at which these paths begin."""
    specs = (topology.nodes[_port(topology, edge).node].spec for edge in sorted(edges))
    return [spec for spec in specs if isinstance(spec, Source)]


def behind_repartitions(topology: Topology, edges: Iterable[Edge]) -> list[Node]:
    """Return all nodes that get the records which these paths write to repartition topics."""
    reached = {edge for edge in edges if isinstance(topology.nodes[edge.node].spec, Repartition)}
    for node in topology.nodes:
        for side, port in enumerate(node.inputs):
            inputs = _inputs_for(topology, port)
            is_lookup = isinstance(topology.nodes[port.node].spec, TableLookup)
            if reached.intersection(inputs[:1] if is_lookup else inputs):
                reached.add(Edge(node.number, side))
    return [topology.nodes[number] for number in sorted({edge.node for edge in reached})]


def paths_to_sinks(topology: Topology, step: Node, sinks: Collection[str]) -> set[Edge]:
    """Return the edges from a step to these sinks that pass no other state."""
    if isinstance(step.spec, TableLookup):  # only its table is filled, which gives no results
        return set()
    paths: dict[int, set[Edge]] = {step.number: set()}
    for node in topology.behind([step]):
        for side, port in enumerate(node.inputs):
            if port.node in paths and not node.is_stateful:
                path = paths.setdefault(node.number, set())
                path.update(paths[port.node], [Edge(node.number, side)])
    return {edge for n in paths if sink_name(topology.nodes[n]) in sinks for edge in paths[n]}


def paths_to_tables(topology: Topology, step: Node) -> set[Edge]:
    """Return the edges on which the state of a step gives all rows of table sinks again."""
    if not isinstance(step.spec, RunningAggregate | TableOf):
        return set()
    paths: dict[int, set[Edge]] = {step.number: set()}
    edges: set[Edge] = set()
    for node in topology.behind([step]):
        sides = [(side, port.node) for side, port in enumerate(node.inputs) if port.node in paths]
        path = {edge for side, n in sides for edge in (*paths[n], Edge(node.number, side))}
        if isinstance(node.spec, WriteTable):
            edges |= path
        # With other keys or inputs, a row is the last of several results, in an unknown order.
        elif node.is_stateful or changes_keys(node) or isinstance(node.spec, Merge | Repartition):
            continue
        elif path:
            paths[node.number] = path
    return edges


def paths_of(topology: Topology, fill: Backfill) -> set[Edge]:
    """Return all edges that carry the old records of a fill."""
    edges: set[Edge] = set()
    for step in topology.nodes:
        if step.name in fill.steps:
            edges |= paths_to(topology, step, fill.topics, fill.outputs)
            edges |= paths_to_sinks(topology, step, fill.sinks)
    return edges


def _port(topology: Topology, edge: Edge) -> NodeOutput:
    return topology.nodes[edge.node].inputs[edge.side]


def _inputs_for(topology: Topology, port: NodeOutput) -> list[Edge]:
    """Return the inputs of a node on which this output depends."""
    node = topology.nodes[port.node]
    sides = [port.output] if isinstance(node.spec, Repartition) else range(len(node.inputs))
    return [Edge(node.number, side) for side in sides]


def combines(step: Node) -> bool:
    is_helper = isinstance(step.spec, TableSpec) and not is_live(step.spec)
    return not (
        is_helper or isinstance(step.spec, WriteTable | TableOf | TableLookup | TableOutput | Route)
    )
