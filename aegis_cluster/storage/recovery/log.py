"""Restores one log's segments to the state in checkpoint and journal.

The idea: frames that the checkpoint covers are trusted and found with the sparse index; only later
ones are scanned. There, the journal's frames replace those in the segment, other frames are checked
one by one, and they are kept as long as their chain (running hash of the log) continues.

The rule it protects: if the readable log ends below the durable watermark, that is damage. It is
reported, and nothing is cut or deleted. If the log ends at or above the watermark, the rest is a
torn tail and is cut, whatever follows.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.errors import CorruptLog, CorruptRecord
from aegis_cluster.ids import NO_INDEX, LogIndex
from aegis_cluster.storage.journal.replay import LogReplay, contiguous
from aegis_cluster.storage.log.landmarks import LogMetadata
from aegis_cluster.storage.log.scan import Boundary, FrameScanner, entry_boundary, segment_start
from aegis_cluster.storage.log.segment import (
    COMPACTING_SUFFIX,
    HEADER_BYTES,
    LogDirectory,
    Segment,
    decode_segment_header,
    encode_segment_header,
    parse_segment_name,
    segment_name,
)
from aegis_cluster.storage.log.tail_cache import FrameMeta, read_meta
from aegis_cluster.storage.recovery.joined import replaced_segments
from aegis_cluster.storage.types import LOG_BEGIN, NO_TIME, Damage, LogPoint, SegmentHeader
from aegis_cluster.wire.frame import check_frame, frame_index, framed

if TYPE_CHECKING:
    from aegis_cluster.storage.files.disk import File
    from aegis_cluster.storage.journal.checkpoint import LogState
    from aegis_cluster.storage.log.partition_log import PartitionLog
    from aegis_cluster.storage.log.sparse_index import SparseIndex


_COPY_BYTES: Final = 1 << 20


class Stop(Exception):
    """Raised at the end of the readable log."""

    def __init__(self, file: str, position: int, reason: str) -> None:
        super().__init__(reason)
        self.file = file
        self.position = position
        self.reason = reason


class Patch(NamedTuple):
    """Consecutive frames of the journal, to be written into a segment."""

    segment: Segment
    position: int
    frames: list[memoryview]


class LogRecovery:
    """The recovery of one log. `run` decides and `apply` changes files.

    ceiling: after a failed sync, the last index that can be trusted.
    proves_all: check every frame, including those that the checkpoint covers.
    """

    def __init__(
        self,
        files: LogDirectory,
        state: LogState | None,
        journal: LogReplay,
        ceiling: LogIndex | None = None,
        *,
        proves_all: bool = False,
    ) -> None:
        self.log_id = files.log_id
        self._files = files
        self._state = state
        self._journal = journal
        self._ceiling = ceiling
        self._proves_all = proves_all
        self._trusted = _trusted_index(state, journal, ceiling)
        self.point = LOG_BEGIN
        self.segments: list[Segment] = []
        self.extra: list[str] = []
        """Segment files that do not belong to the log, to be deleted."""
        self.asides: list[str] = []
        """Files of an unfinished compaction, to be deleted."""
        self.marks = LogMetadata()  # the indexes of new terms, log starts and memberships
        self.appended: Sequence[memoryview] = ()
        self.damage: Damage | None = None
        self.rebuilt: list[Segment] = []
        """Sealed segments whose index must be saved again."""
        self._patches: list[Patch] = []
        self._patched_to: tuple[Segment, int] | None = None
        """The end of the last patch."""
        self._unsynced_from: dict[Segment, int] = {}
        """The start of the frames in each segment that no known sync covers."""
        self._bases: list[LogIndex] = []
        self._replaced: set[LogIndex] = set()
        """Segments that compaction has joined to an earlier one."""

    # Deciding

    def run(self) -> None:
        """Check the log. Afterwards the attributes describe its state and the changes to make."""
        try:
            self._find_segments()
            self._walk()
        except Stop as stop:
            self._end(stop)
        except FileNotFoundError as error:
            self._end(Stop(str(error.filename), 0, "the file is missing"))

    def _find_segments(self) -> None:
        disk = self._files.disk
        directory = self._files.directory
        if not disk.exists(directory):
            raise Stop(directory, 0, "the directory of the log is missing")
        names = disk.list_dir(directory)
        self.asides = [name for name in names if name.endswith(COMPACTING_SUFFIX)]
        named = (parse_segment_name(name) for name in names)
        bases = sorted(base for base in named if base is not None)
        if self._journal.reset is not None:
            self._find_reset(bases, self._journal.reset)
        else:
            first = self._state.first_index if self._state else LogIndex(1)
            self._bases = [base for base in bases if base >= first]
            self.extra = [segment_name(base) for base in bases if base < first]
            self.point = self._point_before(first)
        self._replaced = replaced_segments(self._files, self._bases)
        self._bases = [base for base in self._bases if base not in self._replaced]
        self.extra += map(segment_name, sorted(self._replaced))

    def _find_reset(self, bases: Sequence[LogIndex], begin: LogPoint) -> None:
        """Keep segment files only if they already belong to the new log."""
        self.point = begin
        start = LogIndex(begin.index + 1)
        header = self._known_header(start) if start in bases else None
        renewed = header is not None and header.before == begin
        self._bases = [base for base in bases if renewed and base >= start]
        self.extra = [segment_name(base) for base in bases if base not in self._bases]

    def _point_before(self, first: LogIndex) -> LogPoint:
        """Return the state before the first segment, from its header if possible."""
        if first in self._bases and (header := self._header(first)) is not None:
            if first > 1 or header.before == LOG_BEGIN:
                return header.before
            raise Stop(self._path(first), 0, "the first segment starts in the middle of a log")
        if self._state is not None and self._state.durable.index + 1 == first:
            return self._state.durable
        if first == 1:
            return LOG_BEGIN
        raise Stop(self._path(first), 0, "the first segment is missing or its header is bad")

    def _path(self, base: LogIndex) -> str:
        return f"{self._files.directory}/{segment_name(base)}"

    def _header(self, base: LogIndex) -> SegmentHeader | None:
        """Return a segment's header, or None if it is damaged or belongs to another log."""
        try:
            header = decode_segment_header(
                self._files.disk.open(self._path(base)).pread(HEADER_BYTES, 0)
            )
        except CorruptLog:
            return None
        fits = header.log_id == self._files.log_id and header.base_index == base
        return header if fits else None

    def _known_header(self, base: LogIndex) -> SegmentHeader | None:
        """Return a segment's header, or restore one that was torn above the checkpoint.

        It can be restored if the frames after it continue the log.
        """
        header = self._header(base)
        if header is not None or base <= self._trusted or base != self.point.index + 1:
            return header
        file = self._files.disk.open(self._path(base))
        begin = Boundary(HEADER_BYTES, self.point, NO_TIME)
        try:
            first = FrameScanner(self._files.log_id, file, begin, file.size()).next()
        except CorruptRecord:
            return None
        return None if first is None else SegmentHeader(self._files.log_id, self.point)

    def _walk(self) -> None:
        if self._state is not None and self._journal.reset is None:
            self.marks = LogMetadata(self._state.log_starts, self._state.memberships)
            self.marks.cut(LogIndex(self._trusted + 1))
        for number, base in enumerate(self._bases):
            successor = self._bases[number + 1] if number + 1 < len(self._bases) else None
            segment = self._open(base)
            self.segments.append(segment)
            sealed = successor is not None and successor - 1 <= self._trusted
            sealed = sealed and not self._proves_all
            if not (sealed and self._adopt(segment, successor)):
                self._scan(segment, successor)
            self._compare_with_checkpoint()
        raise Stop(self._path(LogIndex(self.point.index + 1)), 0, "the log ends")

    def _open(self, base: LogIndex) -> Segment:
        header = self._known_header(base)
        if header is None or header.before != self.point:
            raise Stop(self._path(base), 0, "the segment's header is bad or does not continue")
        segment = Segment(self._files.disk, self._files.directory, header, self._files.handles)
        self._files.handles.pin(segment)
        return segment

    def _adopt(self, segment: Segment, successor: LogIndex | None) -> bool:
        """Use a sealed segment below the watermark with its index, without reading its frames."""
        index = segment.load_index()
        footer = index.last
        following = self._header(successor) if successor is not None else None
        if footer is None or not footer.is_footer or following is None:
            return False
        end = LogPoint(LogIndex(footer.index - 1), footer.term, footer.chain, footer.offset)
        if end != following.before or footer.position != segment.file.size():
            return False
        segment.hold_index(index)
        segment.end = footer.position
        segment.max_time = footer.time
        segment.sealed = True
        self._note_terms(index)
        self.point = end
        self._files.handles.unpin(segment)
        return True

    def _note_terms(self, index: SparseIndex) -> None:
        for slot in range(len(index)):
            entry = index[slot]
            if not entry.is_footer:
                self.marks.note_term(entry.index, entry.term)

    def _scan(self, segment: Segment, successor: LogIndex | None) -> None:
        """Check frames, starting at the last index entry that can be trusted."""
        size = segment.file.size()
        scanner = self._scanner(segment, self._start(segment, size), size)
        while True:
            index = LogIndex(self.point.index + 1)
            if index == successor and self._continues(index):
                self.rebuilt.append(segment)
                return
            if not self._wanted(index):
                raise Stop(segment.path, segment.end, "the log was cut here")
            if scanner.boundary.position >= size and successor is not None:
                missing = f"indexes {index} to {successor - 1} are missing"
                raise Stop(segment.path, size, missing)
            self._step(segment, scanner, index, size)

    def _wanted(self, index: LogIndex) -> bool:
        cut = self._journal.open_cut  # a truncation after which nothing was appended
        ceiling = self._ceiling
        return (cut is None or index < cut) and (ceiling is None or index <= ceiling)

    def _continues(self, base: LogIndex) -> bool:
        header = self._known_header(base)
        return header is not None and header.before == self.point

    def _scanner(self, segment: Segment, boundary: Boundary, size: int) -> FrameScanner:
        return FrameScanner(self._files.log_id, segment.file, boundary, size)

    def _step(self, segment: Segment, scanner: FrameScanner, index: LogIndex, size: int) -> None:
        """Check one frame, from the journal if it has it, else from the segment.

        The journal's frame is written even if the segment's looks the same. After a failed sync,
        the page cache may have bytes that are not on disk, and only a new write makes the system
        write them.
        """
        boundary = scanner.boundary._replace(before=self.point)
        known = self._journal.frames.get(index)
        if known is None:
            self._take_stored(segment, scanner, boundary)
            return
        if boundary.position + len(known) > size:
            raise Stop(segment.path, boundary.position, "the file ends")
        meta = self._check_known(known, boundary)
        if self._patched_to != (segment, boundary.position):
            self._patches.append(Patch(segment, boundary.position, []))
        self._patches[-1].frames.append(known)
        self._accept(segment, boundary, meta, known)
        self._patched_to = (segment, segment.end)
        scanner.boundary = Boundary(segment.end, self.point, segment.max_time)

    def _take_stored(self, segment: Segment, scanner: FrameScanner, boundary: Boundary) -> None:
        try:
            scanned = scanner.next()
        except CorruptRecord as error:
            raise Stop(segment.path, boundary.position, str(error)) from error
        if scanned is None:
            raise Stop(segment.path, boundary.position, "the file ends")
        if scanned[0].at > self._journal.durable:
            self._unsynced_from.setdefault(segment, boundary.position)
        self._accept(segment, boundary, *scanned)

    def _check_known(self, frame: memoryview, boundary: Boundary) -> FrameMeta:
        """Check that a frame of the journal continues the log."""
        try:
            check_frame(self._files.log_id, frame, previous_chain=self.point.chain)
            return read_meta(frame, self.point.offset)
        except CorruptRecord as error:
            raise Stop("journal", boundary.position, str(error)) from error

    def _accept(
        self, segment: Segment, boundary: Boundary, meta: FrameMeta, frame: memoryview
    ) -> None:
        interval = self._files.limits.index_interval_bytes
        segment.note_frame(boundary.position, self.point, meta, interval)
        segment.end = boundary.position + meta.size
        self._note_frame(meta, frame)

    def _note_frame(self, meta: FrameMeta, frame: memoryview) -> None:
        self.point = meta.after
        self.marks.note_term(meta.first, meta.after.term)
        if meta.at > self._trusted:  # earlier ones are in the checkpoint
            self.marks.note(meta, frame)
        if self._is_checkpoint_end(meta.after.index):
            self._compare_with_checkpoint()

    def _is_checkpoint_end(self, index: LogIndex) -> bool:
        state = self._state
        return (
            state is not None
            and self._journal.reset is None
            and index == self._trusted == state.durable.index
        )

    def _compare_with_checkpoint(self) -> None:
        """Compare the log with the checkpoint, which detects intact but older files."""
        if self._is_checkpoint_end(self.point.index) and self._state is not None:
            want = self._state.durable
            if self.point.chain != want.chain or self.point.offset != want.offset:
                wrong = self.point
                self.point = wrong._replace(index=LogIndex(wrong.index - 1))
                where = self.segments[-1] if self.segments else None
                raise Stop(
                    where.path if where else "", where.end if where else 0, "not what was synced"
                )

    def _start(self, segment: Segment, size: int) -> Boundary:
        """Return the start of a segment's scan. The index keeps the earlier entries."""
        index = segment.load_index()
        segment.hold_index(index)
        known = 0 if self._proves_all else index.count_by_index(LogIndex(self._trusted + 1))
        for count in range(known, 0, -1):
            entry = index[count - 1]
            if not entry.is_footer and self._verified(segment, entry_boundary(entry), size):
                index.keep(count - 1)
                return self._enter(segment, entry_boundary(entry))
        index.keep(0)
        return self._enter(segment, segment_start(segment))

    def _verified(self, segment: Segment, boundary: Boundary, size: int) -> bool:
        """Whether the entry, and so everything before it, matches the file's content."""
        if boundary.position > size:
            return False  # the end of the file was lost
        state = self._state
        before = boundary.before
        if state is not None and self._is_checkpoint_end(before.index):
            return before.chain == state.durable.chain and before.offset == state.durable.offset
        try:
            return self._scanner(segment, boundary, size).next() is not None
        except CorruptRecord:
            return False

    def _enter(self, segment: Segment, boundary: Boundary) -> Boundary:
        """Start at an entry. The term before it is that of the previous entry."""
        self._note_terms(segment.index)
        last = segment.index.last
        term = last.term if last else segment.header.before.term
        before = boundary.before._replace(term=term)
        self.point = before
        segment.grow_from(
            boundary.position, boundary.max_time, self._files.limits.index_interval_bytes
        )
        if self._is_checkpoint_end(before.index):
            self._compare_with_checkpoint()
        return boundary._replace(before=before)

    def _end(self, stop: Stop) -> None:
        """Decide whether the end of the readable log is damage or a torn tail."""
        run = contiguous(self._journal.frames, self.point.index + 1)
        self.appended = self._follow(run)
        if self.end_index < self._journal.durable:
            self.appended = ()
            index = LogIndex(self.point.index + 1)
            self.damage = Damage(self._files.log_id, index, stop.file, stop.position, stop.reason)
        else:
            kept = {segment.base_index for segment in self.segments}
            self.extra += [segment_name(base) for base in self._bases if base not in kept]

    def _follow(self, run: Sequence[memoryview]) -> Sequence[memoryview]:
        """Return the journal's frames that continue the log."""
        point = self.point
        for count, frame in enumerate(run):
            try:
                if not self._wanted(LogIndex(point.index + 1)):
                    return run[:count]
                check_frame(self._files.log_id, frame, previous_chain=point.chain)
                point = read_meta(frame, point.offset).after
            except CorruptRecord:
                return run[:count]
        return run

    @property
    def begin(self) -> LogPoint:
        """The state before the oldest frame."""
        return self.segments[0].header.before if self.segments else self.point

    @property
    def end_index(self) -> LogIndex:
        """The last index, including the journal's frames."""
        return LogIndex(frame_index(self.appended[-1])) if self.appended else self.point.index

    # Changing files

    def apply(self, log: PartitionLog) -> list[File]:
        """Make the changes, and return the index files to sync. A damaged log is not changed."""
        if self.damage is not None:
            log.open_at(self.segments, self.point, self.marks)
            log.damage = self.damage
            log.durable_index = self.point.index
            return []
        self._remove_extra(log)
        self._write_unsure(log)
        self._write_patches(log)
        saved = self._reseal()
        self._cut_last(log)
        if not self.segments:
            self._start_empty(log)
        else:
            log.open_at(self.segments, self.point, self.marks)
        self._append(log)
        for segment in self.rebuilt:
            self._files.handles.unpin(segment)
        return saved

    def _remove_extra(self, log: PartitionLog) -> None:
        disk = self._files.disk
        directory = self._files.directory
        if self._replaced:
            disk.sync_dir(directory)  # the name of the joined file may not be durable yet
        for name in self.asides:
            disk.remove(f"{directory}/{name}")
        for name in self.extra:
            disk.remove(f"{directory}/{name}")
            index = f"{directory}/{name.removesuffix('.log')}.index"
            if disk.exists(index):
                disk.remove(index)
            log.dirty.directory = True

    def _write_unsure(self, log: PartitionLog) -> None:
        """Write frames again that may be only in the page cache, so that the next sync includes
        them.

        After a failed sync, the system treats such pages as written. If a marker file records the
        failure, these frames were not accepted in the first place. This is for a marker file that
        could not be written.
        """
        for segment in self.segments:
            if segment.base_index > self._trusted:
                segment.file.pwrite(encode_segment_header(segment.header), 0)
                log.dirty.add(segment.file)
        for segment, start in self._unsynced_from.items():
            for position in range(start, segment.end, _COPY_BYTES):
                size = min(_COPY_BYTES, segment.end - position)
                segment.file.pwrite(segment.file.pread(size, position), position)

    def _write_patches(self, log: PartitionLog) -> None:
        for segment, position, frames in self._patches:
            segment.file.pwritev(frames, position)
            log.dirty.add(segment.file)

    def _reseal(self) -> list[File]:
        """Write the footers of sealed segments that had to be scanned."""
        saved: list[File] = []
        for segment in self.rebuilt:
            successor = self._after(segment)
            if successor is not None and (file := segment.seal(successor.header.before)):
                saved.append(file)
        return saved

    def _after(self, segment: Segment) -> Segment | None:
        following = self.segments.index(segment) + 1
        return self.segments[following] if following < len(self.segments) else None

    def _cut_last(self, log: PartitionLog) -> None:
        for segment in dict.fromkeys((*self.rebuilt, *self.segments[-1:])):
            if segment.file.size() > segment.end:
                segment.file.truncate(segment.end)
            log.dirty.add(segment.file)

    def _start_empty(self, log: PartitionLog) -> None:
        log.open_at((), self.point, LogMetadata())
        log.write(log.stage_reset(self.point))

    def _append(self, log: PartitionLog) -> None:
        if self.appended:
            log.write(log.stage_frames(map(framed, self.appended)))


def _trusted_index(
    state: LogState | None, journal: LogReplay, ceiling: LogIndex | None
) -> LogIndex:
    """Return the last index that was durable at the checkpoint and can still be trusted.

    If the checkpoint's own sync failed, it may still be readable and state too high an index.
    """
    if journal.reset is not None:
        return journal.reset.index
    if state is None:
        return NO_INDEX
    cut = journal.lowest_cut
    bounds = [state.durable.index]
    if cut is not None:
        bounds.append(LogIndex(cut - 1))
    if ceiling is not None:
        bounds.append(ceiling)
    return min(bounds)


def salvage_frames(files: LogDirectory, journal: LogReplay) -> None:
    """Save the journal's frames of a damaged log, because the journal will be overwritten."""
    if not journal.frames or not files.disk.exists(files.directory):
        return
    first = min(journal.frames)
    path = f"{files.directory}/salvage-{first:020}.frames"
    file = files.disk.open(path, create=True)
    file.truncate(0)
    file.pwritev([bytes(journal.frames[index]) for index in sorted(journal.frames)], 0)
    file.fdatasync()
    files.disk.sync_dir(files.directory)
