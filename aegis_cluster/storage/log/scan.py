"""Reads and checks the frames in a segment's file.

The idea: a scan starts at a point with a known state (a segment's header or an index entry) and
checks CRC, batch, chain (running hash of the log), index and offset of each frame. So every frame
it returns was appended to this log at that position. It reads parts of the file, never the whole
file at once.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.errors import CorruptRecord
from aegis_cluster.limits import INDEX_INTERVAL_BYTES, MIB
from aegis_cluster.storage.log.segment import HEADER_BYTES
from aegis_cluster.storage.log.tail_cache import FrameMeta, read_meta
from aegis_cluster.storage.types import NO_TIME, LogPoint
from aegis_cluster.wire.frame import FRAME_HEADER_BYTES, check_frame, decode_header
from aegis_cluster.wire.gap import first_index

if TYPE_CHECKING:
    from aegis_cluster.ids import LogId
    from aegis_cluster.storage.files.disk import File
    from aegis_cluster.storage.log.segment import Segment
    from aegis_cluster.storage.log.sparse_index import IndexEntry

_WINDOW_BYTES: Final = 1 * MIB


class Boundary(NamedTuple):
    """A position between two frames of a segment, with the state of the log there."""

    position: int
    before: LogPoint
    max_time: int
    """The largest timestamp in the segment before this position."""


def segment_start(segment: Segment) -> Boundary:
    """Return the boundary before a segment's first frame."""
    return Boundary(HEADER_BYTES, segment.header.before, NO_TIME)


def entry_boundary(entry: IndexEntry) -> Boundary:
    """Return the boundary before an entry's frame. The term there is not known, nor needed."""
    before = LogPoint(type(entry.index)(entry.index - 1), entry.term, entry.chain, entry.offset)
    return Boundary(entry.position, before, entry.time)


def advance(boundary: Boundary, meta: FrameMeta) -> Boundary:
    """Return the boundary after a frame."""
    time = boundary.max_time if meta.time is None else max(boundary.max_time, meta.time)
    return Boundary(boundary.position + meta.size, meta.after, time)


class Window:
    """Part of a file's bytes, at a position that only moves forward."""

    def __init__(self, file: File, end: int) -> None:
        self._file = file
        self._end = end
        self._start = 0
        self._step = INDEX_INTERVAL_BYTES
        """The least size of the next read. A lookup seldom goes beyond the first."""
        self.data = b""

    def at(self, position: int, size: int) -> int:
        """Load `size` bytes at `position` into `data`, and return their start there.

        At the end of the file there may be fewer.
        """
        if position < self._start or position + size > self._start + len(self.data):
            wanted = min(max(size, self._step), self._end - position)
            self.data = self._file.pread(max(0, wanted), position)
            self._step = min(2 * self._step, _WINDOW_BYTES)
            self._start = position
        return position - self._start


class FrameScanner:
    """Reads and checks the frames of one file, starting at a boundary."""

    def __init__(self, log_id: LogId, file: File, boundary: Boundary, end: int) -> None:
        self.boundary = boundary
        """The boundary after the last frame that was returned."""
        self._log_id = log_id
        self._window = Window(file, end)
        self._end = end

    def next(self) -> tuple[FrameMeta, memoryview] | None:
        """Return the next frame, or None at the end.

        Raises `CorruptRecord` if the bytes are not the next frame.
        """
        if self.boundary.position >= self._end:
            return None
        position = self.boundary.position
        before = self.boundary.before
        start = self._window.at(position, FRAME_HEADER_BYTES)
        size = decode_header(self._window.data, start).size
        start = self._window.at(position, size)
        data = self._window.data
        header = check_frame(self._log_id, data, start, previous_chain=before.chain)
        if first_index(data, header, start) != before.index + 1:
            raise CorruptRecord("frame index", have=header.index, want=before.index + 1)
        meta = read_meta(data, before.offset, start)
        self.boundary = advance(self.boundary, meta)
        return meta, memoryview(data)[start : start + size]

    def __iter__(self) -> Iterator[tuple[Boundary, FrameMeta]]:
        """Yield each frame with the boundary before it."""
        before = self.boundary
        while scanned := self.next():
            yield before, scanned[0]
            before = self.boundary
