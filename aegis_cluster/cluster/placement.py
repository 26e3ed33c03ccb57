"""The choice of nodes for replicas, as pure functions.

The idea: load comes by topic, so each topic is spread on its own: first its leaders, which have the
most work, then its followers. Each goes to the node that has the fewest of this topic, then to such
a rack and such a shard. What the nodes have of other topics only breaks ties.

The rule it protects: nodes that are down, which includes those with a full disk, are chosen only if
there are too few others, because a partition with few replicas would take no writes until they are
back. Among the others, the racks that a partition lacks come first.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from functools import partial
from itertools import compress, permutations
from typing import TYPE_CHECKING, NamedTuple

from aegis_cluster.cluster.leveling import Shift, leveling_path
from aegis_cluster.errors import NotEnoughReplicas
from aegis_cluster.ids import LogId
from aegis_cluster.wire.descriptions import PartitionInfo

if TYPE_CHECKING:
    from aegis_cluster.cluster.metadata_table import MetadataTable
    from aegis_cluster.ids import Member, NodeId
    from aegis_cluster.wire.descriptions import TopicInfo


def new_partitions(
    table: MetadataTable,
    count: int,
    replicas: int,
    down: Container[NodeId] = (),
    existing: Sequence[PartitionInfo] = (),
) -> tuple[PartitionInfo, ...]:
    """Place `count` new partitions in new logs, after the topic's existing ones.

    Raises `NotEnoughReplicas` if fewer nodes are registered than replicas are requested.
    """
    topic = _PlacedTopic(table, replicas, down)
    for partition in existing:
        topic.keep(partition, partition.replicas)
    added = [
        PartitionInfo(len(existing) + number, LogId(table.next_log_id + number), ())
        for number in range(count)
    ]
    for partition in topic.by_shard(added):
        topic.choose_leader(partition, topic.members)
    return topic.filled(added)


def resize(
    table: MetadataTable, topic: TopicInfo, replicas: int, down: Container[NodeId] = ()
) -> tuple[PartitionInfo, ...]:
    """Return the topic's partitions with more replicas, or with fewer; empty if all have this
    number.

    Replicas stay where they are if possible, with the preferred leader first. If some are removed,
    those on nodes that leave or are down go first. Raises `NotEnoughReplicas`.
    """
    if all(len(partition.replicas) == replicas for partition in topic.partitions):
        return ()
    resized = _PlacedTopic(table, replicas, down)
    leaderless = []
    for partition in topic.partitions:
        held = partition.replicas
        if len(held) <= replicas:
            resized.keep(partition, held, resized.members)
        elif held[0] in resized.fit:
            resized.keep(partition, held[:1], held)
        else:
            leaderless.append(partition)
    for partition in leaderless:
        resized.choose_leader(partition, partition.replicas)
    return resized.filled(topic.partitions)


def rack_of(table: MetadataTable, node: NodeId) -> str | NodeId:
    """Return a node's failure domain: its rack, or without one the node itself."""
    info = table.nodes.get(node)
    return info.rack if info is not None and info.rack else node


class _Tally:
    """Counts the replicas, or the leaders, of one topic.

    others: those of the whole cluster.
    """

    def __init__(self, table: MetadataTable, others: Counter[Member]) -> None:
        self.nodes: Counter[NodeId] = Counter()
        self.cluster = others.copy()
        self._table = table
        self._racks: Counter[str | NodeId] = Counter()
        self._shards: Counter[tuple[NodeId, int]] = Counter()
        self._sizes = Counter(rack_of(table, info.node) for info in table.hosting_nodes())

    def add(self, partition: PartitionInfo, member: Member, change: int = 1) -> None:
        """Count a replica of a partition that the table still has as `partition`."""
        self.nodes[member.node] += change
        self._racks[rack_of(self._table, member.node)] += change
        self._shards[self._shard(partition, member)] += change
        self.cluster[member] += 0 if member in partition.replicas else change

    def emptiest(self, partition: PartitionInfo, members: Sequence[Member]) -> Sequence[Member]:
        """Return those with the fewest on their node, then in their rack, then on their shard."""
        members = _least(members, lambda member: self.nodes[member.node])
        if len(self._sizes) < self._sizes.total():  # some nodes share a rack
            members = _least(members, self._rack_load)
        return _least(members, lambda member: self._shards[self._shard(partition, member)])

    def _rack_load(self, member: Member) -> float:
        rack = rack_of(self._table, member.node)
        return self._racks[rack] / max(1, self._sizes[rack])

    def _shard(self, partition: PartitionInfo, member: Member) -> tuple[NodeId, int]:
        info = self._table.nodes.get(member.node)
        return member.node, 0 if info is None else info.shard_of(partition.log_id)


class _Draft(NamedTuple):
    """The replicas of a partition so far.

    fixed: so many stay.
    pool: where others may be.
    """

    partition: PartitionInfo
    replicas: list[Member]
    fixed: int
    pool: Sequence[Member]

    def free(self) -> list[Member]:
        taken = {member.node for member in self.replicas}
        return [member for member in self.pool if member.node not in taken]


class _PlacedTopic:
    """The partitions of one topic while they are placed."""

    def __init__(self, table: MetadataTable, replicas: int, down: Container[NodeId]) -> None:
        self.members = _members(table, replicas)
        self.fit = {member for member in self.members if member.node not in down}
        self._table = table
        self._replicas = replicas
        self._ranks = {member: rank for rank, member in enumerate(self.members)}
        self._leads = _Tally(table, table.leads)
        self._replica_counts = _Tally(table, table.replica_counts)
        self._successors: Counter[tuple[Member, Member]] = Counter()
        """How often a follower is the first after a leader, and so takes over from it."""
        self._pairs: Counter[tuple[Member, Member]] = Counter()
        """How many partitions two nodes share. A node that leaves should have all as partners."""
        self._drafts: dict[LogId, _Draft] = {}

    def by_shard(self, partitions: Iterable[PartitionInfo]) -> list[PartitionInfo]:
        """Order partitions so that the nodes take turns within each shard, which a log's id
        decides. Otherwise a node could get only those of one shard."""
        shards = max(info.shards for info in self._table.hosting_nodes())
        return sorted(partitions, key=lambda partition: partition.log_id % shards)

    def keep(
        self, partition: PartitionInfo, members: Sequence[Member], pool: Sequence[Member] = ()
    ) -> None:
        """Fix the first replicas of a partition.

        pool: where further ones may be.
        """
        self._drafts[partition.log_id] = _Draft(partition, [*members], len(members), pool)
        self._leads.add(partition, members[0])
        for member in members:
            self._replica_counts.add(partition, member)
        if len(members) > 1:
            self._successors[members[0], members[1]] += 1

    def choose_leader(self, partition: PartitionInfo, pool: Sequence[Member]) -> None:
        able = _least(pool, self._is_unfit, lambda member: not self._table.may_lead(member.node))
        leader, *_ = _least(
            self._leads.emptiest(partition, able),
            lambda member: self._replica_counts.nodes[member.node],
            self._leads.cluster.__getitem__,
            self._replica_counts.cluster.__getitem__,
            partial(self._turn, partition),
        )
        self.keep(partition, [leader], pool)

    def filled(self, partitions: Sequence[PartitionInfo]) -> tuple[PartitionInfo, ...]:
        """Return these partitions with all their followers."""
        for partition in self.by_shard(partitions):
            self._fill(self._drafts[partition.log_id])
        nodes = {member.node: member for member in self.members if member in self.fit}
        while path := leveling_path(self._replica_counts.nodes, nodes, self._shifts_from):
            for log_id, source, target in path:
                partition, replicas, *_ = self._drafts[log_id]
                replicas[replicas.index(nodes[source])] = nodes[target]
                self._replica_counts.add(partition, nodes[source], -1)
                self._replica_counts.add(partition, nodes[target])
        return tuple(p._replace(replicas=(*self._drafts[p.log_id].replicas,)) for p in partitions)

    def _fill(self, draft: _Draft) -> None:
        partition = draft.partition
        replicas = draft.replicas
        leader = draft.replicas[0]

        while len(replicas) < self._replicas:
            able = _least(draft.free(), self._is_unfit, self._rack_count(replicas))
            follower, *_ = _least(
                self._replica_counts.emptiest(partition, able),
                lambda member: sum(self._pairs[other, member] for other in replicas),
                lambda member: self._successors[leader, member],
                self._replica_counts.cluster.__getitem__,
                partial(self._turn, partition),
            )
            replicas.append(follower)
            self._replica_counts.add(partition, follower)
        self._pairs.update(permutations(replicas, 2))
        if draft.fixed == 1 < len(replicas):
            replicas[1:] = sorted(
                replicas[1:],
                key=lambda m: (self._successors[leader, m], self._turn(partition, m)),
            )
            self._successors[leader, replicas[1]] += 1

    def _shifts_from(self, node: NodeId) -> Iterator[Shift]:
        """Yield where the chosen followers of a node could be instead, on no fewer racks."""
        for log_id, draft in self._drafts.items():
            for member in draft.replicas[draft.fixed :]:
                if member.node == node and member in self.fit:
                    rack_count = self._rack_count(
                        other for other in draft.replicas if other != member
                    )
                    for free in draft.free():
                        if free in self.fit and rack_count(free) <= rack_count(member):
                            yield Shift(log_id, node, free.node)

    def _is_unfit(self, member: Member) -> bool:
        return member not in self.fit

    def _rack_count(self, replicas: Iterable[Member]) -> Callable[[Member], int]:
        """Return what counts these replicas in the rack of a member."""
        racks = [rack_of(self._table, other.node) for other in replicas]
        return lambda member: racks.count(rack_of(self._table, member.node))

    def _turn(self, partition: PartitionInfo, member: Member) -> int:
        """The last tie is broken round robin."""
        return (self._ranks.get(member, 0) - partition.partition) % len(self.members)


def _least(members: Sequence[Member], *measures: Callable[[Member], float]) -> Sequence[Member]:
    """Return the members that are least by the first measure; the others break its ties."""
    for measure in measures:
        if len(members) > 1:
            least = min(values := [*map(measure, members)])
            members = [*compress(members, (value == least for value in values))]
    return members


def _members(table: MetadataTable, replicas: int) -> list[Member]:
    """Return all nodes. Raises `NotEnoughReplicas` if they are fewer than the replicas."""
    members = [node.member for node in table.hosting_nodes()]
    if len(members) < replicas:
        grow = " An application's directory gets nodes by `aegis cluster up --from DIRECTORY`."
        raise NotEnoughReplicas(
            f"{replicas} replicas need {replicas} nodes, and {len(members)} are registered."
            f" Start more nodes, or ask for fewer replicas.{grow if len(members) == 1 else ''}",
            have=len(members),
            want=replicas,
        )
    return members
