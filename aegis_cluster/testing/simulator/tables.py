"""Compares the files of a compacted topic's replicas with everything that was ever committed.

The idea: whatever compaction has removed on a replica, a reader of committed records must get the
same last value for each key there as from the frames that were first applied.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING

from aegis_cluster.wire.batch import decode_batch
from aegis_cluster.wire.frame import FrameKind, frame_payload, iter_frames
from aegis_cluster.wire.layout import batch_header
from aegis_cluster.wire.markers import decode_marker

if TYPE_CHECKING:
    from aegis_cluster.wire.layout import BatchHeader


def table_of(
    frames: Iterable[bytes], aborted: Sequence[tuple[int, int, int]], end: int
) -> dict[bytes | None, int]:
    """The offset of the last value of each key below the offset `end`, without deleted keys."""
    table: dict[bytes | None, int] = {}
    for batch, payload in _batches(frames):
        is_aborted = batch.is_transactional and any(
            producer == batch.producer_id and first <= batch.base_offset <= last
            for producer, first, last in aborted
        )
        if batch.base_offset < end and not (batch.is_control or is_aborted):
            for record in decode_batch(payload):
                table[record.key] = record.offset
                if record.value is None:
                    del table[record.key]
    return table


def aborted_in(frames: Iterable[bytes]) -> list[tuple[int, int, int]]:
    """The producer, the first and the last offset of each transaction that a marker aborts."""
    aborted = []
    begun: dict[int, int] = {}
    for batch, payload in _batches(frames):
        if batch.is_control:
            first = begun.pop(batch.producer_id, None)
            if first is not None and not decode_marker(payload).committed:
                aborted.append((batch.producer_id, first, batch.base_offset))
        elif batch.is_transactional:
            begun.setdefault(batch.producer_id, batch.base_offset)
    return aborted


def _batches(frames: Iterable[bytes]) -> Iterator[tuple[BatchHeader, memoryview]]:
    for data in frames:
        for position, header in iter_frames(data):
            if header.kind is FrameKind.DATA:
                payload = frame_payload(data, header, position)
                yield batch_header(payload), payload
