"""Applies the committed frames of one replica to its state.

The idea: appended frames wait in memory until they are committed; after a restart they are read
from the log. A state from another replica may be ahead of the log. Frames that it includes then
only move the high watermark.

The rule it protects: frames are applied in order, and each changes the state once.

The timeline has the
offsets and times of recent terms. A gap replaces compacted frames, an annotation is a frame's
metadata, and a `POSITION` frame has only such metadata.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.replica.timeline import Timeline
from aegis_cluster.errors import Corruption, CorruptLog, invariant
from aegis_cluster.ids import LogIndex, RecordOffset
from aegis_cluster.limits import MIB
from aegis_cluster.storage.files.checked_file import unpack_body
from aegis_cluster.wire.batch import batch_header
from aegis_cluster.wire.frame import (
    DATA,
    Framed,
    FrameKind,
    decode_header,
    frame_annotation,
    frame_payload,
    iter_frames,
)
from aegis_cluster.wire.gap import decode_gap, first_index

if TYPE_CHECKING:
    from aegis_cluster.broker.replica.log_time import LogClock
    from aegis_cluster.broker.replica.snapshots import SnapshotBody
    from aegis_cluster.broker.replica.state import PartitionState
    from aegis_cluster.storage.log.partition_log import PartitionLog

READ_BYTES: Final = 1 * MIB


class Applier:
    """How far a replica's state and clock have followed its log.

    has_checkpoints: whether readers may keep checkpoints of the log, which need its timeline.
    """

    def __init__(
        self, log: PartitionLog, state: PartitionState, time: LogClock, *, has_checkpoints: bool
    ) -> None:
        self._has_checkpoints = has_checkpoints
        self._log = log
        self._state = state
        self._time = time
        self._unapplied: deque[Framed] = deque()
        self._marks_read = LogIndex(0)
        """The clock settings up to this index were read from the log."""
        self.timeline = Timeline()
        self.applied = LogIndex(0)
        self.high_watermark = RecordOffset(0)
        self.loaded_index = LogIndex(0)
        """The last index that the state included when it was loaded; it may be above `applied`."""
        self.time_ms = 0
        """The append time of the newest frame that the state includes."""

    @property
    def state_index(self) -> LogIndex:
        """The last index that the state includes."""
        return max(self.applied, self.loaded_index)

    def state_loaded(self, body: SnapshotBody) -> None:
        """Note that the state is that of a snapshot now."""
        self.loaded_index = body.state_index
        self.time_ms = body.time_ms
        self._time.begin(body.time_ms, body.marks or ())
        self._marks_read = LogIndex(0)
        self.timeline.load(body.timeline)

    def begin_after(self, index: LogIndex, offset: RecordOffset) -> None:
        """Continue behind a snapshot.

        offset: the next one after its frame `index`.
        """
        self.applied = index
        self.high_watermark = offset
        self._unapplied.clear()

    def appended(self, frames: list[Framed], *, are_own: bool) -> None:
        self._unapplied.extend(frames)
        if not are_own:
            self._read_marks(frames)
            self._time.received(frames[-1].header.time_ms)

    def truncated(self, from_index: LogIndex) -> None:
        while self._unapplied and self._unapplied[-1].header.index >= from_index:
            self._unapplied.pop()
        self._time.cut(LogIndex(max(from_index, self.loaded_index + 1)))
        self._marks_read = min(self._marks_read, LogIndex(from_index - 1))

    def read_clock(self) -> None:
        """Follow the log's clock through the frames that are only on disk. Raises `Corruption`.

        A new leader must neither date frames before the last one, nor count from a clock setting
        that a later one has replaced.
        """
        last = self._log.last_index
        if len(self._unapplied) == last - self.applied:
            return
        try:
            while (first := max(self.applied, self._marks_read) + 1) <= last:
                self._read(LogIndex(first), last)
        except Corruption:
            self._time.forget_clocks()
            self._time.recovered(decode_header(self._log.read(last, last, 1).data).time_ms)
            raise

    def _read_marks(self, frames: list[Framed]) -> None:
        """Read the clock settings that other leaders have written to this log."""
        for framed in frames:
            header = framed.header
            if header.kind is not DATA and header.kind is FrameKind.NOOP:
                payload = bytes(frame_payload(framed.data, header))
                self._time.read(header.index, header.time_ms, payload)

    def take_next(self, commit_index: LogIndex) -> Framed | None:
        """Return the next frame to apply, or None if it is a gap that is only committed in part.
        Raises `Corruption`."""
        unapplied = self._unapplied
        if unapplied and unapplied[0].header.index == self.applied + 1 <= commit_index:
            return unapplied.popleft()
        while unapplied and unapplied[0].header.index <= self.applied:
            unapplied.popleft()
        in_memory = LogIndex(commit_index + 1)
        if unapplied:
            in_memory = first_index(unapplied[0].data, unapplied[0].header)
        if in_memory > self.applied + 1:
            stored = self._read(LogIndex(self.applied + 1), LogIndex(in_memory - 1))
            unapplied.extendleft(reversed(stored))
        header = unapplied[0].header
        if header.index > commit_index:
            return None
        is_next = header.index == self.applied + 1 or header.kind is FrameKind.GAP
        invariant(is_next, "apply left a frame out", at=header.index, have=self.applied)
        return unapplied.popleft()

    def _read(self, first: LogIndex, last: LogIndex) -> list[Framed]:
        """Return the first frames of a range, and let the clock follow them."""
        data = self._log.read(first, last, READ_BYTES).data
        frames = [Framed(header, data[at : at + header.size]) for at, header in iter_frames(data)]
        self._read_marks([framed for framed in frames if framed.header.index > self._marks_read])
        newest = frames[-1].header
        self._marks_read = max(self._marks_read, newest.index)
        self._time.recovered(newest.time_ms)
        return frames

    def apply(self, framed: Framed) -> None:
        """Apply the frame that `take_next` has returned. After any error, the state is unusable."""
        header = framed.header
        frame = framed.data
        state = self._state
        is_new = header.index > self.loaded_index
        if header.time_ms > self.time_ms:
            self.time_ms = header.time_ms
        if header.kind is DATA:
            payload = frame_payload(frame, header)
            batch = batch_header(payload)
            if is_new:
                annotation = frame_annotation(frame, header) if header.annotation_size else None
                state.apply(header, batch, payload, annotation)
                if self._has_checkpoints:
                    self.timeline.apply_batch(header, batch.base_offset)
            self.high_watermark = RecordOffset(batch.base_offset + batch.last_offset_delta + 1)
        elif header.kind is FrameKind.GAP:
            if is_new:
                raise CorruptLog("compaction has removed it, and the snapshot is missing")
            self.high_watermark = decode_gap(frame, header).end_offset
        elif header.kind is FrameKind.POSITION and is_new:
            state.apply_annotation(header, None, frame_payload(frame, header))
        elif header.kind is FrameKind.LOG_START and is_new:
            start = RecordOffset(unpack_body(bytes(frame_payload(frame, header))))
            state.apply_log_start(start)
            self.timeline.apply_start(header, frame, start)
        self.applied = header.index
