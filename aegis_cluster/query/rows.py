"""Stored batches as arrays, without a Python object for each record."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from aegis_cluster.wire.batch import body_of, check_stored, undecodable
from aegis_cluster.wire.codec import codec
from aegis_cluster.wire.layout import batch_header
from aegis_cluster.wire.records import TYPES_HEADER

if TYPE_CHECKING:
    from aegis_cluster.wire.layout import BatchHeader, Bytes
    from aegis_cluster.wire.records import ArrowBuffers, RecordColumns

TOGETHER_BYTES: Final = 1 << 19
"""Smaller batches are joined, up to this size, so that each call of Arrow has enough to do."""


class BinaryColumn:
    """Keys or values.

    array: Arrow's array of the type `binary`.
    """

    def __init__(self, array: Any) -> None:
        self.array = array

    @classmethod
    def of(cls, items: Sequence[bytes | None]) -> BinaryColumn:
        return cls(pa.array(items, pa.binary()))

    @cached_property
    def sizes(self) -> Any:
        """NumPy's array of their sizes, with -1 for null."""
        return pc.binary_length(self.array).fill_null(-1).to_numpy()

    def only(self, kept: Any) -> BinaryColumn:
        """Return those that a mask or a slice chooses."""
        return BinaryColumn(self.array.take(np.arange(len(self.array))[kept]))

    def first_bytes(self) -> Any:
        """NumPy's array of the first byte of each. None may be empty or null."""
        byte_offsets, data = _buffers(self.array)
        return data[byte_offsets[:-1]]

    def object_lines(self) -> Any:
        """The values, one in each line. Raises `ValueError` unless each is in braces: no JSON value
        has "}" before "{", so none can then reach from one line into the next."""
        if self.sizes.min() < len("{}"):
            raise ValueError("a value is null, or too short for an object")
        byte_offsets, data = _buffers(self.array)
        if not (
            (data[byte_offsets[:-1]] == ord("{")) & (data[byte_offsets[1:] - 1] == ord("}"))
        ).all():
            raise ValueError("a value is no object")
        as_list = pa.ListArray.from_arrays([0, len(self.array)], self.array)
        return pc.binary_join(as_list, b"\n")[0].as_buffer()


def _buffers(array: Any) -> tuple[Any, Any]:
    """Return the offsets and the data of a binary array that is no slice, for NumPy."""
    _, byte_offsets, data = array.buffers()
    return np.frombuffer(byte_offsets, np.int32, len(array) + 1), np.frombuffer(data, np.uint8)


class Rows(NamedTuple):
    """Records.

    offsets, times: NumPy's arrays.
    types: the distinct values of the header that declares the types of a payload's fields.
    """

    offsets: Any
    times: Any
    keys: BinaryColumn
    values: BinaryColumn
    types: Sequence[bytes]

    @classmethod
    def of(cls, batch: RecordColumns) -> Rows:
        headers = (header for headers in batch.headers for header in headers)
        return cls(
            np.array(batch.offsets, np.int64),
            np.array(batch.timestamps, np.int64),
            BinaryColumn.of(batch.keys),
            BinaryColumn.of(batch.values),
            list(dict.fromkeys(data for name, data in headers if name == TYPES_HEADER and data)),
        )

    @classmethod
    def in_buffers(cls, buffers: ArrowBuffers) -> Rows:
        offsets = np.frombuffer(buffers.offsets, np.int64)
        times = np.frombuffer(buffers.timestamps, np.int64)
        keys = _binaries(len(offsets), buffers.keys)
        values = _binaries(len(offsets), buffers.values)
        return cls(offsets, times, keys, values, buffers.types)

    def only(self, kept: Any) -> Rows:
        """Return the rows for which this array is true."""
        keys = self.keys.only(kept)
        values = self.values.only(kept)
        return Rows(self.offsets[kept], self.times[kept], keys, values, self.types)


def _binaries(count: int, buffers: list[Bytes]) -> BinaryColumn:
    return BinaryColumn(pa.Array.from_buffers(pa.binary(), count, list(map(pa.py_buffer, buffers))))


def rows_of(batches: Iterable[Bytes]) -> Iterator[Rows]:
    """The records of these batches, in order. Raises `CorruptRecord`."""
    for together in _grouped(batches):
        try:
            buffers = codec.read_arrow(together)
        except ValueError as cause:
            raise undecodable(cause) from cause
        yield Rows.in_buffers(buffers)


def _grouped(batches: Iterable[Bytes]) -> Iterator[list[tuple[BatchHeader, Bytes]]]:
    together: list[tuple[BatchHeader, Bytes]] = []
    size = 0
    for stored in batches:
        header = batch_header(stored)
        check_stored(header, stored)
        body = body_of(header, stored)
        if together and size + len(body) > TOGETHER_BYTES:
            yield together
            together = []
            size = 0
        together.append((header, body))
        size += len(body)
    if together:
        yield together
