"""One replica of one partition, with its Raft core, its log and its state.

This class surrounds the core (`raft.Replica`) and does no I/O of its own. It stages writes with the
shard's store, queues messages for the shard to send, and is notified when a round of writes is on
disk. It keeps the order that the core requires. `durable` values are written before messages that
depend on them are sent, promises (`reply`) are sent after their round is synced, and effects are
finished in order.

The rule it protects: a producer gets an acknowledgement only once its index is committed and
applied here. If this replica stops leading before that, the producer is told that the outcome is
unknown.
"""

from __future__ import annotations

import logging
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol, TypeVar

from aegis_cluster.broker.replica.log_time import LogTime
from aegis_cluster.broker.replica.snapshots import Package
from aegis_cluster.errors import (
    AegisError,
    Corruption,
    CorruptLog,
    CorruptRecord,
    DiskFull,
    InvariantBroken,
    NotLeader,
    OffsetOutOfRange,
    OutcomeUnknown,
    PeerViolation,
    Refused,
    Throttled,
    invariant,
)
from aegis_cluster.ids import (
    METADATA_LOG,
    LogId,
    LogIndex,
    Member,
    RecordOffset,
    Term,
    TopicPartition,
    is_internal_topic,
)
from aegis_cluster.limits import MIB, RAFT_APPEND_BYTES_MAX
from aegis_cluster.raft.codec import membership_from_fields, membership_to_fields
from aegis_cluster.raft.core import Role
from aegis_cluster.raft.messages import (
    AppendRequest,
    Entry,
    InstallSnapshot,
    PreVoteRequest,
    TimeoutNow,
)
from aegis_cluster.raft.progress import Following
from aegis_cluster.storage.files.checked_file import pack_body, unpack_body
from aegis_cluster.storage.files.snapshot import decode_slice
from aegis_cluster.storage.types import HardState, ReadResult
from aegis_cluster.wire.batch import BatchHeader, batch_header
from aegis_cluster.wire.frame import (
    FRAME_HEADER_BYTES,
    FrameKind,
    decode_header,
    encode_data_frame,
    encode_frame,
    frame_annotation,
    frame_payload,
    iter_frames,
)
from aegis_cluster.wire.gap import check_received, decode_gap, first_index
from aegis_cluster.wire.protocol import decode_fields, encode_fields

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from aegis_cluster.broker.machine_clock import MachineClock
    from aegis_cluster.broker.replica.settled import Settled
    from aegis_cluster.broker.replica.snapshots import Body, Copied
    from aegis_cluster.broker.replica.state import PartitionState
    from aegis_cluster.raft.effects import Effects, SnapshotInstall
    from aegis_cluster.raft.messages import Envelope
    from aegis_cluster.raft.messages import Message as RaftMessage
    from aegis_cluster.raft.progress import Progress
    from aegis_cluster.raft.replica import Replica
    from aegis_cluster.raft.voters import Membership
    from aegis_cluster.storage.journal.tickets import SnapshotTicket
    from aegis_cluster.storage.log.partition_log import PartitionLog
    from aegis_cluster.storage.store import ShardStore
    from aegis_cluster.wire.frame import FrameHeader

SNAPSHOT_FRAMES = 100_000
SNAPSHOT_BYTES: Final = 64 * MIB
OWN_SNAPSHOT_FRAMES: Final = 2_500
OWN_SNAPSHOT_BYTES: Final = MIB // 2
"""The limits for the cluster's own logs, whose many small frames are all applied again after a
restart. As their state may be large, the new data must also reach half its size."""
TOPIC_SNAPSHOT_FRAMES: Final = 10_000
"""The limit for users' topics. Applying this number of frames again takes a third of a second, and
no partition is served until all have done so."""
APPLY_READ_BYTES: Final = 1 * MIB
FOLLOWER_APPLIES_FRAMES: Final = 16
_NEED_ROOM: Final = frozenset({FrameKind.DATA, FrameKind.POSITION})
"""The frames of users' writes, which are not accepted while the disk is full."""
SNAPSHOT_TICKS: Final = 100
"""A snapshot is offered again if its receiver has made no progress for this number of ticks."""
JOINING: Final = "it joins a partition that was compacted without it"
"""The damage text of a replica that copies its log anew, although nothing is wrong with it."""

log_ = logging.getLogger(__name__)


T = TypeVar("T")


@dataclass(slots=True)
class _Waiting:
    """Called once an index is committed or lost; see `Partition.on_commit`."""

    then: Callable[[], None]
    otherwise: Callable[[AegisError], None]
    own: bool = True


class Rounds(Protocol):
    """The part of the shard that a replica depends on for group commit and snapshots."""

    def wait_for_round(self, partition: Partition) -> int:
        """Return the number of the round that will write what is staged. `round_done` follows."""

    def due(self, partition: Partition) -> None:
        """Call the replica's `step` in this turn."""

    def want_snapshot(self, partition: Partition) -> None:
        """Request a snapshot. `snapshot_saved` follows once it is durable."""

    def offered(self, partition: Partition, leader: Member, offer: InstallSnapshot, /) -> bool:
        """Return whether the shard handles the offer. If not, the core answers it."""

    def want_state(self, partition: Partition, leader: Member, /) -> None:
        """Request the leader's state. `take_state` follows if it arrives."""


class ReadLater(Protocol):
    """Runs a blocking job in a helper thread. `done` gets its result on the shard's thread."""

    def __call__(self, job: Callable[[], T], done: Callable[[T], None]) -> None: ...


class Sender(Protocol):
    """Sends a Raft message to another replica."""

    def __call__(
        self, partition: Partition, recipient: Member, message: RaftMessage, frames: bytes | None
    ) -> None: ...


@dataclass(slots=True)
class _Proposal:
    """A proposed batch whose frame is not encoded yet."""

    batch: bytes
    base_offset: RecordOffset
    time_ms: int
    annotation: bytes


@dataclass(slots=True)
class _Framed:
    """A frame with its decoded header."""

    header: FrameHeader
    data: bytes

    @property
    def first(self) -> LogIndex:
        return first_index(self.data, self.header)


@dataclass(slots=True)
class Placed:
    """The place that an appended batch will have once its index is committed."""

    index: LogIndex
    base_offset: RecordOffset
    time_ms: int


class Partition:
    """One replica, which belongs to one shard. `step` processes its pending events.

    applied: the last index that was applied here.
    high_watermark: the offset after the last applied record.
    """

    def __init__(
        self,
        *,
        log_id: LogId,
        name: TopicPartition,
        replica: Replica,
        log: PartitionLog,
        store: ShardStore,
        state: PartitionState,
        rounds: Rounds,
        clock: MachineClock,
        send: Sender,
        read_later: ReadLater,
    ) -> None:
        self.log_id = log_id
        self.name = name
        self.is_internal = is_internal_topic(name.topic)
        """Whether this is one of the cluster's own logs. They accept writes on a full disk."""
        self.others_are_full = False
        """Whether the followers with room on their disks make no majority; see `disks`."""
        self.replica = replica
        self.log = log
        self.state = state
        self.time = LogTime(clock)
        self.applied = LogIndex(0)
        self.high_watermark = RecordOffset(0)
        self.rounds_done = 0
        """The newest round on disk that has writes of this replica."""
        self.damage: str | None = None
        """A description of the damage; None while the replica is intact."""
        self.on_advance: Callable[[Partition], None] = _ignore
        self._store = store
        self._rounds = rounds
        self._send = send
        self._read_later = read_later
        self._proposals: dict[tuple[LogIndex, Term], _Proposal | bytes] = {}
        """The content of frames that the next step encodes: a batch, or another payload."""
        self._received: dict[tuple[LogIndex, Term], _Framed] = {}
        self._unapplied: deque[_Framed] = deque()
        self._waiters: dict[LogIndex, list[_Waiting]] = {}
        self._disk_waiters: deque[tuple[LogIndex, _Waiting]] = deque()
        """Callbacks that only wait for our own disk, ordered by index."""
        self._read_waiters: dict[int, _Waiting] = {}
        self._next_read = 0
        self._unfinished: deque[tuple[Effects, int | None]] = deque()
        self._chain = log.last_chain
        self._chain_is_unproved = False
        self._next_offset = log.end_offset
        self._applied_ms = 0
        """The append time of the newest applied frame."""
        self._led_term: Term | None = None
        self._closed = False
        self.snapshot_offset = RecordOffset(0)
        """The next offset after the durable snapshot."""
        self.snapshot_index = LogIndex(0)
        """The index of the durable snapshot."""
        self.saved_index = LogIndex(0)
        """The last index that the state in that snapshot includes. No gap ends after it."""
        self._snapshot_bytes = 0
        """The size of the state in that snapshot."""
        self._bytes_since_snapshot = 0
        self._folded = LogIndex(0)
        """The last index that the state includes. Only another replica's state sets it above
        `applied`."""
        self._copied: tuple[Copied, SnapshotTicket] | None = None
        self._ticks = 0
        self._snapshots_sent: dict[Member, int] = {}

    # ---- queries

    @property
    def leads(self) -> bool:
        return self.replica.role is Role.LEADER

    @property
    def serving(self) -> bool:
        """Whether it leads and has applied a frame of its own term, as linearizable reads need."""
        return self.replica.serving and not self._closed

    @property
    def is_electing(self) -> bool:
        """Whether no leader can be named, because there is an election or a transfer."""
        replica = self.replica
        if replica.transferring:
            return True
        is_led = self.serving or (not self.leads and replica.linked_leader is not None)
        return not is_led and self.stands and self.damage is None

    @property
    def log_start_offset(self) -> RecordOffset:
        return self.log.log_start_offset

    @property
    def last_stable_offset(self) -> RecordOffset:
        """The first undecided offset, where readers of committed records stop."""
        stable = self.state.producers.last_stable_offset(self.high_watermark)
        return max(stable, self.log_start_offset)

    @property
    def settled(self) -> Settled:
        """How far all members are compacted."""
        return self.state.settled.committed

    def readable_end(self, *, committed: bool) -> RecordOffset:
        """Return the offset where a client's read must end. All reads use this method."""
        return self.last_stable_offset if committed else self.high_watermark

    def not_leader(self) -> NotLeader:
        leader = self.replica.linked_leader
        return NotLeader(
            f"This node does not lead {self.name}; ask the leader.",
            leader=None if leader is None or self.leads else leader.node,
        )

    @property
    def is_alone(self) -> bool:
        """Whether no other replica could repair this one."""
        return set(self.replica.membership.voters) <= {self.replica.me}

    @property
    def stands(self) -> bool:
        """Whether the replica is open and its log intact, so that pending jobs are still valid."""
        return not self._closed and not self.replica.damaged

    @property
    def has_unfinished(self) -> bool:
        """Whether effects of the core are waiting for a round of writes."""
        return bool(self._unfinished)

    def unable(self) -> AegisError:
        """Return the error for a request that only a leader can handle."""
        if self.damage is None or not self.is_alone:
            return self.not_leader()
        return CorruptLog(
            f"The only replica of {self.name} is damaged, so the partition is stopped:"
            f" {self.damage}. Offsets {self.log.log_start_offset} to {self.log.end_offset} stand"
            " before the damage; restore the files from a backup, or delete the topic.",
            log_start=self.log.log_start_offset,
            readable_to=self.log.end_offset,
        )

    def check_fetch(self, offset: RecordOffset) -> None:
        """Raise `OffsetOutOfRange` for an offset outside the log. The next offset is allowed."""
        if self.log_start_offset <= offset <= self.high_watermark:
            return
        raise OffsetOutOfRange(
            f"Offset {offset} of {self.name} is outside what is kept: {self.log_start_offset} to"
            f" {self.high_watermark}. Seek to one of those; a group, a processor's too, is moved"
            " there with `aegis group reset`, once it has stopped.",
            have=offset,
            log_start=self.log_start_offset,
            high_watermark=self.high_watermark,
        )

    # ---- inputs

    def load_snapshot(self, index: LogIndex, body: Body, slices: Sequence[bytes]) -> None:
        """Load the state from a snapshot. Raises `Corruption`."""
        self.high_watermark = self.snapshot_offset = self.log.end_offset_at(index)
        loader = self.state.loader()
        self._snapshot_bytes = sum(map(len, slices))
        for number, block in enumerate(slices):
            loader.add(decode_slice(block, self.log_id, number))
        loader.finish()
        self._state_loaded(index, body)
        self.replica.applied(index)
        self._forget_terms()

    def _state_loaded(self, index: LogIndex, body: Body) -> None:
        self.applied = self.snapshot_index = index
        self._folded = body.folded
        self.saved_index = max(index, body.folded)
        self._applied_ms = body.time_ms
        self.time.begin(body.time_ms, body.marks or ())
        self._bytes_since_snapshot = 0

    def damage_met(self, error: Corruption) -> None:
        """Record damage in stored data. From now on this replica waits to be rebuilt."""
        if self.damage is None:
            self.damage = str(error)
            log_.error("The replica of %s on this node is damaged: %s", self.name, error)

    def start_over(self) -> None:
        """Give up this log and have it rebuilt, because compaction was settled without it.

        The others may have removed tombstones and markers that its records need.
        """
        log_.info("%s was compacted without this replica, which copies it anew.", self.name)
        self.damage = self.damage or JOINING
        self.replica.mark_damaged()
        self._rounds.due(self)

    def unreadable(self, error: Corruption) -> AegisError:
        """Record damage, and return the error for the reader.

        If there are other replicas, the error is `NotLeader`, because one of them will lead soon.
        """
        self.damage_met(error)
        return error if self.is_alone else self.not_leader()

    def due(self) -> None:
        """Process this replica in the current turn."""
        self._rounds.due(self)

    def receive(self, sender: Member, message: RaftMessage, frames: memoryview | None) -> None:
        """Handle one Raft message. frames: the bytes that came with an `AppendRequest`.

        Raises `PeerViolation` if the frames are damaged or do not belong to the request.
        """
        if self._proposals:
            self.step()  # first encode our own frames, in the term of their proposal
        if self.replica.damaged:
            frames = None  # the log is rebuilt in another way; see `repair`
        elif isinstance(message, AppendRequest) and frames is not None:
            message = self._with_entries(message, frames)
            if self._lacks_room_for(message) or self._lacks_state_for(sender, message):
                self._received.clear()
                return
        elif isinstance(message, InstallSnapshot) and self._rounds.offered(self, sender, message):
            return
        if isinstance(message, TimeoutNow) and self.lacks_room:
            return
        if isinstance(message, PreVoteRequest) and self.leads:
            members = self.replica.membership_at(self.applied)
            if sender not in members.members:
                self._tell_removed(sender, members)
        self.replica.receive(sender, message)
        self.step()
        self._received.clear()

    def is_news(self, offer: InstallSnapshot) -> bool:
        """Whether a snapshot is worth fetching."""
        return offer.term >= self.replica.term and offer.index > self.replica.commit_index

    def install_copied(
        self, leader: Member, term: Term, copied: Copied, ticket: SnapshotTicket
    ) -> None:
        """Install a snapshot that was offered by a leader of this term and is already stored."""
        package = copied.package
        self._copied = (copied, ticket)
        self.replica.receive(
            leader, InstallSnapshot(term, package.index, package.term, package.membership)
        )
        self.step()
        self._copied = None

    @property
    def lacks_room(self) -> bool:
        """Whether the disk is too full for this log's data. Offsets and acknowledgements may use
        half of the reserve, and the cluster's metadata all of it."""
        if not self._store.space.is_full:
            return False
        return not self.is_internal or (
            self._store.space.is_exhausted and self.log_id != METADATA_LOG
        )

    def _lacks_room_for(self, request: AppendRequest) -> bool:
        """Whether a request has writes that the full disk can't take."""
        if not self.lacks_room:
            return False
        size = sum(entry.size for entry in request.entries if entry.kind in _NEED_ROOM)
        if not size:
            return False
        is_needed = not self.is_internal and request.entries[0].index > request.commit_index
        return not (is_needed and self._store.space.takes_last_frames(size))

    def _lacks_state_for(self, leader: Member, request: AppendRequest) -> bool:
        """Whether a request has a gap that no snapshot here covers, and get one if so.

        The frames of a gap can't be applied. A replica that has acknowledged them may be elected,
        so their state must be on its disk before. The leader sends the request again.
        """
        for entry in request.entries:
            if entry.kind != FrameKind.GAP or entry.index <= self.saved_index:
                continue
            has_it = entry.index <= self.replica.commit_index
            if has_it or self.replica.log.matches(entry.index, entry.term):
                continue
            if entry.index > self._folded:
                self._rounds.want_state(self, leader)
            else:
                self.want_snapshot()
            return True
        return False

    def take_state(self, copied: Copied) -> None:
        """Replace the state by a later one. The log stays, and gets its frames as usual."""
        package, before = copied.package, self.settled
        if self.leads or package.folded <= max(self.applied, self._folded):
            return
        copied.loader.finish()
        self._folded = package.folded
        self._applied_ms = package.time_ms
        self.time.begin(package.time_ms, package.marks or ())
        self._check_settled(before)
        self.want_snapshot()

    def _check_settled(self, before: Settled) -> None:
        if self.settled.passes_over(self.replica.me.node, before) and not self.is_alone:
            self.start_over()

    def _forget_terms(self) -> None:
        """Cut Raft's log where all members have it. A new one is then offered a snapshot."""
        held, replica = self.settled.held, self.replica
        if replica.log.first_index <= held <= min(self.applied, replica.commit_hint):
            replica.compact(held)
            self.log.forget_terms(held)

    def want_snapshot(self) -> None:
        """Request a snapshot of the current state; `snapshot_index` shows when it is durable."""
        self._rounds.want_snapshot(self)

    def tick(self) -> None:
        """Run one tick of the shard's clock."""
        if self._proposals:
            self.step()
        self._ticks += 1
        if self._snapshots_sent:
            self._look_after_snapshots()
        self.replica.tick()

    def append(self, batch: bytes, header: BatchHeader, annotation: bytes = b"") -> Placed:
        """Append a checked client batch, and return its place before it is committed.

        annotation: data for the state machines, stored in the same frame.

        Raises `NotLeader` or `DiskFull` if nothing was written.
        """
        self._check_room()
        size = FRAME_HEADER_BYTES + len(annotation) + len(batch)
        entry = self._propose(FrameKind.DATA, size)
        placed = Placed(entry.index, self._next_offset, self.time.now())
        self._proposals[entry.index, entry.term] = _Proposal(
            batch, placed.base_offset, placed.time_ms, annotation
        )
        self._next_offset = RecordOffset(placed.base_offset + header.last_offset_delta + 1)
        self.state.producers.appended(
            header, index=placed.index, offset=placed.base_offset, time_ms=placed.time_ms
        )
        self._rounds.due(self)
        return placed

    def append_position(self, payload: bytes) -> LogIndex:
        """Append a frame that changes the state without a record. Raises the errors of `append`."""
        self._check_room()
        entry = self._propose(FrameKind.POSITION, FRAME_HEADER_BYTES + len(payload))
        self._proposals[entry.index, entry.term] = payload
        self._rounds.due(self)
        return entry.index

    def _check_room(self) -> None:
        if not self.serving:
            raise self.unable()
        if self.lacks_room:
            kind = Throttled if self.is_internal else DiskFull  # which coordinators' clients retry
            raise kind(
                f"The disk of the node that leads {self.name} is full; nothing was written. It"
                " goes on by itself when there is room."
            )
        if self.others_are_full:
            raise DiskFull(
                f"Too many replicas of {self.name} have a full disk; nothing was written. It goes"
                " on by itself when there is room."
            )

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
        own: bool = True,
    ) -> None:
        """Call `then` once `index` is committed and applied here, or `otherwise` if leadership is
        lost.

        own: the caller has appended this entry, so `otherwise` gets `OutcomeUnknown`. Other callers
        have changed nothing yet, and get `NotLeader`.
        """
        if index <= self.applied:
            then()
        else:
            self._waiters.setdefault(index, []).append(_Waiting(then, otherwise, own))

    def on_own_disk(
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
            self._disk_waiters.append((index, _Waiting(then, otherwise)))

    def on_read(self, then: Callable[[], None], otherwise: Callable[[AegisError], None]) -> None:
        """Call `then` once this replica has confirmed that it leads after the call (Raft §8).

        Raises `NotLeader`.
        """
        if not self.serving:
            raise self.unable()
        self._next_read += 1
        self._read_waiters[self._next_read] = _Waiting(then, otherwise, own=False)
        self.replica.read_index(self._next_read)
        self._rounds.due(self)

    def change_membership(self, membership: Membership) -> None:
        """Propose the next membership, one step away. Raises `NotLeader`, `NotReady`."""
        payload = encode_fields(membership_to_fields(membership))
        self.replica.change_membership(membership, FRAME_HEADER_BYTES + len(payload))
        self._rounds.due(self)

    def set_log_start(self, offset: RecordOffset) -> LogIndex:
        """Propose that the log starts at `offset`. Raises `NotLeader`, `Throttled`."""
        payload = pack_body(offset)
        entry = self.replica.propose(FrameKind.LOG_START, FRAME_HEADER_BYTES + len(payload))
        self._proposals[entry.index, entry.term] = payload
        log_.info("%s starts at offset %s from now on.", self.name, offset)
        self._rounds.due(self)
        return entry.index

    def keep_time(self) -> None:
        """Set the log's clock to the time of day if they differ."""
        if self.serving and self.time.is_off:
            with suppress(Refused):  # the next call tries again
                self.replica.propose(FrameKind.NOOP, FRAME_HEADER_BYTES)
                self.step()  # later frames use the new time

    def drop_before(self, index: LogIndex) -> None:
        """Delete whole segments below `index`, as far as the durable snapshot covers them."""
        if self.snapshot_index < index - 1:
            self._rounds.want_snapshot(self)
        upto = min(index, self.snapshot_index + 1, self.replica.commit_hint)
        first = self._store.drop_before(self.log_id, LogIndex(upto))
        if first > self.replica.log.first_index:
            self.replica.compact(LogIndex(first - 1))

    def round_done(self, number: int) -> None:
        """Finish the effects that waited for the rounds up to `number`, which are on disk now."""
        self.rounds_done = number
        while self._unfinished:
            effects, needed = self._unfinished[0]
            if needed is not None and needed > number:
                return
            self._unfinished.popleft()
            self._finish(effects)

    def step_aside(self, to: Member | None = None) -> None:
        """Hand leadership to a voter, by default the most advanced one."""
        if self.leads and not self.replica.transferring:
            with suppress(Refused):
                self.replica.transfer_leadership(to)
            self._rounds.due(self)

    def close(self) -> None:
        """Close the replica, and fail everything that waits for it."""
        self._closed = True
        self._fail_waiters()

    # ---- the core's effects

    def step(self) -> None:
        """Stage the core's writes, and send the messages that need not wait for them."""
        self._note_role()
        while self.replica.has_effects:
            self._stage(self.replica.take_effects())

    def _stage(self, effects: Effects) -> None:
        if effects.durable is not None:
            state = HardState(effects.durable.term, effects.durable.vote)
            self._store.set_hard_state(self.log_id, state)
        if effects.install is not None:
            self._install(effects.install)
        if effects.truncate_from is not None and not self._truncate(effects.truncate_from):
            effects = effects._replace(truncate_from=None, append=(), send=(), reply=())
        if effects.append:
            self._append(effects.append)
        if effects.durable is None:
            self._send_all(effects.send)
        if effects.needs_disk:
            self._unfinished.append((effects, self._rounds.wait_for_round(self)))
        elif self._unfinished:
            self._unfinished.append((effects, None))
        else:
            self._finish(effects)
        for need in effects.snapshots:
            self._offer_snapshot(need.to)
        self._advance(effects)

    def _finish(self, effects: Effects) -> None:
        """Send the messages that waited for the disk, and tell the core what is durable."""
        if effects.durable is not None:
            self._send_all(effects.send)
        self._send_all(effects.reply)
        self.replica.effects_done(effects)
        if self.log.commit_index < self.replica.commit_hint:
            self._store.note_commit(self.log_id, self.replica.commit_hint)
        while self._disk_waiters and self._disk_waiters[0][0] <= self.replica.durable_index:
            self._disk_waiters.popleft()[1].then()

    def _note_role(self) -> None:
        """Start or end a term of our own leadership."""
        term = self.replica.term if self.replica.role is Role.LEADER else None
        if term == self._led_term:
            return
        self._led_term = term
        if term is not None:
            self._find_time()
        self.state.leadership_lost()
        self._proposals.clear()
        self._next_offset = self.log.end_offset
        self._fail_waiters()
        self.on_advance(self)

    def _find_time(self) -> None:
        """Make sure that new frames are not dated before the last one, which may not be applied."""
        last = self.log.last_index
        if last <= self.applied or (self._unapplied and self._unapplied[-1].header.index == last):
            return
        try:
            self.time.found(decode_header(self.log.read(last, last, 1).data).time_ms)
        except Corruption as error:
            self.damage_met(error)

    def _fail_waiters(self) -> None:
        waiting, self._waiters = self._waiters, {}
        own, self._disk_waiters = self._disk_waiters, deque()
        reads, self._read_waiters = self._read_waiters, {}
        by_index = [one for index in sorted(waiting) for one in waiting[index]]
        for one in (*(waiter for _, waiter in own), *by_index, *reads.values()):
            one.otherwise(self._unknown() if one.own else self.not_leader())

    def _unknown(self) -> OutcomeUnknown:
        return OutcomeUnknown(
            f"This node stopped leading {self.name} before the write was known to be committed;"
            " a later leader may still commit it."
        )

    # ---- snapshots to and from other replicas

    def capture(self) -> tuple[Package, Iterator[bytes]]:
        """Return the start of this log and its current state, which later frames do not change."""
        begin, folded = self.log.begin, LogIndex(max(self.applied, self._folded))
        package = Package(
            begin.index,
            begin.term,
            begin.chain,
            begin.offset,
            folded,
            self._applied_ms,
            self.high_watermark,
            # The current membership is committed, but the one at the start of the log may be a
            # guess.
            self.replica.membership_at(LogIndex(max(self.applied, begin.index))),
            self.time.marks_to(folded),
        )
        return package, self.state.slices()

    @property
    def may_snapshot(self) -> bool:
        """Whether the current state can be saved: the log on our own disk must reach as far."""
        return (
            max(self.applied, self._folded) > 0
            and self.applied <= min(self.replica.durable_index, self.log.durable_index)
            and self.applied >= self.log.begin.index
            and self.stands
            and not self.log.resetting
        )

    def snapshot_saved(self, index: LogIndex, folded: LogIndex, size_bytes: int) -> None:
        """Record that a snapshot at `index`, of the state after `folded`, is durable."""
        if not self.stands:
            return  # its log was removed or replaced in the meantime
        self._snapshot_bytes = size_bytes
        self.saved_index = max(self.saved_index, folded)
        if index > self.snapshot_index:
            self.snapshot_offset = max(self.snapshot_offset, self.log.end_offset_at(index))
            self.snapshot_index = index
            self._bytes_since_snapshot = 0

    def _offer_snapshot(self, to: Member) -> None:
        """Offer a snapshot to a member that needs frames that were deleted here (Raft §7).

        It then gets the remaining frames as usual. If Raft's log starts later than the stored one,
        the member is new to a compacted partition, and copies the frames before that by itself.
        """
        log_.info("Offering the snapshot of %s to node %s.", self.name, to.node)
        terms = self.replica.log
        before = LogIndex(terms.first_index - 1)
        membership = self.replica.membership_at(max(self.applied, before))
        message = InstallSnapshot(self.replica.term, before, terms.previous_term, membership)
        self._snapshots_sent[to] = self._ticks
        self._send(self, to, message, None)

    def _tell_removed(self, member: Member, members: Membership) -> None:
        """Tell a removed member that it is no longer a member.

        Raft sends nothing to removed members, so they would request votes for ever. An offer whose
        membership does not include them tells them.
        """
        begin = self.log.begin
        message = InstallSnapshot(self.replica.term, begin.index, begin.term, members)
        self._send(self, member, message, None)

    def _look_after_snapshots(self) -> None:
        """Offer a snapshot again if its receiver has made no progress for a long time."""
        for member, sent_at in list(self._snapshots_sent.items()):
            progress = self.replica.progress.get(member)
            if progress is None or progress.state is not Following.SNAPSHOT:
                del self._snapshots_sent[member]
            elif self._ticks - sent_at >= SNAPSHOT_TICKS or self._has_copied(progress):
                del self._snapshots_sent[member]
                self.replica.snapshot_failed(member)

    def _has_copied(self, progress: Progress) -> bool:
        """Whether a member that was offered a snapshot has since copied the compacted frames."""
        held = self.settled.held
        return self.log.begin.index < held <= progress.commit_known

    def _install(self, install: SnapshotInstall) -> None:
        """Replace the log and the state with a received snapshot."""
        found, self._copied = self._copied, None
        fits = found is not None and found[0].package.index == install.index
        invariant(fits, "a snapshot is installed with its state", at=install.index)
        if found is None:
            return
        copied, ticket = found
        package = copied.package
        self._store.snapshots.install(ticket)
        copied.loader.finish()
        self._state_loaded(package.index, package.body(rebuilding=False))
        self.high_watermark = self.snapshot_offset = package.next_offset
        self._unapplied.clear()
        self._chain = self.log.last_chain
        self._chain_is_unproved = False
        self._next_offset = self.log.end_offset

    def _truncate(self, from_index: LogIndex) -> bool:
        """Truncate the log, and return whether that succeeded.

        If the log can't be read there, the replica stops taking part, so that nobody relies on the
        frames that were to follow.
        """
        invariant(from_index > self.applied, "an applied frame was cut", at=from_index)
        try:
            self._store.truncate(self.log_id, from_index)
        except Corruption as error:
            self.damage_met(error)
            self.replica.mark_damaged()
            return False
        while self._unapplied and self._unapplied[-1].header.index >= from_index:
            self._unapplied.pop()
        self.time.cut(LogIndex(max(from_index, self._folded + 1)))
        self._chain = self.log.last_chain
        self._chain_is_unproved = True
        self._next_offset = self.log.end_offset
        return True

    def _append(self, entries: tuple[Entry, ...]) -> None:
        framed = [self._frame_of(entry) for entry in entries]
        self._store.append(
            self.log_id, [one.data for one in framed], [one.header for one in framed]
        )
        if self.log.last_chain != self._chain:
            invariant(False, "the log left its chain", log_id=self.log_id)
        self._unapplied.extend(framed)
        if not self.leads:
            self._next_offset = self.log.end_offset
            self._read_marks(framed)
            self.time.received(framed[-1].header.time_ms)

    def _read_marks(self, framed: list[_Framed]) -> None:
        """Read the clock settings that other leaders have written to this log."""
        for one in framed:
            header, frame = one.header, one.data
            if header.kind is FrameKind.NOOP:
                self.time.read(header.index, header.time_ms, bytes(frame_payload(frame, header)))

    def _frame_of(self, entry: Entry) -> _Framed:
        """Return the frame of an entry: the received one, or a new one for our own proposal."""
        place = (entry.index, entry.term)
        framed = self._received.get(place)
        if framed is None:
            frame = self._make_frame(entry, self._proposals.pop(place, None))
            framed = _Framed(decode_header(frame), frame)
        elif self._chain_is_unproved:
            self._prove_chain(framed.data)
        self._chain = framed.header.chain
        return framed

    def _prove_chain(self, frame: bytes) -> None:
        """Check that the first new frame after a truncation continues the log's chain."""
        self._chain_is_unproved = False
        try:
            check_received(self.log_id, frame, 0, self.log.last_index + 1, self._chain)
        except CorruptRecord as error:
            raise InvariantBroken("a leader's log left the chain of ours", why=str(error)) from None

    def _make_frame(self, entry: Entry, proposal: _Proposal | bytes | None) -> bytes:
        invariant(entry.term == self.replica.term, "only frames of our own term are made")
        if isinstance(proposal, _Proposal):
            return encode_data_frame(
                log_id=self.log_id,
                index=entry.index,
                term=entry.term,
                time_ms=proposal.time_ms,
                previous_chain=self._chain,
                batch=proposal.batch,
                base_offset=proposal.base_offset,
                annotation=proposal.annotation,
            )
        kind = FrameKind(entry.kind)
        own = kind in (FrameKind.NOOP, FrameKind.MEMBERSHIP) or proposal is not None
        invariant(own, "a proposal was lost", kind=kind)
        payload = proposal or b""
        time_ms = self.time.now()
        if kind is FrameKind.NOOP:
            time_ms, payload = self.time.set(entry.index)
        if entry.membership is not None:
            payload = encode_fields(membership_to_fields(entry.membership))
        return encode_frame(
            log_id=self.log_id,
            index=entry.index,
            term=entry.term,
            kind=kind,
            time_ms=time_ms,
            previous_chain=self._chain,
            payload=payload,
        )

    def _with_entries(self, message: AppendRequest, frames: memoryview) -> AppendRequest:
        """Check and keep the frames of a request, and add their entries for the core."""
        # The chain is only known if our log ends with the frame before these. If it has another
        # frame at that index, the core refuses the request, and the log is corrected.
        ends = (self.log.last_index, self.log.last_term)
        chain = self._chain if (message.prev_index, message.prev_term) == ends else None
        entries = []
        reached = message.prev_index
        try:
            position = 0
            while position < len(frames):
                header = check_received(self.log_id, frames, position, reached + 1, chain)
                chain = header.chain
                frame = _as_bytes(frames[position : position + header.size])
                entry = entry_of(header, frame, header.index - reached - 1)
                self._received[entry.index, entry.term] = _Framed(header, frame)
                entries.append(entry)
                position += header.size
                reached = header.index
        except CorruptRecord as error:
            raise PeerViolation(f"A leader sent damaged frames for {self.name}: {error}") from error
        term, before, its_term, commit_index, acknowledged, _, _ = message
        return AppendRequest(
            term, before, its_term, commit_index, acknowledged, reached, tuple(entries)
        )

    # ---- messages

    def _send_all(self, envelopes: tuple[Envelope, ...]) -> None:
        for to, message in envelopes:
            if isinstance(message, AppendRequest) and message.last_index > message.prev_index:
                self._send_append(to, message)
            else:
                self._send(self, to, message, None)

    def _send_append(self, to: Member, message: AppendRequest) -> None:
        """Send an append request with its frames, from memory or, later, from disk."""
        first, last = LogIndex(message.prev_index + 1), message.last_index
        if first < self.log.first_index:
            return  # just deleted after a snapshot; the core asks again
        found = self.log.read_cached(first, last, RAFT_APPEND_BYTES_MAX)
        if found is not None:
            if found.last != last:
                message = message._replace(last_index=found.last)
            self._send(self, to, message, found.data)
            return

        def done(result: ReadResult | None) -> None:
            if result is not None and self.leads and self.replica.term == message.term:
                self._send(self, to, message._replace(last_index=result.last), result.data)

        self.read_later(partial(self.log.read_range, first, last, RAFT_APPEND_BYTES_MAX), done)

    def read_later(
        self, read: Callable[[], ReadResult], done: Callable[[ReadResult | None], None]
    ) -> None:
        """Read frames in a helper thread. `done` gets None if they are damaged or were deleted."""

        def attempt() -> ReadResult | AegisError:
            try:
                return read()
            except (Corruption, OffsetOutOfRange) as error:
                return error

        def finish(result: ReadResult | AegisError) -> None:
            if isinstance(result, Corruption):
                self.damage_met(result)
            done(result if isinstance(result, ReadResult) else None)

        self._read_later(attempt, finish)

    # ---- applying frames

    def _advance(self, effects: Effects) -> None:
        if self._should_apply(effects):
            self._apply_to(effects.commit_index)
        elif effects.install is not None:
            self.on_advance(self)
        for context, index in effects.read_ready:
            waiter = self._read_waiters.pop(context, None)
            if waiter is not None:
                self.on_commit(index, waiter.then, waiter.otherwise, own=False)
        for context in effects.read_failed:
            waiter = self._read_waiters.pop(context, None)
            if waiter is not None:
                waiter.otherwise(self.not_leader())

    def _should_apply(self, effects: Effects) -> bool:
        """Whether to apply committed frames now.

        A writer waits for a follower with new frames, and no client reads from that follower. So it
        applies them at the next heartbeat, or when there are many.
        """
        may_wait = bool(effects.append) and not self.leads and not self.is_internal
        least = FOLLOWER_APPLIES_FRAMES if may_wait else 1
        return effects.commit_index - self.applied >= least and not self.replica.damaged

    def _apply_to(self, commit_index: LogIndex) -> None:
        while self.applied < commit_index:
            try:
                framed = self._next_unapplied(commit_index)
            except Corruption as error:
                self.damage_met(error)
                break
            index = framed.header.index
            if index > commit_index:  # a gap, of which only a part is known to be committed
                self._unapplied.appendleft(framed)
                break
            if index != self.applied + 1 and framed.header.kind is not FrameKind.GAP:
                invariant(False, "apply left a frame out", at=index, have=self.applied)
            try:
                self._apply(framed)
            except Exception as error:  # noqa: BLE001 - one bad log must not end the shard
                self._cannot_apply(index, error)
                break
            self.applied = index
            if index in self._waiters:
                for waiter in self._waiters.pop(index):
                    waiter.then()
        self.replica.applied(self.applied)
        self._store.note_commit(self.log_id, self.replica.commit_hint)
        self._forget_terms()
        if self.snapshot_is_due:
            self._rounds.want_snapshot(self)
        self.on_advance(self)

    def _cannot_apply(self, index: LogIndex, error: Exception) -> None:
        """Stop this partition, because it has a committed frame that can't be applied."""
        why = f"its frame {index} cannot be applied: {type(error).__name__}: {error}"
        self.damage_met(CorruptLog(why, index=index))
        self.replica.mark_damaged()  # the frame may be partly applied

    def _next_unapplied(self, commit_index: LogIndex) -> _Framed:
        """Return the next frame to apply. After a restart it is read from the log."""
        unapplied = self._unapplied
        while unapplied and unapplied[0].header.index <= self.applied:
            unapplied.popleft()
        first = LogIndex(self.applied + 1)
        known = unapplied[0].first if unapplied else LogIndex(commit_index + 1)
        if known > first:
            last = known - 1
            data = self.log.read(first, LogIndex(last), APPLY_READ_BYTES).data
            found = [
                _Framed(header, data[position : position + header.size])
                for position, header in iter_frames(data)
            ]
            unapplied.extendleft(reversed(found))
            self._read_marks(found)
            self.time.found(found[-1].header.time_ms)
        return unapplied.popleft()

    def _apply(self, framed: _Framed) -> None:
        header, frame = framed.header, framed.data
        self._applied_ms = max(self._applied_ms, header.time_ms)
        self._bytes_since_snapshot += header.size
        if header.kind is FrameKind.POSITION and header.index > self._folded:
            settled = self.settled
            self.state.apply_annotation(header, None, frame_payload(frame, header))
            self._check_settled(settled)
        if header.kind is not FrameKind.DATA:
            if header.kind is FrameKind.LOG_START and header.index > self._folded:
                start = RecordOffset(unpack_body(bytes(frame_payload(frame, header))))
                self.state.producers.forget_below(start)
            elif header.kind is FrameKind.GAP:
                if header.index > self._folded:
                    raise CorruptLog("compaction has removed it, and the snapshot is missing")
                self.high_watermark = decode_gap(frame, header).end_offset
            elif header.kind is FrameKind.MEMBERSHIP and self.leads:
                before = self.replica.membership_at(LogIndex(header.index - 1))
                now = self.replica.membership_at(header.index)
                for member in sorted({*before.members} - {*now.members}):
                    self._tell_removed(member, now)
            return
        payload = frame_payload(frame, header)
        batch = batch_header(payload)
        if header.index > self._folded:
            annotation = frame_annotation(frame, header) if header.annotation_size else None
            self.state.apply(header, batch, payload, annotation)
        self.high_watermark = RecordOffset(batch.base_offset + batch.last_offset_delta + 1)

    @property
    def snapshot_is_due(self) -> bool:
        """Whether there are enough new frames since the last snapshot."""
        frames = self.applied - self.snapshot_index
        if frames >= SNAPSHOT_FRAMES or self._bytes_since_snapshot >= SNAPSHOT_BYTES:
            return True
        if self._bytes_since_snapshot < self._snapshot_bytes // 2:
            return False
        if not self.is_internal:
            return frames >= TOPIC_SNAPSHOT_FRAMES
        return frames >= OWN_SNAPSHOT_FRAMES or self._bytes_since_snapshot >= OWN_SNAPSHOT_BYTES


def _ignore(_: Partition) -> None:
    """Do nothing, until the shard sets a callback."""


def _as_bytes(view: memoryview) -> bytes:
    """Return the bytes of a view, without a copy if it shows all of them."""
    whole = view.obj
    return whole if type(whole) is bytes and len(whole) == len(view) else bytes(view)


def entry_of(header: FrameHeader, frame: bytes, skipped: int = 0) -> Entry:
    """Return the core's description of a frame. skipped: see `Entry`."""
    membership = None
    if header.kind is FrameKind.MEMBERSHIP:
        membership = membership_from_fields(decode_fields(frame_payload(frame, header)))
    return Entry(header.index, header.term, header.kind, header.size, membership, skipped)
