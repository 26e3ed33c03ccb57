"""Finds a log's objects without their list, for a partition that has lost its replicas.

Leaders upload only committed frames, so every whole object is a part of the log, listed or not. The
search goes back from the newest one, and takes a page instead of the objects in it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.broker.replica.remote_log import Writer
from aegis_cluster.broker.tiering.store import read_index, read_range
from aegis_cluster.errors import Corruption, CorruptLog
from aegis_cluster.limits import KIB
from aegis_cluster.storage.log.landmarks import read_log_start
from aegis_cluster.storage.objects.frame_runs import checked_frames
from aegis_cluster.storage.objects.log_objects import (
    Frames,
    author_of,
    describe_object,
    index_at_end,
    page_of,
)
from aegis_cluster.wire.batch import batch_header
from aegis_cluster.wire.frame import FrameKind, frame_annotation, frame_payload
from aegis_cluster.wire.markers import Marker

if TYPE_CHECKING:
    from aegis_cluster.archives.archive import Archive, ArchiveEntry
    from aegis_cluster.broker.replica.state import PartitionState
    from aegis_cluster.broker.tiering.marked_store import MarkedStore
    from aegis_cluster.ids import LogId, RecordOffset
    from aegis_cluster.storage.objects.log_objects import Block, ObjectIndex, RemoteObject
    from aegis_cluster.storage.types import LogPoint
    from aegis_cluster.wire.frame import FrameHeader
    from aegis_cluster.wire.markers import Aborted

TAIL_BYTES: Final = 16 * KIB
"""Most indexes are found within so much of an object's end."""
REPLAYED_OBJECTS: Final = 2
SEARCHING: Final = "find the records of a partition to recover"


class History(NamedTuple):
    """What remote storage has of a log.

    state, time_ms: at its end, as far as the last objects show them.
    markers: for the transactions that were decided, but whose own markers were not uploaded.
    """

    end: LogPoint
    state: PartitionState
    time_ms: int
    markers: list[Marker]


def find_objects(store: MarkedStore, folder: str, log_id: LogId) -> Iterator[RemoteObject]:
    """Yield a list for the log, newest first. It has a gap where an object is lost."""
    ending_at: defaultdict[int, list[ArchiveEntry]] = defaultdict(list)
    for entry in store.entries(folder):
        if author := author_of(entry.name):
            ending_at[author.last_index].append(entry)
    before: LogPoint | None = None
    for last_index in sorted(ending_at, reverse=True):
        # Names begin with the first offset, so a page comes before its last object.
        for entry in sorted(ending_at[last_index]):
            if before is not None and last_index > before.index:
                break
            with suppress(Corruption):  # a write that was cut off, or damage
                stored = store.proven(partial(_describe, store, log_id, entry))
                if before is None or stored.end == before or stored.end.offset < before.offset:
                    yield stored
                    before = stored.begin


def _describe(archive: Archive, log_id: LogId, entry: ArchiveEntry) -> RemoteObject:
    index, index_size = _find_index(archive, entry)
    if index.objects:
        return page_of(entry.name, index.objects)[0]
    frames = Frames(blocks=list(index.blocks))
    with_records = [block for block in index.blocks if block.begin.offset < block.end.offset]
    for header, _ in _frames_in(archive, log_id, entry.name, with_records[-1:]):
        if header.kind is FrameKind.DATA:
            frames.appended_ms = header.time_ms
    return describe_object(entry.name, frames, index_size, index.blocks[-1].end.offset)


def _find_index(archive: Archive, entry: ArchiveEntry) -> tuple[ObjectIndex, int]:
    size = 0
    while size < entry.size:
        size = min(entry.size, max(TAIL_BYTES, 8 * size))
        tail = read_range(archive, entry.name, entry.size - size, size)
        if found := index_at_end(tail, entry.name):
            return found
    raise CorruptLog("it has no index")


def _frames_in(
    archive: Archive, log_id: LogId, name: str, blocks: Iterable[Block]
) -> Iterator[tuple[FrameHeader, bytes]]:
    for block in blocks:
        data = read_range(archive, name, block.position, block.size)
        for position, header in checked_frames(log_id, data, block.begin, block.end, name):
            yield header, data[position : position + header.size]


def read_history(
    store: MarkedStore, folder: str, log_id: LogId, state: PartitionState
) -> History | None:
    """Return the history of a log; None if it has no object.

    state: an empty one, which is filled.
    """
    objects = list(find_objects(store, folder, log_id))[::-1]
    if not objects:
        return None
    aborted: list[Aborted] = []
    time_ms = max(stored.appended_ms for stored in objects)
    for index, frames in _last_objects(store, log_id, objects):
        aborted += index.aborted
        for header, frame in frames:
            _apply(state, header, frame)
            time_ms = max(time_ms, header.time_ms)
    author = author_of(objects[-1].name)
    assert author is not None
    end = objects[-1].end
    cluster_id = folder.partition("/")[0]
    state.remote.adopt(cluster_id, objects, Writer(author.writer, author.term, end.index))
    state.producers.forget_below(end.offset)  # the objects have them
    return History(end, state, time_ms, _lost_markers(state, aborted, end.offset))


def _last_objects(
    store: MarkedStore, log_id: LogId, objects: list[RemoteObject]
) -> list[tuple[ObjectIndex, list[tuple[FrameHeader, bytes]]]]:
    """Return the indexes and frames of the last objects, as far back as they are whole."""

    def read(stored: RemoteObject) -> tuple[ObjectIndex, list[tuple[FrameHeader, bytes]]]:
        index = read_index(stored, store)
        return index, list(_frames_in(store, log_id, stored.name, index.blocks))

    found: list[tuple[ObjectIndex, list[tuple[FrameHeader, bytes]]]] = []
    left = list(objects)
    end = left[-1].end
    with suppress(Corruption):
        while left and left[-1].end == end and len(found) < REPLAYED_OBJECTS:
            stored = left.pop()
            index, frames = store.proven(partial(read, stored))
            left += index.objects
            if frames:
                found.insert(0, (index, frames))
                end = stored.begin
    return found


def _apply(state: PartitionState, header: FrameHeader, frame: bytes) -> None:
    payload = frame_payload(frame, header)
    if header.kind is FrameKind.DATA:
        batch = batch_header(payload)
        state.apply(header, batch, payload, frame_annotation(frame, header))
    elif header.kind is FrameKind.POSITION:
        state.apply_annotation(header, None, payload)
    elif header.kind is FrameKind.LOG_START:
        state.apply_log_start(read_log_start(frame))


def _lost_markers(state: PartitionState, aborted: list[Aborted], end: RecordOffset) -> list[Marker]:
    """An object has no undecided transaction, so one that its index does not list is committed."""
    undone = {each.producer for each in aborted if each.last >= end}
    return [
        Marker(producer, epoch + 1, producer not in undone, 0)
        for producer, (epoch, _) in state.producers.open_transactions.items()
    ]
