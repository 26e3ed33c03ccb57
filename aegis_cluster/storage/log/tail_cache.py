"""Keeps the newest frames of all logs of a shard in memory, with a common size limit.

The idea: followers, consumers and the leader nearly always read frames that were just written.
Frames of all logs are in one queue by age; above the limit, the oldest is removed. A frame that is
not yet in its segment stays, because it can only be read from memory.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.values import Value
from aegis_cluster.errors import CorruptRecord
from aegis_cluster.ids import NO_INDEX, LogIndex, RecordOffset
from aegis_cluster.storage.types import LogPoint, ReadResult
from aegis_cluster.wire.frame import DATA, FRAME_HEADER_BYTES, FrameKind, decode_header, frame_index
from aegis_cluster.wire.gap import decode_gap, first_index
from aegis_cluster.wire.layout import CONTROL_BIT, batch_header

if TYPE_CHECKING:
    from aegis_cluster.wire.frame import FrameHeader
    from aegis_cluster.wire.layout import Bytes

FRAME_OVERHEAD_BYTES: Final = 400
"""The memory that Python needs for one cached frame in addition to its bytes."""
_COMPACT_AT: Final = 1_024
_REMOVED_FRAMES_MIN: Final = 4
_GAP: Final = FrameKind.GAP
_new_tuple: Final = tuple.__new__


class FrameMeta(Value):
    """A frame's size, time and kind, and the log's state after it (with `chain`, its hash)."""

    after: LogPoint
    size: int
    time: int | None
    """The largest timestamp of its records; None if it has none of a user."""
    kind: FrameKind
    appended_ms: int
    """The time of the append, by the leader's clock."""
    first: LogIndex
    """The first index covered: below `at` only in a gap, which replaces compacted frames."""

    @property
    def at(self) -> LogIndex:
        """The frame's index."""
        return self.after.index


def read_meta(
    frame: Bytes, offset: RecordOffset, position: int = 0, header: FrameHeader | None = None
) -> FrameMeta:
    """Describe the frame at `position`.

    offset: the next offset before the frame.
    header: the frame's header, if it was already decoded.

    Raises `CorruptRecord` if the batch does not start at `offset`, because offsets have no gaps.
    """
    if header is None:
        header = decode_header(frame, position)
    time = None
    first = header.index
    if header.kind is DATA:
        batch = batch_header(frame, position + FRAME_HEADER_BYTES + header.annotation_size)
        if batch.base_offset != offset or batch.last_offset_delta < 0:
            raise CorruptRecord(
                "batch offset", index=header.index, have=batch.base_offset, want=offset
            )
        offset = RecordOffset(offset + batch.last_offset_delta + 1)
        if batch.count and not batch.attributes & CONTROL_BIT:
            time = batch.max_timestamp
    elif header.kind is _GAP:
        gap = decode_gap(frame, header, position)
        if gap.offset != offset:
            raise CorruptRecord("gap offset", index=header.index, have=gap.offset, want=offset)
        offset = gap.end_offset
        first = gap.first
    after = _new_tuple(LogPoint, (header.index, header.term, header.chain, offset))
    return FrameMeta(after, header.size, time, header.kind, header.time_ms, first)


class Tail:
    """The cached end of one log: consecutive frames up to its last one.

    Removed frames leave b"" in the list until it is compacted, so removing one does not move the
    others.
    """

    __slots__ = ("_first", "_frames", "_has_gaps", "_head", "_metas", "_view", "pinned_above")

    def __init__(self) -> None:
        self._frames: list[bytes] = []
        self._metas: list[FrameMeta] = []
        self._head = 0
        self._first = NO_INDEX
        """The index of the frame in slot 0."""
        self._view = self._frames, self._metas, self._first
        """The frames, their metadata and the first index of one moment, for other threads."""
        self._has_gaps = False
        """Whether some slot may stand for several indexes, so that slots have to be searched."""
        self.pinned_above = NO_INDEX
        """Frames above this index are not in their segment yet."""

    @property
    def first(self) -> LogIndex:
        """The index of the oldest cached frame; `last` + 1 if there is none."""
        return self._metas[self._head].first if self._metas else self._first

    @property
    def last(self) -> LogIndex:
        """The index of the newest cached frame."""
        return self._metas[-1].at if self._metas else LogIndex(self._first - 1)

    @property
    def pinned_bytes(self) -> int:
        return sum(map(len, self._frames[bisect_right(self._metas, self.pinned_above, key=_at) :]))

    def __len__(self) -> int:
        return len(self._frames) - self._head

    def extend(self, frames: Sequence[bytes], metas: Sequence[FrameMeta]) -> None:
        """Add frames that follow the last one."""
        if not self._frames:
            self._first = metas[0].first
            self._view = self._frames, self._metas, self._first
        for meta in metas:
            if meta.kind is _GAP:
                self._has_gaps = True
        self._frames += frames
        self._metas += metas

    def _slot(self, index: LogIndex) -> int:
        """Return where the frame with this index is, if it is cached."""
        return bisect_left(self._metas, index, key=_at) if self._has_gaps else index - self._first

    def cut(self, from_index: LogIndex) -> list[int]:
        """Remove the frames at or above `from_index`. Returns the cost of each."""
        keep = max(self._head, self._slot(from_index)) if self._frames else 0
        freed = [_cost(frame) for frame in self._frames[keep:]]
        del self._frames[keep:]
        del self._metas[keep:]
        if self._head >= len(self._frames):
            self._clear()
        return freed

    def _clear(self) -> None:
        self._frames.clear()
        self._metas.clear()
        self._head = 0
        self._has_gaps = False

    def evict(self) -> int | None:
        """Like `drop_oldest`, but returns None for a frame that has to stay."""
        if not self._metas:
            return 0
        return None if self._metas[self._head].first > self.pinned_above else self.drop_oldest()

    def drop_oldest(self) -> int:
        """Remove the oldest frame. Returns the bytes that this freed."""
        head = self._head
        freed = _cost(self._frames[head])
        self._frames[head] = b""
        self._head = head + 1
        if self._head == len(self._frames):
            self._clear()
        elif self._head >= _REMOVED_FRAMES_MIN and self._head * 2 >= len(self._frames):
            self._compact()
        return freed

    def _compact(self) -> None:
        head = self._head
        self._frames = self._frames[head:]
        self._metas = self._metas[head:]
        self._first = self._metas[0].first
        self._view = self._frames, self._metas, self._first
        self._head = 0
        self._has_gaps = self._has_gaps and any(meta.kind is _GAP for meta in self._metas)

    def meta(self, index: LogIndex) -> FrameMeta | None:
        """Return the description of the frame with this index, or None if it is not cached."""
        metas = self._metas
        slot = self._slot(index)
        if not 0 <= slot < len(metas):
            return None
        meta = metas[slot]
        return meta if meta.first <= index <= meta.at else None

    def by_offset(self, offset: RecordOffset) -> FrameMeta | None:
        """Return the frame with `offset`, or None if it may not be cached.

        The oldest cached frame is never returned, because its first offset is not known here.
        """
        if not self._frames or offset < self._metas[self._head].after.offset:
            return None
        slot = bisect_right(self._metas, offset, lo=self._head, key=_end_offset)
        return self._metas[slot] if slot < len(self._metas) else None

    def read(self, first: LogIndex, last: LogIndex, bytes_max: int) -> ReadResult | None:
        """Return frames from `first` on, or None if it is not cached.

        A worker thread may call this while the loop removes frames, so the result depends on the
        bytes that were found and not on the counters.
        """
        has_gaps, (frames, metas, base) = self._has_gaps, self._view
        start, stop = first - base, last - base
        if has_gaps:
            start, stop = bisect_left(metas, first, key=_at), bisect_left(metas, last, key=_at)
        frames = frames[start : stop + 1] if start >= 0 else []
        taken, size = 0, 0
        for frame in frames:
            size += len(frame)
            if not frame or (taken and size > bytes_max):
                break
            taken += 1
        if taken == 0 or not _holds(frames[0], first):
            return None
        data = frames[0] if taken == 1 else b"".join(frames[:taken])
        reached = frame_index(frames[taken - 1]) if has_gaps else first + taken - 1
        return ReadResult(data, first, LogIndex(reached), has_gaps)


def _holds(frame: bytes, index: LogIndex) -> bool:
    at = frame_index(frame)
    return at == index or (at > index and first_index(frame, decode_header(frame)) <= index)


def _at(meta: FrameMeta) -> LogIndex:
    return meta.at


def _cost(frame: bytes) -> int:
    return len(frame) + FRAME_OVERHEAD_BYTES if frame else 0


def _end_offset(meta: FrameMeta) -> RecordOffset:
    return meta.after.offset


class TailCache:
    """Applies one size limit to all tails of a shard."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self.share = 1.0
        """The part of the limit that it may use at present."""
        self._bytes = 0
        self._by_age: deque[Tail] = deque()
        """One reference per frame, by age. Those of truncated frames are removed later."""
        self._stale_references = 0
        self._young_frames = 0
        """The frames that were added in the current generation."""
        self._previous_frames = 0

    def __len__(self) -> int:
        return max(0, len(self._by_age) - self._stale_references)

    @property
    def size_bytes(self) -> int:
        """The cached bytes, including the overhead."""
        return self._bytes

    def extend(self, tail: Tail, frames: Sequence[bytes], metas: Sequence[FrameMeta]) -> None:
        """Add frames to one tail. `trim` applies the limit once they are written."""
        tail.extend(frames, metas)
        self._young_frames += len(frames)
        for frame in frames:
            self._bytes += len(frame) + FRAME_OVERHEAD_BYTES
            self._by_age.append(tail)

    def cut(self, tail: Tail, from_index: LogIndex) -> None:
        """Remove the frames of one tail at or above `from_index`."""
        freed = tail.cut(from_index)
        self._bytes -= sum(freed)
        self._note_stale(len(freed))

    def drop_upto(self, tail: Tail, index: LogIndex) -> None:
        """Remove frames of one tail up to `index`, which compaction has changed on disk."""
        dropped = 0
        while len(tail) and tail.first <= min(index, tail.pinned_above):
            self._bytes -= tail.drop_oldest()
            dropped += 1
        self._note_stale(dropped)

    def _note_stale(self, count: int) -> None:
        self._stale_references += count
        if self._stale_references > _COMPACT_AT and self._stale_references * 2 > len(self._by_age):
            self._drop_stale_references()

    def _drop_stale_references(self) -> None:
        """Keep one reference per cached frame: the oldest ones of each log."""
        left: dict[int, int] = {}
        kept: deque[Tail] = deque()
        for tail in self._by_age:
            rest = left.get(id(tail), len(tail))
            if rest:
                kept.append(tail)
            left[id(tail)] = max(0, rest - 1)
        self._by_age = kept
        self._stale_references = 0

    def next_generation(self) -> None:
        """Let the frames from before the previous call count as old."""
        self._previous_frames = self._young_frames
        self._young_frames = 0

    def evict_old(self, limit: int) -> bool:
        """Remove up to `limit` old frames, and return whether more can be removed."""
        old = len(self._by_age) - self._young_frames - self._previous_frames
        for _ in range(min(old, limit)):
            tail = self._by_age.popleft()
            freed = tail.evict()
            if freed is None:  # a quiet log's frame waits long for its segment
                self._by_age.append(tail)
                self._young_frames += 1
            else:
                self._bytes -= freed
        return old > limit

    def trim(self) -> None:
        """Remove the oldest frames until the limit holds, except those not yet in segments."""
        pinned: list[Tail] = []
        while self._bytes > self._bytes_max * self.share and self._by_age:
            tail = self._by_age.popleft()
            freed = tail.evict()
            if freed is None:
                pinned.append(tail)
            else:
                self._bytes -= freed
        if pinned:
            self._by_age.extendleft(reversed(pinned))
