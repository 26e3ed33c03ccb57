"""Says which steps keep their rows for views, in the pages of `views.input_log`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aegis_cluster.stream.node_specs import Source, WriteTable
from aegis_cluster.stream.tables.specs import CapturedTable, Route, TableOutput, View, ViewInput
from aegis_cluster.stream.topology import NodeOutput

if TYPE_CHECKING:
    from aegis_cluster.stream.topology import Node, Topology

LOG_HEADER: Final = b"H"
LOG_PAGES: Final = b"L"
LOG_ONLY: Final = b"P"
"""The tags of a step's entries. The last one says that a captured table has no other rows."""


def views_of(topology: Topology, node: Node) -> list[Node]:
    """Return the views that read a step, in its own task."""
    # `NodeOutput(n)` is the main output of node n.
    return [
        reader
        for reader in topology.fed_by(NodeOutput(node.number))
        if isinstance(reader.spec, View)
    ]


def view_before(topology: Topology, sink: Node) -> Node | None:
    """Return the view whose rows a sink gets as they are."""
    output = topology.nodes[sink.inputs[0].node]
    if not isinstance(output.spec, TableOutput) or output.spec.inputs[0].transforms:
        return None
    view = topology.nodes[output.inputs[0].node]
    return view if isinstance(view.spec, View) else None


def outputs_to_tables(topology: Topology, view: Node) -> set[int]:
    """Return the numbers of the steps that pass a view's rows to nothing but a `TableSink`."""

    def is_table(sink: Node) -> bool:
        return isinstance(sink.spec, WriteTable) and view_before(topology, sink) is not None

    return {
        output.number
        for output in topology.fed_by(NodeOutput(view.number))
        if isinstance(output.spec, TableOutput)
        if all(map(is_table, topology.fed_by(NodeOutput(output.number))))
    }


def is_only_for_views(topology: Topology, node: Node) -> bool:
    readers = topology.fed_by(NodeOutput(node.number))
    return bool(readers) and readers == views_of(topology, node)


def sends_to_view(topology: Topology, node: Node) -> bool:
    """Whether a step sends a captured table to a view in another task."""
    if not isinstance(node.spec, TableOutput):
        return False
    routes = [
        step for step in topology.fed_by(NodeOutput(node.number)) if isinstance(step.spec, Route)
    ]
    return any(
        isinstance(receiver.spec, ViewInput)
        for route in routes
        for repartition in topology.fed_by(NodeOutput(route.number))
        for receiver in topology.fed_by(NodeOutput(repartition.number))
    )


def log_readers(topology: Topology, table: Node) -> list[Node]:
    """Return the steps that read a captured table's log: views, and senders to views."""
    return [
        reader
        for reader in topology.fed_by(NodeOutput(table.number))
        if isinstance(reader.spec, View) or sends_to_view(topology, reader)
    ]


def needs_only_log(topology: Topology, table: Node) -> bool:
    """Whether no step needs the single rows of a captured table."""
    readers = topology.fed_by(NodeOutput(table.number))
    return bool(readers) and readers == log_readers(topology, table)


def is_of_views(topology: Topology, node: Node) -> bool:
    """Whether a step is a view, or keeps or sends a log for views."""
    if isinstance(node.spec, CapturedTable):
        return bool(log_readers(topology, node))
    if isinstance(node.spec, View | ViewInput):
        return True
    source = topology.nodes[node.inputs[0].node]
    return reads_messages(source) or sends_to_view(topology, node)


def reads_messages(node: Node) -> bool:
    """Whether a node is the source of a topic that views read."""
    reader = node.spec.reader if isinstance(node.spec, Source) else None
    return reader is not None and reader.is_table and not reader.is_feed
