"""Takes stored batches apart into arrays, without a Python object for each record.

The idea: only the lengths of records have to be followed one after the other. From their starts,
NumPy reads each further number of all records at once.

The rule it protects: whatever is unusual is left to the codec that all readers use.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import numpy as np
import pyarrow as pa

from aegis_cluster.wire.batch import check_stored, decode_columns, uncompressed
from aegis_cluster.wire.layout import APPEND_TIME_BIT, BATCH_HEADER_BYTES, batch_header
from aegis_cluster.wire.payload import TYPES_HEADER
from aegis_cluster.wire.records import PADDING_BYTES

if TYPE_CHECKING:
    from aegis_cluster.wire.layout import BatchHeader, Bytes
    from aegis_cluster.wire.records import RecordColumns

TOGETHER_BYTES: Final = 1 << 19
"""Smaller batches are joined, up to this size, so that each call of NumPy has enough to do."""
_HEADERS_MAX: Final = 64
_TYPES_NAME: Final = TYPES_HEADER.encode()
_JSON_MARK: Final = b"\x02\x0aaegis\x02j"
"""The stored headers of most records: only the one that says that the payload is JSON."""
_RECORD_BYTES: Final = [
    *([1 + (low >> 1)] * 0x100 for low in range(0x80)),
    *([2 + (low >> 1) + (high << 6) for high in range(0x80)] for low in range(0x80)),
]
"""The size of a record by its first two bytes, if they hold all of its length."""


class Slices(NamedTuple):
    """Keys or values within a buffer, by NumPy's arrays. A size of -1 is null. They are in
    order, with at least one byte after each."""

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

    def array(self) -> Any:
        """Arrow's array of them."""
        edges = np.zeros(2 * len(self.starts) + 1, np.int32)
        edges[1::2] = self.starts
        edges[2::2] = self.starts + np.maximum(self.sizes, 0)
        buffers = [None, pa.py_buffer(edges), pa.py_buffer(self.data)]
        with_gaps = pa.Array.from_buffers(pa.binary(), len(edges) - 1, buffers)
        return with_gaps.take(pa.array(np.arange(1, len(edges), 2), mask=self.sizes < 0))

    def object_lines(self) -> Any:
        """The values, one in each line. Raises `ValueError` unless each is in braces: no JSON value
        has "}" before "{", so none can then reach from one line into the next."""
        if self.sizes.min() < len("{}"):
            raise ValueError("a value is null, or too short for an object")
        firsts = self.data[self.starts]
        lasts = self.data[self.starts + self.sizes - 1]
        if not ((firsts == ord("{")) & (lasts == ord("}"))).all():
            raise ValueError("a value is no object")
        starts = self.starts - self.starts[0]
        ends = starts + self.sizes
        lines = self.data[self.starts[0] :][: ends[-1]].copy()
        if len(starts) > 1:
            _blank(lines, ends[:-1], starts[1:])
        return lines


def _windows(data: Any, width: int) -> Any:
    """A view whose item n is so many bytes from position n on."""
    return np.ndarray(len(data) - width + 1, f"V{width}", data, strides=1)


def _blank(data: Any, starts: Any, ends: Any) -> None:
    """Fill these gaps with line ends, in strokes that are as wide as the narrowest gap."""
    while len(starts):
        sizes = ends - starts
        width = int(sizes.min())
        strokes = _windows(data, width)
        strokes[starts] = strokes[ends - width] = np.void(b"\n" * width)
        wider = sizes > 2 * width
        starts = starts[wider]
        ends = ends[wider]


class Rows(NamedTuple):
    """Records.

    offsets, times: NumPy's arrays.
    types: their different headers of types.
    """

    offsets: Any
    times: Any
    keys: Slices
    values: Slices
    types: Sequence[bytes]

    @classmethod
    def of(cls, batch: RecordColumns) -> Rows:
        offsets, times = (np.array(each, np.int64) for each in (batch.offsets, batch.timestamps))
        pairs = (pair for headers in batch.headers for pair in headers)
        types = dict.fromkeys(value for name, value in pairs if name == TYPES_HEADER and value)
        return cls(offsets, times, Slices.of(batch.keys), Slices.of(batch.values), list(types))

    def only(self, kept: Any) -> Rows:
        """Return the rows for which this array is true."""
        keys = self.keys.only(kept)
        values = self.values.only(kept)
        return Rows(self.offsets[kept], self.times[kept], keys, values, self.types)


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
        if together and size + len(plain) > TOGETHER_BYTES:
            yield together
            together = []
            size = 0
        together.append(_Batch(header, stored, plain))
        size += len(plain)
    if together:
        yield together


def _taken_apart(batches: Sequence[_Batch]) -> Rows:
    """Raises `IndexError` or `ValueError` for anything unusual."""
    joined = b"".join([batch.plain for batch in batches]) if batches[1:] else batches[0].plain
    starts: list[int] = []
    end = 0
    for header, _, plain in batches:
        first = end + BATCH_HEADER_BYTES
        end = end + len(plain)
        if header.attributes & APPEND_TIME_BIT or header.count != header.last_offset_delta + 1:
            raise ValueError("its records do not say their times, or have gaps")
        starts.append(first)
        starts += _ends(joined, first, header.count)
        if starts.pop() != end:
            raise ValueError("its records do not fill it")
    data = np.frombuffer(joined, np.uint8)
    sizes, at = _numbers(data, np.fromiter(starts, np.int64, len(starts)))
    ends = at + sizes
    times, at = _numbers(data, at + 1)  # after one byte of attributes
    _, at = _numbers(data, at)
    key_sizes, key_at = _numbers(data, at)
    value_sizes, value_at = _numbers(data, key_at + np.maximum(key_sizes, 0))
    value_ends = value_at + np.maximum(value_sizes, 0)
    if min(key_sizes.min(), value_sizes.min()) < -1:
        raise ValueError("a key or a value has an impossible size")
    types = _types_in_headers(data, value_ends, ends)
    counts = np.array([batch.header.count for batch in batches])
    bases = np.array([batch.header.base_offset for batch in batches]) - (counts.cumsum() - counts)
    return Rows(
        np.repeat(bases, counts) + np.arange(len(starts)),
        np.repeat([batch.header.first_timestamp for batch in batches], counts) + times,
        Slices(data, key_at, key_sizes),
        Slices(data, value_at, value_sizes),
        types,
    )


def _ends(data: Bytes, first: int, count: int) -> list[int]:
    """Where so many records end, of which each follows the last."""
    at = first
    seconds = memoryview(data)[1:]
    with suppress(IndexError):  # one is large
        return [at := at + _RECORD_BYTES[data[at]][seconds[at]] for _ in range(count)]
    at = first
    return [at := _end(data, at) for _ in range(count)]


def _end(data: Bytes, at: int) -> int:
    number = 0
    for index, byte in enumerate(data[at : at + 5]):
        number |= (byte & 0x7F) << 7 * index
        if byte < 0x80:
            return at + index + 1 + (number >> 1)
    raise ValueError("a record has no length")


def _types_in_headers(data: Any, at: Any, ends: Any) -> list[bytes]:
    """Raises `ValueError` unless the headers at these positions fill their records."""
    if ((ends - at) == len(_JSON_MARK)).all():
        tails = _windows(data, len(_JSON_MARK))[at]
        if tails.tobytes() == _JSON_MARK * len(at):
            return []
    counts, at = _numbers(data, at)
    least = counts.min()
    most = counts.max()
    if not 0 <= least <= most <= _HEADERS_MAX:
        raise ValueError("a record has very many headers")
    found = []
    for number in range(most):
        having = slice(None) if number < least else np.flatnonzero(counts > number)
        name_sizes, name_at = _numbers(data, at[having])
        sizes, starts = _numbers(data, name_at + np.maximum(name_sizes, 0))
        at[having] = starts + np.maximum(sizes, 0)
        rows = np.flatnonzero((name_sizes == len(_TYPES_NAME)) & (sizes > 0))
        rows = rows[_windows(data, len(_TYPES_NAME))[name_at[rows]] == np.void(_TYPES_NAME)]
        if len(rows):
            found.append(Slices(data, starts[rows], sizes[rows]))
    if (at != ends).any():
        raise ValueError("the parts of a record do not fill it")
    return [header for some in found for header in some.array().unique().to_pylist()]


def _numbers(data: Any, at: Any) -> tuple[Any, Any]:
    """Read a zigzag varint at each of these positions. Returns them, and the positions after."""
    numbers = data.take(at)
    at = at + 1
    more = numbers >= 0x80
    shift = 7
    numbers = (numbers & 0x7F).astype(np.int16)  # most are small, and narrow arrays are quick
    while np.count_nonzero(more):
        if shift > 49:
            raise ValueError("a number is very long")
        byte = data.take(at, mode="clip") * more
        numbers = numbers | (byte & 0x7F).astype(np.int16 if shift == 7 else np.int64) << shift
        at = at + more
        more = byte >= 0x80
        shift = shift + 7
    return ((numbers >> 1) ^ -(numbers & 1)).astype(np.int64), at
