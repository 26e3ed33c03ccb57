"""Transfers snapshots between shards, in chunks that the receiver requests one by one.

The idea: the sender captures the state at the first request, and encodes each chunk on demand. The
receiver checks each chunk, loads it into a separate state, and uses nothing before it has the last
one. Each answer belongs to a request, so a lost chunk is requested again. If the sender no longer
has the capture, the receiver starts over.

Snapshots are requested by followers to which their leader has offered one (Raft §7), or has sent a
gap (a placeholder for compacted entries), by damaged replicas that are being rebuilt, and by shards
that read the metadata log `__cluster/0` and whose offset was deleted.

Chunk 0 is a `SnapshotTransferHeader`, the snapshot's header (`package`). The others are the slices
of the state, each a block with a checksum.
"""

from __future__ import annotations

import logging
import zlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.broker.reconcile.members import has_left
from aegis_cluster.broker.replica.snapshots import (
    ReceivedSnapshot,
    SnapshotBody,
    SnapshotTransferHeader,
    decode_transfer_header,
    encode_transfer_header,
)
from aegis_cluster.errors import (
    AegisError,
    Corruption,
    DiskFull,
    NotLeader,
    NotReady,
    PeerViolation,
    StorageFailed,
    Throttled,
    Unavailable,
)
from aegis_cluster.ids import LogId, LogIndex
from aegis_cluster.limits import MIB, SNAPSHOT_CAPTURES_MAX
from aegis_cluster.raft.voters import Membership
from aegis_cluster.storage.files.snapshot import decode_slice, encode_slice
from aegis_cluster.storage.types import LOG_BEGIN
from aegis_cluster.wire.messages.base import read
from aegis_cluster.wire.messages.peers import CopySnapshot, SnapshotChunk
from aegis_cluster.wire.protocol import Reply, buffer_at

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.network.clients import Clients
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.network.transport import PeerKey
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.broker.replica.replicas import ReplicaManager
    from aegis_cluster.broker.replica.state import PartitionState, StateLoader
    from aegis_cluster.ids import Member
    from aegis_cluster.raft.messages import InstallSnapshot
    from aegis_cluster.storage.journal.tickets import PendingSnapshot
    from aegis_cluster.storage.types import LogPoint

CAPTURE_MS: Final = 10_000
"""A capture is dropped if nobody has requested a chunk for this time."""
CHUNK_TIMEOUT_MS: Final = 2_000
AGAIN_MS: Final = 200
TRIES_MAX: Final = 10
"""The receiver starts over after this number of attempts for one chunk."""

FULL_DISK_BYTES = 32 * MIB
"""A full disk takes no runs (SSTables), so a larger state would pile up in memory in vain."""

_COUNT_BITS: Final = 24
"""The low bits of a capture's number, which count. The others identify the shard's start."""

log = logging.getLogger(__name__)


# The sender's part


@dataclass(slots=True)
class _Capture:
    """A captured state. It only keeps the last chunk that was sent."""

    log_id: LogId
    chunks: Iterator[bytes]
    last_index: LogIndex
    expires_ms: int
    number: int = -1
    chunk: bytes = b""
    following: bytes | None = None

    def take(self, number: int) -> bytes:
        """Return the next chunk, or the last one again."""
        if number == self.number + 1 and (number == 0 or self.following is not None):
            self.chunk = next(self.chunks) if self.following is None else self.following
            self.following = next(self.chunks, None)
            self.number = number
        if number != self.number:
            raise NotReady(
                "The chunk of the snapshot was requested out of order. Restart the transfer.",
                have=self.number,
                want=number,
            )
        return self.chunk


class SnapshotServer:
    """Answers all requests for snapshots of one shard."""

    def __init__(self, env: Environment, clients: Clients) -> None:
        self._env = env
        self._clients = clients
        self._captures: dict[int, _Capture] = {}
        self._count = zlib.crc32(env.context.boot_id.encode()) << _COUNT_BITS
        """The number of the newest capture. It differs after a restart, so that no receiver gets
        the rest of another state."""
        env.registry.register(peer_handlers={CopySnapshot: self.handle}, tick=self.tick)

    def tick(self) -> None:
        now_ms = self._env.now_ms
        for number in [n for n, capture in self._captures.items() if capture.expires_ms <= now_ms]:
            del self._captures[number]

    def handle(self, exchange: Exchange, request: CopySnapshot) -> None:
        """Send one chunk."""
        self._clients.check_capacity(exchange.client)
        if request.capture:
            self._answer(request.log, request.capture, request.chunk, exchange)
            return
        partition = self._env.replica(request.log)
        if partition.replica.damaged or partition.integrity.damage is not None:
            raise NotLeader("The replica of the partition on this node is damaged.")
        if len(self._captures) >= SNAPSHOT_CAPTURES_MAX:
            raise Throttled("Too many snapshots are being taken from here.")
        if request.confirm:
            partition.after_read_index(lambda: self.begin(partition, exchange), exchange.refuse)
        else:
            self.begin(partition, exchange)

    def begin(self, partition: Partition, exchange: Exchange) -> None:
        """Capture the current state, and send chunk 0."""
        package, slices = partition.capture()
        self._count += 1
        self._captures[self._count] = _Capture(
            partition.log_id,
            _chunks(partition.log_id, package, slices),
            partition.replica.log.last_index,
            self._env.now_ms + CAPTURE_MS,
        )
        self._answer(partition.log_id, self._count, 0, exchange)

    def _answer(self, log_id: LogId, number: int, chunk: int, exchange: Exchange) -> None:
        capture = self._captures.get(number)
        if capture is None or capture.log_id != log_id:
            raise NotReady(
                "The snapshot is no longer available. Restart the transfer.", have=number
            )
        try:
            data = capture.take(chunk)
        except Corruption, StorageFailed:
            del self._captures[number]  # a repeat would take the failed read for the end
            raise
        capture.expires_ms = self._env.now_ms + CAPTURE_MS
        exchange.reply(
            SnapshotChunk(
                capture=number, is_last=capture.following is None, last_index=capture.last_index
            ),
            [data],
        )


def _chunks(
    log_id: LogId, package: SnapshotTransferHeader, slices: Iterator[bytes]
) -> Iterator[bytes]:
    yield encode_slice(log_id, 0, encode_transfer_header(package))
    for number, data in enumerate(slices):
        yield encode_slice(log_id, number, data)


# The receiver's part


@dataclass(slots=True, eq=False)
class SnapshotCopy:
    """One snapshot that is being received. `done` is called once, with the snapshot or an error."""

    env: Environment
    key: PeerKey
    log_id: LogId
    confirm: bool
    loader: StateLoader
    done: Callable[[ReceivedSnapshot | AegisError], None]
    on_disk_full: Callable[[LogId, int], None]
    package: SnapshotTransferHeader | None = None
    blocks: list[bytes] = field(default_factory=list)
    ended: bool = False
    _capture: int = 0
    _slices: int = 0
    _received_bytes: int = 0
    _asking: bool = False
    _tries: int = 0
    _ask_at_ms: int = 0

    def tick(self) -> None:
        """Request the next chunk, unless a request is pending."""
        if self.ended or self._asking or self.env.now_ms < self._ask_at_ms:
            return
        self._asking = True
        self._tries += 1
        request = CopySnapshot(self.log_id, self._capture, self._number, self.confirm)
        self.env.call(self.key, request, self._answered, wait_ms=CHUNK_TIMEOUT_MS)

    @property
    def _number(self) -> int:
        return 0 if self.package is None else self._slices + 1

    def _answered(self, reply: Reply | AegisError) -> None:
        self._asking = False
        if self.ended:
            return
        try:
            if isinstance(reply, AegisError):
                raise reply
            last_index, is_last = self._take(reply)
        except AegisError as error:
            self._ask_at_ms = self.env.now_ms + AGAIN_MS
            if self._tries >= TRIES_MAX or not self._may_ask_again(reply):
                self._end(error)
            return
        self._tries = 0
        if is_last and self.package is not None:
            slices, runs = self.loader.local_slices()
            for data in slices:
                self._keep(data)
            self._end(ReceivedSnapshot(self.package, self.blocks, self.loader, last_index, runs))
        else:
            self.tick()

    def _may_ask_again(self, reply: Reply | AegisError) -> bool:
        """Whether the request may still succeed: the sender was busy, or the answer was lost."""
        return isinstance(reply, Unavailable | Throttled)

    def _take(self, reply: Reply) -> tuple[LogIndex, bool]:
        """Load the received chunk. Raises `Corruption`, `PeerViolation`."""
        answer = read(SnapshotChunk, reply.fields)
        block = bytes(buffer_at(reply.parts, 0, "chunk"))
        if self.package is None:
            self.package = decode_transfer_header(decode_slice(block, self.log_id, 0))
            self._capture = answer.capture
        elif answer.capture != self._capture:
            raise PeerViolation("A chunk of another snapshot came.", have=answer.capture)
        else:
            data = decode_slice(block, self.log_id, self._slices)
            self._slices += 1
            self._check_free_space(len(block))
            if self.loader.add(data):
                self._keep(data)
        return LogIndex(answer.last_index), answer.is_last

    def _check_free_space(self, size: int) -> None:
        self._received_bytes += size
        space = self.env.store.space
        is_large = self._received_bytes > FULL_DISK_BYTES and self.log_id in self.env.partitions
        if is_large and space.is_full and not space.has_space_for(self._received_bytes):
            self.on_disk_full(self.log_id, self._received_bytes)
            raise DiskFull("The disk has too little free space for the snapshot.")

    def _keep(self, data: bytes) -> None:
        self.blocks.append(encode_slice(self.log_id, len(self.blocks), data))

    def _end(self, result: ReceivedSnapshot | AegisError) -> None:
        self.ended = True
        self.done(result)


class SnapshotCopies:
    """All snapshots that one shard is receiving."""

    def __init__(self, env: Environment, replicas: ReplicaManager) -> None:
        self._env = env
        self._replicas = replicas
        self._copies: list[SnapshotCopy] = []
        self._installing: set[LogId] = set()
        self._sizes: dict[LogId, int] = {}
        """The sizes of snapshots that did not fit on the disk. They are fetched again later."""
        env.registry.register(tick=self.tick, report=self.report)

    def tick(self) -> None:
        for log_id in [log_id for log_id in self._sizes if not self._still_waits(log_id)]:
            del self._sizes[log_id]
        self._copies = [copy for copy in self._copies if not copy.ended]
        for copy in self._copies:
            copy.tick()

    def start(
        self,
        key: PeerKey,
        log_id: LogId,
        loader: StateLoader,
        done: Callable[[ReceivedSnapshot | AegisError], None],
        *,
        confirm: bool = False,
    ) -> None:
        """Fetch a snapshot.

        confirm: the sender must confirm that it leads.
        """
        copy = SnapshotCopy(self._env, key, log_id, confirm, loader, done, self._note_size)
        self._copies.append(copy)
        copy.tick()

    def write(
        self,
        log_id: LogId,
        copied: ReceivedSnapshot,
        done: Callable[[PendingSnapshot | None], None],
        *,
        rebuilding: bool,
    ) -> None:
        """Write a fetched snapshot. `done` gets what installs it, or None if it did not fit."""
        snapshots = self._env.store.snapshots
        package = copied.package
        body = package.body(rebuilding=rebuilding).to_values()
        ticket = snapshots.begin_install(log_id, package.point, body, copied.runs)

        def written(has_space: bool) -> None:
            if not has_space:
                self.note_no_space(log_id, copied)
            done(ticket if has_space else None)

        self._env.transport.run_in_thread(lambda: snapshots.write(ticket, copied.blocks), written)

    # ---- snapshots that do not fit on the disk

    def note_no_space(self, log_id: LogId, copied: ReceivedSnapshot) -> None:
        """Record that a snapshot could not be written for lack of space."""
        self._note_size(log_id, sum(map(len, copied.blocks)))

    def _note_size(self, log_id: LogId, size: int) -> None:
        self._sizes[log_id] = size

    def lacks_space(self, log_id: LogId) -> bool:
        """Whether there is still no space for this log's snapshot."""
        return log_id in self._sizes

    def report(self) -> list[dict[str, Any]]:
        """Return the snapshots that do not fit on the disk, for a status answer."""
        node = self._env.context.name
        partitions = self._env.partitions
        return [
            {
                "group": log_id,
                "topic": partitions[log_id].name.topic,
                "why": f"The disk of {node} has no room for the state of"
                f" {partitions[log_id].name} ({size // MIB + 1} MiB, and as much to spare): this"
                " replica is brought up once there is. Delete topics, shorten their retention, or"
                " make the disk larger.",
            }
            for log_id, size in sorted(self._sizes.items())
            if log_id in partitions
        ]

    def _still_waits(self, log_id: LogId) -> bool:
        env = self._env
        return log_id in env.partitions and not env.store.space.has_space_for(self._sizes[log_id])

    # ---- removed replicas

    def drop_log(self, partition: Partition, members: Membership) -> None:
        """Delete the log of a removed replica to free its space.

        members: the remaining ones.

        The replica keeps its term and vote. But with an empty log it would vote for any candidate.
        So it takes no part in elections until a leader adds it again and it is rebuilt (`repair`).
        """
        log_id = partition.log_id
        env = self._env
        end = partition.log.end
        if log_id in self._installing:
            return
        self._installing.add(log_id)
        body = SnapshotBody(end.index, 0, members, rebuilding=True).to_values()
        ticket = env.store.snapshots.begin_install(log_id, end, body)

        def written(has_space: bool) -> None:
            self._installing.discard(log_id)
            is_busy = partition.has_unfinished or partition.replica.has_effects
            if (
                has_space
                and partition.integrity.is_usable
                and not is_busy
                and partition.log.end == end
                and has_left(env, partition, members)
            ):
                log.info("%s has moved to other nodes; its log here goes.", partition.name)
                env.store.snapshots.install(ticket)
                self._replicas.wait_for_round(self._replicas.reopen(log_id))

        env.transport.run_in_thread(lambda: env.store.snapshots.write(ticket, ()), written)

    def start_empty(self, partition: Partition) -> None:
        """Turn an incomplete replica into a new, empty one, for a recovery. Call it until it is.

        The first call cuts the log, and only the second makes the replica intact. Otherwise a crash
        could leave the old frames with the empty state.
        """
        is_empty = not partition.log.last_index
        members = Membership.of(self._env.metadata.initial_members_of(partition.log_id))
        body = SnapshotBody(LOG_BEGIN.index, 0, members, rebuilding=not is_empty)
        self.start_at(partition, LOG_BEGIN, body, self.empty_state(partition))

    def empty_state(self, partition: Partition) -> PartitionState:
        return self._replicas.state_of(partition.name)

    def start_at(
        self, partition: Partition, point: LogPoint, body: SnapshotBody, state: PartitionState
    ) -> None:
        """Try to replace a replica by one without frames, which begins at a point of its log."""
        log_id = partition.log_id
        env = self._env
        if log_id in self._installing or partition.log.is_being_replaced:
            return
        self._installing.add(log_id)
        ticket = env.store.snapshots.begin_install(log_id, point, body.to_values())
        blocks = [encode_slice(log_id, number, data) for number, data in enumerate(state.slices())]

        def written(has_space: bool) -> None:
            self._installing.discard(log_id)
            is_busy = partition.has_unfinished or partition.replica.has_effects
            if has_space and env.has(partition) and not is_busy:
                env.store.snapshots.install(ticket, rebuild=True)
                self._replicas.wait_for_round(self._replicas.reopen(log_id))

        env.transport.run_in_thread(lambda: env.store.snapshots.write(ticket, blocks), written)

    # ---- states for the gaps that a leader sends

    def want_state(self, partition: Partition, leader: Member) -> None:
        """Fetch the leader's state, and pass it to the replica."""
        log_id = partition.log_id
        if log_id in self._installing:
            return
        self._installing.add(log_id)

        def done(copied: ReceivedSnapshot | AegisError) -> None:
            self._installing.discard(log_id)
            if isinstance(copied, AegisError):
                log.info("No snapshot of %s came: %s", partition.name, copied)
            elif partition.integrity.is_usable:
                partition.take_state(copied)

        self.start(self._env.shard_of(leader.node, log_id), log_id, partition.state.loader(), done)

    # ---- snapshots that a leader offers to its follower

    def offered(self, partition: Partition, leader: Member, offer: InstallSnapshot) -> None:
        """Fetch an offered snapshot, write it to disk, and pass it to the replica."""
        log_id = partition.log_id
        if log_id in self._installing or self.lacks_space(log_id):
            return
        self._installing.add(log_id)
        log.info("Fetching a snapshot of %s from node %s.", partition.name, leader.node)

        def done(copied: ReceivedSnapshot | AegisError) -> None:
            if isinstance(copied, AegisError):
                self._installing.discard(log_id)
                log.info("No snapshot of %s came: %s", partition.name, copied)
            elif not partition.integrity.is_usable:  # a repair may be writing the same file
                self._installing.discard(log_id)
            elif copied.package.index < offer.index:  # the frames between them are compacted
                self._installing.discard(log_id)
                has_them = partition.replica.log.matches(offer.index, offer.index_term)
                if partition.is_snapshot_useful(offer) and not has_them:
                    partition.integrity.start_over()
            else:
                self.write(log_id, copied, partial(written, copied), rebuilding=False)

        def written(copied: ReceivedSnapshot, ticket: PendingSnapshot | None) -> None:
            self._installing.discard(log_id)
            if ticket is not None and self._env.has(partition):
                partition.install_copied(leader, offer.term, copied, ticket)
                partition.due()

        key = self._env.shard_of(leader.node, log_id)
        self.start(key, log_id, partition.state.loader(), done)
