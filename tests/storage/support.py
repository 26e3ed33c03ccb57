"""Frames, stores and small steps that the storage tests share."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgpack

from aegis_cluster.ids import LogId, LogIndex, Member, NodeId, RecordOffset, Term
from aegis_cluster.storage.files.manifest import ManifestEntry
from aegis_cluster.storage.files.snapshot import (
    decode_slice,
    encode_slice,
    put_in_place,
    write_temporary,
)
from aegis_cluster.storage.node_dir import prepare_node_dir
from aegis_cluster.storage.store import ShardStore
from aegis_cluster.storage.types import LogPoint, Snapshot, StoreLimits
from aegis_cluster.testing.simulator.disk import SimulatedDisk
from aegis_cluster.wire.batch import encode_batch
from aegis_cluster.wire.frame import FrameKind, decode_header, encode_data_frame, encode_frame
from aegis_cluster.wire.gap import decode_gap
from aegis_cluster.wire.layout import batch_header

if TYPE_CHECKING:
    from collections.abc import Sequence

    from aegis_cluster.storage.files.disk import Disk
    from aegis_cluster.storage.log.partition_log import PartitionLog
    from aegis_cluster.storage.recovery.shard import RecoveredLog

NODE = "/node"
VOTERS = (Member(NodeId(1), "one"), Member(NodeId(2), "two"))
SMALL = StoreLimits(
    segment_bytes=8 * 1024,
    journal_bytes=32 * 1024,
    new_journal_bytes=8 * 1024,
    index_interval_bytes=512,
    tail_cache_bytes=16 * 1024,
    reserve_bytes=1024,
    direct_log_bytes=2 * 1024,
    direct_logs=2,
    open_segments=2,
)
_BATCHES: dict[tuple[int, int, int], bytes] = {}


def batch(*, records: int = 1, size: int = 20, time: int = 1_000) -> bytes:
    """Return a record batch; the same arguments give the same bytes."""
    key = (records, size, time)
    if key not in _BATCHES:
        value = bytes(place % 251 for place in range(size))
        _BATCHES[key] = encode_batch([(time, None, value, []) for _ in range(records)])
    return _BATCHES[key]


def data_frame(
    log_id: LogId,
    before: LogPoint,
    *,
    term: int = 1,
    payload: bytes | None = None,
    time_ms: int = 1_000,
    annotation: bytes = b"",
) -> bytes:
    """Return the data frame that follows `before`."""
    return encode_data_frame(
        log_id=log_id,
        index=LogIndex(before.index + 1),
        term=Term(term),
        time_ms=time_ms,
        previous_chain=before.chain,
        batch=payload or batch(),
        base_offset=before.offset,
        annotation=annotation,
    ).data


def plain_frame(log_id: LogId, before: LogPoint, kind: FrameKind, *, term: int = 1) -> bytes:
    """Return a frame without records; the payload of a LOG_START is the next offset."""
    payload = msgpack.packb(before.offset) if kind is FrameKind.LOG_START else b"noop"
    return encode_frame(
        log_id=log_id,
        index=LogIndex(before.index + 1),
        term=Term(term),
        kind=kind,
        time_ms=1_000,
        previous_chain=before.chain,
        payload=payload,
    )


def after(before: LogPoint, frame: bytes) -> LogPoint:
    """Return the end of a log after one more frame."""
    header = decode_header(frame)
    offset = before.offset
    if header.kind is FrameKind.DATA:
        found = batch_header(frame, 48 + header.annotation_size)
        offset = RecordOffset(offset + found.last_offset_delta + 1)
    elif header.kind is FrameKind.GAP:
        offset = decode_gap(frame, header).end_offset
    return LogPoint(header.index, header.term, header.chain, offset)


def frames_after(
    log: PartitionLog, count: int, *, term: int = 1, size: int = 20, time: int = 1_000
) -> list[bytes]:
    """Return `count` data frames that continue the log."""
    point, frames = log.end, []
    for _ in range(count):
        frames.append(data_frame(log.log_id, point, term=term, payload=batch(size=size, time=time)))
        point = after(point, frames[-1])
    return frames


def new_disk(shards: int = 1) -> SimulatedDisk:
    """Return a disk with a prepared node directory."""
    disk = SimulatedDisk()
    disk.make_dir(NODE)
    disk.sync_dir("/")
    prepare_node_dir(disk, NODE, shards, limits=SMALL)
    return disk


def write_snapshot(disk: Disk, directory: str, log_id: LogId, snapshot: Snapshot) -> None:
    """Write a snapshot and make it durable."""
    write_temporary(disk, directory, log_id, snapshot)
    put_in_place(disk, directory)
    disk.sync_dir(directory)


def slices_of(log_id: LogId, parts: Sequence[bytes]) -> tuple[bytes, ...]:
    """Encode the parts as numbered slices."""
    return tuple(encode_slice(log_id, number, part) for number, part in enumerate(parts))


def decode_slices(log_id: LogId, blocks: Sequence[bytes]) -> list[Any]:
    """Decode the parts of a snapshot, in order."""
    return [decode_slice(block, log_id, number) for number, block in enumerate(blocks)]


def create_log(
    store: ShardStore, log_id: LogId, topic: str, partition: int, voters: tuple[Member, ...]
) -> PartitionLog:
    """Create and start a log."""
    entry = ManifestEntry(log_id, topic, partition, voters)
    store._check_new(entry)
    store.prepare_logs((entry,))
    return store.start_log(entry)


def save_snapshot(store: ShardStore, log_id: LogId, index: LogIndex, body: Any) -> None:
    """Write a snapshot at this index, put it in place and sync it."""
    ticket = store.snapshots.begin(log_id, index, body)
    if store.snapshots.write(ticket, ()) and store.snapshots.put(ticket):
        store.snapshots.sync(ticket)


def open_store(
    disk: Disk, shard: int = 0, *, limits: StoreLimits = SMALL, node_dir: str = NODE
) -> tuple[ShardStore, dict[LogId, RecoveredLog]]:
    """Recover a store; return it and its logs."""
    store = ShardStore(disk, node_dir, shard, clock_ms=lambda: 0, limits=limits)
    return store, {found.entry.log_id: found for found in store.recover()}


def commit_round(store: ShardStore) -> dict[LogId, LogIndex]:
    """Write, sync and end one round, with its frames in their segments."""
    current = store.rounds.begin()
    assert current is not None
    store.rounds.write_behind()
    store.rounds.sync(current)
    return store.rounds.end(current)


def run_checkpoint(store: ShardStore) -> None:
    """Begin, sync and end a checkpoint."""
    checkpoint = store.checkpoints.begin()
    store.checkpoints.sync(checkpoint)
    store.checkpoints.end(checkpoint)


def read_all(log: PartitionLog) -> list[bytes]:
    """Return every frame of a log."""
    frames: list[bytes] = []
    index = log.first_index
    while index <= log.last_index:
        found = log.read(index, log.last_index, 4_096)
        frames += split(found.data)
        index = LogIndex(found.last + 1)
    return frames


def split(data: bytes) -> list[bytes]:
    """Split contiguous bytes into frames."""
    frames, position = [], 0
    while position < len(data):
        size = decode_header(data, position).size
        frames.append(data[position : position + size])
        position += size
    return frames


def joined(frames: Sequence[bytes]) -> bytes:
    """Join frames into contiguous bytes."""
    return b"".join(frames)


def install(store: ShardStore, log_id: LogId, begin: LogPoint, body: Any) -> None:
    """Replace a log with a snapshot of one slice."""
    ticket = store.snapshots.begin_install(log_id, begin, body)
    assert store.snapshots.write(ticket, slices_of(log_id, [b"a slice"]))
    store.snapshots.install(ticket)
