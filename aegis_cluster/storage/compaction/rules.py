"""The rules that decide which records a compaction keeps."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from aegis_cluster.errors import CorruptRecord
from aegis_cluster.storage.files.runs import find, key_of_name
from aegis_cluster.wire.event_frames import decode_annotation

if TYPE_CHECKING:
    from aegis_cluster.ids import RecordOffset
    from aegis_cluster.storage.compaction.job import HiddenEventFilter
    from aegis_cluster.storage.files.runs import SortedRun
    from aegis_cluster.wire.frame import FrameHeader
    from aegis_cluster.wire.layout import BatchHeader, Bytes
    from aegis_cluster.wire.moved_keys import MovedTombstones
    from aegis_cluster.wire.records import Record


class AbortedTransactions:
    """The aborted transactions of a log.

    aborted: the producer, the first offset and the marker's offset of each, in order.
    """

    def __init__(self, aborted: Iterable[tuple[int, int, int]]) -> None:
        self._ranges: dict[int, list[tuple[int, int]]] = {}
        for producer, first, marker in aborted:
            self._ranges.setdefault(producer, []).append((marker, first))

    def is_aborted(self, batch: BatchHeader) -> bool:
        """Whether the batch belongs to an aborted transaction, or is its marker."""
        if not batch.is_transactional:
            return False
        ranges = self._ranges.get(batch.producer_id, [])
        number = bisect_left(ranges, (batch.base_offset, 0))
        return number < len(ranges) and ranges[number][1] <= batch.base_offset


@dataclass(slots=True, kw_only=True)
class CompactionRule:
    """Decides which records one compaction keeps. Those of aborted transactions always go.

    end: records from this offset on are not changed.
    last_tombstone, removed_events: see `CompactionResult`.
    leaves_some: a batch stays as it is, because it cannot be decoded or rewritten.
    """

    decided: AbortedTransactions
    end: RecordOffset
    last_tombstone: int | None = None
    removed_events: dict[str, tuple[int, int]] = field(default_factory=dict)
    leaves_some: bool = False

    def kept(
        self, header: FrameHeader, batch: BatchHeader, records: list[Record], annotation: Bytes
    ) -> list[Record]:
        """Return the records of a batch to keep, in order."""
        raise NotImplementedError

    def keeps_note(self, batch: BatchHeader, annotation: Bytes) -> bool:
        """Whether a batch without records stays for its annotation."""
        return False

    def moved_tombstones(self) -> MovedTombstones | None:
        return None


@dataclass(slots=True, kw_only=True)
class ScavengeRule(CompactionRule):
    """Removes events from an event store's log that its streams no longer show.

    The idea: each frame has an annotation, which is metadata beside its batch. That has the stream
    and version of each record, and it stays as long as the frame does. A frame only goes once a
    snapshot has the tables that are built from it. So these, including event ids, are the same
    after a restart, and versions and offsets never change.

    The rules it protects: an event is removed only if a committed decision hides it or its
    transaction was aborted. Metadata of streams and snapshots of aggregates (`$$` streams) stay
    unless they are hidden themselves, and so does any frame whose annotation does not cover all of
    its records.
    """

    hidden: HiddenEventFilter
    runs: Sequence[SortedRun] = ()
    """The opened SSTables of `hidden`, with the limits of further streams."""

    def kept(
        self, header: FrameHeader, batch: BatchHeader, records: list[Record], annotation: Bytes
    ) -> list[Record]:
        hidden = self._hidden_offsets(header, batch, annotation)
        return [record for record in records if record.offset not in hidden] if hidden else records

    def _hidden_offsets(
        self, header: FrameHeader, batch: BatchHeader, annotation: Bytes
    ) -> set[int]:
        try:
            stream_ranges = decode_annotation(annotation)
        except CorruptRecord:
            return set()
        if sum(events.count for events in stream_ranges) != batch.last_offset_delta + 1:
            return set()
        offsets: set[int] = set()
        offset = batch.base_offset
        for events in stream_ranges:
            count = events.count
            below, before_ms = self._limits(events.stream)
            if header.time_ms < before_ms:
                offsets.update(range(offset, offset + count))
            else:
                gone = min(count, max(0, below - events.first))
                offsets.update(range(offset, offset + gone))
            offset += count
        if len(offsets) == batch.last_offset_delta + 1:
            self.removed_events.update(
                (events.stream, (events.first, header.index))
                for events in stream_ranges
                if events.count
            )
        return offsets

    def _limits(self, stream: str) -> tuple[int, int]:
        """Return the first version and the first append time that a stream shows."""
        hidden = self.hidden
        may_be_stored = self.runs and stream not in hidden.below
        row = find(self.runs, key_of_name(stream)) if may_be_stored else None
        if row is None:
            return hidden.below.get(stream, 0), hidden.before_ms.get(stream, 0)
        below, max_age_ms = row
        return below, 0 if max_age_ms is None else hidden.times_ms[max_age_ms]
