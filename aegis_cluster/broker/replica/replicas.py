"""All replicas of one shard, and the rounds in which they write together.

The idea: many replicas stage writes in one turn of the shard's loop. A round writes all of them
with a single sync (group commit). Only replicas with new events are processed. Their promises
(votes and acknowledgements) are sent after the sync.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.replica.catch_ups import CatchUps
from aegis_cluster.broker.replica.check_rotation import StaggeredCheck
from aegis_cluster.broker.replica.leader_changes import LeaderChanges
from aegis_cluster.broker.replica.move_throttle import MoveThrottle
from aegis_cluster.broker.replica.partition import Partition
from aegis_cluster.broker.replica.slow_commits import SlowCommits
from aegis_cluster.broker.replica.snapshot_maker import SnapshotMaker
from aegis_cluster.broker.replica.snapshots import body_from_values, recovered_membership
from aegis_cluster.errors import Corruption, invariant
from aegis_cluster.ids import LogId, LogIndex, Member, NodeId, TopicPartition, is_internal_topic
from aegis_cluster.limits import RAFT_ELECTION_TICKS_MIN, RAFT_LAZY_ENTRIES
from aegis_cluster.raft.config import RaftConfig
from aegis_cluster.raft.log import RaftLog
from aegis_cluster.raft.replica import Replica
from aegis_cluster.raft.voters import Membership
from aegis_cluster.storage.files.manifest import ManifestEntry
from aegis_cluster.storage.recovery.shard import RecoveredLog
from aegis_cluster.storage.types import NO_HARD_STATE

if TYPE_CHECKING:
    from aegis_cluster.broker.machine_clock import MachineClock
    from aegis_cluster.broker.replica.campaigns import Campaigns
    from aegis_cluster.broker.replica.integrity import RunInThread
    from aegis_cluster.broker.replica.snapshot_offers import Sender
    from aegis_cluster.broker.replica.state import PartitionState
    from aegis_cluster.raft.messages import InstallSnapshot
    from aegis_cluster.storage.journal.tickets import GroupCommit
    from aegis_cluster.storage.store import ShardStore

UNKNOWN_VOTERS: Final = Member(NodeId(0), "unknown")
"""A placeholder for the voters of a log with an unreadable manifest. It makes the log count as
having other replicas."""

new_config: Callable[..., RaftConfig] = RaftConfig
"""Creates the settings of each replica; simulations replace it."""
REPLICA_REMOVED: Final = "the partition was moved to other nodes"
"""The damage text of a replica that was removed from its partition and whose log is deleted."""
REBUILD_INTERRUPTED: Final = "its rebuilding was interrupted"
"""The damage text of a replica whose rebuilding was interrupted by a restart."""
LOOK_AT_ALL_TICKS: Final = 20
"""The interval of a check of all replicas, in case an event did not mark its replica as due."""

log = logging.getLogger(__name__)


@dataclass(eq=False, kw_only=True)
class ReplicaManager:
    """The replicas by log. `turn` steps those that are due, `begin_round` writes their data.

    partitions: filled by this object.
    state_of: creates the empty state of a partition.
    run_in_thread: runs a read in another thread.
    offered, want_state: handle a leader's offer of a snapshot, and fetch the leader's state.
    before_loading: gets each replica while its state is still empty.
    """

    me: Member
    store: ShardStore
    partitions: dict[LogId, Partition]
    campaigns: Campaigns
    rng: random.Random
    clock: MachineClock
    state_of: Callable[[TopicPartition], PartitionState]
    send: Sender
    run_in_thread: RunInThread
    on_advance: Callable[[Partition], None]
    on_opened: Callable[[Partition], None]
    offered: Callable[[Partition, Member, InstallSnapshot], bool]
    want_state: Callable[[Partition, Member], None]
    before_loading: Callable[[Partition], None]
    in_memory: bool = False
    memory_share: float = 1.0
    election_ticks: int = RAFT_ELECTION_TICKS_MIN

    def __post_init__(self) -> None:
        self.snapshots = SnapshotMaker(self.store, self.run_in_thread)
        self.want_snapshot = self.snapshots.want
        self.hurry = SlowCommits()  # sends to all followers if a bare majority is slow
        self.pace = MoveThrottle()  # throttles the copying of moving partitions
        self.catch_ups = CatchUps(self.memory_share)
        self.changes = LeaderChanges()
        self._has_long_timeouts = False
        self._rotation = StaggeredCheck(self.partitions)
        self._due: dict[LogId, Partition] = {}
        self._awake: dict[LogId, Partition] = {}
        """The replicas that need ticks. Thousands of idle ones need not even be checked."""
        self._is_held = False
        self._deferred: dict[LogId, Partition] = {}
        """The replicas with committed frames that wait for the next turn in which `hold` does not
        pause applying."""
        self.damaged: set[LogId] = set()
        """The replicas that had damage at a step. `Repairs` takes them from here."""
        self.corruptions = 0
        """The number of replicas in which bad bytes were found since the start."""
        self._ticks = 0
        self._round_number = 1
        self._waiting: dict[LogId, Partition] = {}
        self._round_members: dict[int, dict[LogId, Partition]] = {}

    # ---- opening and closing

    def recover(self) -> None:
        """Open all replicas on disk. Damaged ones do not take part until they are rebuilt."""
        for recovered in self.store.recover():
            self._open(recovered)

    def reopen(self, log_id: LogId) -> Partition:
        """Reopen a replica from its current files."""
        self.partitions[log_id].close()
        opened = self._open(self.store.recovered(log_id))
        self.on_opened(opened)
        return opened

    def create(self, log_id: LogId, name: TopicPartition, voters: Sequence[Member]) -> Partition:
        """Create an empty replica. Its directory and manifest entry are durable on return."""
        entry = ManifestEntry(log_id, name.topic, name.partition, tuple(voters))
        self.store.prepare_logs((entry,))
        return self.start(entry)

    def start(self, entry: ManifestEntry) -> Partition:
        """Open a new, empty replica whose files are already prepared."""
        invariant(entry.log_id not in self.partitions, "a log is opened once", log_id=entry.log_id)
        opened = self._open(RecoveredLog(entry, self.store.start_log(entry), NO_HARD_STATE, None))
        self.on_opened(opened)
        return opened

    def remove(self, log_id: LogId) -> None:
        """Close and delete a replica whose topic was deleted."""
        partition = self.partitions.pop(log_id)
        partition.close()
        self._due.pop(log_id, None)
        self._awake.pop(log_id, None)
        self._waiting.pop(log_id, None)
        self.store.remove_log(log_id)
        self.on_advance(partition)  # answers the fetches that wait for its data

    def _open(self, recovered: RecoveredLog) -> Partition:
        entry = recovered.entry
        snapshot = recovered.snapshot
        damage = recovered.log.damage
        body = None if snapshot is None else body_from_values(snapshot.body)
        first = Membership.of(entry.voters or (UNKNOWN_VOTERS,))
        start, changes = recovered_membership(recovered, first, body)
        is_rebuilding = body is not None and body.rebuilding
        name = TopicPartition(entry.topic, entry.partition)
        partition = Partition(
            name=name,
            replica=self._core(recovered, start, changes, damage is not None or is_rebuilding),
            log=recovered.log,
            store=self.store,
            state=self.state_of(name),
            manager=self,
            clock=self.clock,
            send=self.send,
            run_in_thread=self.run_in_thread,
            on_advance=self.on_advance,
        )
        self.before_loading(partition)
        self.partitions[entry.log_id] = partition
        self._due[entry.log_id] = self._awake[entry.log_id] = partition
        if damage is not None:
            partition.integrity.damage = str(damage)
            partition.integrity.has_new_corruption = True
        elif is_rebuilding:
            partition.integrity.damage = (
                REBUILD_INTERRUPTED if self.me in start.members else REPLICA_REMOVED
            )
        elif snapshot is not None and body is not None:
            try:
                partition.load_snapshot(snapshot.point, body, snapshot.slices)
            except Corruption as error:
                partition.integrity.record_corruption(error)
                partition.replica.mark_damaged()
        if partition.integrity.damage not in (None, REPLICA_REMOVED):
            log.error(
                "The replica of %s is damaged: %s", partition.name, partition.integrity.damage
            )
        return partition

    def _core(
        self,
        recovered: RecoveredLog,
        membership: Membership,
        changes: Sequence[tuple[LogIndex, Membership]],
        damaged: bool,
    ) -> Replica:
        stored = recovered.log
        snapshot = recovered.snapshot
        is_users = not is_internal_topic(recovered.entry.topic)
        return Replica(
            new_config(
                may_lose_tail=self.in_memory and is_users,
                lazy_entries=RAFT_LAZY_ENTRIES,
                lazy_heartbeats=is_users,
            )
            .with_election_timeout(self.election_ticks)
            .with_memory_share(self.memory_share),
            self.me,
            term=recovered.hard_state.term,
            vote=recovered.hard_state.vote,
            log=RaftLog(
                first_index=stored.first_index,
                last_index=stored.last_index,
                term_runs=stored.term_runs(),
                previous_term=stored.begin.term,
            ),
            membership=membership,
            membership_entries=changes,
            commit_index=LogIndex(max(stored.commit_index, snapshot.at if snapshot else 0)),
            rng=random.Random(self.rng.getrandbits(64)),
            damaged=damaged,
        )

    # ---- ticks and turns

    def due(self, partition: Partition) -> None:
        """Process a replica in this turn."""
        self._due[partition.log_id] = partition

    @property
    def has_due(self) -> bool:
        """Whether `turn` or `begin_round` has a replica to process."""
        return bool(self._due or self._deferred or self._waiting)

    def hold(self, is_held: bool) -> None:
        """Stop applying frames, for a backup's consistent snapshot, or go on in this turn."""
        self._is_held = is_held

    def defers(self, partition: Partition) -> bool:
        if self._is_held:
            self.apply_soon(partition)
        return self._is_held

    def apply_soon(self, partition: Partition) -> None:
        self._deferred[partition.log_id] = partition

    @property
    def is_quiet(self) -> bool:
        """Whether no replica needs ticks."""
        return not self._awake

    def tick(self, has_long_timeouts: bool = False) -> None:
        """Run one Raft tick for every replica that is not quiet.

        has_long_timeouts: members are overloaded, so their messages may come late.
        """
        self._has_long_timeouts = has_long_timeouts
        self.changes.flush()
        self.catch_ups.tick()
        self._ticks += 1
        self.store.rounds.write_behind()
        if self._ticks % LOOK_AT_ALL_TICKS == 0:
            self._awake = {
                partition.log_id: partition for partition in self._rotation.due(also=self._awake)
            }
        quiet = []
        waiting = []
        for log_id, partition in self._awake.items():
            replica = partition.replica
            if replica.quiet or (replica.damaged and replica.leader is None):
                quiet.append(log_id)  # it does nothing by itself
            elif replica.lacks_leader and not replica.damaged:
                waiting.append(partition)
            else:
                self._tick(partition)
        for log_id in quiet:
            del self._awake[log_id]
        for partition in self.campaigns.those_to_tick(waiting):
            self._tick(partition)

    def _tick(self, partition: Partition) -> None:
        partition.tick(self._has_long_timeouts, self._ticks)
        if partition.replica.has_effects:
            self._due[partition.log_id] = partition

    def turn(self, now_ms: int) -> None:
        """Process the replicas that are due, and those that become due by that."""
        if self._deferred and not self._is_held:
            deferred = self._deferred
            self._deferred = {}
            for partition in deferred.values():
                partition.apply_committed()
        if self.hurry.due_ms is not None and self.hurry.due_ms <= now_ms:
            for partition in self.hurry.late(now_ms):
                partition.replica.hurry()
                self.due(partition)
        while self._due:
            due = self._due
            self._due = {}
            for log_id, partition in due.items():
                # A step of `__cluster/0` may have removed the replicas of a deleted topic.
                if self.partitions.get(log_id) is partition:
                    partition.step()
                    replica = partition.replica
                    if not replica.quiet:
                        self._awake[log_id] = partition
                    if partition.integrity.damage is not None or replica.damaged:
                        self.corruptions += partition.integrity.has_new_corruption
                        partition.integrity.has_new_corruption = False
                        self.damaged.add(log_id)
                    if replica.leadership is not None:
                        self.hurry.follow(partition, now_ms)

    # ---- rounds of writes

    def wait_for_round(self, partition: Partition) -> int:
        """Return the number of the round that will write what this replica has staged."""
        self._waiting[partition.log_id] = partition
        return self._round_number

    def begin_round(self) -> tuple[int, GroupCommit | None] | None:
        """Write everything that is staged. Returns None if there is nothing, or if the journal is
        full.

        If it is full, everything stays staged until a checkpoint has freed space. A replica whose
        data fits only in part waits for the next round with all of its promises.
        """
        if not self._waiting:
            return None
        written = self.store.rounds.begin()
        left = self.store.logs.staged
        if written is None and left:
            return None
        number = self._round_number
        members = self._waiting
        self._waiting = {}
        for log_id in left:
            if log_id in members:
                self._waiting[log_id] = members.pop(log_id)
        self._round_members[number] = members
        self._round_number += 1
        return number, written

    def end_round(self, number: int, written: GroupCommit | None) -> None:
        """Finish a round that is on disk, so that its promises are sent."""
        if written is not None:
            self.store.rounds.end(written)
        self._promise(number)

    def end_in_memory(self, number: int, written: GroupCommit) -> bool:
        """Send a round's promises before it is on disk, for `durability = "memory"`.

        The caller then syncs the round later and calls `rounds.end`. Returns false if it has
        to be synced first. That is so if it contains a term, a vote, or data of the cluster's own
        logs, or if a snapshot is due, because a snapshot must not be ahead of the disk.
        """
        members = self._round_members[number].values()
        if not self.in_memory or written.hard_states:
            return False
        if any(member.is_internal or member.snapshot.is_due(member.applied) for member in members):
            return False
        self._promise(number)
        return True

    def _promise(self, number: int) -> None:
        for log_id, partition in self._round_members.pop(number).items():
            if self.partitions.get(log_id) is partition:
                partition.round_done(number)
                if partition.replica.has_effects:
                    self._due[log_id] = partition
