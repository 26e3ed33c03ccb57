"""Finds the logs that have lost their majority, and the replicas that they can go on from.

The idea: the most complete replica is the one that Raft would elect, by last term and then by
length, unless a disk has gone back in time (was restored from an old copy). Nothing is lost if the
voters that are left share one with every majority.

The rule it protects: a log that has a leader, or could elect one, is never in a plan.

A recovery raises a log's term by a leap, far more than elections do. A replica is *contradicted* if
a leader lacks its committed entries, and *outdated* if it is on such an old copy.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from aegis_cluster.ids import (
    METADATA_LOG,
    TERM_LEAP,
    LogId,
    RecordOffset,
    Term,
    TopicPartition,
    is_internal_topic,
    is_leap,
)
from aegis_cluster.limits import RECOVERY_SKIP, RECOVERY_SKIP_EMPTY, RECOVERY_SKIP_MAX
from aegis_cluster.raft.quorum import quorum_size
from aegis_cluster.wire.messages.recovery import Choice, NewStart

if TYPE_CHECKING:
    from aegis_cluster.cluster.metadata_table import MetadataTable
    from aegis_cluster.ids import Member
    from aegis_cluster.wire.descriptions import NodeInfo, PartitionInfo
    from aegis_cluster.wire.messages.recovery import ReplicaInventory, ShardInventory


class NodeReplica(NamedTuple):
    """A replica, with its node."""

    member: Member
    replica: ReplicaInventory

    @property
    def trust(self) -> int:
        """A disk that has gone back in time may have begun another history, with later terms."""
        replica = self.replica
        if replica.is_contradicted:
            return 3
        return 0 if not replica.last_index else 1 if replica.is_outdated else 2

    @property
    def rank(self) -> tuple[int, int, int, bool, int]:
        replica = self.replica
        is_voter = self.member in replica.voters
        return self.trust, replica.last_term, replica.last_index, is_voter, -self.member.node


class Survivors:
    """The replicas on the nodes that answer.

    inventories: those of each node's shards, in their order.
    """

    def __init__(self, inventories: Iterable[tuple[NodeInfo, Sequence[ShardInventory]]]) -> None:
        self.nodes: dict[Member, NodeInfo] = {}
        self.indexes: dict[Member, int] = {}
        """The index of the metadata in each node's first shard."""
        self.logs: defaultdict[LogId, list[NodeReplica]] = defaultdict(list)
        self.positions: defaultdict[LogId, int] = defaultdict(int)
        self.remote_ends: dict[LogId, int | None] = {}
        """How far remote storage has each log that may lose records; None if it has not said."""
        self.is_ready = True
        for info, shards in inventories:
            self.nodes[info.member] = info
            self.indexes[info.member] = shards[0].index
            for inventory in shards:
                self.is_ready &= inventory.is_ready
                for replica in inventory.replicas:
                    self.logs[replica.log].append(NodeReplica(info.member, replica))
                for log_id, offset in (row for rows in inventory.positions for row in rows):
                    self.positions[log_id] = max(offset, self.positions[log_id])

    def best(self, log_id: LogId) -> NodeReplica | None:
        """Return the most complete replica among the intact ones."""
        intact = (held for held in self.logs[log_id] if held.replica.is_intact)
        return max(intact, key=lambda held: held.rank, default=None)

    def damaged(self, log_id: LogId) -> set[Member]:
        """Return the members whose replica has records that may be worth salvaging."""
        return {m for m, each in self.logs[log_id] if not (each.is_intact or each.is_incomplete)}

    def serves(self, log_id: LogId, term: int = 0) -> bool:
        return any(each.is_serving and each.term >= term for _, each in self.logs[log_id])

    def has_majority(self, log_id: LogId, initial_members: Collection[Member] = ()) -> bool:
        """Whether the log has a leader, or can elect one.

        initial_members: for a log that nobody has.
        """
        if any(replica.is_led for _, replica in self.logs[log_id]):
            return True
        best = self.best(log_id)
        if best is not None and is_leap(best.replica.last_term, self.term(log_id)):
            return False  # an earlier recovery has fenced them all
        voters = initial_members if best is None else best.replica.voters
        damaged = {m for m, copy in self.logs[log_id] if not copy.is_intact or copy.is_contradicted}
        return len((self.nodes.keys() - damaged) & {*voters}) >= quorum_size(len(voters))

    def has_all(self, log_id: LogId, wanted: Collection[Member]) -> bool:
        """Whether the best replica must have all that was committed.

        wanted: the members that the log should have; if these are on other nodes, it may have
            changed its voters unnoticed.
        """
        best = self.best(log_id)
        if best is None or is_leap(best.replica.last_term, self.term(log_id)):
            return False
        if any(copy.is_contradicted or copy.is_outdated for _, copy in self.logs[log_id]):
            return False
        voters = best.replica.voters
        left = [m for m, replica in self.logs[log_id] if replica.is_intact and m in voters]
        is_settled = {member.node for member in voters} == {member.node for member in wanted}
        return is_settled and len(left) + quorum_size(len(voters)) > len(voters)

    def term(self, log_id: LogId) -> int:
        return max((replica.term for _, replica in self.logs[log_id]), default=0)

    def with_newest_table(self) -> Member | None:
        """Return the node with the most complete metadata. One that only reads that log may have
        more than any replica that is left."""
        best = self.best(METADATA_LOG)
        damaged = self.damaged(METADATA_LOG)
        if best is not None and any(
            copy.is_contradicted or copy.is_outdated for _, copy in self.logs[METADATA_LOG]
        ):
            return best.member  # a higher index may be of another history
        newest = max(
            sorted(self.nodes.keys() - damaged), key=self.indexes.__getitem__, default=None
        )
        if best is not None and (not newest or self.indexes[newest] <= best.replica.last_index):
            return best.member
        return newest if newest and self.indexes[newest] else None


class RecoveryStep(NamedTuple):
    """How one partition goes on.

    choice: the replica to go on from, with the new term and the next offset.
    end_offset, time_ms: of the chosen replica; see `ReplicaInventory`.
    is_empty: no replica with an entry is left, and nothing in remote storage.
    missing: the members that have no intact replica that answers.
    is_remote: remote storage has more than any replica, and `end_offset` is its end.
    """

    name: TopicPartition
    choice: Choice
    end_offset: int
    time_ms: int
    is_empty: bool
    missing: tuple[Member, ...]
    is_remote: bool = False


@dataclass(slots=True)
class RecoveryPlan:
    """A plan of a recovery.

    table, source: the newest cluster metadata, and the node that has it.
    start: how the metadata log goes on, if it has lost its majority.
    left: partitions without a majority that cannot go on, each with the reason.
    store_error: why remote storage has not said what it has.
    forgotten: replicas of topics that the surviving metadata does not have.
    """

    table: MetadataTable
    survivors: Survivors
    source: Member
    start: NewStart | None = None
    steps: list[RecoveryStep] = field(default_factory=list)
    left: list[tuple[TopicPartition, str]] = field(default_factory=list)
    store_error: str = ""
    forgotten: list[TopicPartition] = field(default_factory=list)

    @property
    def is_empty(self) -> bool:
        return self.start is None and not self.steps

    def exceeds(self, agreed: RecoveryPlan) -> bool:
        """Whether it gives up anything that an operator has not agreed to with the other plan."""
        steps = {step.choice.log: step for step in agreed.steps}
        for step in self.steps:
            old = steps.get(step.choice.log)
            if old is None or step.end_offset < old.end_offset:
                return True
            if step.choice.may_lose > old.choice.may_lose:
                return True
        if self.start is None:
            return False
        return agreed.start is None or not {*self.start.given_up} <= {*agreed.start.given_up}


class RecoveryOptions(NamedTuple):
    """The operator's options.

    only: the logs to look at; None for all.
    allows_empty: a partition without any replica may begin again.
    skip: so many offsets are left out where records may be lost, and at least `RECOVERY_SKIP`.
    """

    only: Collection[LogId] | None = None
    allows_empty: bool = False
    skip: int = 0


def make_plan(
    table: MetadataTable, survivors: Survivors, source: Member, wishes: RecoveryOptions
) -> RecoveryPlan:
    """Plan a recovery.

    table: that of `source`, the node with the newest one.
    """
    plan = RecoveryPlan(table, survivors, source)
    if not survivors.has_majority(METADATA_LOG):
        answering = {member.node for member in survivors.nodes}
        plan.start = NewStart(
            Term(survivors.term(METADATA_LOG) + TERM_LEAP),
            table.index,
            sorted(table.nodes.keys() - answering),
            [member for member, _ in survivors.logs[METADATA_LOG]],
        )
        plan.forgotten = [
            held[0].replica.topic_partition
            for log_id, held in sorted(survivors.logs.items())
            if held and log_id >= table.next_log_id
        ]
    for name, topic in sorted(table.topics.items()):
        for partition in topic.partitions:
            log_id = partition.log_id
            is_wanted = wishes.only is None or log_id in wishes.only
            if is_wanted and not survivors.has_majority(log_id, table.initial_members_of(log_id)):
                _add(plan, TopicPartition(name, partition.partition), partition, wishes)
    return plan


def _add(
    plan: RecoveryPlan, name: TopicPartition, partition: PartitionInfo, wishes: RecoveryOptions
) -> None:
    table = plan.table
    survivors = plan.survivors
    log_id = partition.log_id
    held = survivors.logs[log_id]
    best = survivors.best(log_id)
    is_empty = best is None or not best.replica.last_index
    member = _empty_member(plan, partition) if best is None else best.member
    if member is None:
        plan.left.append((name, "damaged"))
        return
    has_no_choice = plan.start is not None and all(
        replica.node in plan.start.given_up for replica in partition.replicas
    )
    is_damaged = any(not replica.is_intact and replica.last_index for _, replica in held)
    is_needed = has_no_choice or is_internal_topic(name.topic) or (plan.start and not is_damaged)
    remote_end = survivors.remote_ends.get(log_id, 0)
    if remote_end is None:
        plan.left.append((name, "remote"))
        return
    if is_empty and not (wishes.allows_empty or is_needed or (remote_end and not is_damaged)):
        plan.left.append((name, "damaged" if is_damaged else "empty"))
        return
    last = table.recoveries.get(log_id)
    term = Term(max(survivors.term(log_id), last.term if last else 0) + TERM_LEAP)
    end, time_ms = (0, 0) if best is None else (best.replica.end_offset, best.replica.time_ms)
    is_remote = remote_end > end
    if is_remote:
        end, time_ms = remote_end, 0
    may_lose = not survivors.has_all(log_id, partition.replicas)
    reached = max(survivors.positions[log_id], last.next_offset if last else 0)
    reached = max([reached, *(each.end_offset for _, each in held if each.is_incomplete)])
    first = reached if end < reached <= end + RECOVERY_SKIP_MAX else end
    if table.topics[name.topic].settings.is_importing:
        first = end  # the import copies the same records to the same offsets again
    elif may_lose and not is_internal_topic(name.topic):
        least = RECOVERY_SKIP_EMPTY if is_empty else RECOVERY_SKIP
        first = min(first + max(wishes.skip, least), end + RECOVERY_SKIP_MAX)
    choice = Choice(log_id, member, term, RecordOffset(first), may_lose)
    intact = {holder for holder, replica in held if replica.is_intact and replica.last_index}
    members = partition.replicas if best is None else best.replica.voters
    missing = tuple(other for other in members if other not in intact)
    is_lost = is_empty and not is_remote
    plan.steps.append(RecoveryStep(name, choice, end, time_ms, is_lost, missing, is_remote))


def tiered_at_risk(plan: RecoveryPlan) -> list[LogId]:
    """Return the logs of which remote storage may have more than the plan knows."""
    names = [step.name for step in plan.steps if step.choice.may_lose]
    names += [name for name, _ in plan.left]
    topics = plan.table.topics
    return [
        topics[name.topic].partitions[name.partition].log_id
        for name in names
        if topics[name.topic].settings.was_tiered
    ]


def _empty_member(plan: RecoveryPlan, partition: PartitionInfo) -> Member | None:
    """Choose a node to begin a log again. A damaged replica cannot."""
    damaged = plan.survivors.damaged(partition.log_id)
    registered = {info.member for info in plan.table.nodes.values()}
    able = sorted((plan.survivors.nodes.keys() - damaged) & registered)
    staying = {info.member for info in plan.table.hosting_nodes()}
    able = [member for member in able if member in staying] or able
    named = {member.node for member in partition.replicas}
    preferred = [member for member in able if member.node in named] or able
    return preferred[partition.log_id % len(preferred)] if preferred else None
