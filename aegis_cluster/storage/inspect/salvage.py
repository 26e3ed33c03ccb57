"""Reads all intact batches of one replica, in order, and reports what is missing.

The idea: first, all valid frames are listed from the segments, from the shard's journal and from
the files that recovery of a damaged log has saved. If two have the same index, the newer term
counts, as in recovery. Then the batches are returned by index, with a report of every gap between
them. Nothing is written.

The rule it protects: every batch was once appended here, byte for byte, and every gap between two
batches is reported with its offsets.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.errors import Corruption
from aegis_cluster.storage.files.disk import read_file
from aegis_cluster.storage.inspect.frame_walk import ValidFrame, walk
from aegis_cluster.storage.inspect.replica import segment_paths
from aegis_cluster.storage.inspect.segment import DISK, SeenFrame, frames_of, read_segment
from aegis_cluster.wire.frame import FrameHeader, FrameKind, check_frame, frame_payload
from aegis_cluster.wire.gap import decode_gap
from aegis_cluster.wire.layout import batch_header

if TYPE_CHECKING:
    from aegis_cluster.ids import LogId
    from aegis_cluster.storage.recovery.assessment import LogFiles

_SALVAGE_PREFIX: Final = "salvage-"
_SALVAGE_SUFFIX: Final = ".frames"


class SalvagedBatch(NamedTuple):
    """One record batch as it was appended."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody needs here
    batch: bytes


class Loss(NamedTuple):
    """Frames that cannot be read. Indexes are inclusive; of the offsets, the end is exclusive.

    None: not known, because no readable frame follows.
    """

    first_index: int
    last_index: int | None
    start_offset: int | None
    end_offset: int | None


class _FrameSource(NamedTuple):
    term: int
    path: str
    """The frame's file; empty if `data` is the frame itself."""
    position: int
    size: int
    data: bytes = b""


def salvage(replica: LogFiles) -> Iterator[SalvagedBatch | Loss]:
    """Yield the batches of a replica in log order, and the gaps between them."""
    sources = _newest(_all_sources(replica))
    expected: int = replica.first_index
    offset: int | None = 0 if expected == 1 else None
    hole: Loss | None = None
    for index, source in sources.items():
        begins, offsets, batch = _content(replica.entry.log_id, source)
        if begins > expected:
            start = hole.start_offset if hole else offset
            first = hole.first_index if hole else expected
            hole = Loss(first, begins - 1, start, None)
        expected = index + 1
        if offsets is None:
            continue
        if hole is not None:
            yield hole._replace(end_offset=offsets.start)
            hole = None
        offset = offsets.stop
        if batch is not None:
            yield SalvagedBatch(index, batch)
    tail = _lost_tail(replica, hole, expected, offset)
    if tail is not None:
        yield tail


def _lost_tail(
    replica: LogFiles, hole: Loss | None, expected: int, offset: int | None
) -> Loss | None:
    """Return the loss of frames that were once synced here and follow the last readable batch."""
    state = replica.state if replica.journal.reset is None else None
    durable = replica.journal.durable
    if durable >= expected:  # nothing readable follows
        start, first = (hole.start_offset, hole.first_index) if hole else (offset, expected)
        hole = Loss(first, durable, start, None)
    if hole is None or state is None:
        return hole
    is_known = hole.last_index is not None and state.durable.index >= hole.last_index
    return hole._replace(end_offset=state.durable.offset) if is_known else hole


def _newest(sources: dict[int, _FrameSource]) -> dict[int, _FrameSource]:
    """Sort by index, without frames of older leaders: terms never fall along a log."""
    kept: dict[int, _FrameSource] = {}
    term = 0
    for index in sorted(sources):
        if sources[index].term >= term:
            kept[index] = sources[index]
            term = sources[index].term
    return kept


def _all_sources(replica: LogFiles) -> dict[int, _FrameSource]:
    sources: dict[int, _FrameSource] = {}
    log_id = replica.entry.log_id
    for path in segment_paths(replica):
        for seen in frames_of(read_segment(path, log_id)):
            if isinstance(seen, SeenFrame):
                _note(sources, seen.header, path, seen.position)
    journal = replica.journal
    if journal.open_cut is not None:  # a truncation that the segments may not show yet
        sources = {index: source for index, source in sources.items() if index < journal.open_cut}
    for frame in journal.frames.values():
        data = bytes(frame)
        header = _verified_header(log_id, data)
        if header is not None:
            sources[header.index] = _FrameSource(header.term, "", 0, header.size, data)
    for path in _salvage_paths(replica):
        for part in walk(log_id, read_file(DISK, path), 0, None):
            if isinstance(part, ValidFrame):
                _note(sources, part.header, path, part.position)
    return sources


def _note(sources: dict[int, _FrameSource], header: FrameHeader, path: str, position: int) -> None:
    known = sources.get(header.index)
    if known is None or known.term < header.term:
        sources[header.index] = _FrameSource(header.term, path, position, header.size)


def _salvage_paths(replica: LogFiles) -> list[str]:
    """Return the files with journal frames that recovery has saved for a damaged log."""
    directory = replica.home.directory
    return [
        f"{directory}/{name}"
        for name in (DISK.list_dir(directory) if DISK.exists(directory) else ())
        if name.startswith(_SALVAGE_PREFIX) and name.endswith(_SALVAGE_SUFFIX)
    ]


def _verified_header(log_id: LogId, frame: bytes) -> FrameHeader | None:
    try:
        return check_frame(log_id, frame, previous_chain=None)
    except Corruption:
        return None


def _content(log_id: LogId, source: _FrameSource) -> tuple[int, range | None, bytes | None]:
    """Return the first index that a frame stands for, and its offsets and batch if it has any."""
    data = source.data or DISK.open(source.path).pread(source.size, source.position)
    header = check_frame(log_id, data, previous_chain=None)
    if header.kind is FrameKind.GAP:  # a placeholder for frames removed by compaction
        gap = decode_gap(data, header)
        return gap.first, range(gap.offset, gap.end_offset), None
    if header.kind is not FrameKind.DATA:
        return header.index, None, None
    batch = bytes(frame_payload(data, header))
    first = batch_header(batch).base_offset
    count = batch_header(batch).last_offset_delta + 1
    return header.index, range(first, first + count), batch
