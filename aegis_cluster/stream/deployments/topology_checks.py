"""Refuses topologies whose sinks would lose or duplicate results."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import fields, is_dataclass
from itertools import combinations
from typing import TYPE_CHECKING, Any

from aegis_cluster.basics.fingerprints.walker import FingerprintScope, fingerprint
from aegis_cluster.errors import ConfigError
from aegis_cluster.stream.aggregates import Aggregator
from aegis_cluster.stream.node_specs import Sink
from aegis_cluster.stream.sinks.shared_keys import sinks_with_shared_keys

if TYPE_CHECKING:
    from aegis_cluster.stream.topology import Node, Topology


def topology_refusals(topology: Topology, compacted: Collection[str]) -> list[ConfigError]:
    """Return the refusals, each with the line of its sink.

    compacted: the sink topics that are compacted.
    """
    found = *_duplicate_sinks(topology), *sinks_with_shared_keys(topology, compacted)
    return [ConfigError(f"{sink.line}: {text}", key="sink") for sink, text in found]


def _duplicate_sinks(topology: Topology) -> Iterator[tuple[Node, str]]:
    sinks = [node for node in topology.nodes if isinstance(node.spec, Sink)]
    for first, second in combinations(sinks, 2):
        if first.spec == second.spec and _is_copy(topology, first, second):
            yield (
                second,
                (
                    f"{first.name} and {second.name} follow the same steps, so {first.spec.topic}"
                    " would get each result twice. If a notebook's cell was run again, create the"
                    " StreamProcessor in the cell that adds its steps."
                ),
            )


def _is_copy(topology: Topology, first: Node, second: Node) -> bool:
    """Whether two operators do the same work on the same inputs."""
    if first is second:
        return True
    if not _is_equivalent(first.spec, second.spec) or len(first.inputs) != len(second.inputs):
        return False
    nodes = topology.nodes
    return all(
        left.output == right.output and _is_copy(topology, nodes[left.node], nodes[right.node])
        for left, right in zip(first.inputs, second.inputs, strict=True)
    )


def _is_equivalent(first: Any, second: Any) -> bool:
    if type(first) is not type(second) or not is_dataclass(first):
        return False
    return _options(first) == _options(second)


def _options(spec: Any) -> list[Any]:
    """Return an operator's options, with a hash of code and closure in place of each function."""
    values = [getattr(spec, field.name) for field in fields(spec)]
    return [
        fingerprint(value, FingerprintScope.APPLICATION, holders=(Aggregator,))
        if callable(value) or isinstance(value, Aggregator)
        else value
        for value in values
    ]
