"""Describes the content of a segment's file without changing it.

The idea: recovery decides which frames count, and repairs the log. Reports read the same files and
only describe them, damaged or not, frame by frame if requested. They are meant for a directory that
no node uses. If one does, the end of the report may be slightly out of date.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.errors import CorruptLog
from aegis_cluster.storage.files.disk import read_file
from aegis_cluster.storage.inspect.frame_walk import Gap, ValidFrame, walk
from aegis_cluster.storage.inspect.read_only import ReadOnlyDisk
from aegis_cluster.storage.log.segment import (
    HEADER_BYTES,
    INDEX_SUFFIX,
    LOG_SUFFIX,
    decode_segment_header,
    parse_segment_name,
)
from aegis_cluster.storage.log.sparse_index import ENTRY_BYTES, load_index
from aegis_cluster.wire.frame import FRAME_HEADER_BYTES, FrameHeader, FrameKind
from aegis_cluster.wire.gap import decode_gap
from aegis_cluster.wire.layout import BatchHeader, batch_header

if TYPE_CHECKING:
    from aegis_cluster.ids import LogId
    from aegis_cluster.storage.types import SegmentHeader
    from aegis_cluster.wire.gap import Gap as Removed

DISK: Final = ReadOnlyDisk()


class SeenFrame(NamedTuple):
    """One valid frame of a segment."""

    position: int
    header: FrameHeader
    batch: BatchHeader | None
    """The header of its batch, for a data frame."""
    removed: Removed | None = None
    """A summary of what compaction has removed, for a frame of the kind `GAP`."""

    @property
    def first_index(self) -> int:
        return self.header.index if self.removed is None else self.removed.first

    def describe(self) -> dict[str, Any]:
        """Return the frame's fields for a report."""
        header = self.header
        batch = self.batch
        fields: dict[str, Any] = {
            "position": self.position,
            "bytes": header.size,
            "index": header.index,
            "term": header.term,
            "kind": header.kind.name.lower(),
            "time_ms": header.time_ms,
        }
        if header.is_rewritten:
            fields["rewritten"] = True
        if self.removed is not None:
            first, _, offset, end = self.removed
            fields |= {"first_index": first, "base_offset": offset, "end_offset": end}
        if batch is not None:
            fields |= {
                "base_offset": batch.base_offset,
                "records": batch.count,
                "max_timestamp_ms": batch.max_timestamp,
                "codec": batch.codec,
                "producer_id": batch.producer_id,
                "producer_epoch": batch.producer_epoch,
                "base_sequence": batch.base_sequence,
            }
        return fields


@dataclass(frozen=True, slots=True)
class Problem:
    """Damaged bytes in a file."""

    position: int
    bytes: int
    reason: str
    after_index: int
    """The index of the last valid frame before them."""


@dataclass(slots=True)
class SegmentReport:
    """The report on one segment and its sparse index. Times are milliseconds since 1970."""

    file: str
    bytes: int
    frames: int = 0
    records: int = 0
    first_index: int | None = None
    last_index: int | None = None
    base_offset: int | None = None
    end_offset: int | None = None
    terms: list[int] = field(default_factory=list)
    first_time_ms: int | None = None
    last_time_ms: int | None = None
    kinds: dict[str, int] = field(default_factory=dict)
    compactions: int = 0
    """The number of compactions that removed records from it."""
    rewritten: int = 0
    """The number of frames whose batch has lost records to compaction."""
    problems: list[Problem] = field(default_factory=list)
    leftover_bytes: int = 0
    """The size of whole frames after the end, which remain from before a truncation."""
    index: dict[str, Any] = field(default_factory=dict)
    frame_list: list[dict[str, Any]] | None = None

    def note(self, seen: SeenFrame) -> None:
        """Add one frame to the report."""
        header = seen.header
        batch = seen.batch
        self.frames += 1
        self.rewritten += header.is_rewritten
        self.first_index = seen.first_index if self.first_index is None else self.first_index
        self.last_index = header.index
        if header.term not in self.terms[-1:]:
            self.terms.append(header.term)
        self.first_time_ms = header.time_ms if self.first_time_ms is None else self.first_time_ms
        self.last_time_ms = header.time_ms
        kind = header.kind.name.lower()
        self.kinds[kind] = self.kinds.get(kind, 0) + 1
        if batch is not None:
            self.records += batch.count
            self.end_offset = batch.base_offset + batch.last_offset_delta + 1
        elif seen.removed is not None:
            self.end_offset = seen.removed.end_offset
        if self.frame_list is not None:
            self.frame_list.append(seen.describe())


class Segment(NamedTuple):
    """The content of a segment's file."""

    path: str
    header: SegmentHeader | None
    """The header; None if it is damaged."""
    log_id: LogId
    data: bytes


def read_segment(path: str, log_id: LogId | None) -> Segment:
    """Read a segment.

    log_id: the id of its log; None takes the one in its header.

    Raises `CorruptLog` if neither is known, and `OSError`.
    """
    data = read_file(DISK, path)
    header: SegmentHeader | None
    try:
        header = decode_segment_header(data)
    except CorruptLog:
        if log_id is None:
            raise
        return Segment(path, None, log_id, data)
    return Segment(path, header, header.log_id if log_id is None else log_id, data)


def frames_of(segment: Segment) -> Iterator[SeenFrame | Problem | int]:
    """Yield the frames of the log, the problems between them, and finally the number of leftover
    bytes.

    If a frame's chain (running hash of the log) does not continue the previous one, without damage
    between them, the frame remains from before a truncation. So does everything after it.
    """
    header = segment.header
    data = segment.data
    if header is None:
        size = min(HEADER_BYTES, len(data))
        base = parse_segment_name(os.path.basename(segment.path)) or 1
        yield Problem(0, size, "the segment's header fails its check", base - 1)
    elif header.log_id != segment.log_id:
        yield Problem(0, HEADER_BYTES, f"the segment belongs to log {header.log_id}", 0)
    chain = header.before.chain if header is not None else None
    last_index = header.before.index if header is not None else 0
    last_term = header.before.term if header is not None else 0
    after_damage = header is None
    for part in walk(segment.log_id, data, HEADER_BYTES, chain):
        match part:
            case Gap(position, end, reason):  # damaged bytes, unlike compaction's `GAP` frame
                yield Problem(position, end - position, reason, last_index)
                after_damage = True
            case ValidFrame(position, frame, continues):
                newer = frame.index > last_index and frame.term >= last_term
                if not newer or not (continues or after_damage):
                    yield len(data) - position
                    return
                last_index = frame.index
                last_term = frame.term
                after_damage = False
                removed = decode_gap(data, frame, position) if frame.kind is FrameKind.GAP else None
                yield SeenFrame(position, frame, _batch_of(frame, data, position), removed)


def _batch_of(frame: FrameHeader, data: bytes, position: int) -> BatchHeader | None:
    if frame.kind is not FrameKind.DATA:
        return None
    return batch_header(data, position + FRAME_HEADER_BYTES + frame.annotation_size)


def inspect_segment(
    path: str, log_id: LogId | None = None, *, frames: bool = False
) -> SegmentReport:
    """Return a report on one segment and its index.

    frames: also list each frame.

    Raises `CorruptLog`, `OSError`.
    """
    segment = read_segment(path, log_id)
    report = SegmentReport(
        os.path.basename(path), len(segment.data), frame_list=[] if frames else None
    )
    if segment.header is not None:
        report.compactions = segment.header.compactions
        report.base_offset = report.end_offset = segment.header.before.offset
    for seen in frames_of(segment):
        if isinstance(seen, SeenFrame):
            report.note(seen)
        elif isinstance(seen, Problem):
            report.problems.append(seen)
        else:
            report.leftover_bytes = seen
    report.index = _inspect_index(path, segment, report)
    return report


def _inspect_index(path: str, segment: Segment, report: SegmentReport) -> dict[str, Any]:
    """Describe the sparse index. It is derived data, so damage to it only costs time."""
    base = parse_segment_name(os.path.basename(path))
    index_path = path.removesuffix(LOG_SUFFIX) + INDEX_SUFFIX
    if base is None or not os.path.exists(index_path):
        return {"state": "missing", "entries": 0}
    data = read_file(DISK, index_path)
    compactions = segment.header.compactions if segment.header is not None else 0
    index = load_index(segment.log_id, base, data, compactions)
    state = "ok" if len(data) - len(index) * ENTRY_BYTES < 2 * ENTRY_BYTES else "damaged"
    last = index.last
    if last is not None and last.position > report.bytes:
        state = "damaged"
    return {"state": state if data else "empty", "entries": len(index), "sealed": index.sealed}
