"""Packs batches again: stored ones without some records, and unusual ones of Kafka clients.

The idea: a batch keeps its header (offsets, producer, sequences, attributes) whatever records it
loses. Readers skip the gaps by offset, and the state of producers can still be built from the log.
A batch without records is valid; Kafka's brokers write such batches too.

The rule it protects: a remaining record looks the same to every reader. If that is not possible,
the batch stays as it is.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import CorruptRecord, invariant
from aegis_cluster.wire.batch import compressed, decode_batch, encode_batch, with_header
from aegis_cluster.wire.codec import codec as record_codec
from aegis_cluster.wire.crc import crc32c
from aegis_cluster.wire.layout import (
    BATCH_HEADER_BYTES,
    BATCH_LENGTH_END,
    CODEC_MASK,
    MAGIC,
    batch_header,
)
from aegis_cluster.wire.records import NO_TIMESTAMP, Record

if TYPE_CHECKING:
    from aegis_cluster.wire.layout import BatchHeader
    from aegis_cluster.wire.records import Headers, RecordColumns

_UNCOVERED: Final = struct.Struct(">qiibI")
_COVERED: Final = struct.Struct(">hiqqqhii")


def with_records(batch: bytes, kept: Sequence[Record]) -> bytes | None:
    """Return the batch with only these records, or None if they cannot be written unchanged.

    The batch's largest timestamp becomes that of the remaining records (-1 if there are none), for
    look-ups by time.
    """
    header = batch_header(batch)
    codec = 0
    body = b""
    times = (NO_TIMESTAMP, NO_TIMESTAMP)
    if kept:
        writer = record_codec.RecordWriter()
        for record in kept:
            if record.timestamp_ms < 0:
                return None  # we never write a record without a timestamp
            writer.append(record.offset - header.base_offset, *record[1:])
        times = (writer.first_timestamp, writer.max_timestamp)
        with memoryview(writer.finish()) as view:
            codec, packed = compressed(header.codec, view[BATCH_HEADER_BYTES:])
            body = bytes(packed)
    attributes = (header.attributes & ~CODEC_MASK) | codec
    producer = (header.producer_id, header.producer_epoch, header.base_sequence)
    covered = (
        _COVERED.pack(attributes, header.last_offset_delta, *times, *producer, len(kept)) + body
    )
    length = BATCH_HEADER_BYTES - BATCH_LENGTH_END + len(body)
    head = _UNCOVERED.pack(header.base_offset, length, header.leader_epoch, MAGIC, crc32c(covered))
    rewritten = head + covered
    return rewritten if _holds(rewritten, kept) else None


def packed_again(header: BatchHeader, records: RecordColumns, headers: Sequence[Headers]) -> bytes:
    """Return a client's batch with the offsets 0, 1, 2, … and with these headers of its records.

    Raises `MessageTooLarge`.
    """
    writer = record_codec.RecordWriter()
    rows = zip(records.timestamps, records.keys, records.values, headers, strict=True)
    for offset, row in enumerate(rows):
        writer.append(offset, *row)
    codec, body = compressed(header.codec, memoryview(writer.finish())[BATCH_HEADER_BYTES:])
    packed = header._replace(
        batch_length=BATCH_HEADER_BYTES - BATCH_LENGTH_END + len(body),
        attributes=(header.attributes & ~CODEC_MASK) | codec,
        first_timestamp=records.timestamps[0],
    )
    return with_header(bytes(BATCH_HEADER_BYTES) + body, packed)


def _holds(batch: bytes, kept: Sequence[Record]) -> bool:
    """Check the new batch by decoding it, because it replaces stored records."""
    try:
        decoded = decode_batch(batch)
    except CorruptRecord:
        return False
    return decoded == list(kept)


def without_records(offsets: int) -> bytes:
    """Return a batch that takes so many offsets, and that readers step over."""
    batch = encode_batch([(0, None, b"", [])])
    wide = with_header(batch, batch_header(batch)._replace(last_offset_delta=offsets - 1))
    emptied = with_records(wide, ())
    assert emptied is not None
    return emptied


def check_kept(before: bytes, after: bytes) -> None:
    """Check that the batch kept its offsets, epoch, attributes and producer."""
    old = batch_header(before)
    new = batch_header(after)
    same = (
        old.base_offset == new.base_offset
        and old.last_offset_delta == new.last_offset_delta
        and old.leader_epoch == new.leader_epoch
        and old.attributes & ~CODEC_MASK == new.attributes & ~CODEC_MASK
        and old.producer_id == new.producer_id
        and old.producer_epoch == new.producer_epoch
        and old.base_sequence == new.base_sequence
    )
    invariant(same, "a compacted batch keeps its place and its producer", offset=old.base_offset)
