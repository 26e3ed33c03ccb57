"""The sparse index of one segment, with the position and state of some of its frames.

The idea: an entry has the position of a frame and the state *before* it: the next offset, the
largest timestamp and the chain (running hash of the log). So a read can start at any entry, and a
`footer` entry at the end of a sealed segment summarises it. There is an entry for the first frame,
at fixed distances in bytes, and at each change of term, so `term_at` never scans.

The file is derived data. It is written without a sync while its segment grows, so after a crash any
part may be missing or old. Each entry's CRC continues the CRC before it, so entries are accepted
only up to the first one that does not follow. The last accepted entry is then compared with the
frame in the segment, whose chain covers everything before it.

Layout, little endian: header of 40 bytes (magic, version, log, base index, compactions, CRC),
then entries of 56 bytes (index, offset, time, position, term, chain before, flags, CRC).
"""

from __future__ import annotations

import struct
from bisect import bisect_right
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster import versions
from aegis_cluster.errors import invariant
from aegis_cluster.wire.crc import crc32c, crc32c_extend

if TYPE_CHECKING:
    from aegis_cluster.ids import LogId, LogIndex, RecordOffset, Term
    from aegis_cluster.storage.files.disk import File

INDEX_VERSION: Final = versions.SPARSE_INDEXES.newest
_MAGIC: Final = b"AEGISIDX"
_HEADER: Final = struct.Struct("<8sHHIQQI")
_ENTRY: Final = struct.Struct("<QqqQQ8sI")
_CRC: Final = struct.Struct("<I")
_NUMBER: Final = struct.Struct("<q")
HEADER_BYTES: Final = _HEADER.size + _CRC.size
ENTRY_BYTES: Final = _ENTRY.size + _CRC.size
_INDEX_AT = 0
_OFFSET_AT = 8
_TIME_AT = 16
_POSITION_AT = 24
FOOTER: Final = 1
"""The flag of the entry that ends a sealed segment. There is no frame at its position."""


class IndexEntry(NamedTuple):
    """One frame of a segment, and the state of the log before it."""

    index: LogIndex  # type: ignore[assignment]
    """The index of the frame at `position`; in a footer, the last frame's index + 1."""
    offset: RecordOffset
    """The next offset before this frame."""
    time: int
    """The largest timestamp in the segment before this frame, or NO_TIME."""
    position: int
    term: Term
    """The term of this frame; in a footer, that of the last frame."""
    chain: bytes
    """The chain before this frame."""
    flags: int = 0

    @property
    def is_footer(self) -> bool:
        """Whether this entry marks the end of a sealed segment."""
        return bool(self.flags & FOOTER)


class SparseIndex:
    """The entries of one segment, packed into 56 bytes each to save memory.

    compactions: as in the segment's header. An index with another number is not used.
    """

    def __init__(self, log_id: LogId, base_index: LogIndex, compactions: int = 0) -> None:
        head = _HEADER.pack(_MAGIC, INDEX_VERSION, 0, 0, log_id, base_index, compactions)
        self._crc = crc32c(head)
        self._header = head + _CRC.pack(self._crc)
        self._packed = bytearray()
        self._persisted = 0
        """The number of entries, from the start, that the file has in their current form."""
        self._file_entries = 0
        """The highest number of entries that the file may have."""

    def __len__(self) -> int:
        return len(self._packed) // ENTRY_BYTES

    def __getitem__(self, slot: int) -> IndexEntry:
        invariant(0 <= slot < len(self), "an entry that exists", slot=slot)
        return IndexEntry._make(_ENTRY.unpack_from(self._packed, slot * ENTRY_BYTES))

    @property
    def last(self) -> IndexEntry | None:
        """The newest entry."""
        return self[len(self) - 1] if self._packed else None

    @property
    def sealed(self) -> bool:
        """Whether the index ends with a footer."""
        return bool(self._packed) and self[len(self) - 1].is_footer

    def add(self, entry: IndexEntry) -> None:
        """Append one entry."""
        invariant(not self.sealed, "nothing follows a footer")
        data = _ENTRY.pack(*entry)
        self._crc = crc32c_extend(self._crc, data)
        self._packed += data + _CRC.pack(self._crc)

    def keep(self, count: int) -> None:
        """Remove all entries except the first `count`."""
        if count >= len(self):
            return
        del self._packed[count * ENTRY_BYTES :]
        end = self._packed[-_CRC.size :] if self._packed else self._header[-_CRC.size :]
        (self._crc,) = _CRC.unpack(end)
        self._persisted = min(self._persisted, count)

    def cut(self, from_index: LogIndex) -> None:
        """Remove the entries of frames at or above `from_index`, and any footer."""
        count = self._count_up_to(_INDEX_AT, from_index - 1)
        if count and self[count - 1].is_footer:
            count -= 1
        self.keep(count)

    def by_index(self, index: LogIndex) -> IndexEntry | None:
        """Return the last entry of a frame at or below `index`."""
        return self._at(self._count_up_to(_INDEX_AT, index) - 1)

    def after_index(self, index: LogIndex) -> IndexEntry | None:
        """Return the first entry or footer above `index`."""
        slot = self._count_up_to(_INDEX_AT, index)
        return self[slot] if slot < len(self) else None

    def by_offset(self, offset: RecordOffset) -> IndexEntry | None:
        """Return the last entry whose next offset is at most `offset`."""
        return self._at(self._count_up_to(_OFFSET_AT, offset) - 1)

    def after_offset(self, offset: RecordOffset) -> IndexEntry | None:
        """Return the first entry or footer that comes after the frame with `offset`."""
        slot = self._count_up_to(_OFFSET_AT, offset)
        return self[slot] if slot < len(self) else None

    def frame_around(self, position: int) -> tuple[int, int] | None:
        """Return the start and the end of the frame with this byte, if both have an entry."""
        slot = self._count_up_to(_POSITION_AT, position)
        # One slice, because the event loop may cut the index while another thread is here.
        both = self._packed[max(slot - 1, 0) * ENTRY_BYTES : (slot + 1) * ENTRY_BYTES]
        if len(both) < 2 * ENTRY_BYTES:
            return None
        start = IndexEntry._make(_ENTRY.unpack_from(both))
        end = IndexEntry._make(_ENTRY.unpack_from(both, ENTRY_BYTES))
        return (start.position, end.position) if end.index == start.index + 1 else None

    def by_position(self, position: int) -> IndexEntry | None:
        """Return the last entry of a frame that begins at or before this byte."""
        slot = self._count_up_to(_POSITION_AT, position)
        entry = self._packed[max(slot - 1, 0) * ENTRY_BYTES : slot * ENTRY_BYTES]  # see above
        return IndexEntry._make(_ENTRY.unpack_from(entry)) if entry else None

    def before_time(self, time: int) -> IndexEntry | None:
        """Return the last entry for which all earlier timestamps are below `time`."""
        return self._at(self._count_up_to(_TIME_AT, time - 1) - 1)

    def count_by_index(self, index: LogIndex) -> int:
        """Return the number of entries for frames at or below `index`."""
        return self._count_up_to(_INDEX_AT, index)

    def _at(self, slot: int) -> IndexEntry | None:
        if slot < 0:
            return None
        entry = self[slot]
        return self._at(slot - 1) if entry.is_footer else entry

    def _count_up_to(self, field: int, value: int) -> int:
        read, packed = _NUMBER.unpack_from, self._packed

        def number(slot: int) -> int:
            try:
                return int(read(packed, slot * ENTRY_BYTES + field)[0])
            except struct.error:  # the event loop has cut the index during this thread's search
                return value + 1

        return bisect_right(range(len(self)), value, key=number)

    @property
    def unsaved(self) -> bool:
        """Whether the file lacks changes of this index."""
        return self._persisted < len(self) or self._file_entries > len(self)

    def save(self, open_file: Callable[[], File]) -> File | None:
        """Write changes to the file without a sync. Returns the file if there were any."""
        if not self.unsaved:
            return None
        file = open_file()
        if self._file_entries > len(self):
            file.truncate(HEADER_BYTES + len(self) * ENTRY_BYTES)
        if self._persisted == 0:
            file.pwrite(self._header + self._packed, 0)
        else:
            start = self._persisted * ENTRY_BYTES
            file.pwrite(bytes(self._packed[start:]), HEADER_BYTES + start)
        self._persisted = self._file_entries = len(self)
        return file

    def save_provisional(self, entry: IndexEntry, open_file: Callable[[], File]) -> None:
        """Write an entry only to the end of the file, where the next one replaces it.

        Recovery begins its scan there if the chain fits, and then drops the entry.
        """
        file = self.save(open_file) or open_file()
        data = _ENTRY.pack(*entry)
        checked = data + _CRC.pack(crc32c_extend(self._crc, data))
        file.pwrite(checked, HEADER_BYTES + len(self) * ENTRY_BYTES)

    def load(self, data: bytes) -> None:
        """Take the valid entries of a file, while this index is still empty."""
        self._file_entries = max(0, len(data) - HEADER_BYTES + ENTRY_BYTES - 1) // ENTRY_BYTES
        if data[:HEADER_BYTES] != self._header:
            return
        crc, end = self._crc, HEADER_BYTES
        while end + ENTRY_BYTES <= len(data):
            next_crc = crc32c_extend(crc, data[end : end + _ENTRY.size])
            if data[end + _ENTRY.size : end + ENTRY_BYTES] != _CRC.pack(next_crc):
                break
            crc, end = next_crc, end + ENTRY_BYTES
        self._packed += data[HEADER_BYTES:end]
        self._crc = crc
        self._persisted = len(self)


def load_index(
    log_id: LogId, base_index: LogIndex, data: bytes, compactions: int = 0
) -> SparseIndex:
    """Read the valid entries at the start of an index file. Errors only shorten the index."""
    index = SparseIndex(log_id, base_index, compactions)
    index.load(data)
    return index
