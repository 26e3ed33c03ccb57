"""The choice of nodes for replicas, as pure functions.

The idea: each partition goes to the nodes that have the fewest replicas. Leaders are counted
separately, because a leader has more work than its followers. Ties are broken round robin from
partition to partition, so that the partitions of a single topic are spread evenly too. Nodes that
are down, which includes those with a full disk, are chosen only if there are too few others,
because a partition with few replicas would take no writes until they are back. Among the others,
the racks that a partition lacks come first.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Sequence
from typing import TYPE_CHECKING

from aegis_cluster.errors import NotEnoughReplicas
from aegis_cluster.ids import LogId
from aegis_cluster.wire.descriptions import PartitionInfo

if TYPE_CHECKING:
    from aegis_cluster.cluster.metadata_table import MetadataTable
    from aegis_cluster.ids import Member, NodeId
    from aegis_cluster.wire.descriptions import TopicInfo


def new_partitions(
    table: MetadataTable, first: int, count: int, replicas: int, down: Container[NodeId] = ()
) -> tuple[PartitionInfo, ...]:
    """Place `count` new partitions, numbered from `first` on, in new logs.

    Raises `NotEnoughReplicas` if fewer nodes are registered than replicas are requested.
    """
    members = _members(table, replicas)
    leads, holds = table.leads.copy(), table.holds.copy()
    partitions = []
    for number in range(count):
        order = {member: (rank - number) % len(members) for rank, member in enumerate(members)}
        ranked = sorted(members, key=lambda m: (m.node in down, holds[m], order[m]))
        least = _spread(table, ranked, replicas, down)
        leader = min(least, key=lambda m: (m.node in down, leads[m], order[m]))
        chosen = (leader, *(member for member in least if member != leader))
        leads[leader] += 1
        holds.update(chosen)
        log_id = LogId(table.next_log_id + number)
        partitions.append(PartitionInfo(first + number, log_id, chosen))
    return tuple(partitions)


def resize(
    table: MetadataTable, topic: TopicInfo, replicas: int, down: Container[NodeId] = ()
) -> tuple[PartitionInfo, ...]:
    """Return the topic's partitions with more replicas, on the nodes that have the fewest, or with
    fewer; empty if all have this number.

    Replicas stay where they are if possible, with the preferred leader first. If some are removed,
    those on nodes that leave or are down go first. Raises `NotEnoughReplicas`.
    """
    if all(len(partition.replicas) == replicas for partition in topic.partitions):
        return ()
    members = _members(table, replicas)
    holds = table.holds.copy()
    resized = []
    for partition in topic.partitions:
        order = {m: (rank - partition.partition) % len(members) for rank, m in enumerate(members)}
        held = {member.node for member in partition.replicas}
        others = sorted(
            (member for member in members if member.node not in held),
            key=lambda member: (member.node in down, holds[member], order[member]),
        )
        kept = partition.replicas
        if len(kept) > replicas:
            ranked = sorted(kept, key=lambda member: (member not in members, member.node in down))
            unfit = {m.node for m in kept if m not in members or m.node in down}
            kept = tuple(_spread(table, ranked, replicas, unfit))
        added = _spread(table, others, replicas - len(kept), down, kept)
        holds.update(added)
        resized.append(partition._replace(replicas=(*kept, *added)))
    return tuple(resized)


def rack_of(table: MetadataTable, node: NodeId) -> str | NodeId:
    """Return what fails together with a node. Without a rack, that is only itself."""
    info = table.nodes.get(node)
    return info.rack if info is not None and info.rack else node


def _spread(
    table: MetadataTable,
    ranked: list[Member],
    count: int,
    last: Container[NodeId],
    beside: Sequence[Member] = (),
) -> list[Member]:
    """Return the first members of a ranking, but one of each rack before the second of any.

    last: nodes to take only if there are no others. beside: members that are chosen already.
    """
    taken = Counter(rack_of(table, member.node) for member in beside)
    turns = {}
    for member in ranked:
        rack = rack_of(table, member.node)
        turns[member] = member.node in last, taken[rack]
        taken[rack] += 1
    return sorted(ranked, key=turns.__getitem__)[:count]


def _members(table: MetadataTable, replicas: int) -> list[Member]:
    """Return all nodes. Raises `NotEnoughReplicas` if they are fewer than the replicas."""
    members = [node.member for node in table.holders()]
    if len(members) < replicas:
        grow = " An application's directory gets nodes by `aegis cluster up --from DIRECTORY`."
        raise NotEnoughReplicas(
            f"{replicas} replicas need {replicas} nodes, and {len(members)} are registered."
            f" Start more nodes, or ask for fewer replicas.{grow if len(members) == 1 else ''}",
            have=len(members),
            want=replicas,
        )
    return members
