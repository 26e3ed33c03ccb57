"""Decides from which sources a task may take event time.

The rule it protects: a window is closed only by the time of records that can be in it. A table that
was loaded today must not close the windows of yesterday's orders, nor may another branch."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from aegis_cluster.stream.node_specs import Repartition, Source, TableLookup, TableOf

if TYPE_CHECKING:
    from aegis_cluster.stream.topology import Node, Topology


def followed_topics(
    topology: Topology, topic: str, *, may_be_late: bool
) -> dict[int | None, set[str]]:
    """Return the topics that the idle partitions of a source follow: under None for the whole task,
    and by repartition node for those that have to follow more.

    may_be_late: the user accepts that another topic closes windows in which its own records belong.
    """
    steps = topology.steps(topic)
    timed = [node for node in steps if node.follows_event_time]
    after_timed = topology.behind(timed)
    # The rows of a table expire by the time of the records that look them up.
    # `TableOf` keeps the latest value of each key, and `TableLookup` joins a stream with it.
    after_ttl = topology.behind(node for node in timed if isinstance(node.spec, TableOf))
    ends = {}
    for end in (node for node in steps if isinstance(node.spec, Repartition)):
        waiting = [n for n in topology.behind([end]) if n.follows_event_time or n in after_ttl]
        if waiting:
            sources = (topology.nodes[number].spec for number in _sources(topology, waiting))
            topics = {name for source in sources for name in source.topics}
            ends[end.number] = {topic} | topics
            timed_later = (node for node in waiting if not isinstance(node.spec, TableOf))
            own = (topology.nodes[number].spec for number in _sources(topology, timed_later))
            if not may_be_late and any(topic in source.topics for source in own):
                ends[end.number] = {topic}
    if timed:
        reachable = {topic}.union(*(ends.get(node.number, ()) for node in after_timed))
    else:
        reachable = {*topology.source_topics}.intersection(*ends.values())
    return {None: reachable, **{end: topics for end, topics in ends.items() if topics - reachable}}


def moves_time(topology: Topology, source: Node, roots: Iterable[Node]) -> bool:
    """Whether a source moves the watermark that it shares with the other roots of its topic."""
    timed = _sources(topology, (node for node in topology.nodes if node.follows_event_time))
    return source.number in timed or not any(root.number in timed for root in roots)


def _sources(topology: Topology, nodes: Iterable[Node]) -> set[int]:
    """Return the source nodes whose event times the results of these nodes have."""
    ports = {(node.number, 0) for node in nodes}
    sources = set()
    for node in reversed(topology.nodes):
        for output in [output for number, output in ports if number == node.number]:
            if isinstance(node.spec, Source):
                sources.add(node.number)
            elif isinstance(node.spec, Repartition | TableLookup):
                ports.add(node.inputs[output])
            else:
                ports.update(node.inputs)
    return sources
