"""A shard's part in backups, which copy a consistent cut: all logs as of one instant.

The idea: no frame is visible before its leader has applied it. So while all shards are *held*, and
apply nothing, their leaders have the cluster of one instant. A *pin* keeps retention and compaction
from the frames of that instant while they are copied.

The rules it protects: holds and pins end by themselves, and with their client's connection. A
client learns up to where compaction has left its cut intact.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from aegis_cluster.broker.metadata.requests import reply_with_log_index
from aegis_cluster.broker.replica.expiry import total_bytes
from aegis_cluster.broker.replica.snapshots import encode_transfer_header
from aegis_cluster.cluster.metadata import Command, NoteFailedBackup, SetLastBackup
from aegis_cluster.errors import Corruption, NotReady, StorageFailed, Throttled
from aegis_cluster.ids import METADATA_LOG, LogId, LogIndex
from aegis_cluster.limits import MIB
from aegis_cluster.wire.growth import end_of
from aegis_cluster.wire.messages.backups import (
    CutFrames,
    CutLogs,
    HoldLogs,
    LogCut,
    NoteBackup,
    PinLogs,
    Pinned,
    ReadFrames,
    ReadState,
    ShardCut,
    StateChunk,
)
from aegis_cluster.wire.messages.base import EmptyReply

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.metadata.controller import Controller
    from aegis_cluster.broker.network.clients import Clients
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.broker.replica.replicas import ReplicaManager
    from aegis_cluster.broker.replica.snapshots import SnapshotTransferHeader
    from aegis_cluster.broker.tiering.reads import RemoteReads
    from aegis_cluster.storage.types import LogPoint, ReadResult
    from aegis_cluster.wire.descriptions import TopicInfo

PIN_MS = 15_000
"""A pin ends if it is not renewed for this time."""
CUT_SOON_MS: Final = 3_500
"""A time longer than the time between two attempts at a cut."""
PINS_MAX: Final = 8
FRAMES_BYTES = MIB
"""The size of one read, so that clients' reads do not wait long for the helper thread."""
CHUNK_BYTES: Final = MIB // 8
"""The bytes of a state that are encoded in one turn of the loop."""


@dataclass(slots=True)
class _CapturedState:
    """A captured state, and the last chunk of it that was sent."""

    package: SnapshotTransferHeader  # the snapshot's header; the slices are its chunks
    slices: Iterator[bytes]
    number: int = -1
    chunk: bytes = b""
    is_last: bool = False

    def move_to(self, number: int) -> None:
        if number == self.number + 1 and not self.is_last:
            parts = [] if number else [encode_transfer_header(self.package)]
            size = 0
            while size < CHUNK_BYTES and (data := next(self.slices, None)) is not None:
                parts.append(data)
                size += len(data)
            self.number = number
            self.is_last = size < CHUNK_BYTES
            self.chunk = msgspec.msgpack.encode(parts)
        if number != self.number:
            raise NotReady(
                "The chunk of the state was requested out of order. Restart the transfer.",
                have=self.number,
                want=number,
            )


@dataclass(slots=True)
class _Pin:
    """One run of a backup.

    trusted: its replicas, each with its count of installed snapshots and the index that it had
        applied at the cut.
    """

    serial: int
    client: object = None
    expires_ms: int = 0
    cuts_until_ms: int = 0
    cut: int = 0
    held_until_ms: int | None = None
    states: dict[LogId, _CapturedState] = field(default_factory=dict)
    trusted: dict[LogId, tuple[Partition, int, LogIndex]] = field(default_factory=dict)


class Backups:
    """Answers the requests of all backups to one shard."""

    def __init__(
        self,
        env: Environment,
        replicas: ReplicaManager,
        clients: Clients,
        controller: Controller,
        remote: RemoteReads,
    ) -> None:
        self._remote = remote
        self._controller = controller
        self._env = env
        self._replicas = replicas
        self._clients = clients
        self._pins: dict[str, _Pin] = {}
        self._serial = zlib.crc32(env.context.boot_id.encode()) << 24
        env.registry.register(
            handlers={
                PinLogs: self._pin,
                HoldLogs: self._hold,
                CutLogs: self._cut,
                ReadState: self._read_state,
                ReadFrames: self._read_frames,
                NoteBackup: self._note,
            },
            tick=self._expire,
            on_client_gone=self._client_gone,
        )

    def _note(self, exchange: Exchange, request: NoteBackup) -> None:
        command: Command = NoteFailedBackup()
        if not request.has_failed:
            command = SetLastBackup(max(1, self._replicas.clock.wall_ms() - request.age_ms))
        self._controller.submit(lambda _: command, reply_with_log_index(exchange))

    # ---- pins and holds

    def _pin(self, exchange: Exchange, request: PinLogs) -> None:
        pin = self._pins.get(request.token)
        if pin is None:
            if request.keep and len(self._pins) >= PINS_MAX:
                raise Throttled(f"{PINS_MAX} backups are being taken already.")
            self._serial += 1
            pin = self._pins[request.token] = _Pin(self._serial)
        pin.client = (exchange.client.listener, exchange.client.origin)
        pin.expires_ms = self._env.now_ms + (PIN_MS if request.keep else 0)
        if request.cuts_soon:
            pin.cuts_until_ms = self._env.now_ms + CUT_SOON_MS
        self._enforce()
        exchange.reply(Pinned(serial=pin.serial))

    def _hold(self, exchange: Exchange, request: HoldLogs) -> None:
        pin = self._pins.get(request.token)
        # A delayed or repeated request must not stall the shard, or discard a later cut's states.
        if pin is None or pin.serial != request.serial or request.cut <= pin.cut:
            raise NotReady("The backup's pin has ended.")
        pin.cut = request.cut
        pin.states = {}
        pin.trusted = {}
        pin.held_until_ms = self._env.now_ms + request.hold_ms
        self._enforce()
        exchange.reply(EmptyReply())

    def _client_gone(self, client: object, *, was_silent: bool) -> None:
        for pin in self._pins.values():
            if pin.client == client:
                pin.expires_ms = 0
        self._expire()

    def _expire(self) -> None:
        if self._pins:
            self._enforce()

    def _enforce(self) -> None:
        """End what is over, and hold back what the remaining pins need."""
        now_ms = self._env.now_ms
        self._pins = {token: pin for token, pin in self._pins.items() if pin.expires_ms > now_ms}
        for pin in self._pins.values():
            if pin.held_until_ms is not None and pin.held_until_ms <= now_ms:
                pin.held_until_ms = None
        self._env.is_pinned = bool(self._pins)
        self._env.awaits_backup_cut = any(pin.cuts_until_ms > now_ms for pin in self._pins.values())
        self._replicas.hold(any(pin.held_until_ms is not None for pin in self._pins.values()))

    # ---- the cut

    def _cut(self, exchange: Exchange, request: CutLogs) -> None:
        pin = self._of_cut(request.token, request.cut)
        if pin is None or pin.held_until_ms is None:
            raise NotReady("The backup's hold has ended before all nodes were held.")
        cut = self._capture(pin)
        pin.held_until_ms = None
        self._enforce()
        exchange.reply(EmptyReply(), [msgspec.msgpack.encode(cut)])

    def _of_cut(self, token: str, cut: int) -> _Pin | None:
        pin = self._pins.get(token)
        return pin if pin is not None and pin.cut == cut else None

    def _capture(self, pin: _Pin) -> ShardCut:
        env = self._env
        table = self._env.metadata
        cut = ShardCut(env.context.me, table.index, table.release, [], {}, [])
        for log_id, partition in env.partitions.items():
            if not partition.integrity.is_usable or partition.log.is_being_replaced:
                continue
            # Followers report their terms too: a majority of them proves who the leader is.
            cut.terms[log_id] = partition.replica.term
            pin.trusted[log_id] = (partition, self._installs(log_id), partition.applied)
            if partition.is_ready_leader:
                try:
                    cut.led.append(_cut_of(partition, env.topic_of(log_id)))
                    pin.states[log_id] = _CapturedState(*partition.capture())
                except Corruption as error:
                    partition.integrity.record_corruption(error)
        if METADATA_LOG in pin.states:
            cut.all_logs = [p.log_id for topic in table.topics.values() for p in topic.partitions]
        return cut

    def _installs(self, log_id: LogId) -> int:
        return self._env.store.logs.get(log_id).install_count

    # ---- what the client copies

    def _read_state(self, exchange: Exchange, request: ReadState) -> None:
        self._clients.check_capacity(exchange.client)
        pin = self._of_cut(request.token, request.cut)
        state = None if pin is None else pin.states.get(request.log)
        if pin is None or state is None:
            raise NotReady("The backup's cut is no longer available on this node. Take a new one.")
        try:
            state.move_to(request.chunk)
        except (Corruption, StorageFailed) as error:
            del pin.states[request.log]  # a repeat would take the failed read for the end
            raise NotReady(f"The node cannot read the state: {error}") from error
        exchange.reply(StateChunk(is_last=state.is_last), [state.chunk])

    def _read_frames(self, exchange: Exchange, request: ReadFrames) -> None:
        self._clients.check_capacity(exchange.client)
        partition = self._env.leader(request.log)
        first = LogIndex(request.first)
        last = LogIndex(request.last)
        if not _begin_of(partition).index < first <= last <= partition.applied:
            raise partition.log.out_of_range(first, last)
        if first < partition.log.first_index:
            read = partial(self._read_remote, exchange, request, partition)
            self._remote.when_loaded(partition, read, exchange.refuse)
            return

        def done(result: ReadResult | None) -> None:
            self._clients.set_aside(exchange.client, -FRAMES_BYTES)
            if result is not None:
                exchange.reply(
                    CutFrames(trusted_to=self._trusted_to(request, partition)), [result.data]
                )
            elif partition.integrity.damage is not None:
                exchange.refuse(partition.integrity.not_serving_error())
            elif _begin_of(partition).index < first < partition.log.first_index:
                exchange.refuse(NotReady("These frames have just moved to remote storage."))
            else:
                exchange.refuse(partition.log.out_of_range(first, last))

        self._clients.set_aside(exchange.client, FRAMES_BYTES)
        partition.integrity.read_in_thread(
            partial(partition.log.read_range, first, last, FRAMES_BYTES), done
        )

    def _read_remote(self, exchange: Exchange, request: ReadFrames, partition: Partition) -> None:
        frames = self._remote.frames(partition, LogIndex(request.first), LogIndex(request.last))
        exchange.reply(CutFrames(trusted_to=request.last), [frames])  # nothing compacts them

    def _trusted_to(self, request: ReadFrames, partition: Partition) -> int:
        """Return the index up to which the replica has had its frames, and a pin, since the cut."""
        pin = self._of_cut(request.token, request.cut)
        then = None if pin is None else pin.trusted.get(request.log)
        if then is None or then[0] is not partition or not self._env.has(partition):
            return 0
        return then[2] if then[1] == self._installs(request.log) else 0


def _begin_of(partition: Partition) -> LogPoint:
    """Return the log before its first frame, here or in remote storage."""
    objects = partition.state.remote.objects
    return min(objects[0].begin, partition.log.begin) if objects else partition.log.begin


def _cut_begin(partition: Partition) -> LogPoint:
    """Leave out expired objects, because the frames after them may be gone."""
    remote = partition.state.remote
    kept = (stored.begin for stored in remote.objects if stored.end.offset > remote.start)
    return min(next(kept, partition.log.begin), partition.log.begin)


def _cut_of(partition: Partition, topic: TopicInfo | None) -> LogCut:
    """Describe a log up to its applied index: no client has seen more. Raises `Corruption`."""
    end = partition.log.point_at(partition.applied)
    aborted = (transaction.first for transaction in partition.state.producers.aborted)
    # A moved key's tombstone goes once its value here has, so an earlier copy of that is stale.
    has_moved_keys = topic is not None and any(
        end_of(boundary, partition.name.partition) for boundary in topic.growth.boundaries
    )
    is_stale = has_moved_keys and partition.settled.clean_to > 0
    return LogCut(
        log=partition.log_id,
        topic=partition.name.topic,
        partition=partition.name.partition,
        term=partition.replica.term,
        voters=list(partition.replica.membership.voters),
        begin=end if partition.is_command_log else _cut_begin(partition),
        end=end,
        size=0 if partition.is_command_log else total_bytes(partition),
        # All replicas are compacted below `clean_to`; tombstones below `expired_to` may be gone.
        clean_to=partition.settled.clean_to,
        expired_to=partition.settled.expired_to,
        # From here on, records may belong to open or aborted transactions.
        doubtful_from=0 if is_stale else min([partition.last_stable_offset, *aborted]),
    )
