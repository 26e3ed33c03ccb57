"""One replica of one partition, with its Raft core, its log and its state.

This class surrounds the core (`raft.Replica`) and does no I/O of its own. It stages writes with the
shard's store, queues messages for the shard to send, and is notified when a round (group commit) of
writes is on disk. It keeps the order that the core requires. `durable` values are written before
messages that depend on them are sent, promises (`reply`) are sent after their round is synced, and
effects are finished in order.

Its parts are `frames` (the bytes of entries), `applier` (the state), `waiters`, `sending`,
`offers` (snapshots for other members), `last_snapshot`, `admission` (full disks) and `integrity`
(damage and rebuilding).

The rule it protects: a producer gets an acknowledgement only once its index is committed and
applied here. If this replica stops leading before that, the producer learns that the outcome is
unknown.

A frame's chain is the log's running hash. A gap replaces compacted frames. A snapshot has a header
(`SnapshotTransferHeader`, stored as `SnapshotBody`) and slices of state. A recovery from a lost
majority raises the term by a leap, far more than elections do. A `package` is such a snapshot
header, and a `ticket` the handle of a snapshot file that is not yet in place.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Protocol

from msgspec.structs import replace

from aegis_cluster.broker.replica.admission import DiskSpaceGuard
from aegis_cluster.broker.replica.applier import Applier
from aegis_cluster.broker.replica.frames import AnnotatedPayload, AppendPosition, PendingFrames
from aegis_cluster.broker.replica.integrity import Integrity, RunInThread, not_leader
from aegis_cluster.broker.replica.last_snapshot import LastSnapshot
from aegis_cluster.broker.replica.log_time import LogClock
from aegis_cluster.broker.replica.sending import RaftSender
from aegis_cluster.broker.replica.snapshot_offers import Sender, SnapshotOffers
from aegis_cluster.broker.replica.snapshots import SnapshotTransferHeader
from aegis_cluster.broker.replica.waiters import Waiter, Waiters
from aegis_cluster.errors import (
    AegisError,
    Corruption,
    CorruptLog,
    CorruptRecord,
    InvariantBroken,
    NotLeader,
    OffsetOutOfRange,
    OutcomeUnknown,
    PeerViolation,
    Refused,
    StorageFailed,
    invariant,
)
from aegis_cluster.ids import (
    LogIndex,
    Member,
    RecordOffset,
    Term,
    TopicPartition,
    is_internal_topic,
    is_leap,
    is_table_topic,
)
from aegis_cluster.limits import RECOVERY_SKIP_MAX
from aegis_cluster.raft.codec import membership_to_fields
from aegis_cluster.raft.messages import (
    AppendRequest,
    Entry,
    InstallSnapshot,
    PreVoteRequest,
    TimeoutNow,
)
from aegis_cluster.raft.voters import Membership
from aegis_cluster.storage.files.checked_file import pack_body
from aegis_cluster.storage.files.scratch import ScratchDamaged
from aegis_cluster.storage.files.snapshot import decode_slice
from aegis_cluster.wire.fingerprint import fits
from aegis_cluster.wire.frame import DATA, FRAME_HEADER_BYTES, Framed, FrameKind
from aegis_cluster.wire.protocol import WireBuffer, encode_fields

if TYPE_CHECKING:
    from aegis_cluster.broker.machine_clock import MachineClock
    from aegis_cluster.broker.replica.catch_ups import CatchUps
    from aegis_cluster.broker.replica.leader_changes import LeaderChanges
    from aegis_cluster.broker.replica.move_throttle import MoveThrottle
    from aegis_cluster.broker.replica.settled import CleanPoint
    from aegis_cluster.broker.replica.snapshots import ReceivedSnapshot, SnapshotBody
    from aegis_cluster.broker.replica.state import PartitionState
    from aegis_cluster.raft.effects import Effects, SnapshotInstall
    from aegis_cluster.raft.leading import Leadership
    from aegis_cluster.raft.messages import Message as RaftMessage
    from aegis_cluster.raft.replica import Replica
    from aegis_cluster.storage.journal.tickets import PendingSnapshot
    from aegis_cluster.storage.log.partition_log import PartitionLog
    from aegis_cluster.storage.store import ShardStore
    from aegis_cluster.storage.types import LogPoint
    from aegis_cluster.wire.batch import BatchHeader

FOLLOWER_APPLIES_FRAMES: Final = 16
_SCREENED: Final = frozenset({InstallSnapshot, TimeoutNow, PreVoteRequest})
_GAP: Final = FrameKind.GAP

log_ = logging.getLogger(__name__)


class Manager(Protocol):
    """The part of the shard that a replica depends on for group commit and snapshots."""

    @property
    def pace(self) -> MoveThrottle:
        """The limit for copies of partitions that move."""

    @property
    def catch_ups(self) -> CatchUps:
        """The budget for frames that followers need from disk."""

    @property
    def changes(self) -> LeaderChanges:
        """The record of changes of leader."""

    def wait_for_round(self, partition: Partition) -> int:
        """Return the number of the round that will write what is staged. `round_done` follows."""

    def due(self, partition: Partition) -> None:
        """Call the replica's `step` in this turn (iteration) of the shard's event loop."""

    def defers(self, partition: Partition) -> bool:
        """Return whether committed frames have to wait. `apply_committed` then follows."""

    def apply_soon(self, partition: Partition) -> None:
        """Call `apply_committed` in the next turn in which no backup pauses applying."""

    def want_snapshot(self, partition: Partition) -> None:
        """Request a snapshot. `Partition.snapshot` shows when it is durable."""

    def offered(self, partition: Partition, leader: Member, offer: InstallSnapshot, /) -> bool:
        """Return whether the shard handles the offer. If not, the core answers it."""

    def want_state(self, partition: Partition, leader: Member, /) -> None:
        """Request the leader's state. `take_state` follows if it arrives."""


class Partition:
    """One replica, which belongs to one shard. `step` processes its pending events."""

    def __init__(
        self,
        *,
        name: TopicPartition,
        replica: Replica,
        log: PartitionLog,
        store: ShardStore,
        state: PartitionState,
        manager: Manager,
        clock: MachineClock,
        send: Sender,
        run_in_thread: RunInThread,
        on_advance: Callable[[Partition], None],
    ) -> None:
        self.log_id = log.log_id
        self.name = name
        self.is_internal = is_internal_topic(name.topic)
        """Whether this is one of the cluster's own logs. They accept writes on a full disk."""
        self.is_command_log = is_table_topic(name.topic)
        """Whether its frames are unnecessary once a snapshot has their state."""
        self.replica = replica
        self.log = log
        self.state = state
        self.time = LogClock(clock)
        self.applier = Applier(log, state, self.time, has_checkpoints=not self.is_internal)
        self.snapshot = LastSnapshot(is_internal=self.is_command_log)
        self.rounds_done = 0
        """The newest round on disk that has writes of this replica."""
        self.admission = DiskSpaceGuard(name, log.log_id, store)
        self.integrity = Integrity(name, replica, log, run_in_thread, self.due)
        self.sending = RaftSender(
            replica,
            log,
            self.integrity,
            manager.pace,
            manager.catch_ups,
            send,
            is_urgent=self.is_internal,
        )
        self.copying: dict[Member, LogIndex] = {}
        """The next index of the new members that copy this log by themselves; see `repair`."""
        self.highest_requested_offset = 0
        self.unfenced_writers: dict[str, int] = {}
        """When each kind of client that a growth cannot stop has last written here."""
        self.has_native_keys = False
        self._frames = PendingFrames(log, self.time)
        self._waiters = Waiters()
        self._offers = SnapshotOffers(replica, log, send)
        self._store = store
        self._manager = manager
        self._send = send
        self._on_advance = on_advance
        self._unfinished: deque[tuple[Effects, int]] = deque()
        """Effects in their order, each with the round that it waits for, or 0."""
        self._leadership: Leadership | None = None
        """The Raft core's leader state at the last step."""
        self._handover = ""
        """The reason for the last `step_aside`."""
        self._copied: tuple[ReceivedSnapshot, PendingSnapshot] | None = None

    # ---- queries

    @property
    def applied(self) -> LogIndex:
        """The last index that was applied here."""
        return self.applier.applied

    @property
    def high_watermark(self) -> RecordOffset:
        """The offset after the last applied record."""
        return self.applier.high_watermark

    @property
    def leads(self) -> bool:
        return self.replica.leadership is not None

    @property
    def is_ready_leader(self) -> bool:
        """Whether it leads and has applied a frame of its own term, as linearizable reads need."""
        return self.replica.is_ready_leader and not self.integrity.is_closed

    @property
    def is_electing(self) -> bool:
        """Whether no leader can be named, because there is an election or a transfer."""
        replica = self.replica
        if replica.transferring:
            return True
        is_led = replica.is_ready_leader or (
            not self.leads and replica.connected_leader is not None
        )
        return not is_led and self.integrity.is_usable and self.integrity.damage is None

    @property
    def log_start_offset(self) -> RecordOffset:
        remote = self.state.remote
        return remote.start if remote.objects else max(remote.start, self.log.log_start_offset)

    @property
    def local_start_offset(self) -> RecordOffset:
        """The first offset that is not read from remote storage."""
        return max(self.state.remote.local_start, self.log.log_start_offset, self.log_start_offset)

    @property
    def removed_end(self) -> int:
        """The offset after the last record below the log's start."""
        return self.applier.timeline.removed_end(self.log_start_offset)

    @property
    def last_stable_offset(self) -> RecordOffset:
        """The first undecided offset, where readers of committed records stop."""
        stable = self.state.producers.last_stable_offset(self.high_watermark)
        return max(stable, self.log_start_offset)

    @property
    def settled(self) -> CleanPoint:
        """How far all members are compacted."""
        return self.state.settled.committed

    def readable_end(self, *, committed: bool) -> RecordOffset:
        """Return the offset where a client's read must end. All reads use this method."""
        return self.last_stable_offset if committed else self.high_watermark

    def not_leader(self) -> NotLeader:
        return not_leader(self.name, self.replica)

    @property
    def has_unfinished(self) -> bool:
        """Whether effects of the core are waiting for a round of writes."""
        return bool(self._unfinished)

    def note_wanted(self, offset: int) -> None:
        """Note a reader's position while no leader is known, for a recovery to skip it."""
        if self.replica.lacks_leader and offset - self.log.end_offset <= RECOVERY_SKIP_MAX:
            self.highest_requested_offset = max(self.highest_requested_offset, offset)

    def check_fetch(self, offset: RecordOffset, fingerprint: int = 0) -> None:
        """Raise `OffsetOutOfRange` for an offset outside the log, or of another history, as the
        client's fingerprint of the last frame that it has read shows. The next offset is
        allowed."""
        if fingerprint and not fits(self.applier.timeline.spans, offset, fingerprint):
            raise OffsetOutOfRange(
                f"{self.name} was restored or recovered, and has lost what was read before offset"
                f" {offset}. Check the stored checkpoint with `engine.check_checkpoint`.",
                have=offset,
                log_start=self.log_start_offset,
                high_watermark=self.high_watermark,
            )
        if self.log_start_offset <= offset <= self.high_watermark:
            return
        raise OffsetOutOfRange(
            f"Offset {offset} of {self.name} is outside what is kept: {self.log_start_offset} to"
            f" {self.high_watermark}. Seek to one of those; a group, a processor's too, is moved"
            " there with `aegis group reset`, once it has stopped.",
            have=offset,
            log_start=self.log_start_offset,
            high_watermark=self.high_watermark,
            **(
                {"removed_end": self.removed_end}
                if self.removed_end < self.log_start_offset
                else {}
            ),
        )

    # ---- inputs

    def load_snapshot(self, point: LogPoint, body: SnapshotBody, slices: Sequence[bytes]) -> None:
        """Load the state from the snapshot at a point of the log. Raises `Corruption`."""
        loader = self.state.loader()
        self.snapshot.size_bytes = sum(map(len, slices))
        for number, block in enumerate(slices):
            loader.add(decode_slice(block, self.log_id, number))
        loader.finish()
        self._begin_after(point.index, point.offset, body)
        self.replica.applied(point.index)
        self._forget_terms()

    def _begin_after(self, index: LogIndex, offset: RecordOffset, body: SnapshotBody) -> None:
        """Continue behind a durable snapshot, whose state is loaded."""
        self.applier.begin_after(index, offset)
        self.applier.state_loaded(body)
        self.snapshot.move_to(index, offset, body.state_index)

    def due(self) -> None:
        """Process this replica in the current turn."""
        self._manager.due(self)

    def receive(self, sender: Member, message: RaftMessage, frames: WireBuffer | None) -> None:
        """Handle one Raft message.

        frames: the bytes that came with an `AppendRequest`.

        Raises `PeerViolation` if the frames are damaged or do not belong to the request.
        """
        replica = self.replica
        if replica.conflict is not None and not is_leap(replica.term, message.term):
            return
        if self._frames.proposed:
            self.step()  # first encode our own frames, in the term of their proposal
        if isinstance(message, AppendRequest):
            if frames is not None and not replica.damaged:  # `repair` rebuilds a damaged log
                self._receive_frames(sender, message, frames)
                return
        elif type(message) in _SCREENED and not self._passes(sender, message):
            return
        replica.receive(sender, message)
        self.sending.note_answer(sender, message)
        self.step()

    def _receive_frames(self, leader: Member, request: AppendRequest, frames: WireBuffer) -> None:
        try:
            request = self._frames.with_entries(request, frames)
            fork = self._frames.fork_at_most(self.replica.commit_index)
        except CorruptRecord as error:
            fork = request.prev_index
            if fork > self.replica.commit_index or not self._frames.are_whole(request, frames):
                why = f"A leader sent damaged frames for {self.name}: {error}"
                raise PeerViolation(why) from error
        if fork is not None:
            self._leave_fork(leader, request, fork)
        elif not (
            self.admission.lacks_space_for(request) or self._lacks_state_for(leader, request)
        ):
            if (
                self.applier.loaded_index > self.replica.commit_index
                and self.replica.predates_forced_recovery
            ):
                # Its state may come from frames that a recovery has given up.
                self.integrity.start_over()
            self.replica.receive(leader, self._after_known_gap(request))
            self.step()
        self._frames.received.clear()

    def _after_known_gap(self, request: AppendRequest) -> AppendRequest:
        """Let a request begin after its first frame, if that is a gap which this log has.

        A gap is sent whole, so two appends in a row overlap if it lies on their border. The core
        would take the second for a late copy, and the pipeline would break at every such gap.
        """
        if not request.entries:
            return request
        first = request.entries[0]
        if first.kind != _GAP or not self.replica.log.matches(first.index, first.term):
            return request
        rest = request.entries[1:]
        return replace(request, prev_index=first.index, prev_term=first.term, entries=rest)

    def _leave_fork(self, leader: Member, request: AppendRequest, index: LogIndex) -> None:
        """Handle frames that differ from committed ones in more than their terms show, because a
        disk that has gone back in time has voted twice in a term."""
        replica = self.replica
        if request.term >= replica.term:
            replica.become_follower(request.term, leader)
            replica.contradicted(index)
            self.step()

    def _passes(self, sender: Member, message: RaftMessage) -> bool:
        """Do the shard's part for a message, and return whether the core gets it."""
        if isinstance(message, InstallSnapshot):
            is_refused = (
                self.replica.contradicts(message) and not self.replica.predates_forced_recovery
            )
            return (
                self.replica.damaged
                or is_refused
                or not self._manager.offered(self, sender, message)
            )
        if isinstance(message, TimeoutNow):
            return (
                not self.admission.lacks_space
            )  # as the leader, it would have to refuse every write
        if self.leads:
            members = self.replica.membership_at(self.applied)
            if sender not in members.members:
                self._offers.notify_removed(sender, members)
        return True

    def ask_if_removed(self, placed: Sequence[Member]) -> None:
        """Ask for a pre-vote that nobody grants, which a leader answers with our removal. It may be
        among members that came while this replica was away."""
        term = self.replica.term
        request = PreVoteRequest(term, term, LogIndex(0), Term(0))
        for member in placed:
            if member not in self.replica.membership.voters:
                self._send(self.log_id, member, request, None)

    def is_snapshot_useful(self, offer: InstallSnapshot) -> bool:
        """Whether a snapshot is worth fetching."""
        return offer.term >= self.replica.term and offer.index > self.replica.commit_index

    def install_copied(
        self, leader: Member, term: Term, copied: ReceivedSnapshot, ticket: PendingSnapshot
    ) -> None:
        """Install a snapshot that was offered by a leader of this term and is already stored."""
        package = copied.package
        self._copied = (copied, ticket)
        self.replica.receive(
            leader, InstallSnapshot(term, package.index, package.term, package.membership)
        )
        self.step()
        self._copied = None

    def _lacks_state_for(self, leader: Member, request: AppendRequest) -> bool:
        """Whether a request has a gap that no snapshot here covers, and get one if so.

        The frames of a gap can't be applied. A replica that has acknowledged them may be elected,
        so their state must be on its disk before. The leader sends the request again.
        """
        for entry in request.entries:
            if entry.kind != _GAP or entry.index <= self.snapshot.state_index:
                continue
            has_it = entry.index <= self.replica.commit_index
            if has_it or self.replica.log.matches(entry.index, entry.term):
                continue
            if entry.index > self.applier.loaded_index:
                self._manager.want_state(self, leader)
            else:
                self.want_snapshot()
            return True
        return False

    def take_state(self, copied: ReceivedSnapshot) -> None:
        """Replace the state by a later one. The log stays, and gets its frames as usual."""
        package = copied.package
        before = self.settled
        if self.leads or package.state_index <= self.applier.state_index:
            return
        copied.loader.finish()
        self.applier.state_loaded(package.body(rebuilding=False))
        self.integrity.check_settled(self.settled, before)
        self.want_snapshot()

    def _forget_terms(self) -> None:
        """Cut Raft's log where all members have it. A new one is then offered a snapshot."""
        # Every member has applied the frames up to `held`, and has them on disk.
        # `commit_hint` is the highest commit index that may be stored for the next start.
        held = self.state.settled.committed.held
        replica = self.replica
        if replica.log.first_index <= held <= min(self.applied, replica.commit_hint):
            replica.compact(held)
            self.log.forget_terms(held)

    def want_snapshot(self) -> None:
        """Request a snapshot of the current state; `snapshot` shows when it is durable."""
        self._manager.want_snapshot(self)

    def tick(self, has_long_timeouts: bool = False, shared_tick: int | None = None) -> None:
        """Run one tick of the shard's clock.

        has_long_timeouts, shared_tick: see `Replica.tick`.
        """
        if self._frames.proposed:
            self.step()
        if self._offers.open:
            self._offers.tick(self.settled.held)
        self.replica.tick(has_long_timeouts, shared_tick)

    def append(
        self,
        batch: bytes,
        header: BatchHeader,
        annotation: bytes = b"",
        *,
        frees_space: bool = False,
    ) -> AppendPosition:
        """Append a checked client batch, and return its index and offset before it is committed.

        annotation: data for the state machines, stored in the same frame.
        frees_space: the batch deletes something, so a full disk takes it from its reserve.

        Raises `NotLeader` or `DiskFull` if nothing was written.
        """
        self._check_capacity(frees_space)
        size = FRAME_HEADER_BYTES + len(annotation) + len(batch)
        entry = self._propose(DATA, size)
        stamp = self._frames.propose_batch(entry, batch, header.last_offset_delta + 1, annotation)
        self.state.producers.appended(
            header, index=stamp.index, offset=stamp.base_offset, time_ms=stamp.time_ms
        )
        self._manager.due(self)
        return stamp

    def append_state_entry(self, payload: bytes, *, frees_space: bool = False) -> LogIndex:
        """Append a frame that changes the state without a record; otherwise as `append`."""
        self._check_capacity(frees_space)
        entry = self._propose(FrameKind.POSITION, FRAME_HEADER_BYTES + len(payload))
        self._frames.proposed[entry.index, entry.term] = payload
        self._manager.due(self)
        return entry.index

    def _check_capacity(self, frees_space: bool) -> None:
        if not self.is_ready_leader:
            raise self.integrity.not_serving_error()
        if not (frees_space and self._store.space.has_space_for_deletions):
            self.admission.check()

    def _propose(self, kind: FrameKind, size: int) -> Entry:
        try:
            return self.replica.propose(kind, size)
        except NotLeader:
            raise self.not_leader() from None  # leadership is being handed over

    def on_commit(
        self,
        index: LogIndex,
        then: Callable[[], None],
        otherwise: Callable[[AegisError], None],
        *,
        is_proposer: bool = True,
    ) -> None:
        """Call `then` once `index` is committed and applied here, or `otherwise` if leadership is
        lost.

        is_proposer: the caller has appended this entry, so `otherwise` gets `OutcomeUnknown`. Other
            callers have changed nothing yet, and get `NotLeader`.
        """
        if index <= self.applier.applied:
            then()
        else:
            self._waiters.for_commit(index, Waiter(then, otherwise, is_proposer))

    def on_local_sync(
        self,
        index: LogIndex,
        then: Callable[[], None],
        otherwise: Callable[[AegisError], None],
    ) -> None:
        """Call `then` once `index` is synced to this replica's own disk, or `otherwise` as
        `on_commit` does.

        The entry must have been appended here.
        """
        if index <= self.replica.durable_index:
            then()
        else:
            self._waiters.for_sync(index, Waiter(then, otherwise, True))

    def after_read_index(
        self, then: Callable[[], None], otherwise: Callable[[AegisError], None]
    ) -> None:
        """Call `then` once this replica has confirmed that it leads after the call (Raft §8).

        Raises `NotLeader`.
        """
        if not self.is_ready_leader:
            raise self.integrity.not_serving_error()
        self.replica.read_index(self._waiters.for_read(Waiter(then, otherwise, False)))
        self._manager.due(self)

    def change_membership(self, membership: Membership) -> None:
        """Propose the next membership, one step away. Raises `NotLeader`, `NotReady`."""
        payload = encode_fields(membership_to_fields(membership))
        self.replica.change_membership(membership, FRAME_HEADER_BYTES + len(payload))
        self._manager.due(self)

    def take_over(self, term: Term, batches: Sequence[tuple[bytes, int]]) -> None:
        """Lead as the only voter; see `Replica.take_over`.

        batches: the first ones of the term, each with its number of offsets.
        """
        self.step()
        replica = self.replica
        alone = Membership.of([replica.me])
        payload = encode_fields(membership_to_fields(alone))
        replica.take_over(term, alone, FRAME_HEADER_BYTES + len(payload))
        self._note_role()
        leadership = replica.leadership
        assert leadership is not None
        for batch, offsets in batches:  # whatever is uncommitted, these must not be throttled
            entry = leadership.append(DATA, FRAME_HEADER_BYTES + len(batch), None)
            self._frames.propose_batch(entry, batch, offsets, b"")
        self.step()
        self._manager.due(self)

    def begin_anew(self, copied: ReceivedSnapshot, ticket: PendingSnapshot) -> None:
        """Replace log and state by a stored snapshot that no leader has sent, and campaign."""
        package = copied.package
        self._copied = (copied, ticket)
        self.replica.install(package.index, package.term, package.membership)
        self.step()
        self.replica.campaign()
        self._manager.due(self)

    def set_log_start(self, offset: RecordOffset) -> LogIndex:
        """Propose that the log starts at `offset`. Raises `NotLeader`, `Throttled`."""
        payload = pack_body(offset)
        note = self._start_note(offset)
        size = FRAME_HEADER_BYTES + len(note) + len(payload)
        entry = self.replica.propose(FrameKind.LOG_START, size)
        self._frames.proposed[entry.index, entry.term] = AnnotatedPayload(payload, note)
        log_.info("%s starts at offset %s from now on.", self.name, offset)
        self._manager.due(self)
        return entry.index

    def advance_log_start(self, offset: RecordOffset) -> None:
        """Propose a start, unless the log has that or a later one already."""
        self.step()  # a start that retention has just proposed is in the log after this
        if offset > max([self.log_start_offset, *(at for _, at in self.log.log_starts)]):
            self.set_log_start(offset)
            self.step()  # and retention sees this one, so that the start never moves back

    def _start_note(self, start: RecordOffset) -> bytes:
        """Say where the records end, if the offsets just below a new start have none."""
        end: int = start
        if not self.is_internal:
            with suppress(Corruption):  # these frames are about to go
                end = self.applier.timeline.find_removed_end(self.log, self.state, start)
        return pack_body(end) if end < start else b""

    def keep_time(self) -> None:
        """Set the log's clock to the time of day if they differ."""
        if self.is_ready_leader and self.time.is_off:
            self.publish_clock()

    def publish_clock(self) -> None:
        """On the leader, set the log's clock on all replicas."""
        if self.is_ready_leader:
            with suppress(Refused):  # the next call tries again
                self.replica.propose(FrameKind.NOOP, FRAME_HEADER_BYTES)
                self.step()  # later frames use the new time

    def drop_before(self, index: LogIndex) -> None:
        """Delete whole segments below `index`, as far as the durable snapshot covers them."""
        if self.snapshot.index < index - 1:
            self._manager.want_snapshot(self)
        # Frames that the snapshot lacks are applied again after a restart, so they must stay.
        upto = min(index, self.snapshot.index + 1, self.replica.commit_hint)
        first = self._store.drop_before(self.log_id, LogIndex(upto))
        if first > self.replica.log.first_index:
            self.replica.compact(LogIndex(first - 1))

    def round_done(self, number: int) -> None:
        """Finish the effects that waited for the rounds up to `number`, which are on disk now."""
        unfinished = self._unfinished
        self.rounds_done = number
        while unfinished and unfinished[0][1] <= number:
            self._finish(unfinished.popleft()[0])
        if self.replica.commit_index - self.applier.applied >= FOLLOWER_APPLIES_FRAMES:
            self._manager.apply_soon(self)

    def step_aside(self, to: Member | None = None, why: str = "it was asked to") -> None:
        """Hand leadership to a voter, by default the most advanced one.

        why: for the log.
        """
        if self.leads and not self.replica.transferring:
            self._handover = why
            with suppress(Refused):
                self.replica.transfer_leadership(to)
            self._manager.due(self)

    def close(self) -> None:
        """Close the replica, and fail everything that waits for it."""
        self.integrity.close()
        self._fail_waiters()

    # ---- the core's effects

    def step(self) -> None:
        """Stage the core's writes, and send the messages that need not wait for them."""
        replica = self.replica
        if replica.leadership is not self._leadership:
            self._note_role()
        while replica.has_effects:
            self._stage(replica.take_effects())  # finishing them may cause new ones

    def _stage(self, effects: Effects) -> None:
        if effects.needs_disk:
            self._write(effects)
        if effects.send and effects.durable is None:  # a crash could undo the term that they show
            self.sending.send_all(effects.send)
        if effects.needs_disk:
            self._unfinished.append((effects, self._manager.wait_for_round(self)))
        elif self._unfinished:  # its replies may promise what earlier effects are still writing
            self._unfinished.append((effects, 0))
        else:
            self._finish(effects)
        for need in effects.snapshots:
            log_.info("Offering the snapshot of %s to node %s.", self.name, need.to.node)
            self._offers.offer(need.to, self.applied)
        if effects.commit_index > self.applier.applied and self._should_apply(effects):
            self._apply_to(effects.commit_index)
        elif effects.install is not None:
            self._on_advance(self)
        if effects.read_ready or effects.read_failed:
            self._answer_reads(effects)

    def _write(self, effects: Effects) -> None:
        if effects.durable is not None:
            self._store.set_hard_state(self.log_id, effects.durable)
        if effects.install is not None:
            self._install(effects.install)
        if effects.truncate_from is not None and not self._truncate(effects.truncate_from):
            effects.truncate_from = None
            effects.append = ()
            effects.send = ()
            effects.reply = ()
            effects.needs_disk = effects.durable is not None or effects.install is not None
        if effects.append:
            frames = self._frames.take(effects.append, self.replica.term)
            self._store.append_framed(self.log_id, frames)
            if self.log.end.chain != self._frames.chain:
                raise InvariantBroken("the log left its chain")
            self.applier.appended(frames, are_own=self.replica.leadership is not None)

    def _finish(self, effects: Effects) -> None:
        """Send the messages that waited for the disk, and report to the core what is durable."""
        replica = self.replica
        log = self.log
        if effects.durable is not None:
            self.sending.send_all(effects.send)
        if effects.reply:
            self.sending.send_all(effects.reply)
        replica.effects_done(effects)
        if log.commit_index < replica.commit_index and self._note_commit():
            is_read = replica.leadership is not None and not self.is_internal
            if is_read and self.applier.applied >= log.commit_index:
                self._on_advance(self)  # a new start of the log shows only now
        if self._waiters.syncs:
            self._waiters.synced(replica.durable_index)

    def _note_commit(self) -> bool:
        """Store the commit index for the next start. Returns whether it has risen."""
        hint = self.replica.commit_hint
        if hint <= self.log.commit_index:
            return False
        self._store.note_commit(self.log_id, hint)
        return True

    def _note_role(self) -> None:
        """Start or end a term of our own leadership."""
        if self._leadership is not None:
            self._manager.changes.ended(self.name, self.replica, self._leadership, self._handover)
        self._leadership = self.replica.leadership
        if self._leadership is not None:
            self._manager.changes.began(self.name, self.replica)
            try:
                self.applier.read_clock()
            except Corruption as error:
                self.integrity.record_corruption(error)
        self.copying.clear()
        self.state.leadership_lost()
        self._frames.begin_term()
        self._fail_waiters()
        self._on_advance(self)

    def _fail_waiters(self) -> None:
        for waiter in self._waiters.take_all():
            waiter.otherwise(self._unknown() if waiter.is_proposer else self.not_leader())

    def _unknown(self) -> OutcomeUnknown:
        return OutcomeUnknown(
            f"This node stopped leading {self.name} before the write was known to be committed;"
            " a later leader may still commit it."
        )

    def capture(self) -> tuple[SnapshotTransferHeader, Iterator[bytes]]:
        """Return the start of this log and its current state, which later frames do not change.

        The slices raise `Corruption` if the state's files are damaged, and are incomplete then.
        """
        return self.package(), self.state.slices()

    def package(self) -> SnapshotTransferHeader:
        """Return the start of this log, and the description of its current state."""
        begin = self.log.begin
        state_index = self.applier.state_index
        return SnapshotTransferHeader(
            begin.index,
            begin.term,
            begin.chain,
            begin.offset,
            state_index,
            self.applier.time_ms,
            self.high_watermark,
            # The current membership is committed, but the one at the start of the log may be a
            # guess.
            self.replica.membership_at(LogIndex(max(self.applied, begin.index))),
            self.time.marks_to(state_index),
            self.applier.timeline.to_values(),
        )

    def _install(self, install: SnapshotInstall) -> None:
        """Replace the log and the state with a received snapshot."""
        if self._copied is None or self._copied[0].package.index != install.index:
            raise InvariantBroken("a snapshot is installed with its state", at=install.index)
        copied, ticket = self._copied
        package = copied.package
        self._copied = None
        self._store.snapshots.install(ticket)
        copied.loader.finish()
        self._begin_after(package.index, package.next_offset, package.body(rebuilding=False))
        self._frames.follow_log(was_cut=False)

    def _truncate(self, from_index: LogIndex) -> bool:
        """Truncate the log, and return whether that succeeded.

        If the log can't be read there, the replica stops taking part, so that nobody relies on the
        frames that were to follow.
        """
        invariant(from_index > self.applied, "an applied frame was cut", at=from_index)
        try:
            self._store.truncate(self.log_id, from_index)
        except Corruption as error:
            self.integrity.record_corruption(error)
            self.replica.mark_damaged()
            return False
        self.applier.truncated(from_index)
        self._frames.follow_log(was_cut=True)
        return True

    # ---- applying frames

    def _answer_reads(self, effects: Effects) -> None:
        for context, index in effects.read_ready:  # a read must see what was committed before it
            waiter = self._waiters.take_read(context)
            if waiter is not None:
                self.on_commit(index, waiter.then, waiter.otherwise, is_proposer=False)
        for context in effects.read_failed:
            waiter = self._waiters.take_read(context)
            if waiter is not None:
                waiter.otherwise(self.not_leader())

    def _should_apply(self, effects: Effects) -> bool:
        """Whether to apply committed frames now.

        A writer waits for a follower with new frames, and no client reads from that follower. So it
        applies them at the next heartbeat or, when there are many, after its acknowledgement.
        """
        if effects.append and self.replica.leadership is None and not self.is_internal:
            return False
        return not self.replica.damaged and not self._manager.defers(self)

    def apply_committed(self) -> None:
        """Apply the frames that were deferred."""
        self.step()
        if self.integrity.is_usable and self.replica.commit_index > self.applied:
            self._apply_to(self.replica.commit_index)
            self.due()

    def _apply_to(self, commit_index: LogIndex) -> None:
        applier = self.applier
        while applier.applied < commit_index:
            try:
                framed = applier.take_next(commit_index)
            except Corruption as error:
                self.integrity.record_corruption(error)
                break
            if framed is None or not self._apply(framed):
                break
            self._waiters.applied(applier.applied)
        self.replica.applied(applier.applied)
        if self.log.commit_index < self.replica.commit_index:
            self._note_commit()
        self._forget_terms()
        if self.snapshot.is_due(applier.applied):
            self._manager.want_snapshot(self)
        self._on_advance(self)

    def _apply(self, framed: Framed) -> bool:
        """Apply a frame. If that fails, stop this partition and return False."""
        header = framed.header
        settled = self.state.settled.committed
        forgotten = self.state.settled.forgotten
        try:
            self.applier.apply(framed)
        except ScratchDamaged:
            raise  # the log is intact
        except StorageFailed:  # the log is intact, and the shard is about to stop
            self.replica.mark_damaged()
            return False
        except Exception as error:  # noqa: BLE001 - one bad log must not end the shard
            why = f"its frame {header.index} cannot be applied: {type(error).__name__}: {error}"
            self.integrity.record_corruption(CorruptLog(why, index=header.index))
            self.replica.mark_damaged()  # the frame may be partly applied
            return False
        self.snapshot.bytes_since += header.size
        self.snapshot.annotation_bytes += header.annotation_size
        if header.kind is DATA:
            return True
        if header.kind is FrameKind.POSITION:
            self.integrity.check_settled(self.settled, settled)
            if self.state.settled.forgotten != forgotten:
                self.snapshot.is_requested = True  # the last one has the forgotten producers
        elif header.kind is FrameKind.MEMBERSHIP and self.leads:
            self.copying.clear()
            self._offers.membership_applied(header.index)
        return True
