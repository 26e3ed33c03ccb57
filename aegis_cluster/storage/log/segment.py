"""One segment of a log: a header and consecutive frames.

The idea: a segment's header has the state of the log before it (term, next offset, and the chain,
which is a running hash of all frames). So each file can be checked and read alone, and a log whose
first segments were dropped still has its start. Layout, little endian, 64 bytes:

    bytes  0..7   magic           b"AEGISSEG"
    bytes  8..9   version         1
    bytes 10..11  flags           0
    bytes 12..15  header size     64
    bytes 16..23  log id
    bytes 24..31  base index      index of the first frame; the file's name
    bytes 32..39  base offset     next offset before the first frame
    bytes 40..47  previous term   term of the frame before, 0 for none
    bytes 48..55  chain before
    bytes 56..59  compactions     how often records were taken out; its index says the same
    bytes 60..63  crc             CRC-32C of the 60 bytes before
"""

from __future__ import annotations

import errno
import os
import struct
from collections import OrderedDict
from dataclasses import dataclass
from threading import Lock
from typing import TYPE_CHECKING, Final

from aegis_cluster import versions
from aegis_cluster.errors import CorruptLog, invariant
from aegis_cluster.ids import LogId, LogIndex, RecordOffset, Term
from aegis_cluster.storage.files.disk import read_file
from aegis_cluster.storage.log.sparse_index import FOOTER, IndexEntry, SparseIndex, load_index
from aegis_cluster.storage.types import NO_TIME, LogPoint, SegmentHeader
from aegis_cluster.wire.crc import crc32c
from aegis_cluster.wire.frame import FRAME_HEADER_BYTES, decode_header

if TYPE_CHECKING:
    from aegis_cluster.storage.files.disk import Disk, File
    from aegis_cluster.storage.log.tail_cache import FrameMeta
    from aegis_cluster.storage.types import StoreLimits

SEGMENT_VERSION: Final = versions.SEGMENTS.newest
_MAGIC: Final = b"AEGISSEG"
_HEADER: Final = struct.Struct("<8sHHIQQqQ8sI")
_CRC: Final = struct.Struct("<I")
HEADER_BYTES: Final = _HEADER.size + _CRC.size
LOG_SUFFIX: Final = ".log"
INDEX_SUFFIX: Final = ".index"
COMPACTING_SUFFIX: Final = ".compact"
"""The ending of file names that compaction is still writing."""
DELETION_LOCK: Final = Lock()
"""Held while files are deleted, by a checkpoint's thread or by the loop for a replaced log."""


def encode_segment_header(header: SegmentHeader) -> bytes:
    """Return the first bytes of a segment."""
    before = header.before
    data = _HEADER.pack(
        _MAGIC,
        SEGMENT_VERSION,
        0,
        HEADER_BYTES,
        header.log_id,
        header.base_index,
        before.offset,
        before.term,
        before.chain,
        header.compactions,
    )
    return data + _CRC.pack(crc32c(data))


def decode_segment_header(data: bytes) -> SegmentHeader:
    """Decode a segment's header. Raises `CorruptLog` if it is damaged."""
    if len(data) < HEADER_BYTES:
        raise CorruptLog("too short for a segment header", have=len(data), want=HEADER_BYTES)
    magic, version, flags, size, log_id, base, offset, term, chain, compactions = (
        _HEADER.unpack_from(data)
    )
    if _CRC.pack(crc32c(data[: _HEADER.size])) != data[_HEADER.size : HEADER_BYTES]:
        raise CorruptLog("segment header checksum")
    if magic != _MAGIC or version != SEGMENT_VERSION or size != HEADER_BYTES or flags:
        raise CorruptLog("unknown segment format", version=version, flags=flags, size=size)
    if base < 1:
        raise CorruptLog("a segment starts at index 1 or above", have=base)
    before = LogPoint(LogIndex(base - 1), Term(term), chain, RecordOffset(offset))
    return SegmentHeader(LogId(log_id), before, compactions)


def segment_name(base_index: int) -> str:
    """Return the file name of the segment that starts with this index."""
    return f"{base_index:020}{LOG_SUFFIX}"


def parse_segment_name(name: str) -> LogIndex | None:
    """Return the base index in a segment's file name, or None for other files."""
    digits = name.removesuffix(LOG_SUFFIX)
    is_segment = len(digits) == 20 and name != digits and digits.isdecimal()
    return LogIndex(int(digits)) if is_segment else None


@dataclass(frozen=True, slots=True)
class LogDirectory:
    """The directory of a log, and what is needed to open it."""

    log_id: LogId
    disk: Disk
    directory: str
    limits: StoreLimits
    handles: HandleCache


@dataclass(slots=True, eq=False)
class Segment:
    """One file of a log with its sparse index.

    The last segment of a log grows and keeps its handle and index. Those of sealed segments are
    opened on demand, and the shard's `HandleCache` limits their number.
    """

    disk: Disk
    directory: str
    header: SegmentHeader
    _handles: HandleCache
    suffix: str = ""
    """The ending of both file names while they are temporary."""
    end: int = HEADER_BYTES
    """The file position after the last whole frame."""
    max_time: int = NO_TIME
    """The largest timestamp of its batches."""
    sealed: bool = False
    """Whether the segment is complete, so that its index ends with a footer."""
    settled: bool = False
    """Whether a checkpoint covers the segment, so that recovery never writes to it."""
    removed: bool = False
    """Whether its files were deleted, or are about to be."""
    forgotten: int = 0
    """The file position up to which the page cache need not keep anything."""
    entry_due: int = 0
    """The file position from which the next frame gets an index entry."""
    newest: tuple[int, int] | None = None
    """The offset after its last committed record and that record's append time, once read."""
    _first_append_ms: int | None = None
    _file: File | None = None
    _index: SparseIndex | None = None

    @property
    def base_index(self) -> LogIndex:
        """The index of the first frame."""
        return self.header.base_index

    @property
    def path(self) -> str:
        """The path of the segment's file."""
        return f"{self.directory}/{segment_name(self.base_index)}{self.suffix}"

    @property
    def index_path(self) -> str:
        """The path of the sparse index's file."""
        return f"{self.directory}/{self.base_index:020}{INDEX_SUFFIX}{self.suffix}"

    @property
    def handle(self) -> File | None:
        """The file handle, if it is open."""
        return self._file

    @property
    def file(self) -> File:
        """The file handle, which is opened if needed. Raises `FileNotFoundError`."""
        file = self._file
        if file is None:
            self._require_names()
            file = self._file = self.disk.open(self.path)
            self._handles.touch(self)
        return file

    @property
    def index(self) -> SparseIndex:
        """The sparse index, which is read if needed. Raises `FileNotFoundError`."""
        index = self._index
        if index is None:
            self._require_names()
            index = self._index = self.load_index()
            self._handles.touch(self)
        return index

    def _require_names(self) -> None:
        """Raise an error after `remove`, because another segment may have the same file names."""
        if self.removed:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), self.path)

    def first_append_ms(self) -> int:
        """Return the append time of its first frame, by the leader's clock; 0 if it is empty.

        The first call reads the file. Raises `CorruptRecord` if the first frame is damaged.
        """
        if self._first_append_ms is None and self.end > HEADER_BYTES:
            head = self.file.pread(FRAME_HEADER_BYTES, HEADER_BYTES)
            self._first_append_ms = decode_header(head).time_ms
        return self._first_append_ms or 0

    def load_index(self) -> SparseIndex:
        """Read the valid part of the index's file. Missing entries only make reads slower."""
        try:
            data = read_file(self.disk, self.index_path)
        except FileNotFoundError:
            return self._new_index()
        return load_index(self.header.log_id, self.base_index, data, self.header.compactions)

    def _new_index(self) -> SparseIndex:
        return SparseIndex(self.header.log_id, self.base_index, self.header.compactions)

    def create(self) -> None:
        """Write the header to a new file without a sync."""
        self.removed = False
        self._file = self.disk.open(self.path, create=True)
        self._file.truncate(0)
        self._file.pwrite(encode_segment_header(self.header), 0)
        self._index = self._new_index()

    def hold_index(self, index: SparseIndex) -> None:
        """Use an index that was rebuilt."""
        self._index = index

    def note_frame(self, position: int, before: LogPoint, meta: FrameMeta, interval: int) -> None:
        """Note a frame at the end: its time, and an index entry if one is due."""
        term = meta.after.term
        if position >= self.entry_due or term != before.term:
            self.index.add(
                IndexEntry(meta.first, before.offset, self.max_time, position, term, before.chain)
            )
            self.entry_due = position + interval
        if meta.time is not None and meta.time > self.max_time:
            self.max_time = meta.time

    def grow_from(self, position: int, max_time: int, interval: int) -> None:
        """Let the segment grow from this position. Its index has no later entries."""
        last = self.index.last
        self.end = position
        self.max_time = max_time
        self.sealed = False
        self._first_append_ms = None
        self.entry_due = last.position + interval if last else 0

    def save_index(self) -> File | None:
        """Write new index entries without a sync. Returns the file if there were any."""
        return self.index.save(lambda: self.disk.open(self.index_path, create=True))

    def save_end(self, end: LogPoint, least_bytes: int) -> None:
        """Write a provisional index entry for the next frame, unless the last one is near."""
        last = self.index.last
        if last is None or self.sealed or self.end - last.position < least_bytes:
            return
        after = LogIndex(end.index + 1)
        entry = IndexEntry(after, end.offset, self.max_time, self.end, end.term, end.chain)
        self.index.save_provisional(entry, lambda: self.disk.open(self.index_path, create=True))

    def seal(self, end: LogPoint) -> File | None:
        """Close the segment for appends. A footer in its index makes later scans unnecessary."""
        self.index.add(
            IndexEntry(
                LogIndex(end.index + 1),
                end.offset,
                self.max_time,
                self.end,
                end.term,
                end.chain,
                flags=FOOTER,
            )
        )
        self.sealed = True
        return self.save_index()

    def release(self) -> None:
        """Close a sealed segment's handle and index until they are needed again."""
        invariant(self.sealed, "a growing segment keeps its handle")
        self._file = None
        self._index = None

    def close_for_good(self) -> None:
        """Close handle and index for good, because the log was removed.

        Readers with the file open continue to read it.
        """
        self.removed = True
        self._file = None
        self._index = None

    def remove(self) -> None:
        """Delete both files. A second call does nothing.

        Readers with the file open continue to read it. After the log was replaced, a new segment
        may have the same name, so the files are deleted only once.
        """
        with DELETION_LOCK:
            if not self.removed:
                self.removed = True
                for path in (self.path, self.index_path):
                    if self.disk.exists(path):
                        self.disk.remove(path)
        self._file = None


class HandleCache:
    """Limits the number of sealed segments in a shard whose file and index are open.

    So thousands of segments neither use up the file descriptors nor keep every sparse index in
    memory. The segment that was opened least recently is closed first. A reader with the handle
    keeps the file open until it is done. Growing segments do not count. The lock is needed because
    reads in worker threads also open segments; no other code is called while it is held.
    """

    def __init__(self, segments_max: int) -> None:
        self._segments_max = segments_max
        self._open: OrderedDict[int, Segment] = OrderedDict()
        self._growing: set[int] = set()
        self.lock = Lock()

    def touch(self, segment: Segment) -> None:
        """Note that the segment has just opened a file, or was just sealed and synced."""
        released: list[Segment] = []
        with self.lock:
            if id(segment) in self._growing:
                return
            self._open[id(segment)] = segment
            self._open.move_to_end(id(segment))
            while len(self._open) > self._segments_max:
                released.append(self._open.popitem(last=False)[1])
        for old in released:
            old.release()

    def pin(self, segment: Segment) -> None:
        """Keep the handle of a segment that is being written."""
        with self.lock:
            self._growing.add(id(segment))
            self._open.pop(id(segment), None)

    def unpin(self, segment: Segment) -> None:
        """Let the handle of a sealed and synced segment be closed."""
        with self.lock:
            self._growing.discard(id(segment))
        self.touch(segment)

    def forget(self, segment: Segment) -> None:
        """Forget a removed segment."""
        with self.lock:
            self._growing.discard(id(segment))
            self._open.pop(id(segment), None)
