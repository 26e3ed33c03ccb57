"""Describes a topology as text, or as a Mermaid diagram."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.options import invalid_option
from aegis_cluster.basics.quantities import duration_ms, duration_text
from aegis_cluster.basics.text.printable import escape_controls
from aegis_cluster.stream.aggregates import Aggregator
from aegis_cluster.stream.node_specs import (
    Branch,
    Call,
    Repartition,
    RunningAggregate,
    Sink,
    Source,
    StreamJoin,
    WindowAggregate,
    WriteTable,
)
from aegis_cluster.stream.tables.specs import TableSpec
from aegis_cluster.stream.windows import Hopping, Sliding, Tumbling

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Seconds
    from aegis_cluster.stream.topology import Node, NodeOutput, Topology
    from aegis_cluster.stream.windows import WindowKind


_ENTITIES: Final = str.maketrans(
    {"#": "#35;", '"': "#quot;", "<": "#lt;", ">": "#gt;", "&": "#amp;"}
)
"""Escapes characters that a page would interpret, as in `<lambda>`."""


def described(topology: Topology, style: str) -> str:
    """Describe a topology.

    style: `"text"` or `"mermaid"`.

    Raises `ConfigError`.
    """
    if style == "text":
        return _text(topology)
    if style == "mermaid":
        return _mermaid(topology)
    raise invalid_option("style", style, "'text' or 'mermaid'")


def _text(topology: Topology) -> str:
    lines = [f"Application {topology.application_id}"]
    for topic in topology.task_topics:
        lines.append(f"  One task for each partition of {topic}:")
        roots = topology.roots(topic)
        lines += [f"    {_line(topology, node, node in roots)}" for node in topology.steps(topic)]
        if topology.stateful(topic):
            lines.append(f"    state: {topology.changelog_topic(topic)}")
    return "\n".join(map(escape_controls, lines))


def _line(topology: Topology, node: Node, is_root: bool) -> str:
    what = _what(topology, node)
    if is_root:
        return f"{node.name} {what}".rstrip()
    inputs = ", ".join(_from(topology, port) for port in node.inputs)
    return f"{node.name} <- {inputs} {what}".rstrip()


def _from(topology: Topology, port: NodeOutput) -> str:
    node = topology.nodes[port.node]
    return f"{node.name}{_output(node, port.output)}"


def _output(node: Node, output: int) -> str:
    """Return the label of an output, which is empty for a node's main output."""
    if isinstance(node.spec, WindowAggregate | StreamJoin):
        return ("", " (late)", " (early)")[output]
    if isinstance(node.spec, Branch) or (isinstance(node.spec, Repartition) and output):
        return f" ({output})"
    return ""


def _what(topology: Topology, node: Node) -> str:
    spec = node.spec
    if isinstance(spec, Source):
        return f"[{', '.join(spec.topics)}]" + (f" as {spec.model.name}" if spec.model else "")
    if isinstance(spec, Sink):
        return f"[{spec.topic}]"
    if isinstance(spec, Repartition):
        return f"[{topology.repartition_topic(node)}]"
    if isinstance(spec, WindowAggregate | StreamJoin | RunningAggregate):
        return f"({_in_words(spec)})"
    if isinstance(spec, TableSpec):
        return f"({spec.shape})"
    if isinstance(spec, WriteTable):
        return f"(table {spec.target.table})"
    if isinstance(spec, Call) and spec.is_sink:
        return f"({getattr(spec.function, '__name__', 'function')})"
    return ""


def _in_words(spec: WindowAggregate | StreamJoin | RunningAggregate) -> str:
    """Return what a step with state computes, with durations as options take them."""
    if isinstance(spec, RunningAggregate):
        kept = "" if spec.ttl_ms is None else f", kept for {duration_text(spec.ttl_ms)}"
        return f"running {spec.aggregate.form}{kept}"
    grace = f", grace {duration_text(spec.grace_ms)}" if spec.grace_ms else ""
    if isinstance(spec, StreamJoin):
        return f"{spec.how} join within {duration_text(spec.within_ms)}{grace}"
    aggregate = spec.aggregate
    what = (
        aggregate.form
        if isinstance(aggregate, Aggregator)
        else getattr(aggregate, "__name__", "function")
    )
    return f"{what} in {_windows(spec.window)}{grace}"


def _windows(kind: WindowKind) -> str:
    if isinstance(kind, Tumbling):
        offset = f", offset {_span(kind.offset)}" if kind.offset else ""
        return (
            f"tumbling windows of {_span(kind.size)}{offset}{f', {kind.zone}' if kind.zone else ''}"
        )
    if isinstance(kind, Hopping):
        return f"hopping windows of {_span(kind.size)}, every {_span(kind.every)}"
    if isinstance(kind, Sliding):
        return f"sliding windows of {_span(kind.size)}"
    return f"sessions with a gap of {_span(kind.gap)}"


def _span(length: Seconds) -> str:
    return duration_text(duration_ms(length))


def _mermaid(topology: Topology) -> str:
    lines = ["flowchart LR"]
    for node in topology.nodes:
        label = f"{node.name} {_what(topology, node)}".rstrip().translate(_ENTITIES)
        left, right = _brackets(node)
        lines.append(f'    n{node.number}{left}"{label}"{right}')
    for node in topology.nodes:
        for port in node.inputs:
            text = _output(topology.nodes[port.node], port.output).strip(" ()")
            arrow = f"-->|{text}|" if text else "-->"
            lines.append(f"    n{port.node} {arrow} n{node.number}")
    return "\n".join(map(escape_controls, lines))


def _brackets(node: Node) -> tuple[str, str]:
    """Return the brackets for a node: topics are drawn as cylinders, steps with state as double
    boxes."""
    if isinstance(node.spec, Source | Sink | Repartition):
        return "[(", ")]"
    return ("[[", "]]") if node.is_stateful else ("[", "]")
