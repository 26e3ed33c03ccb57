"""Batches that are put together by hand, with a right checksum around anything."""

from __future__ import annotations

from aegis_cluster.wire.batch import with_header
from aegis_cluster.wire.compression import CODEC_OF_NAME, compress
from aegis_cluster.wire.layout import BatchHeader


def varint(number: int, width: int = 1) -> bytes:
    """width: the least number of bytes."""
    number, out = (number << 1) ^ (number >> 63), bytearray()
    while number > 127 or len(out) < width - 1:
        out.append(number & 127 | 128)
        number >>= 7
    return bytes([*out, number])


def sized(data: bytes | None) -> bytes:
    return varint(-1) if data is None else varint(len(data)) + data


def record(offset, value=b"v", *, key=None, delay=0, headers=(), attributes=b"\0") -> bytes:
    listed = varint(len(headers)) + b"".join(sized(name) + sized(text) for name, text in headers)
    return sized(attributes + varint(delay) + varint(offset) + sized(key) + sized(value) + listed)


def around(records, count=1, *, first_ms=1_000, max_ms=1_000, codec="none", pack=compress) -> bytes:
    """pack: compresses the records."""
    number = CODEC_OF_NAME[codec]
    body = pack(number, records) if number else records
    header = (0, 49 + len(body), -1, 2, 0, number, count - 1, first_ms, max_ms, -1, -1, -1, count)
    return with_header(bytes(61) + body, BatchHeader(*header))
