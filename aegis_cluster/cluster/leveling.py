"""Evens out a count among nodes where no single step does, as a pure function.

The idea: a node that has too much may share nothing with one that has too little. It then passes
one item to a third node, which passes another one on. Only the two ends of that path change.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections import Counter

    from aegis_cluster.ids import LogId, NodeId


class Shift(NamedTuple):
    """The move of a log's replica, or of its leadership, from one node to another."""

    log_id: LogId
    source: NodeId
    target: NodeId


def leveling_path(
    load: Counter[NodeId],
    nodes: Collection[NodeId],
    shifts_from: Callable[[NodeId], Iterable[Shift]],
    slack: float = 1,
) -> list[Shift]:
    """Return shifts of different logs that take one item from a node to one with more than `slack`
    fewer; none if there is no such path."""
    least = min((load[node] for node in nodes), default=0)
    paths: dict[NodeId, list[Shift]] = {}
    for full in sorted(nodes, key=lambda node: -load[node]):
        if load[full] - least <= slack:
            break
        if full in paths:  # it leads nowhere that a fuller node has not reached
            continue
        paths[full] = []
        for node in (reached := [full]):
            used = {shift.log_id for shift in paths[node]}
            for shift in shifts_from(node):
                if shift.target in nodes and shift.target not in paths and shift.log_id not in used:
                    paths[shift.target] = [*paths[node], shift]
                    if load[full] - load[shift.target] > slack:
                        return paths[shift.target]
                    reached.append(shift.target)
    return []
