"""Takes stored batches apart into arrays, without a Python object for each record.

The idea: only the lengths of records have to be followed one after the other. From their starts,
NumPy reads each further number of all records at once.

The rule it protects: whatever is unusual is left to the codec that all readers use.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

import numpy as np
import pyarrow as pa

from aegis_cluster.wire.batch import check_stored, decode_columns, uncompressed
from aegis_cluster.wire.layout import APPEND_TIME_BIT, BATCH_HEADER_BYTES, batch_header
from aegis_cluster.wire.records import PADDING_BYTES

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from aegis_cluster.wire.layout import BatchHeader, Bytes
    from aegis_cluster.wire.records import RecordColumns

TOGETHER_BYTES: Final = 1 << 20
"""The size of the records of one `Rows`, roughly."""
_HEADERS_MAX: Final = 64


class Slices(NamedTuple):
    """Keys or values within a buffer, by NumPy's arrays. A size of -1 is null. The byte after each
    value is a line end."""

    data: Any
    starts: Any
    sizes: Any

    @classmethod
    def of(cls, items: Sequence[bytes | None]) -> Slices:
        sizes = np.array([-1 if item is None else len(item) for item in items], np.int64)
        room = np.maximum(sizes, 0) + 1
        data = b"\n".join([*(item or b"" for item in items), b""])
        return cls(np.frombuffer(data, np.uint8), room.cumsum() - room, sizes)

    def only(self, kept: Any) -> Slices:
        return Slices(self.data, self.starts[kept], self.sizes[kept])

    def array(self, more: int = 0) -> Any:
        """Arrow's array of them. more: with so many bytes after each."""
        edges = np.zeros(2 * len(self.starts) + 1, np.int32)
        edges[1::2], edges[2::2] = self.starts, self.starts + np.maximum(self.sizes, 0) + more
        buffers = [None, pa.py_buffer(edges), pa.py_buffer(self.data)]
        with_gaps = pa.Array.from_buffers(pa.binary(), len(edges) - 1, buffers)
        return with_gaps.take(pa.array(np.arange(1, len(edges), 2), mask=self.sizes < 0))

    def object_lines(self) -> Any:
        """The values, one in each line. Raises `ValueError` unless each is in braces: no JSON value
        has "}" before "{", so none can then reach from one line into the next."""
        firsts, lasts = self.data[self.starts], self.data[self.starts + self.sizes - 1]
        if not ((firsts == ord("{")) & (lasts == ord("}")) & (self.sizes > 1)).all():
            raise ValueError("a value is no object")
        return memoryview(self.array(1).buffers()[2])[: (self.sizes + 1).sum()]


class Rows(NamedTuple):
    """Records. offsets, times: NumPy's arrays."""

    offsets: Any
    times: Any
    keys: Slices
    values: Slices

    @classmethod
    def of(cls, batch: RecordColumns) -> Rows:
        offsets, times = (np.array(each, np.int64) for each in (batch.offsets, batch.timestamps))
        return cls(offsets, times, Slices.of(batch.keys), Slices.of(batch.values))

    def only(self, kept: Any) -> Rows:
        """Those for which this array is true."""
        keys, values = self.keys.only(kept), self.values.only(kept)
        return Rows(self.offsets[kept], self.times[kept], keys, values)


class _Batch(NamedTuple):
    header: BatchHeader
    stored: Bytes
    plain: Bytes
    """Uncompressed."""


def rows_of(batches: Iterable[Bytes]) -> Iterator[Rows]:
    """The records of these batches, in order. Raises `CorruptRecord`."""
    for together in _grouped(batches):
        try:
            yield _taken_apart(together)
        except (IndexError, ValueError):
            yield from (Rows.of(decode_columns(batch.stored)) for batch in together)


def _grouped(batches: Iterable[Bytes]) -> Iterator[list[_Batch]]:
    together: list[_Batch] = []
    size = 0
    for stored in batches:
        header = batch_header(stored)
        check_stored(header, stored)
        plain = (
            memoryview(uncompressed(header, stored))[:-PADDING_BYTES] if header.codec else stored
        )
        together.append(_Batch(header, stored, plain))
        size += len(plain)
        if size >= TOGETHER_BYTES:
            yield together
            together, size = [], 0
    if together:
        yield together


def _taken_apart(batches: Sequence[_Batch]) -> Rows:
    """Raises `IndexError` or `ValueError` for anything unusual."""
    joined = bytearray().join([batch.plain for batch in batches])
    starts: list[int] = []
    end = 0
    for header, _, plain in batches:
        first, end = end + BATCH_HEADER_BYTES, end + len(plain)
        if header.attributes & APPEND_TIME_BIT or header.count != header.last_offset_delta + 1:
            raise ValueError("its records do not say their times, or have gaps")
        if _follow(joined, first, header.count, starts) != end:
            raise ValueError("its records do not fill it")
    data = np.frombuffer(joined, np.uint8)
    sizes, at = _numbers(data, np.array(starts, np.int64))
    ends = at + sizes
    times, at = _numbers(data, at + 1)  # after one byte of attributes
    _, at = _numbers(data, at)
    key_sizes, key_at = _numbers(data, at)
    value_sizes, value_at = _numbers(data, key_at + np.maximum(key_sizes, 0))
    value_ends = value_at + np.maximum(value_sizes, 0)
    if min(key_sizes.min(), value_sizes.min()) < -1:
        raise ValueError("a key or a value has an impossible size")
    _check_headers(data, value_ends, ends)
    data[value_ends] = ord("\n")  # in place of the number of headers
    counts = np.array([batch.header.count for batch in batches])
    bases = np.array([batch.header.base_offset for batch in batches]) - (counts.cumsum() - counts)
    return Rows(
        np.repeat(bases, counts) + np.arange(len(starts)),
        np.repeat([batch.header.first_timestamp for batch in batches], counts) + times,
        Slices(data, key_at, key_sizes),
        Slices(data, value_at, value_sizes),
    )


def _follow(data: bytearray, at: int, count: int, starts: list[int]) -> int:
    """Add the starts of so many records, and return the end of the last one."""
    add = starts.append
    for _ in range(count):
        add(at)
        low = data[at]
        if low < 0x80:
            at += 1 + (low >> 1)
        elif (high := data[at + 1]) < 0x80:
            at += (low >> 1) + (high << 6) - 62  # 2 bytes, less the 64 of the first one's top bit
        else:
            (size,), (first,) = _numbers(np.frombuffer(data, np.uint8), np.array([at]))
            at = int(first + max(size, 0))
    return at


def _check_headers(data: Any, at: Any, ends: Any) -> None:
    """Raise `ValueError` unless the headers at these positions fill the rest of their records."""
    counts, at = _numbers(data, at)
    if not 0 <= counts.min() <= counts.max() <= _HEADERS_MAX:
        raise ValueError("a record has very many headers")
    for part in range(2 * counts.max()):  # names and values
        having = np.flatnonzero(counts > part // 2)
        sizes, starts = _numbers(data, at[having])
        at[having] = starts + np.maximum(sizes, 0)
    if (at != ends).any():
        raise ValueError("the parts of a record do not fill it")


def _numbers(data: Any, at: Any) -> tuple[Any, Any]:
    """Read a zigzag varint at each of these positions. Returns them, and the positions after."""
    byte = data[at]
    numbers, more, at = (byte & 0x7F).astype(np.int64), byte >= 0x80, at + 1
    for shift in range(7, 63, 7):
        if not more.any():
            return (numbers >> 1) ^ -(numbers & 1), at
        byte = data[at] * more
        numbers |= (byte & 0x7F).astype(np.int64) << shift
        at, more = at + more, byte >= 0x80
    raise ValueError("a number is very long")
