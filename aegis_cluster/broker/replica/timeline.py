"""A summary of a log's history, for validating readers' checkpoints.

This timeline remains when compaction and retention have removed the frames.

The idea: every other history of a log begins with a new term, since no leader outlives its process.
So the times of each term distinguish histories without their frames. A LOG_START frame notes where
the removed records end, so that a reader who lacks only transaction markers has missed nothing.

The rule it protects: a timeline has only entries that are certain. A replica may know fewer entries
than another, after an upgrade.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec

from aegis_cluster import limits
from aegis_cluster.broker.replica.producers import aborted_between
from aegis_cluster.ids import RecordOffset
from aegis_cluster.storage.files.checked_file import unpack_body
from aegis_cluster.wire.fingerprint import TermSpan
from aegis_cluster.wire.frame import FrameKind, decode_header, frame_annotation, frame_payload
from aegis_cluster.wire.layout import CONTROL_BIT, batch_header

if TYPE_CHECKING:
    from collections.abc import Sequence

    from aegis_cluster.broker.replica.producers import Aborted, ProducerTable
    from aegis_cluster.broker.replica.state import PartitionState
    from aegis_cluster.storage.log.partition_log import PartitionLog
    from aegis_cluster.wire.frame import FrameHeader
    from aegis_cluster.wire.layout import BatchHeader

LOOK_BACK_BYTES: Final = 8 * limits.MIB
LOOK_BACK_FRAMES: Final = 1_000
"""A longer run without records counts as records, because the shard waits while it is read."""


class Timeline:
    """The newest terms of one log that have batches, and the end of its removed records."""

    def __init__(self) -> None:
        self._spans: list[TermSpan] = []
        self._term = -1
        self._last_ms = 0
        self._empty = (0, 0)
        """Offsets without records, which end at a start of the log."""
        self.tail = (0, 0)
        """Offsets without records, which ended at the high watermark when it was last looked at."""

    def apply_batch(self, header: FrameHeader, offset: int) -> None:
        if header.term != self._term:
            span = TermSpan(offset, header.time_ms, header.time_ms, header.term)
            self._spans = [*self.spans, span][-limits.TIMELINE_TERMS_MAX :]
            self._term = header.term
        self._last_ms = header.time_ms

    def apply_start(self, header: FrameHeader, frame: bytes, start: int) -> None:
        if header.annotation_size:
            self._empty = (int(unpack_body(bytes(frame_annotation(frame, header)))), start)

    @property
    def spans(self) -> list[TermSpan]:
        if self._spans and self._spans[-1].last_ms != self._last_ms:
            self._spans[-1] = self._spans[-1]._replace(last_ms=self._last_ms)
        return self._spans

    def removed_end(self, start: int) -> int:
        """The offset after the last record below the log's start."""
        return self._empty[0] if self._empty[0] <= start <= self._empty[1] else start

    def find_removed_end(self, log: PartitionLog, state: PartitionState, start: int) -> int:
        """Compute the removed end for a new log start. Raises `Corruption`."""
        end = start
        size = 0
        for _ in range(LOOK_BACK_FRAMES):
            if (stored := state.remote.ending_at(end)) is not None:
                return stored.records_end
            if end <= log.log_start_offset:
                return min(end, self.removed_end(log.log_start_offset))
            found = batch_before(log, end)
            if found is None or size > LOOK_BACK_BYTES or _had_records(*found, state.producers):
                break
            end = found[1].base_offset
            size = size + found[0].size
        return end

    def to_values(self) -> list[Any]:
        return [[list(span) for span in self.spans], *self._empty]

    def load(self, values: list[Any] | None) -> None:
        """Start from a snapshot. Those of releases up to 0.3 have no values."""
        self.tail = (0, 0)
        spans, first, end = values or [[], 0, 0]
        self._spans = [TermSpan(*span) for span in spans]
        self._empty = (first, end)
        self._term = self._spans[-1].term if spans else -1
        self._last_ms = self._spans[-1].last_ms if spans else 0


def checked_values(values: Any) -> list[Any]:
    """The result of `Timeline.to_values`, as it was received. Raises `ValueError`."""
    msgspec.convert(values, tuple[list[TermSpan], int, int])
    return list(values)


def batch_before(log: PartitionLog, offset: int) -> tuple[FrameHeader, BatchHeader] | None:
    """The batch with the offset before this one; None if it is gone. Raises `Corruption`."""
    if not log.begin.offset < offset <= log.end_offset:
        return None
    index = log.index_of_offset(RecordOffset(offset - 1))
    return first_batch(log.read(index, index, 1).data)


def first_batch(frames: bytes) -> tuple[FrameHeader, BatchHeader] | None:
    """The batch in the first of these frames, if that has one."""
    header = decode_header(frames)
    if header.kind is not FrameKind.DATA:
        return None
    return header, batch_header(frame_payload(frames, header))


def is_aborted(batch: BatchHeader, known: Sequence[Aborted]) -> bool:
    ranges = aborted_between(known, batch.base_offset, batch.base_offset + 1)
    return batch.is_transactional and any(aborted[0] == batch.producer_id for aborted in ranges)


def _had_records(header: FrameHeader, batch: BatchHeader, producers: ProducerTable) -> bool:
    if batch.attributes & CONTROL_BIT or is_aborted(batch, producers.aborted_ranges):
        return False
    return batch.count > 0 or header.is_rewritten
