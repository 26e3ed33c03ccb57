"""Finds the topics of which a processor reads only some fields, so that no others are decoded."""

from __future__ import annotations

from aegis_cluster.client.read.message_batch import UNDECODED
from aegis_cluster.stream.operators.terms import folding_of
from aegis_cluster.stream.topology import Node, Port, RunningAggregate, Topology, WindowAggregate
from aegis_cluster.stream.windows import Hopping, Tumbling


def needed_fields(topology: Topology) -> dict[str, frozenset[str]]:
    """Return the fields by topic. Other topics are needed whole."""
    found = {}
    for topic in topology.source_topics:
        needs = [need for root in topology.roots(topic) for need in _of_source(topology, root)]
        if topology.is_read_as_changes(topic):
            found[topic] = UNDECODED
        elif None not in needs:
            found[topic] = frozenset(name for need in needs for name in need or ())
    return found


def _of_source(topology: Topology, node: Node) -> list[frozenset[str] | None]:
    source = node.spec
    if source.model is not None:  # it reads the stored bytes
        return []
    if source.reader is not None or callable(source.timestamp):
        return [None]
    time = frozenset([source.timestamp] if isinstance(source.timestamp, str) else [])
    return [time, *(_of_step(topology, step) for step in topology.fed_by(Port(node.number)))]


def _of_step(topology: Topology, node: Node) -> frozenset[str] | None:
    """Return None if a step stores values, passes them on, or shows them to a function."""
    keeps_no_values = isinstance(node.spec, RunningAggregate) or (
        isinstance(node.spec, WindowAggregate)
        and isinstance(node.spec.window, Tumbling | Hopping)
        and not topology.fed_by(Port(node.number, 1))
    )
    folding = folding_of(node.aggregator) if keeps_no_values else None
    return None if folding is None else folding.fields
