"""Finds the steps whose results share a key in a sink that keeps only the last one of each key."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING

from aegis_cluster.stream import node_specs as spec
from aegis_cluster.stream.topology import changes_keys

if TYPE_CHECKING:
    from aegis_cluster.stream.topology import Node, NodeOutput, Topology


def keyed_sink(node: Node, compacted: Collection[str]) -> str:
    """Return what messages call a sink that keeps one result for each key; "" for other steps."""
    if isinstance(node.spec, spec.WriteTable):
        return f"the table {node.spec.target.table}"
    if isinstance(node.spec, spec.Sink) and node.spec.topic in compacted:
        return f"the compacted topic {node.spec.topic}"
    return ""


def sinks_with_shared_keys(
    topology: Topology, compacted: Collection[str]
) -> Iterator[tuple[Node, str]]:
    """Yield each sink in which different results would replace each other, with the remedy."""
    for node in topology.nodes:
        if not (sink := keyed_sink(node, compacted)):
            continue
        keeps_windows = isinstance(node.spec, spec.WriteTable) and node.spec.with_record
        writers = dict(_writers(topology, node.inputs[0]))
        names = [step.name for step in writers.values() if _has_several(step, keeps_windows)]
        totals = [step for step in writers.values() if _is_total(step)]
        if len({repr(getattr(step.spec, "window", None)) for step in totals}) < len(totals):
            names += [step.name for step in totals]
        if names:
            yield (
                node,
                (
                    f"Different results of {' and '.join(dict.fromkeys(names))} have the same key,"
                    f" and {sink} would keep only the last one. Give each its own key with"
                    " key_by(), or call to_table() before the sink if the last one is meant."
                ),
            )


def _has_several(node: Node, keeps_windows: bool) -> bool:
    if isinstance(node.spec, spec.WindowAggregate):
        return not keeps_windows
    return isinstance(node.spec, spec.FlatMap | spec.StreamJoin)


def _is_total(node: Node) -> bool:
    return isinstance(node.spec, spec.WindowAggregate | spec.RunningAggregate)


def _writers(topology: Topology, port: NodeOutput) -> Iterator[tuple[int, Node]]:
    """Yield the steps that have made the records at a port, since these got their keys."""
    node = topology.nodes[port.node]
    if isinstance(node.spec, spec.Repartition | spec.TableLookup):
        yield from _writers(topology, node.inputs[port.output])
    elif isinstance(node.spec, spec.WindowAggregate) and port.output == 1:  # its late records
        yield from _writers(topology, node.inputs[0])
    elif node.is_stateful or isinstance(node.spec, spec.FlatMap):
        yield node.number, node
    elif not changes_keys(node):
        for earlier in node.inputs:
            yield from _writers(topology, earlier)
