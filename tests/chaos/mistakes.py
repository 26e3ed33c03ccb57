"""Mistakes to plant in the tested code, one at a time. The simulator must find each of them.

Each function patches methods during one test; the product does not know about them. Most are
mistakes that other systems shipped. The simulator found the others in this project.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from aegis_cluster.basics.changes import ChangedKeys
from aegis_cluster.broker.events.table import EventStateMachine
from aegis_cluster.broker.maintenance import retention
from aegis_cluster.broker.reconcile.members import MemberReconciler
from aegis_cluster.broker.reconcile.replicas import ReplicaReconciler
from aegis_cluster.broker.records.fetch import Fetches
from aegis_cluster.broker.replica import producer_state, producers, replicas
from aegis_cluster.broker.replica.frames import PendingFrames
from aegis_cluster.broker.replica.log_time import LogClock
from aegis_cluster.broker.replica.partition import Partition
from aegis_cluster.broker.replica.producers import ProducerTable
from aegis_cluster.broker.replica.sending import RaftSender
from aegis_cluster.client.publish.partition_queue import PartitionQueue
from aegis_cluster.cluster.metadata_table import MetadataTable
from aegis_cluster.errors import NotLeader
from aegis_cluster.ids import LogIndex
from aegis_cluster.limits import RAFT_APPEND_BYTES_MAX
from aegis_cluster.raft.leading import Leadership
from aegis_cluster.raft.messages import AppendReply, AppendRequest, Envelope, PreVoteRequest
from aegis_cluster.raft.replica import Replica
from aegis_cluster.raft.voters import MembershipHistory
from aegis_cluster.storage.log import scan
from aegis_cluster.storage.recovery.assessment import LogFiles
from aegis_cluster.storage.recovery.log import LogRecovery
from aegis_cluster.storage.shard.rounds import GroupCommitter
from aegis_cluster.storage.store import ShardStore
from aegis_cluster.storage.types import HardState, Snapshot
from aegis_cluster.testing.simulator.node import SimulatedNode
from aegis_cluster.wire.frame import decode_header, encode_frame, frame_payload, iter_frames

if TYPE_CHECKING:
    import pytest

    from aegis_cluster.ids import LogId, Member
    from aegis_cluster.raft.messages import Entry, Message, VoteRequest
    from aegis_cluster.storage.compaction.job import HiddenEventFilter
    from aegis_cluster.storage.journal.tickets import GroupCommit
    from aegis_cluster.wire.descriptions import TopicSettings

# ---- durability


def vote_is_not_persisted(patch: pytest.MonkeyPatch) -> None:
    """After a restart, a node may vote a second time in the same term."""
    right = ShardStore.set_hard_state

    def set_hard_state(self: ShardStore, log_id: LogId, state: HardState) -> None:
        right(self, log_id, HardState(state.term, None))

    patch.setattr(ShardStore, "set_hard_state", set_hard_state)


def term_is_not_persisted(patch: pytest.MonkeyPatch) -> None:
    """A node stores neither its term nor its vote, so a restart loses both."""

    def set_hard_state(self: ShardStore, log_id: LogId, state: HardState) -> None:
        self.logs.note_staged(self.logs.get(log_id))

    patch.setattr(ShardStore, "set_hard_state", set_hard_state)


def leader_counts_itself_before_its_fsync(patch: pytest.MonkeyPatch) -> None:
    """The leader counts its own copy of an entry towards the majority before it is durable."""
    patch.setattr(Leadership, "_held_by_me", lambda self: self._core.log.last_index)


def follower_acknowledges_before_its_fsync(patch: pytest.MonkeyPatch) -> None:

    def acknowledge(self: Replica, sender: Member, matched: LogIndex) -> None:
        self._send.append(Envelope(sender, AppendReply(self.term, matched, self.commit_index)))
        self.has_effects = True

    patch.setattr(Replica, "_acknowledge", acknowledge)


def promises_leave_before_the_round(patch: pytest.MonkeyPatch) -> None:
    """Acknowledgements and votes are sent before the round that makes them durable."""

    def promise(self: Replica, to: Member, message: Message) -> None:
        self._send.append(Envelope(to, message))
        self.has_effects = True

    patch.setattr(Replica, "_promise", promise)


def sync_does_nothing(patch: pytest.MonkeyPatch) -> None:
    """Every round counts as durable without an fsync (NATS, etcd #14370)."""

    def sync(self: GroupCommitter, ticket: GroupCommit) -> None:
        ticket.started = ticket.synced = True

    patch.setattr(GroupCommitter, "sync", sync)


def failed_fsync_is_retried(patch: pytest.MonkeyPatch) -> None:
    """The second fsync succeeds although the kernel has dropped the data of the first one."""
    right = GroupCommitter.sync

    def sync(self: GroupCommitter, ticket: GroupCommit) -> None:
        try:
            for file in ticket.files.values():
                file.fdatasync()
        except OSError:
            pass
        right(self, ticket)

    patch.setattr(GroupCommitter, "sync", sync)


# ---- Raft


def votes_twice(patch: pytest.MonkeyPatch) -> None:
    """A replica that knows no leader forgets its vote and votes again in the same term."""
    right = Replica._may_vote

    def may_vote(self: Replica, sender: Member, request: VoteRequest) -> bool:
        if self.leader is None:
            self.vote = None
        return right(self, sender, request)

    patch.setattr(Replica, "_may_vote", may_vote)


def votes_for_any_log(patch: pytest.MonkeyPatch) -> None:
    """A replica also votes for candidates with an older log than its own (Raft §5.4.1)."""

    def may_vote(self: Replica, sender: Member, request: VoteRequest) -> bool:
        return self.vote in (None, sender) and self.leader is None

    def would_vote(self: Replica, request: PreVoteRequest) -> bool:
        return request.proposed_term > self.term and not self._hears_leader()

    patch.setattr(Replica, "_may_vote", may_vote)
    patch.setattr(Replica, "_would_vote", would_vote)


def truncates_on_a_stale_append(patch: pytest.MonkeyPatch) -> None:
    """A late append cuts off the newer entries that the follower already has."""
    right = Replica._store

    def store(self: Replica, entries: tuple[Entry, ...]) -> None:
        if entries and entries[0].index <= self.log.last_index:
            self._truncate_log(entries[0].index)
        right(self, entries)

    patch.setattr(Replica, "_store", store)


def acknowledges_its_whole_log(patch: pytest.MonkeyPatch) -> None:
    """A follower acknowledges every entry that it has, not only those that match the leader's."""

    def acknowledge(self: Replica, sender: Member, matched: LogIndex) -> None:
        self._promise(sender, AppendReply(self.term, self.log.last_index, self.commit_index))

    patch.setattr(Replica, "_acknowledge", acknowledge)


def skips_the_consistency_check(patch: pytest.MonkeyPatch) -> None:
    """A follower accepts entries although the entry before them differs (Raft §5.3)."""
    right = Replica._refuse

    def refuse(self: Replica, sender: Member, request: AppendRequest) -> None:
        if request.prev_index <= self.log.last_index:
            self._accept(sender, request)
        else:
            right(self, sender, request)

    patch.setattr(Replica, "_refuse", refuse)


def believes_the_leaders_commit_index(patch: pytest.MonkeyPatch) -> None:
    """A follower commits every entry up to the leader's index, even those that may not match."""
    right = Replica._accept

    def accept(self: Replica, sender: Member, request: AppendRequest) -> None:
        right(self, sender, request)
        self.commit(min(request.commit_index, self.log.last_index))

    patch.setattr(Replica, "_accept", accept)


def stale_read_from_an_old_leader(patch: pytest.MonkeyPatch) -> None:
    """A leader answers reads without asking the others whether it still leads."""
    patch.setattr(Leadership, "_confirmed_round", lambda self: self.reads.newest)


def reads_before_its_noop(patch: pytest.MonkeyPatch) -> None:
    """A new leader answers reads before it has committed an entry of its own term."""
    patch.setattr(Leadership, "_is_established", lambda self: True)
    patch.setattr(Partition, "is_ready_leader", property(lambda self: self.leads))


def quiet_log_never_wakes(patch: pytest.MonkeyPatch) -> None:
    """A log that is quiet, and sends no heartbeats, does not restart its timers."""
    patch.setattr(Replica, "_wake", lambda self: None)
    patch.setattr(Leadership, "wake", lambda self: None)


def lost_appends_are_never_sent_again(patch: pytest.MonkeyPatch) -> None:
    """A follower that missed an append never catches up."""
    patch.setattr(Leadership, "_is_stalled", lambda self, progress: False)


def older_terms_are_committed_by_counting(patch: pytest.MonkeyPatch) -> None:
    """A leader commits an entry of an older term once a majority stores it (Raft §5.4.2)."""
    patch.setattr(Leadership, "_may_commit", lambda self, index: index > 0)


def pre_votes_raise_terms(patch: pytest.MonkeyPatch) -> None:
    """A replica adopts the term that a pre-vote only proposes."""
    right = Replica._on_pre_vote_request

    def on_request(self: Replica, sender: Member, request: PreVoteRequest) -> None:
        right(self, sender, request)
        if request.proposed_term > self.term and not self._hears_leader():
            self.become_follower(request.proposed_term, None)

    patch.setattr(Replica, "_on_pre_vote_request", on_request)


def members_change_before_the_noop(patch: pytest.MonkeyPatch) -> None:
    """A new leader changes the members before it has committed an entry of its own term."""

    def tick(self: MemberReconciler) -> None:
        for partition in self._env.partitions.values():
            if partition.leads:
                self._repair(partition)

    patch.setattr(Leadership, "_may_change_membership", lambda self: True)
    patch.setattr(MemberReconciler, "tick", tick)


def living_voters_are_removed_beside_dead_ones(patch: pytest.MonkeyPatch) -> None:
    """The remaining live voters are not a majority, so the log stops for ever."""
    patch.setattr(Leadership, "_check_majority", lambda self, membership: None)


def a_whole_append_is_acknowledged_when_a_part_came(patch: pytest.MonkeyPatch) -> None:
    """The follower acknowledges the requested entries although it received only some of them."""
    right = Replica._accept

    def accept(self: Replica, sender: Member, request: AppendRequest) -> None:
        right(self, sender, request)
        if request.entries:
            self._acknowledge(sender, request.last_index)

    def send_append(self: RaftSender, to: Member, message: AppendRequest) -> None:
        first = LogIndex(message.prev_index + 1)
        found = self._log.read(first, message.last_index, 1_000)
        self._send(self._log_id, to, message, found.data)

    def with_entries(
        self: PendingFrames, message: AppendRequest, frames: memoryview
    ) -> AppendRequest:
        return whole(self, message, frames)._replace(last_index=message.last_index)

    whole = PendingFrames.with_entries
    patch.setattr(Replica, "_accept", accept)
    patch.setattr(RaftSender, "_send_append", send_append)
    patch.setattr(PendingFrames, "with_entries", with_entries)


def a_cut_log_keeps_its_members(patch: pytest.MonkeyPatch) -> None:
    """A membership change stays in effect after another leader overwrote it (thesis §4.1)."""
    patch.setattr(MembershipHistory, "truncate", lambda self, from_index: False)


def a_restart_goes_by_the_first_members(patch: pytest.MonkeyPatch) -> None:
    """A restarted replica ignores the membership changes in its log."""
    right = replicas.recovered_membership

    def recovered(*arguments: Any) -> Any:
        return right(*arguments)[0], []

    patch.setattr(replicas, "recovered_membership", recovered)


# ---- disks


def a_torn_tail_is_accepted(patch: pytest.MonkeyPatch) -> None:
    """Recovery accepts a frame with a wrong checksum."""

    def check(log_id: LogId, data: Any, position: int = 0, **_: Any) -> Any:
        return decode_header(data, position)

    patch.setattr(scan, "check_frame", check)


def damage_is_cut_as_a_torn_tail(patch: pytest.MonkeyPatch) -> None:
    """Recovery silently drops acknowledged entries (NATS)."""
    right = LogRecovery._end

    def end(self: LogRecovery, stop: Any) -> None:
        self._journal.durable = LogIndex(0)
        right(self, stop)

    patch.setattr(LogRecovery, "_end", end)


def a_log_that_lost_its_end_begins_after_its_snapshot(patch: pytest.MonkeyPatch) -> None:
    """The earliest offset moves, so readers are refused records that other replicas still have."""

    def restarts_after(self: LogFiles, snapshot: Snapshot) -> bool:
        return snapshot.at > (self.state.durable.index if self.state else 0)

    patch.setattr(LogFiles, "_restarts_after", restarts_after)


def a_wiped_node_votes_under_its_old_name(patch: pytest.MonkeyPatch) -> None:
    """A node that has lost its disk keeps its member id, so it may contradict its earlier votes."""
    patch.setattr(SimulatedNode, "_next_member", lambda self: self.member)


def a_follower_moves_its_log_start(patch: pytest.MonkeyPatch) -> None:
    """A follower deletes old segments, although only the leader may decide that."""
    right = Partition.tick

    def tick(self: Partition, *arguments: Any) -> None:
        right(self, *arguments)
        if not self.leads and not self.is_internal and len(self.log.segments) > 2:
            self.drop_before(self.log.segments[1].base_index)

    patch.setattr(Partition, "tick", tick)


def a_new_leader_ignores_its_predecessors_clock(patch: pytest.MonkeyPatch) -> None:
    """Its first frame may be dated before earlier frames, which misleads retention."""
    patch.setattr(LogClock, "received", lambda self, time_ms: None)


def a_jump_of_the_clock_counts_as_time(patch: pytest.MonkeyPatch) -> None:
    """The age of records follows the leader's wall clock, as in Kafka."""
    patch.setattr(LogClock, "ago", lambda self, ms: self.now() - ms)


def a_clock_that_was_ahead_stands_still(patch: pytest.MonkeyPatch) -> None:
    """No record ages until the wall clock has caught up, which may take for ever."""
    right = LogClock.now
    patch.setattr(LogClock, "now", lambda self: self._set_to_ms if self._is_ahead else right(self))


def records_go_before_their_time(patch: pytest.MonkeyPatch) -> None:
    """Retention goes by a segment's first record, although its later records may be newer."""
    right = retention.wanted_start

    def wanted_start(partition: Partition, settings: TopicSettings) -> int:
        segments = partition.log.segments
        limit = partition.time.ago(settings.retention_ms or 0)
        for segment in segments[:-1]:
            if segment.first_append_ms() >= limit and segment.base_index <= partition.applied:
                return segment.header.before.offset
        return right(partition, settings)

    patch.setattr(retention, "wanted_start", wanted_start)


def the_oldest_event_that_is_shown_goes_too(patch: pytest.MonkeyPatch) -> None:
    """Scavenging treats its exclusive bound as an inclusive one."""
    right = EventStateMachine.hidden

    def hidden(self: EventStateMachine, ago: Any) -> HiddenEventFilter:
        found = right(self, ago)
        return replace(found, below={name: below + 1 for name, below in found.below.items()})

    patch.setattr(EventStateMachine, "hidden", hidden)


def emptied_frames_are_not_folded(patch: pytest.MonkeyPatch) -> None:
    """A replica that rebuilds its state from the log lacks the versions and ids of these events."""
    right = EventStateMachine.apply

    def apply(self: EventStateMachine, header: Any, batch: Any, annotation: Any) -> None:
        if batch.count:
            right(self, header, batch, annotation)

    patch.setattr(EventStateMachine, "apply", apply)


# ---- the broker around Raft


def old_frames_are_restamped_by_a_new_leader(patch: pytest.MonkeyPatch) -> None:
    """A new leader must send frames of older terms byte for byte, but changes their times."""

    def send_append(self: RaftSender, to: Member, message: AppendRequest) -> None:
        first = LogIndex(message.prev_index + 1)
        found = self._log.read(first, message.last_index, RAFT_APPEND_BYTES_MAX)
        frames = _restamped(self, found.data, self._log.point_at(message.prev_index).chain)
        self._send(self._log_id, to, message._replace(last_index=found.last), frames)

    patch.setattr(RaftSender, "_send_append", send_append)


def _restamped(sending: RaftSender, frames: bytes, chain: bytes) -> bytes:
    """Return the same frames, with a later time in those of earlier terms."""
    created = []
    for position, header in iter_frames(frames):
        frame = encode_frame(
            log_id=sending._log_id,
            index=header.index,
            term=header.term,
            kind=header.kind,
            time_ms=header.time_ms + (header.term < sending._replica.term),
            previous_chain=chain,
            payload=frame_payload(frames, header, position),
        )
        chain = decode_header(frame).chain
        created.append(frame)
    return b"".join(created)


def producer_table_is_left_out_of_snapshots(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ProducerTable, "slices", lambda self: iter(()))


def snapshots_do_not_tell_who_was_used_last(patch: pytest.MonkeyPatch) -> None:
    """A replica that starts from a snapshot removes other producers from a full table than its
    leader does."""
    right = producers._slices
    patch.setattr(
        producers, "_slices", lambda items: right(iter(sorted(items, key=lambda item: item[0])))
    )


def repeat_is_acknowledged_before_its_commit(patch: pytest.MonkeyPatch) -> None:
    """The first copy of the batch may still be lost when its repeat is acknowledged (KIP-98)."""
    right = ProducerTable.decide

    def decide(self: ProducerTable, *batch: Any) -> Any:
        found = right(self, *batch)
        return found._replace(wait_for=LogIndex(0)) if found.known is not None else found

    patch.setattr(ProducerTable, "decide", decide)


def repeats_are_not_recognised(patch: pytest.MonkeyPatch) -> None:
    """A repeated batch is stored a second time (Redpanda #3039)."""
    right = ProducerTable.decide

    def decide(self: ProducerTable, *batch: Any) -> Any:
        found = right(self, *batch)
        return found._replace(known=None) if found.known is not None else found

    patch.setattr(ProducerTable, "decide", decide)


def old_epochs_are_let_in(patch: pytest.MonkeyPatch) -> None:
    """A former holder of a lease can still write (etcd's locks under Jepsen)."""
    right = producer_state.check_sequence

    def judge(state: Any, batch: Any) -> Any:
        is_old = state is not None and batch.producer_epoch < state.epoch
        return producer_state.APPEND if is_old else right(state, batch)

    patch.setattr(producers, "check_sequence", judge)
    patch.setattr(producers, "invariant", lambda *_, **__: None)


def unknown_is_reported_as_refused(patch: pytest.MonkeyPatch) -> None:
    """A write that may be stored is reported as certainly not stored (G1a)."""

    patch.setattr(Partition, "_unknown", lambda self: NotLeader("not any more"))


def acknowledged_before_the_commit(patch: pytest.MonkeyPatch) -> None:
    """The leader acknowledges a write as soon as it has appended it, as with Kafka's acks=1."""

    patch.setattr(
        Partition, "on_commit", lambda self, index, then, otherwise, *, is_proposer=True: then()
    )


def readers_see_what_is_not_committed(patch: pytest.MonkeyPatch) -> None:
    """Readers get every record in the leader's log (Redpanda #3003)."""

    def look(
        self: Fetches, partition: Partition, item: Any, bytes_max: int, *, committed: bool
    ) -> Any:
        partition.applier.high_watermark = partition.log.end_offset
        return right(self, partition, item, bytes_max, committed=committed)

    right = Fetches._find
    patch.setattr(Fetches, "_find", look)
    patch.setattr(Partition, "readable_end", lambda self, **_: self.log.end_offset)


def failed_recovery_leaves_a_marker(patch: pytest.MonkeyPatch) -> None:
    """The marker says that nothing was ever durable."""
    right = ShardStore._failed

    def failed(self: ShardStore, error: OSError, reason: str) -> None:
        right(self, error, reason)
        if self.rounds.opened_journal is None:
            self._leave_marker(reason)

    patch.setattr(ShardStore, "_failed", failed)


def deleted_replicas_stay(patch: pytest.MonkeyPatch) -> None:
    """The files of a deleted topic stay on the disks."""
    patch.setattr(ReplicaReconciler, "_is_gone", lambda self, log_id: False)


def moves_are_not_noted(patch: pytest.MonkeyPatch) -> None:
    """A command changes partitions without saying so, and their new replicas are never opened."""
    right = MetadataTable._move

    def move(self: MetadataTable, placements: Any) -> None:
        with patch.context() as meanwhile:
            meanwhile.setattr(MetadataTable, "_note", lambda *_: None)
            right(self, placements)

    patch.setattr(MetadataTable, "_move", move)


def dropped_changes_count_as_none(patch: pytest.MonkeyPatch) -> None:
    """A follower that is behind the changes which the table keeps does not look at everything."""
    right = ChangedKeys.since
    patch.setattr(ChangedKeys, "since", lambda self, version: right(self, version) or [])


def numbers_of_deleted_partitions_are_given_out_again(patch: pytest.MonkeyPatch) -> None:
    """A new topic finds the logs of a deleted topic with the same name (KIP-516)."""
    right = MetadataTable._drop_topic

    def drop(self: MetadataTable, name: str) -> None:
        first = self.topics[name].partitions[0].log_id
        right(self, name)
        self.next_log_id = first

    patch.setattr(MetadataTable, "_drop_topic", drop)


# ---- clients


def client_gives_a_second_sequence(patch: pytest.MonkeyPatch) -> None:
    """A batch that may have been stored gets a new sequence number (KIP-360)."""
    right = PartitionQueue.take

    def take(self: PartitionQueue) -> Any:
        if self.waiting[0].epoch not in (-1, self.epoch):
            self.waiting[0].unanswered = False
        return right(self)

    patch.setattr(PartitionQueue, "take", take)


def client_calls_unanswered_refused(patch: pytest.MonkeyPatch) -> None:
    """A request without an answer is treated as if it had never been sent."""
    right = PartitionQueue.retry

    def retry(self: PartitionQueue, batch: Any, *, unanswered: bool, at: float) -> None:
        right(self, batch, unanswered=False, at=at)

    patch.setattr(PartitionQueue, "retry", retry)
