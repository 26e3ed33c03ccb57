"""Record batches: what a client packs and unpacks, and what the broker checks and rewrites.

The idea: the batch is Kafka's record batch v2, the same bytes from producer to consumer. The
broker reads its header and checks its CRC; only clients look at records.
The rule it protects: a broker never believes what a client may not claim (`check_client_batch`),
and a client never hands out records of a batch that fails its CRC (`decode_batch`).
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import repeat
from typing import Any, Final

from aegis_cluster import limits
from aegis_cluster.errors import CorruptRecord, InvalidBatch, MessageTooLarge, Misuse
from aegis_cluster.wire.codec import codec as record_codec
from aegis_cluster.wire.compression import (
    CODEC_NONE,
    CODEC_NUMBERS,
    DECOMPRESSED_BYTES_MAX,
    codec_number,
    compress,
    decompress,
)
from aegis_cluster.wire.crc import crc32c
from aegis_cluster.wire.layout import (
    APPEND_TIME_BIT,
    BATCH_HEADER_BYTES,
    BATCH_LENGTH_END,
    BATCH_STRUCT,
    BATCH_UNCOVERED_BYTES,
    CODEC_MASK,
    MAGIC,
    TRANSACTIONAL_BIT,
    BatchHeader,
    Bytes,
    batch_header,
)
from aegis_cluster.wire.records import RESERVED_HEADERS, TIMESTAMP_MAX, Record, RecordColumns, Row

__all__ = [
    "BATCH_HEADER_BYTES",
    "BatchBuilder",
    "BatchHeader",
    "Bytes",
    "Record",
    "Row",
    "batch_header",
    "check_client_batch",
    "check_row",
    "decode_batch",
    "decode_columns",
    "encode_batch",
]

_UNCOVERED: Final = struct.Struct(">qiibI")
_COVERED: Final = struct.Struct(">hiqqqhii")
_PRODUCER: Final = struct.Struct(">qhi")
_CRC: Final = struct.Struct(">I")
_OFFSET_MAX: Final = 2**63 - 1
_NO_LIMIT: Final = 2**62


# --- the broker's side -------------------------------------------------------------------------


def check_client_batch(batch: Bytes, was_stored: bool = False) -> BatchHeader:
    """Check a client's batch and return its header. Raises `InvalidBatch`, `MessageTooLarge`.

    was_stored: it comes from a backup, so it may lack records, and have the time of its append.
    """
    size = len(batch)
    if size > limits.BATCH_BYTES_MAX:
        raise MessageTooLarge(
            f"A batch has {size} bytes; at most {limits.BATCH_BYTES_MAX} are possible.",
            have=size,
            at_most=limits.BATCH_BYTES_MAX,
        )
    if size < BATCH_HEADER_BYTES:
        raise InvalidBatch(
            f"{size} bytes are too short for a batch.", have=size, want=BATCH_HEADER_BYTES
        )
    header = batch_header(batch)
    if header.magic != MAGIC:
        raise InvalidBatch(
            f"A batch is of version {header.magic}; only {MAGIC} is taken.",
            have=header.magic,
            want=MAGIC,
        )
    if header.batch_length + BATCH_LENGTH_END != size:
        raise InvalidBatch(
            f"A batch says that it has {header.size} bytes; it has {size}.",
            have=header.size,
            want=size,
        )
    _check_claims(_as_sent(header) if was_stored else header)
    crc = crc32c(memoryview(batch)[BATCH_UNCOVERED_BYTES:])
    if crc != header.crc:
        raise InvalidBatch(
            "A batch fails its checksum: it was damaged on its way.", have=crc, want=header.crc
        )
    return header


def _as_sent(stored: BatchHeader) -> BatchHeader:
    """Return the header without what leaders and compaction may have changed."""
    if stored.is_transactional or not -1 <= stored.count - 1 <= stored.last_offset_delta >= 0:
        raise InvalidBatch("A restored batch is in a transaction, or has too few offsets.")
    count = max(stored.count, 1)
    attributes = stored.attributes & ~APPEND_TIME_BIT
    return stored._replace(attributes=attributes, count=count, last_offset_delta=count - 1)


def _check_claims(header: BatchHeader) -> None:
    most = limits.KAFKA_BATCH_RECORDS_MAX
    if not 0 < header.count <= most:
        raise InvalidBatch(
            f"A batch has {header.count} records; 1 to {most} are possible.", have=header.count
        )
    if header.last_offset_delta != header.count - 1:
        raise InvalidBatch(
            "A client's batch has gaps between its offsets.",
            have=header.last_offset_delta,
            want=header.count - 1,
        )
    # Only the leader writes append times and control records.
    allowed = CODEC_MASK | TRANSACTIONAL_BIT
    if header.attributes & ~allowed or header.attributes & CODEC_MASK not in CODEC_NUMBERS:
        raise InvalidBatch(
            f"A batch has the attributes {header.attributes:#x}, which a client may not set.",
            have=header.attributes,
        )
    if header.producer_id < 0 and header.is_transactional:
        raise InvalidBatch(
            "The batch belongs to a transaction, but has no producer id.", have=header.producer_id
        )
    if header.producer_id < 0:
        plain = (header.producer_id, header.producer_epoch, header.base_sequence) == (-1, -1, -1)
    else:
        plain = header.producer_epoch >= 0 and header.base_sequence >= 0
    if not plain:
        raise InvalidBatch(
            "A batch's producer id, epoch and sequence do not belong together.",
            have=[header.producer_id, header.producer_epoch, header.base_sequence],
        )


def with_producer(
    batch: Bytes, *, producer_id: int, producer_epoch: int, base_sequence: int
) -> bytes:
    """Return the records under another producer epoch and sequence (KIP-360)."""
    producer = _PRODUCER.pack(producer_id, producer_epoch, base_sequence)
    covered = b"".join((batch[21:43], producer, memoryview(batch)[57:]))
    return b"".join((batch[:17], _CRC.pack(crc32c(covered)), covered))


def with_append_time(batch: Bytes, time_ms: int) -> bytes:
    """Return the batch with a time in its header that readers use for every record (KIP-32)."""
    header = batch_header(batch)
    stamped = header._replace(attributes=header.attributes | APPEND_TIME_BIT, max_timestamp=time_ms)
    return with_header(batch, stamped)


def with_header(batch: Bytes, header: BatchHeader) -> bytes:
    """Return the records under another header, whose checksum is computed here."""
    head = BATCH_STRUCT.pack(*header)
    covered = b"".join((head[BATCH_UNCOVERED_BYTES:], memoryview(batch)[BATCH_HEADER_BYTES:]))
    return b"".join((head[:17], _CRC.pack(crc32c(covered)), covered))


# --- the client's side -------------------------------------------------------------------------


class BatchBuilder:
    """Packs records into one batch, so that a producer can watch its size.

    codec: the extension, or its source; None: the one in use.
    """

    def __init__(self, *, compression: str = "none", codec: Any = None) -> None:
        self._compression = codec_number(compression)
        self.writer: Any = (codec or record_codec).RecordWriter()
        self.compressed: tuple[int, Bytes] | None = None
        """The result of the job from `compression`, which spares `pack` that work."""
        self._finished: memoryview | None = None

    @property
    def compresses(self) -> bool:
        return self._compression != CODEC_NONE

    def compression(self) -> Callable[[], tuple[int, Bytes]]:
        """Take no more records, and return a job that compresses them in any thread."""
        return partial(compressed, self._compression, self._finish()[BATCH_HEADER_BYTES:])

    def _finish(self) -> memoryview:
        if self._finished is None:
            self._finished = memoryview(self.writer.finish())
        return self._finished

    def append_columns(
        self,
        timestamps: int | Sequence[int],
        keys: Iterable[bytes | None],
        values: Sequence[bytes | None],
        headers: Sequence[tuple[str, bytes | None]] = (),
    ) -> None:
        """Add records that share headers.

        timestamps: one for all records, or one for each.
        """
        times = repeat(timestamps) if isinstance(timestamps, int) else timestamps
        self.extend(zip(times, keys, values, repeat(headers), strict=False))

    def append_rows(self, rows: Sequence[Row]) -> None:
        """Add records that `check_row` has accepted."""
        check_row(self.count + len(rows) - 1, 0, ())
        self.writer.fill(list(rows), 0, _NO_LIMIT, _NO_LIMIT, _NO_LIMIT)

    def append_sized(self, rows: Sequence[tuple[int, Any, Any, Any, int]]) -> None:
        """Append rows that have their size as a last field."""
        self.append_rows([row[:4] for row in rows])

    def extend(self, records: Iterable[Row]) -> None:
        """Add many records. If one is refused, those before it stay in the batch."""
        writer = self.writer
        for timestamp_ms, key, value, headers in records:
            check_row(writer.count, timestamp_ms, headers)
            writer.append(writer.count, timestamp_ms, key, value, headers)

    @property
    def count(self) -> int:
        """The number of records."""
        return int(self.writer.count)

    @property
    def size_bytes(self) -> int:
        """Bytes so far, header included, before compression."""
        return int(self.writer.size)

    def build(
        self,
        producer_id: int = -1,
        producer_epoch: int = -1,
        base_sequence: int = -1,
        *,
        attributes: int = 0,
    ) -> bytes:
        """Finish the batch and the builder.

        attributes: bits besides the codec's.
        """
        return bytes(self.pack(producer_id, producer_epoch, base_sequence, attributes=attributes))

    def pack(
        self,
        producer_id: int = -1,
        producer_epoch: int = -1,
        base_sequence: int = -1,
        *,
        attributes: int = 0,
    ) -> memoryview:
        """Build the batch as `build` does, without a copy of the records."""
        writer = self.writer
        count = writer.count
        if not count:
            raise Misuse("Cannot encode a batch without records.")
        packed = self._finish()
        compression, body = self.compressed or compressed(
            self._compression, packed[BATCH_HEADER_BYTES:]
        )
        if compression != CODEC_NONE:
            packed = memoryview(bytearray().join((bytes(BATCH_HEADER_BYTES), body)))
        if len(packed) > limits.BATCH_BYTES_MAX:
            raise MessageTooLarge(
                "a batch is too large", have=len(packed), at_most=limits.BATCH_BYTES_MAX
            )
        fields = (compression | attributes, count - 1, writer.first_timestamp, writer.max_timestamp)
        producer = (producer_id, producer_epoch, base_sequence)
        _COVERED.pack_into(packed, BATCH_UNCOVERED_BYTES, *fields, *producer, count)
        length = len(packed) - BATCH_LENGTH_END
        crc = crc32c(packed[BATCH_UNCOVERED_BYTES:])
        _UNCOVERED.pack_into(packed, 0, 0, length, -1, MAGIC, crc)
        return packed.toreadonly()


def check_row(count: int, timestamp_ms: int, headers: Sequence[tuple[str, bytes | None]]) -> None:
    """Check a record that follows `count` others. Raises `MessageTooLarge` or `Misuse`."""
    if (
        0 <= timestamp_ms <= TIMESTAMP_MAX
        and count < limits.BATCH_RECORDS_MAX
        and len(headers) <= limits.RECORD_HEADERS_MAX
    ):
        return
    if timestamp_ms < 0:
        raise Misuse(
            "A message's time is before 1970; give a later one.", timestamp_ms=timestamp_ms
        )
    if timestamp_ms > TIMESTAMP_MAX:
        raise Misuse(f"A message's time is {timestamp_ms} ms after 1970, which no clock shows.")
    if count >= limits.BATCH_RECORDS_MAX:
        raise Misuse(
            f"Cannot add a message: the batch is full at {limits.BATCH_RECORDS_MAX} messages."
        )
    users = sum(name not in RESERVED_HEADERS for name, _ in headers)  # not the reserved ones
    if users > limits.RECORD_HEADERS_MAX:
        raise MessageTooLarge(
            f"A message has {users} headers; {limits.RECORD_HEADERS_MAX} are possible.",
            have=users,
            at_most=limits.RECORD_HEADERS_MAX,
        )


def encode_batch(
    records: Iterable[Row],
    *,
    producer_id: int = -1,
    producer_epoch: int = -1,
    base_sequence: int = -1,
    compression: str = "none",
    codec: Any = None,
    attributes: int = 0,
) -> bytes:
    """Encode `(timestamp_ms, key, value, headers)` tuples as one batch."""
    builder = BatchBuilder(compression=compression, codec=codec)
    builder.extend(records)
    return builder.build(producer_id, producer_epoch, base_sequence, attributes=attributes)


def compressed(compression: int, body: memoryview) -> tuple[int, Bytes]:
    """Return the codec used and the bytes. Records that do not shrink stay uncompressed."""
    if len(body) > DECOMPRESSED_BYTES_MAX:
        raise MessageTooLarge(
            "a batch's records are too large", have=len(body), at_most=DECOMPRESSED_BYTES_MAX
        )
    if compression != CODEC_NONE:
        smaller = compress(compression, body)
        if len(smaller) < len(body):
            return compression, smaller
    return CODEC_NONE, body


def decode_batch(batch: Bytes, *, codec: Any = None) -> list[Record]:
    """Return all records of a stored batch. Raises `CorruptRecord` if any part of it is damaged."""
    return decode_columns(batch, codec=codec).records()


def decode_columns(batch: Bytes, *, codec: Any = None) -> RecordColumns:
    """Decode a stored batch into columns, for callers that need only some of them."""
    columns = decode_lazily(batch, codec=codec)
    columns.unpack()
    return columns


def decode_lazily(batch: Bytes, *, codec: Any = None) -> RecordColumns:
    """Like `decode_columns`, but the result may refer to the batch, which must not change."""
    header = batch_header(batch)
    check_stored(header, batch)
    body = body_of(header, batch)
    try:
        columns: RecordColumns = (codec or record_codec).read_columns(header, body)
    except ValueError as cause:
        raise undecodable(cause) from cause
    columns.uncompressed_bytes = len(body)
    return columns


def undecodable(cause: ValueError) -> CorruptRecord:
    """Return the error for stored records that the codec has refused."""
    return CorruptRecord("a record does not decode", cause=str(cause))


def check_stored(header: BatchHeader, batch: Bytes) -> None:
    """Raise `CorruptRecord` unless this is one whole batch with the right checksum."""
    if header.magic != MAGIC or header.size != len(batch):
        raise CorruptRecord(
            "not one whole record batch v2", magic=header.magic, have=len(batch), want=header.size
        )
    crc = crc32c(memoryview(batch)[BATCH_UNCOVERED_BYTES:])
    if crc != header.crc:
        raise CorruptRecord(
            "batch checksum", base_offset=header.base_offset, have=crc, want=header.crc
        )
    possible = 0 <= header.count <= limits.KAFKA_BATCH_RECORDS_MAX and header.last_offset_delta >= 0
    if not possible or not 0 <= header.base_offset <= _OFFSET_MAX - header.last_offset_delta:
        raise CorruptRecord(
            "impossible batch header", base_offset=header.base_offset, count=header.count
        )


def body_of(header: BatchHeader, batch: Bytes, most: int | None = None) -> memoryview:
    """Return the records of a batch, uncompressed. Raises the errors of `decompress`."""
    body = memoryview(batch)[BATCH_HEADER_BYTES:]
    return body if header.codec == CODEC_NONE else decompress(header.codec, body, most)
