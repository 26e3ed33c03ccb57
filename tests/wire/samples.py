"""Sample records, and batches that are modified but have a valid CRC."""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING, Any

from hypothesis import settings

from aegis_cluster.ids import LogId, LogIndex, Term
from aegis_cluster.wire import batch as batches
from aegis_cluster.wire.codec import codec
from aegis_cluster.wire.codec import source as uncompiled
from aegis_cluster.wire.crc import crc32c
from aegis_cluster.wire.frame import CHAIN_START, FrameKind, encode_frame

if TYPE_CHECKING:
    from collections.abc import Sequence

FIXED = settings(derandomize=True, max_examples=100, deadline=None, database=None)
"""Every run uses the same examples, so that a failure is reproducible."""

COMPRESSIONS = ("none", "gzip", "snappy", "lz4", "zstd")
START_MS = 1_700_000_000_000

ROWS: list[batches.Row] = [
    (START_MS, b"key", b"value", []),
    (START_MS + 5, None, b"without a key", [("source", b"web"), ("nothing", None)]),
    (START_MS - 3, b"", b"", [("", b"")]),
    (START_MS + 70_000, b"tombstone", None, []),
    (START_MS + 2**33, "schlüssel".encode(), b"v" * 500, [("umlaut-ä", bytes(range(256)))]),
    *((START_MS + number, b"k%d" % (number % 7), b"text " * 20, []) for number in range(60)),
]


def both_codecs() -> list[Any]:
    """Return the codec in use and its uncompiled source to compare it with."""
    return [codec, uncompiled]


def rows_of(records: Sequence[batches.Record]) -> list[tuple[Any, ...]]:
    """Return the rows from which the records were packed."""
    return [tuple(record)[1:] for record in records]


def stamp(batch: bytes, base_offset: int, leader_epoch: int) -> bytes:
    """Return the batch with the fields that a leader sets; its CRC does not cover them."""
    output = bytearray(batch)
    struct.pack_into(">q", output, 0, base_offset)
    struct.pack_into(">i", output, 12, leader_epoch)
    return bytes(output)


def mended(batch: bytes | bytearray) -> bytes:
    """Return the batch with its length and CRC corrected."""
    output = bytearray(batch)
    struct.pack_into(">i", output, 8, len(output) - 12)
    struct.pack_into(">I", output, 17, crc32c(bytes(output[21:])))
    return bytes(output)


def with_field(batch: bytes, position: int, pattern: str, *values: int) -> bytes:
    """Return the batch with one header field changed and the CRC corrected."""
    output = bytearray(batch)
    struct.pack_into(pattern, output, position, *values)
    struct.pack_into(">I", output, 17, crc32c(bytes(output[21:])))
    return bytes(output)


def with_body(body: bytes, *, count: int = 1, attributes: int = 0) -> bytes:
    """Return a batch with these bytes as `count` records and a valid CRC."""
    batch = bytearray(batches.encode_batch([(START_MS, None, b"", [])]))[:61]
    batch += body
    struct.pack_into(">h", batch, 21, attributes)
    struct.pack_into(">i", batch, 23, max(count - 1, 0))
    struct.pack_into(">i", batch, 57, count)
    return mended(batch)


def log_of(log_id: int, kinds: Sequence[FrameKind]) -> list[bytes]:
    """Return the frames of a small log: one frame of each given kind, with rising terms."""
    frames: list[bytes] = []
    chain = CHAIN_START
    offset = 0
    for position, kind in enumerate(kinds, start=1):
        term = Term(1 + position // 3)
        payload = b"payload %d" % position
        if kind is FrameKind.DATA:
            payload = stamp(batches.encode_batch(ROWS[:2]), offset, term)
            offset += 2
        frame = encode_frame(
            log_id=LogId(log_id),
            index=LogIndex(position),
            term=term,
            kind=kind,
            time_ms=START_MS + position,
            previous_chain=chain,
            payload=payload,
            annotation=b"\x81\xa1a\x01" if position % 2 else b"",
        )
        chain = frame[40:48]
        frames.append(frame)
    return frames
