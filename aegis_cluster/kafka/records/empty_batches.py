"""Hides from Kafka clients what compaction has emptied.

Kafka's brokers hardly ever send a batch without records, so its clients are not made for them. Some
fetch again at the offset after their last record, for ever. Others take such an answer for a record
that is too large, or crash. But an answer without batches moves no client forward either, so a
reader of the gateway has to read on until it has a record.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final

from aegis_cluster.errors import CorruptRecord
from aegis_cluster.wire.batch import decode_columns
from aegis_cluster.wire.layout import BATCH_HEADER_BYTES, batch_header
from aegis_cluster.wire.markers import Marker, encode_marker

_COUNT: Final = slice(BATCH_HEADER_BYTES - 4, BATCH_HEADER_BYTES)
_NO_RECORDS: Final = bytes(4)
_NOBODY: Final = Marker(producer_id=-1, producer_epoch=-1, committed=True, coordinator_term=0)


def with_records_from(offset: int, batches: Sequence[memoryview]) -> list[memoryview]:
    """Return the batches of a read at `offset` that have a record there or later."""
    kept = [batch for batch in batches if batch[_COUNT] != _NO_RECORDS]
    return kept[1:] if kept and _ends_before(offset, kept[0]) else kept


def _ends_before(offset: int, batch: memoryview) -> bool:
    """Whether the batch has lost all its records from `offset` on."""
    header = batch_header(batch)
    if header.base_offset + header.count > offset:
        return False
    try:
        return decode_columns(batch).last_offset < offset
    except CorruptRecord:
        return False  # the client reports that


def aborted_among(
    batches: Sequence[memoryview], aborted: Sequence[tuple[int, int, int]]
) -> tuple[tuple[int, int, int], ...]:
    """Return the aborted ranges that still have records in these batches.

    A client hides a producer's records from the start of a range until it meets the marker. KafkaJS
    begins only one range at each record, so it would begin an emptied one after its marker.
    """
    offsets: dict[int, list[int]] = {}
    if aborted:
        for header in map(batch_header, batches):
            if header.is_transactional and not header.is_control:
                offsets.setdefault(header.producer_id, []).append(header.base_offset)
    return tuple(
        (producer, first, last)
        for producer, first, last in aborted
        if any(first <= offset <= last for offset in offsets.get(producer, ()))
    )


def offset_after(batch: memoryview) -> int:
    """Return the offset that follows a batch, whichever records it has lost."""
    header = batch_header(batch)
    return header.base_offset + header.last_offset_delta + 1


def marker_for(emptied: memoryview) -> memoryview:
    """Return a marker of no transaction at the last offset of a batch that has no record there.

    Every client steps over a marker. So it reaches the end of a log that has no record at its end.
    """
    marker = bytearray(encode_marker(_NOBODY, 0))
    struct.pack_into(">q", marker, 0, offset_after(emptied) - 1)
    struct.pack_into(">i", marker, 12, batch_header(emptied).leader_epoch)
    return memoryview(marker).toreadonly()
