"""The log of one replica: segments on disk, the newest frames in memory, and reads from both.

Each has the chain, a running hash of the log up to there. The store owns the logs and their
journal. A segment is sealed when the next one begins, and settled once a checkpoint covers it.

The idea: changes are *operations* (frames, a truncation, a new start). `stage_*` makes an operation
visible to readers at once, in memory. `write` applies it to the segments' files when the store
decides so. A truncation overwrites durable bytes, so it is applied to the files only after it is
durable in the journal. Until then, the new frames are read from memory.

The rule it protects: readers always see one consistent log, `durable_index` never exceeds what a
sync has covered, and a file is changed below the durable watermark only if the journal can repeat
the change.

Only one thread may use a log, with two exceptions: `ReadTicket.read` uses only the handle in its
ticket, and `read` of committed frames is safe in a worker thread too.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from aegis_cluster.basics.values import Value
from aegis_cluster.errors import (
    Corruption,
    CorruptLog,
    CorruptRecord,
    InvariantBroken,
    Misuse,
    OffsetOutOfRange,
    invariant,
)
from aegis_cluster.ids import LogIndex, RecordOffset, Term
from aegis_cluster.limits import KIB, PAGE_CACHE_STEP_BYTES
from aegis_cluster.storage.log.landmarks import LogMetadata, read_log_start
from aegis_cluster.storage.log.scan import Boundary, FrameScanner, entry_boundary, segment_start
from aegis_cluster.storage.log.segment import HEADER_BYTES, Segment
from aegis_cluster.storage.log.tail_cache import FrameMeta, Tail, TailCache, read_meta
from aegis_cluster.storage.types import LOG_BEGIN, Damage, LogPoint, ReadResult, SegmentHeader
from aegis_cluster.wire.frame import (
    DATA,
    FRAME_HEADER_BYTES,
    GAP_BYTES,
    Framed,
    FrameKind,
    check_frame,
    decode_header,
    is_seal,
)
from aegis_cluster.wire.gap import first_index, gap_after

if TYPE_CHECKING:
    from aegis_cluster.storage.files.disk import File
    from aegis_cluster.storage.log.segment import LogDirectory

ALIGNED_READ_BYTES_MIN = 512 * KIB
"""A smaller read is quickly copied, and should fill its limit."""


class FramesOp(Value):
    """Frames to add at the end of the log."""

    frames: list[bytes]
    metas: list[FrameMeta]
    size: int
    """The size of all frames."""
    end: LogIndex
    """The last index of the log after the operation."""

    def extend(self, later: FramesOp) -> None:
        self.frames += later.frames
        self.metas += later.metas
        self.size += later.size
        self.end = later.end


@dataclass(frozen=True, slots=True)
class TruncateOp:
    """The removal of all frames at or above `from_index`."""

    from_index: LogIndex

    @property
    def end(self) -> LogIndex:
        """The last index of the log after the operation."""
        return LogIndex(self.from_index - 1)


@dataclass(frozen=True, slots=True)
class ResetOp:
    """The replacement of the whole log by an empty one. The next frame is the one after `begin`."""

    begin: LogPoint
    old: tuple[Segment, ...]

    @property
    def end(self) -> LogIndex:
        """The last index of the log after the operation."""
        return self.begin.index


LogOp = FramesOp | TruncateOp | ResetOp


@dataclass(frozen=True, slots=True)
class ReadTicket:
    """A read from one segment with everything that it needs, so that any thread can run it."""

    log: PartitionLog
    segment: Segment
    file: File
    position: int
    """The file position of the frame at `start`."""
    start: LogIndex
    chain: bytes
    """The chain before that frame, because a frame's own checksum does not cover it."""
    first: LogIndex
    last: LogIndex
    end: int
    """The file position after the segment's last whole frame."""
    bytes_max: int
    cuts: int
    """The value of `PartitionLog.cuts` when the read was planned."""

    def read(self) -> ReadResult:
        """Read at least one frame. Raises `CorruptLog` if the frames are damaged."""
        try:
            return self._read()
        except FileNotFoundError:  # it was closed for lack of descriptors, and removed since
            if not self.segment.removed:
                raise
            raise self.log.out_of_range(self.first, self.last) from None

    def _read(self) -> ReadResult:
        position, index, chain = self._find_first()
        size = min(max(self.bytes_max, FRAME_HEADER_BYTES), self.end - position)
        data = self.file.pread(size, position)
        try:
            whole = decode_header(data).size
            if whole > len(data):
                data = self.file.pread(whole, position)
            length, last, chain, has_gaps = self._check(data, index, chain)
        except CorruptRecord as error:
            raise self._damaged(position, error) from error
        self.log.note_read(self, LogIndex(last + 1), position + length, chain)
        return ReadResult(
            data if length == len(data) else data[:length], self.first, last, has_gaps
        )

    def _find_first(self) -> tuple[int, LogIndex, bytes]:
        """Return the position of the first requested frame, its first index, and the chain before
        it."""
        position, index, chain, step = self.position, self.start, self.chain, 64 * 1024
        data, data_start = b"", position
        while index < self.first:
            if position + GAP_BYTES > data_start + len(data):
                data, data_start = self.file.pread(step, position), position
            try:
                header = decode_header(data, position - data_start)
                _require_index(first_index(data, header, position - data_start), index)
            except CorruptRecord as error:
                raise self._damaged(position, error) from error
            if header.index >= self.first:
                break  # a gap that includes it
            position += header.size
            index, chain = LogIndex(header.index + 1), header.chain
        return position, index, chain

    def _check(
        self, data: bytes, index: LogIndex, chain: bytes
    ) -> tuple[int, LogIndex, bytes, bool]:
        """Check the requested frames. Returns their size, the last index, the chain, and whether
        one is a gap."""
        position, has_gaps = 0, False
        while index <= self.last and position + FRAME_HEADER_BYTES <= len(data):
            size = decode_header(data, position).size
            if position + size > len(data) or (position and position + size > self.bytes_max):
                break
            header = check_frame(self.log.log_id, data, position, previous_chain=chain)
            _require_index(first_index(data, header, position), index)
            has_gaps = has_gaps or header.kind is FrameKind.GAP
            chain = header.chain
            position += size
            index = LogIndex(header.index + 1)
        if position == 0:
            raise CorruptRecord("the log ends inside a frame", have=len(data))
        return position, LogIndex(index - 1), chain, has_gaps

    def _damaged(self, position: int, error: CorruptRecord) -> CorruptLog | OffsetOutOfRange:
        """Return the error for a failed check. A log that was cut meanwhile is not damaged."""
        if self.log.cuts != self.cuts:
            return self.log.out_of_range(self.first, self.last)
        return CorruptLog(
            f"log {self.log.log_id}: {self.segment.path} is damaged at or after byte {position}, "
            f"index {self.first}: {error}",
            group=self.log.log_id,
            index=self.first,
            file=self.segment.path,
            position=position,
            reason=error.message,
        )


def _require_index(have: LogIndex, want: LogIndex) -> None:
    if have != want:
        raise CorruptRecord("frame index", have=have, want=want)


@dataclass(slots=True)
class DirtyFiles:
    """Files that were written since the last sync."""

    files: dict[int, File] = field(default_factory=dict)
    indexes: list[File] = field(default_factory=list)
    """Index files of sealed segments, which only checkpoints sync."""
    directory: bool = False
    sealed: list[Segment] = field(default_factory=list)
    """Segments sealed since the last checkpoint, whose handles must stay open."""
    to_delete: list[Segment] = field(default_factory=list)
    """Dropped segments, to be deleted once a checkpoint has the log's new start."""

    def add(self, file: File) -> None:
        """Note that a file has new bytes."""
        self.files[id(file)] = file


class PartitionLog:
    """The log of one replica. Indexes are inclusive, `end_offset` is exclusive."""

    def __init__(self, home: LogDirectory, cache: TailCache) -> None:
        self.log_id = home.log_id
        self.directory = home.directory
        self.durable_index = LogIndex(0)
        """Frames up to this index survive a power loss of this node."""
        self.commit_index = LogIndex(0)
        """The highest index passed to `note_commit`. It may be too low."""
        self.damage: Damage | None = None
        """The damage that recovery found at or below the durable watermark. It prevents appends."""
        self.dirty = DirtyFiles()
        self.roll_ms: int | None = None
        """The age of a segment's first frame, in ms, at which a new segment begins."""
        self.roll_bytes: int | None = None
        """The maximum size of segments, if it is smaller than the store's."""
        self._disk = home.disk
        self._limits = home.limits
        self._handles = home.handles
        self._cache = cache
        self._tail = Tail()
        self.begin = LOG_BEGIN
        """The state before the oldest frame."""
        self.end = LOG_BEGIN
        """The state after the newest frame."""
        self.written = LOG_BEGIN
        """The state after the newest frame in a segment."""
        self._on_file = LogIndex(0)
        """The last index of the log in the files. Later frames are only in memory."""
        self._pending_cuts: list[LogIndex] = []
        """Staged truncations that were not yet applied to the files, in order."""
        self._pending_resets = 0
        """The number of staged new starts. Work staged before the last is not written."""
        self.segments: tuple[Segment, ...] = ()
        """The segments, oldest first."""
        self._doomed: list[Segment] = []
        """Dropped segments whose files may still exist until the next checkpoint."""
        self._marks = LogMetadata()  # the indexes of new terms, log starts and memberships
        self.cuts = 0
        """The number of times that frames at the end, or all frames, were replaced."""
        self._read_hint: tuple[int, Segment, LogIndex, int, bytes] | None = None
        """Where the last read ended, with the value of `cuts` at that time."""

    # State

    @property
    def first_index(self) -> LogIndex:
        """The index of the oldest frame; `last_index` + 1 in an empty log."""
        return LogIndex(self.begin.index + 1)

    @property
    def last_index(self) -> LogIndex:
        """The index of the newest frame, durable or not."""
        return self.end.index

    @property
    def last_term(self) -> Term:
        """The term of the newest frame or, in an empty log, of the one before its start."""
        return self.end.term

    @property
    def last_chain(self) -> bytes:
        """The chain that the next frame continues."""
        return self.end.chain

    @property
    def end_offset(self) -> RecordOffset:
        """The next offset to assign."""
        return self.end.offset

    @property
    def log_start_offset(self) -> RecordOffset:
        """The first offset that consumers may read, from the last committed LOG_START frame."""
        decided = [start for index, start in self._marks.log_starts if index <= self.commit_index]
        return max([self.begin.offset, *decided])

    @property
    def log_starts(self) -> tuple[tuple[LogIndex, RecordOffset], ...]:
        """The index and offset of the last committed LOG_START frame and of all later ones."""
        return tuple(self._marks.log_starts)

    @property
    def memberships(self) -> tuple[tuple[LogIndex, bytes], ...]:
        """The index and payload of MEMBERSHIP frames, committed or not, oldest first."""
        return tuple(self._marks.memberships)

    @property
    def is_being_replaced(self) -> bool:
        """Whether the log was replaced in memory but not yet in the files."""
        return self._pending_resets > 0

    @property
    def size(self) -> int:
        """The bytes of all segments, with the frames that are still on their way there."""
        return sum(segment.end for segment in self.segments) + self._tail.pinned_bytes

    def size_from(self, index: LogIndex) -> int:
        """Return about the bytes of the frames from this one on. Raises `Corruption`."""
        number = _number_among(self.segments, index)
        if number < 0:
            return self.size
        entry = self.segments[number].index.by_index(index)
        before = HEADER_BYTES if entry is None else entry.position
        return sum(segment.end for segment in self.segments[number:]) - before

    def term_runs(self) -> list[tuple[LogIndex, Term]]:
        """Return (first index, term) of each run of frames with the same term, oldest first."""
        return list(self._marks.terms)

    def term_at(self, index: LogIndex) -> Term:
        """Return the term of a frame, or of the one before the oldest (0 if there is none)."""
        if index == self.begin.index:
            return self.begin.term
        self._require_kept(index)
        return self._marks.term_at(index)

    def forget_terms(self, upto: LogIndex) -> None:
        """Forget the terms of frames before `upto`, which nobody will ask for again."""
        self._marks.forget_terms(upto)

    def point_at(self, index: LogIndex) -> LogPoint:
        """Return the state of the log after a frame, which may need a short scan."""
        if index == self.end.index:
            return self.end
        if index == self.begin.index:
            return self.begin
        self._require_kept(index)
        meta = self._tail.meta(index)
        if meta is not None and meta.at == index:
            return meta.after
        return self._boundary_after(index, self._segment_of(index)).before

    def end_offset_at(self, index: LogIndex) -> RecordOffset:
        """Return the offset after a frame. For the commit index, this is the high watermark."""
        return self.point_at(index).offset

    def _require_kept(self, index: LogIndex) -> None:
        if not self.first_index <= index <= self.last_index:
            raise Misuse(
                "an index outside the log",
                group=self.log_id,
                have=index,
                first=self.first_index,
                last=self.last_index,
            )

    # Reading

    def read(self, first: LogIndex, last: LogIndex, bytes_max: int) -> ReadResult:
        """Return whole consecutive frames from `first` on: at least one, at most up to `last`."""
        return (
            self.read_cached(first, last, bytes_max)
            or self.plan_read(first, last, bytes_max).read()
        )

    def read_range(self, first: LogIndex, last: LogIndex, bytes_max: int) -> ReadResult:
        """Return frames as `read` does, but across segments: a range within `bytes_max` is
        complete.

        Otherwise a leader would wait for replies to frames that it never sent. If a later segment
        is damaged or was dropped in the meantime, the frames before it are returned, and the next
        read raises the error.
        """
        chunk = self.read(first, last, bytes_max)
        parts, reached, left = [chunk.data], chunk.last, bytes_max - len(chunk.data)
        has_gaps = chunk.may_have_gaps
        while reached < last and left > 0:
            try:
                chunk = self.read(LogIndex(reached + 1), last, left)
            except Corruption, OffsetOutOfRange:
                break
            left -= len(chunk.data)
            if left < 0:
                break  # a single frame that exceeds the remaining size
            parts.append(chunk.data)
            reached, has_gaps = chunk.last, has_gaps or chunk.may_have_gaps
        data = parts[0] if len(parts) == 1 else b"".join(parts)
        return ReadResult(data, first, reached, has_gaps)

    def read_cached(self, first: LogIndex, last: LogIndex, bytes_max: int) -> ReadResult | None:
        """Return frames as `read` does, but only from memory; None if they are not there."""
        if not self.begin.index < first <= last <= self.end.index:
            raise self.out_of_range(first, last)
        return self._tail.read(first, last, bytes_max)

    def uncache(self, upto: LogIndex) -> None:
        """Free the memory of frames that are in their segments and will hardly be read again."""
        self._cache.drop_upto(self._tail, upto)

    def plan_read(self, first: LogIndex, last: LogIndex, bytes_max: int) -> ReadTicket:
        """Prepare a read of frames in a segment. Its `read` may run in any thread."""
        if first < self.first_index or last > self._on_file or first > last:
            last = min(last, self._on_file)
            if first < self.first_index or first > last:
                raise self.out_of_range(first, last)
        cuts, segments = self.cuts, self.segments  # read once: the loop may replace them meanwhile
        number = _number_among(segments, first)
        if number < 0:  # dropped by the owner's thread since the check above
            raise self.out_of_range(first, last)
        segment = segments[number]
        try:
            start, position, chain = self._nearest(segment, first)
            file = segment.file
            if start == first:
                bytes_max = _up_to_a_frame(segment, position, bytes_max)
        except FileNotFoundError:
            if not segment.removed:
                raise
            raise self.out_of_range(first, last) from None
        return ReadTicket(
            self, segment, file, position, start, chain, first, last, segment.end, bytes_max, cuts
        )

    def out_of_range(self, first: LogIndex, last: LogIndex) -> OffsetOutOfRange:
        """Return the error for frames that the log does not have, or no longer has."""
        return OffsetOutOfRange(
            f"log {self.log_id} has no frames {first} to {last}",
            group=self.log_id,
            first=first,
            last=last,
            have_first=self.first_index,
            have_last=self.last_index,
        )

    def _nearest(self, segment: Segment, index: LogIndex) -> tuple[LogIndex, int, bytes]:
        """Return a frame at or before `index`: its index, its position, and the chain before it."""
        hint = self._read_hint
        if hint is not None and hint[:3] == (self.cuts, segment, index):  # a cut moves frames
            return hint[2:]
        entry = segment.index.by_index(index)
        if entry is None:
            return segment.base_index, HEADER_BYTES, segment.header.before.chain
        return entry.index, entry.position, entry.chain

    def note_read(
        self, ticket: ReadTicket, next_index: LogIndex, position: int, chain: bytes
    ) -> None:
        """Remember where the next read probably starts. Any thread may call this."""
        self._read_hint = (ticket.cuts, ticket.segment, next_index, position, chain)

    def _segment_of(self, index: LogIndex) -> Segment:
        number = _number_among(self.segments, index)
        invariant(number >= 0, "a segment holds every index kept", index=index)
        return self.segments[number]

    def _boundary_after(self, index: LogIndex, segment: Segment) -> Boundary:
        """Return the boundary after the frame `index` in a segment."""
        try:
            entry = segment.index.by_index(index)
            start = entry_boundary(entry) if entry else segment_start(segment)
            scanner = FrameScanner(self.log_id, segment.file, start, segment.end)
            while scanner.boundary.before.index < index and scanner.next():
                pass
            if scanner.boundary.before.index > index:
                raise CorruptRecord("a gap is where a frame should end", want=index)
        except CorruptRecord as error:
            raise self._unreadable(segment, index, error) from error
        invariant(scanner.boundary.before.index == index, "the walk arrives", want=index)
        return scanner.boundary

    def _unreadable(self, segment: Segment, index: LogIndex, error: CorruptRecord) -> CorruptLog:
        return CorruptLog(
            f"log {self.log_id}: {segment.path} is damaged before index {index}: {error}",
            group=self.log_id,
            index=index,
            file=segment.path,
            reason=error.message,
        )

    # Looking up

    def index_of_offset(self, offset: RecordOffset) -> LogIndex:
        """Return the frame with `offset`, else the next data frame, else `last_index` + 1."""
        if offset >= self.end_offset:
            return LogIndex(self.last_index + 1)
        if offset < self.begin.offset:
            return self.first_index
        meta = self._tail.by_offset(offset)
        if meta is not None:
            return meta.at
        first, last = self._indexes_around(offset)
        if last is not None and first == last:
            return last
        for _, walked in self._walk_from_offset(offset):
            if walked.after.offset > offset:
                return walked.at
            if last is not None and walked.at + 1 == last:
                return last
        raise CorruptLog(f"log {self.log_id}: no frame holds offset {offset}", group=self.log_id)

    def _indexes_around(self, offset: RecordOffset) -> tuple[LogIndex | None, LogIndex | None]:
        """Return the first and the last frame that may have `offset`, if the sparse index knows.
        Only the last can be large, and it need not be read to find the offset."""
        number = bisect_right(self.segments, offset, key=_base_offset) - 1
        if number < 0:
            return None, None
        index = self.segments[number].index
        start = index.by_offset(offset)
        end = index.after_offset(offset)
        if start is None or end is None or end.index > self._on_file + 1:
            return None, None
        return start.index, LogIndex(end.index - 1)

    def _walk_from_offset(self, offset: RecordOffset) -> Iterator[tuple[LogPoint, FrameMeta]]:
        segments = self.segments
        number = bisect_right(segments, offset, key=_base_offset) - 1
        for segment in segments[max(number, 0) :]:
            entry = segment.index.by_offset(offset)
            yield from self._walk(segment, entry_boundary(entry) if entry else None)
        yield from self._walk_unwritten()

    def offset_of_time(self, time_ms: int) -> RecordOffset | None:
        """Return the offset of the first batch whose largest timestamp is at or after `time_ms`.

        This reads one interval of the index. The indexes of releases up to 0.6 also count the times
        of transaction markers. They may give an earlier offset, from which the caller reads on.
        """
        start = self.log_start_offset
        for segment in self.segments:
            if segment.max_time < time_ms:
                continue
            entry = segment.index.before_time(time_ms)
            end = None if entry is None else segment.index.after_index(entry.index)
            if entry is not None and entry.offset < start:  # the counted record may be deleted
                entry = segment.index.by_offset(start)
                end = None
            for before, meta in self._walk(segment, entry_boundary(entry) if entry else None):
                if _is_match(meta, time_ms, start):
                    return max(before.offset, start)
                if end is not None and meta.at + 1 >= end.index:
                    return meta.after.offset
        for before, meta in self._walk_unwritten():
            if _is_match(meta, time_ms, start):
                return max(before.offset, start)
        return None

    def _walk(
        self, segment: Segment, boundary: Boundary | None
    ) -> Iterator[tuple[LogPoint, FrameMeta]]:
        """Yield the log's frames in one file, each with the state before it."""
        start = boundary or segment_start(segment)
        try:
            for at, meta in FrameScanner(self.log_id, segment.file, start, segment.end):
                if meta.at > self._on_file:
                    return
                yield at.before, meta
        except CorruptRecord as error:
            raise self._unreadable(segment, start.before.index, error) from error

    def _walk_unwritten(self) -> Iterator[tuple[LogPoint, FrameMeta]]:
        """Yield the frames that are only in memory."""
        index = LogIndex(max(self._on_file + 1, self._tail.first))
        while (meta := self._tail.meta(index)) is not None:
            yield self.point_at(LogIndex(index - 1)), meta
            index = LogIndex(meta.at + 1)

    # Staging: visible at once, on disk later

    def stage_frames(self, frames: Iterable[Framed]) -> FramesOp:
        """Append frames in memory. If any of them does not continue the log, none is staged."""
        if self.damage is not None:
            raise InvariantBroken("a damaged log takes no frames", log_id=self.log_id)
        staged = []
        metas = []
        point = self.end
        size = 0
        changes_metadata = not self._marks.terms or self._marks.terms[-1][1] != point.term
        for framed in frames:
            header = framed.header
            frame = framed.data
            if header.kind is not DATA or header.term != point.term:
                changes_metadata = True
                if header.kind is FrameKind.GAP:
                    frame = gap_after(
                        self.log_id,
                        frame,
                        header,
                        index=point.index,
                        chain=point.chain,
                        offset=point.offset,
                    )
            meta = read_meta(frame, point.offset, 0, header)
            if meta.first != point.index + 1 or header.term < point.term or meta.size != len(frame):
                raise InvariantBroken("whole frames follow the end", have=meta, end=point)
            staged.append(frame)
            metas.append(meta)
            point = meta.after
            size = size + meta.size
        if changes_metadata:  # only now, when no frame can be refused any more
            for meta, frame in zip(metas, staged, strict=True):
                self._marks.note(meta, frame)
                self._marks.note_term(meta.first, meta.after.term)
        self.end = point
        self._cache.extend(self._tail, staged, metas)
        return FramesOp(staged, metas, size, point.index)

    def stage_truncate(self, from_index: LogIndex) -> TruncateOp:
        """Remove the frames at or above `from_index` in memory."""
        invariant(self.damage is None, "a damaged log is not cut", log_id=self.log_id)
        self._require_kept(from_index)
        end = self.point_at(LogIndex(from_index - 1))
        self.end = end._replace(term=self.term_at(end.index))
        self._cache.cut(self._tail, from_index)
        self._marks.cut(from_index)
        self.durable_index = min(self.durable_index, self.end.index)
        self._pending_cuts.append(from_index)
        self.cuts += 1
        self._set_on_file(self._on_file)
        return TruncateOp(from_index)

    def stage_reset(self, begin: LogPoint) -> ResetOp:
        """Replace the whole log in memory by an empty one that starts after `begin`."""
        old = self.segments
        self.segments = ()
        self._cache.cut(self._tail, LogIndex(0))
        self.begin = self.end = begin
        self._pending_resets += 1
        self._marks = LogMetadata()
        self.cuts += 1
        self._pending_cuts.append(LogIndex(begin.index + 1))
        self.durable_index = begin.index
        self.damage = None
        self._set_on_file(begin.index)
        return ResetOp(begin, old)

    def _set_on_file(self, index: LogIndex) -> None:
        for cut in self._pending_cuts:  # from there on, the files still have the old frames
            index = min(index, LogIndex(cut - 1))
        self._on_file = index
        self._tail.pinned_above = self._on_file

    # Writing staged operations, without a sync

    def write(self, op: LogOp) -> None:
        """Apply one staged operation to the files. Call this in the order of staging."""
        match op:
            case FramesOp():
                if not self._pending_resets:
                    self._write_frames(op)
            case TruncateOp():
                self._pending_cuts.pop(0)
                if not self._pending_resets:
                    self._write_truncate(op)
            case ResetOp():
                self._pending_cuts.pop(0)
                self._pending_resets -= 1
                self._write_reset(op)

    def _write_frames(self, op: FramesOp) -> None:
        segment = self.segments[-1]
        run: list[bytes] = []
        position = segment.end
        point = self.written
        rolls = self._is_old(segment, op.metas[0])
        bytes_max = min(self._limits.segment_bytes, self.roll_bytes or self._limits.segment_bytes)
        for number, meta in enumerate(op.metas):
            frame = op.frames[number]
            if (
                position + meta.size > bytes_max
                or rolls
                or (meta.kind is not DATA and _ends_segment(segment, meta, frame))
            ) and position > HEADER_BYTES:
                rolls = False
                self._write_run(segment, run, position)
                segment = self._roll(segment, point)
                run = []
                position = HEADER_BYTES
            segment.note_frame(position, point, meta, self._limits.index_interval_bytes)
            run.append(frame)
            position += meta.size
            point = meta.after
        self._write_run(segment, run, position)
        self.written = point
        self._set_on_file(point.index)

    def _write_run(self, segment: Segment, run: list[bytes], end: int) -> None:
        if run:
            segment.file.pwritev(run, segment.end)
            segment.end = end
            self.dirty.add(segment.file)
            behind = end - self._limits.page_cache_bytes
            if behind - segment.forgotten >= PAGE_CACHE_STEP_BYTES:
                self._forget(segment, behind)

    def _forget(self, segment: Segment, behind: int) -> None:
        """Keep only the end of the segment in the page cache.

        Recent frames are read from the tail cache, and the system can reuse recently used pages
        fastest.
        """
        segment.file.forget(segment.forgotten, behind)
        segment.forgotten = behind
        for sealed in self.segments[-2:-1]:
            if sealed.handle is not None and sealed.forgotten < sealed.end:
                sealed.handle.forget(sealed.forgotten, sealed.end)
                sealed.forgotten = sealed.end

    def _is_old(self, segment: Segment, meta: FrameMeta) -> bool:
        """Whether the segment's first frame is `roll_ms` older than this one, which then begins a
        new segment.

        Only append times count, so replicas with the same setting start segments at the same
        frames.
        """
        if self.roll_ms is None or segment.end <= HEADER_BYTES:
            return False
        try:
            first_ms = segment.first_append_ms()
        except CorruptRecord:
            return False  # reading that frame reports the damage
        return meta.appended_ms - first_ms >= self.roll_ms

    def _roll(self, segment: Segment, end: LogPoint) -> Segment:
        """Seal the last segment and start the next one."""
        index_file = segment.seal(end)
        if index_file is not None:
            self.dirty.indexes.append(index_file)
        self.dirty.sealed.append(segment)
        return self._start_segment(end)

    def _start_segment(self, before: LogPoint) -> Segment:
        header = SegmentHeader(self.log_id, before)
        segment = Segment(self._disk, self.directory, header, self._handles)
        self._handles.pin(segment)
        segment.create()
        self.dirty.add(segment.file)
        self.dirty.directory = True
        self.segments = (*self.segments, segment)
        return segment

    def _write_truncate(self, op: TruncateOp) -> None:
        if op.from_index <= self.written.index:
            self._drop_segments_above(op.from_index)
            segment = self.segments[-1]
            boundary = self._boundary_after(LogIndex(op.from_index - 1), segment)
            self._cut_segment(segment, boundary, op.from_index)
            self.written = boundary.before
        self._set_on_file(self.written.index)

    def _drop_segments_above(self, index: LogIndex) -> None:
        keep = max(1, bisect_right(self.segments, index, key=_base_index))
        for segment in self.segments[keep:]:
            self._remove(segment)
        self.segments = self.segments[:keep]

    def _remove(self, segment: Segment) -> None:
        self._handles.forget(segment)
        self.dirty.files.pop(id(segment.handle), None)
        segment.remove()
        self.dirty.directory = True

    def _cut_segment(self, segment: Segment, boundary: Boundary, from_index: LogIndex) -> None:
        """Cut this segment before `from_index` and let it grow from there."""
        self._handles.pin(segment)
        segment.file.truncate(boundary.position)
        segment.index.cut(from_index)
        segment.grow_from(boundary.position, boundary.max_time, self._limits.index_interval_bytes)
        self.dirty.add(segment.file)

    def _write_reset(self, op: ResetOp) -> None:
        for segment in (*self._doomed, *op.old):
            self._remove(segment)
        self._doomed.clear()
        if not self._pending_resets:
            self._start_segment(op.begin)
            self.written = op.begin
            self._set_on_file(op.begin.index)

    # Retention

    def drop_before(self, index: LogIndex) -> LogIndex:
        """Drop the segments that are completely below `index`. Returns the first remaining index.

        The files are deleted only after a checkpoint has the log's new start. So recovery can
        distinguish dropped files from lost ones.
        """
        limit = min(index, self.durable_index, self._on_file)
        keep = max(0, bisect_right(self.segments, limit, key=_base_index) - 1)
        for segment in self.segments[:keep]:
            self.dirty.to_delete.append(segment)
            self._doomed.append(segment)
        if keep:
            self.segments = self.segments[keep:]
            self.begin = self.segments[0].header.before
            self._marks.start_at(self.first_index)
        return self.first_index

    @property
    def has_dropped_files(self) -> bool:
        """Whether files of dropped or joined segments still wait for their deletion."""
        return any(not segment.removed for segment in self._doomed)

    # Compaction

    def roll(self) -> None:
        """End the last segment now, so that it can be compacted."""
        if not self._pending_cuts and self.damage is None and self.segments[-1].end > HEADER_BYTES:
            self._roll(self.segments[-1], self.written)

    def put_compacted(self, olds: Sequence[Segment], aside: Segment) -> bool:
        """Replace consecutive segments by their compacted file. Returns False if the log has
        changed since.

        The new names are durable once the directory is synced. Until then, a power loss leaves the
        old or the new version of each file; an index that does not match its segment is rebuilt.
        The files of all but the first segment are deleted by a checkpoint, which syncs the
        directory before. Readers with an old file open continue to read it.
        """
        first, *joined = olds
        if first not in self.segments or self.is_being_replaced or self.damage is not None:
            return False
        start = self.segments.index(first)
        end = start + len(olds)
        if self.segments[start:end] != tuple(olds):
            return False
        invariant(
            olds[-1].settled, "only what a checkpoint covers is compacted", at=first.base_index
        )
        # A reader of the old segment must not open the new file by its name.
        self._handles.pin(first)
        _ = (first.file, first.index)
        for old in olds:
            self._handles.forget(old)
        new = Segment(self._disk, self.directory, aside.header, self._handles)
        new.end = aside.end
        new.max_time = aside.max_time
        new.sealed = new.settled = True
        self._disk.rename(aside.index_path, new.index_path)
        self._disk.rename(aside.path, new.path)
        self.dirty.directory = True
        self.dirty.to_delete += joined
        self._doomed += joined
        self._cache.drop_upto(self._tail, self.segments[end].header.before.index)
        self.segments = (*self.segments[:start], new, *self.segments[end:])
        self._read_hint = None
        return True

    def note_commit(self, index: LogIndex) -> None:
        """Note a commit index. Log starts at or below it take effect."""
        if index > self.commit_index:
            self.commit_index = index
        if self._marks.log_starts:
            self._marks.committed(self.commit_index)

    # For the store: opening after a restart, checkpoints, the end

    def create(self) -> None:
        """Start an empty log with its first segment."""
        self._start_segment(LOG_BEGIN)

    def open_at(self, segments: Sequence[Segment], end: LogPoint, marks: LogMetadata) -> None:
        """Use segments that recovery has checked. The last one continues to grow."""
        self.segments = tuple(segments)
        self.begin = segments[0].header.before if segments else end
        self.end = self.written = end
        self._marks = marks
        self._on_file = self._tail.pinned_above = end.index
        for segment in segments[:-1]:
            segment.settled = True
        if segments:
            self._handles.pin(segments[-1])

    def take_data_files(self) -> tuple[list[File], bool]:
        """Take the files with new bytes, and whether the directory has new names."""
        files = list(self.dirty.files.values())
        directory = self.dirty.directory
        self.dirty.directory = False
        self.dirty.files.clear()
        return files, directory

    def save_end(self) -> None:
        """Let the next recovery begin its scan at the present end of the log."""
        if self.segments and not self.is_being_replaced:
            self.segments[-1].save_end(self.written, self._limits.index_interval_bytes // 16)

    def take_everything(self) -> DirtyFiles:
        """Return all changed files for a checkpoint, after saving the newest index."""
        if self.segments:
            self.segments[-1].save_index()
        taken = self.dirty
        self.dirty = DirtyFiles()
        return taken

    def checkpointed(self, taken: DirtyFiles) -> None:
        """Note that a checkpoint covers these files.

        Handles of sealed segments may be closed from now on, and the files of dropped segments are
        deleted.
        """
        self._doomed = [segment for segment in self._doomed if not segment.removed]
        for segment in taken.sealed:
            if segment.sealed:
                segment.settled = True
                self._handles.unpin(segment)

    def forget(self) -> None:
        """Free the memory and close the files of a removed log.

        This happens now and not when this object is freed, because an open file keeps its disk
        space.
        """
        self._cache.cut(self._tail, LogIndex(0))
        for segment in self.segments:
            self._handles.forget(segment)
            segment.close_for_good()


def _base_index(segment: Segment) -> LogIndex:
    return segment.base_index


def _up_to_a_frame(segment: Segment, position: int, bytes_max: int) -> int:
    """Return the size of a read that ends between two frames, if the index knows such a place near
    the limit. A part of a frame would be read in vain, and cut off by a copy of all others."""
    limit = position + bytes_max
    if large := segment.index.frame_around(limit):
        return (large[0] if large[0] > position else large[1]) - position
    if limit < segment.end and bytes_max >= ALIGNED_READ_BYTES_MIN:
        entry = segment.index.by_position(limit)
        if entry is not None and limit - entry.position <= bytes_max // 4:
            return entry.position - position
    return bytes_max


def _number_among(segments: Sequence[Segment], index: LogIndex) -> int:
    """Return the position of the segment with this index; -1 if all are newer."""
    return bisect_right(segments, index, key=_base_index) - 1


def _base_offset(segment: Segment) -> RecordOffset:
    return segment.header.before.offset


def _ends_segment(segment: Segment, meta: FrameMeta, frame: bytes) -> bool:
    """Whether this is a seal, or a LOG_START frame that makes records in this segment obsolete.

    Only whole segments are dropped, so the segment then ends here.
    """
    if meta.kind is FrameKind.LOG_START:
        return read_log_start(frame) > segment.header.before.offset
    return is_seal(frame)


def _is_match(meta: FrameMeta, time_ms: int, start: RecordOffset) -> bool:
    """Whether a frame has a record with this time or a later one, and reaches beyond `start`."""
    return meta.time is not None and meta.time >= time_ms and meta.after.offset > start
