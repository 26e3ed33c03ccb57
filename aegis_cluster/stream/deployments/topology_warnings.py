"""Finds what is allowed in a topology, but is likely to lose results."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING

from aegis_cluster.stream.node_specs import StreamJoin, WindowAggregate
from aegis_cluster.stream.sinks.shared_keys import shared_key_warnings

if TYPE_CHECKING:
    from aegis_cluster.stream.topology import Topology


def topology_warnings(topology: Topology, compacted: Collection[str]) -> list[str]:
    """Return the warnings for a start or a plan.

    compacted: the sink topics that are compacted.
    """
    return [*_missing_graces(topology), *shared_key_warnings(topology, compacted)]


def _missing_graces(topology: Topology) -> Iterator[str]:
    # Topics in `by_clock` use processing time instead of the records' event time.
    by_records = [topic for topic in topology.task_topics if topic not in topology.by_clock]
    numbers = {node.number for topic in by_records for node in topology.steps(topic)}
    for node in topology.nodes:
        is_timed = isinstance(node.spec, WindowAggregate | StreamJoin) and node.number in numbers
        if is_timed and not node.spec.has_grace:
            call = "window" if isinstance(node.spec, WindowAggregate) else "join"
            yield (
                f"{node.name} has no grace=, so a record that is only a moment behind another one"
                f' can miss its result. Give {call}() a grace such as grace="5s", or grace=0 if'
                " records come in the order of their times."
            )
