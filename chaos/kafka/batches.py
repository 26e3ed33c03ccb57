"""Random record batches, as clients write them and as faulty ones do."""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING, Final, NamedTuple

import google_crc32c
from aiokafka.record.default_records import DefaultRecordBatchBuilder

if TYPE_CHECKING:
    import random
    from collections.abc import Callable, Sequence

CODECS: Final = ("none", "gzip", "snappy", "lz4", "zstd")
KEYS: Final = (b"a", b"b", b"c", b"d", b"")

_LENGTH, _MAGIC, _CRC, _ATTRIBUTES, _LAST_DELTA, _MAX_TIME, _COUNT = 8, 16, 17, 21, 23, 35, 57
_RECORDS: Final = 61


class Record(NamedTuple):
    timestamp: int
    key: bytes | None
    value: bytes | None
    headers: Sequence[tuple[str, bytes | None]] = ()


class Writer(NamedTuple):
    """What a batch says of its producer."""

    producer_id: int = -1
    epoch: int = -1
    sequence: int = -1
    is_transactional: bool = False


def drawn(draw: random.Random, around_ms: int, *, keyed: bool = False) -> list[Record]:
    """Some records with times that are not in order."""
    keys = KEYS if keyed else (*KEYS, None)
    values = (None, b"", b"text", b"z" * 300, draw.randbytes(20))
    headers = [("h", b"1"), ("h", None), ("", b""), ("grüß", b"\xff")]
    return [
        Record(
            around_ms - draw.randrange(20),
            draw.choice(keys),
            draw.choice(values),
            draw.sample(headers, draw.choice((0, 0, 1, 4))),
        )
        for _ in range(draw.choice((1, 1, 2, 3, 7)))
    ]


def built(records: Sequence[Record], codec: str = "none", writer: Writer = Writer()) -> bytes:  # noqa: B008
    builder = DefaultRecordBatchBuilder(
        2, CODECS.index(codec), writer.is_transactional, *writer[:3], 1 << 30
    )
    for delta, (timestamp, key, value, headers) in enumerate(records):
        builder.append(delta, timestamp, key, value, list(headers))
    return bytes(builder.build())


def _sealed(batch: bytes) -> bytes:
    """Give a changed batch its length and checksum."""
    length = struct.pack(">i", len(batch) - _LENGTH - 4)
    crc = struct.pack(">I", google_crc32c.value(batch[_ATTRIBUTES:]))
    return batch[:_LENGTH] + length + batch[_LENGTH + 4 : _CRC] + crc + batch[_ATTRIBUTES:]


def _changed(batch: bytes, at: int, code: str, change: Callable[[int], int]) -> bytes:
    (old,) = struct.unpack_from(f">{code}", batch, at)
    new = struct.pack(f">{code}", change(old))
    return _sealed(batch[:at] + new + batch[at + len(new) :])


def _counted(batch: bytes, more: int) -> bytes:
    batch = _changed(batch, _LAST_DELTA, "i", lambda delta: delta + more)
    return _changed(batch, _COUNT, "i", lambda count: count + more)


FLAWS: Final[dict[str, Callable[[bytes], bytes]]] = {
    "a wrong checksum": lambda batch: batch[:-1] + bytes([batch[-1] ^ 1]),
    "no largest time": lambda batch: _changed(batch, _MAX_TIME, "q", lambda _: -1),
    "too small a largest time": lambda batch: _changed(batch, _MAX_TIME, "q", lambda ms: ms - 10),
    "too large a largest time": lambda batch: _changed(batch, _MAX_TIME, "q", lambda ms: ms + 999),
    "one record more in its count": lambda batch: _counted(batch, 1),
    "one record less in its count": lambda batch: _counted(batch, -1),
    "a wrong last offset": lambda batch: _changed(batch, _LAST_DELTA, "i", lambda last: last + 1),
    "a first offset": lambda batch: _changed(batch, 0, "q", lambda _: 7),
    "garbage for records": lambda batch: _sealed(batch[:_RECORDS] + b"\x7f" * 30),
    "its last byte missing": lambda batch: _sealed(batch[:-1]),
    "the bit of a marker": lambda batch: _changed(batch, _ATTRIBUTES, "h", lambda bits: bits | 32),
    "the bit of append times": lambda batch: _changed(batch, _ATTRIBUTES, "h", lambda b: b | 8),
    "an unknown codec": lambda batch: _changed(batch, _ATTRIBUTES, "h", lambda bits: bits | 7),
    "an old format": lambda batch: _changed(batch, _MAGIC, "b", lambda _: 1),
    "a second batch": lambda batch: batch + batch,
    "half of it": lambda batch: batch[: len(batch) // 2],
}
"""What a faulty producer does to a batch. Kafka mends some of it, and refuses the rest."""
