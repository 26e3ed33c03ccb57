"""How many nodes hold the cluster's own state, and which, as pure functions.

The idea: users' topics depend on the metadata log `__cluster`, on the coordinators' topics, and on
the topics that the schema registry, connectors and stream processors keep for themselves. So these
follow the size of the
cluster: three replicas on three or four nodes, and five on more; seven if a user's topic has as
many. An even number would bear no more failures than one less.

The rule it protects: the cluster's own state bears the loss of as many nodes as any topic does.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from typing import TYPE_CHECKING, Final

from aegis_cluster.cluster import following
from aegis_cluster.cluster.metadata import AlterTopic, Placement
from aegis_cluster.cluster.placement import resize
from aegis_cluster.ids import INTERNAL_TOPICS, METADATA_VOTERS

if TYPE_CHECKING:
    from aegis_cluster.cluster.metadata_table import MetadataTable
    from aegis_cluster.ids import Member, NodeId
    from aegis_cluster.wire.descriptions import TopicInfo

USUAL_MAX: Final = 5


def size_for(table: MetadataTable, nodes: int) -> int:
    """Return the number of replicas of the cluster's own logs on so many nodes."""
    if nodes <= METADATA_VOTERS:
        return nodes
    most = USUAL_MAX if nodes <= USUAL_MAX + 1 else max(USUAL_MAX, _widest(table))
    count = min(nodes, most)
    return count if count % 2 else count - 1


def _widest(table: MetadataTable) -> int:
    """Return the most replicas that a user's topic has."""
    return max(table.widths, default=0)


def replica_nodes(table: MetadataTable, first: Iterable[NodeId] = ()) -> list[NodeId]:
    """Return the nodes that should vote on `__cluster` and on the cluster view (the list of live
    nodes): the oldest of each rack in turn.

    first: nodes that count even if they have not registered yet.
    """
    racks = {info.node: info.rack for info in table.hosting_nodes()}
    racks |= {node: "" for node in first if node not in table.nodes and node not in table.removed}
    taken: Counter[str] = Counter()
    turns = []
    for node, rack in sorted(racks.items()):
        turns.append((taken[rack] if rack else 0, node))
        taken[rack] += 1
    return sorted(node for _, node in sorted(turns)[: size_for(table, len(racks))])


def is_left_out(table: MetadataTable, node: NodeId) -> bool:
    """Whether the table knows the node, and wants no replica of `__cluster` on it."""
    is_known = node in table.nodes or node in table.removed
    return is_known and node not in replica_nodes(table)


def metadata_members(now: Collection[Member], table: MetadataTable) -> list[Member]:
    """Return the members that `__cluster/0` should have.

    now: its voters and learners.

    A single voter gets no second one without a third, because then both would have to be alive.
    """
    members = {member.node: member for member in now}
    nodes = sorted(members)
    wanted = replica_nodes(table, members)
    if not wanted or (len(wanted) == 2 and len(nodes) == 1 and nodes[0] in wanted):
        wanted = nodes
    return sorted(table.nodes[n].member if n in table.nodes else members[n] for n in wanted)


def to_resize(table: MetadataTable) -> Iterator[tuple[TopicInfo, int]]:
    """Yield the topics whose number of replicas the cluster has to change, with the new one."""
    nodes = len(table.hosting_nodes())
    size = size_for(table, nodes)
    widest = min(nodes, _widest(table))
    if nodes:
        for topic in [table.topics[name] for name in sorted(table.own_topics)]:
            counts = {len(partition.replicas) for partition in topic.partitions}
            if topic.name in INTERNAL_TOPICS or max(counts) > nodes:
                wanted = size
            elif topic.role.replicas == "cluster":
                wanted = max(size, *counts)
            else:  # a processor's are written to all the time, so they get no more than they need
                if widest > max(counts):
                    yield topic, widest
                continue
            if counts != {wanted} and (counts, wanted) != ({1}, 2):
                yield topic, wanted
    yield from following.to_resize(table)


def resized(table: MetadataTable, down: Collection[NodeId] = ()) -> AlterTopic | None:
    """Return the next change that gives such a topic its number of replicas, if there is one."""
    for topic, replicas in to_resize(table):
        partitions = resize(table, topic, replicas, down)
        moved = tuple(Placement(partition.log_id, partition.replicas) for partition in partitions)
        return AlterTopic(topic.name, topic.settings, moved=moved)
    return None
