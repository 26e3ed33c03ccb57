"""Reads the records of a usual batch straight into columns. It is only quick if it is compiled.

The idea: aiokafka's codec makes an object for each record, from which the columns are then taken.
Without these objects, compiled Python needs less than half the time.

The rule it protects: it never judges a batch. If anything is unusual, such as a gap between
offsets or a wrong length, it gives up, and that codec reads the batch.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.wire.layout import APPEND_TIME_BIT, BATCH_HEADER_BYTES
from aegis_cluster.wire.records import RecordColumns

if TYPE_CHECKING:
    from aegis_cluster.wire.layout import BatchHeader
    from aegis_cluster.wire.records import Headers

_NUMBER_BITS_MAX: Final = 49
_TIMESTAMP_MAX: Final = 2**61


def scan(
    header: BatchHeader, data: bytes, size: int, errors: str = "strict"
) -> RecordColumns | None:
    """Return the records of an uncompressed batch; None if it is unusual.

    size: where it ends.
    errors: what `bytes.decode` does about the names of headers.
    """
    is_whole = header.count == header.last_offset_delta + 1
    if not is_whole or not -1 <= header.first_timestamp <= _TIMESTAMP_MAX:
        return None
    try:
        columns = _columns(header, data, size, errors)
    except (IndexError, ValueError):
        return None
    if columns is not None and header.attributes & APPEND_TIME_BIT:
        columns.timestamps = [header.max_timestamp] * header.count
    return columns


IS_COMPILED: Final = not hasattr(scan, "__code__")


def _columns(header: BatchHeader, data: bytes, size: int, errors: str) -> RecordColumns | None:
    keys: list[bytes | None] = []
    values: list[bytes | None] = []
    times: list[Any] = []
    headers: list[Headers] = []
    shared: Headers = []  # one list for all records in a row that have the same headers
    packed = b""
    time_ms: Any = header.first_timestamp  # one object for all records of a millisecond
    at = BATCH_HEADER_BYTES
    last_delay = 0
    for index in range(header.count):
        length, at = _number(data, at)
        end = at + length
        attributes, at = _number(data, at)
        delay, at = _number(data, at)
        delta, at = _number(data, at)
        key, at = _bytes(data, at)
        value, at = _bytes(data, at)
        count_at = at
        count, at = _number(data, at)
        if count or headers:
            while len(headers) < index:
                headers.append([])
            if packed and data[count_at:end] == packed:
                at = count_at + len(packed)
            else:
                shared, at = _headers(data, at, count, errors)
                packed = data[count_at:at]
            headers.append(shared)
        if at != end or delta != index or attributes or count < 0:
            return None
        if delay != last_delay:
            time_ms = header.first_timestamp + delay
            last_delay = delay
        times.append(time_ms)
        keys.append(key)
        values.append(value)
    if at != size:
        return None
    offsets = list(range(header.base_offset, header.base_offset + header.count))
    return RecordColumns(offsets, times, keys, values, headers or None)


def _headers(data: bytes, at: int, count: int, errors: str) -> tuple[Headers, int]:
    headers: Headers = []
    for _ in range(count):
        name, at = _bytes(data, at)
        content, at = _bytes(data, at)
        if name is None:
            raise ValueError("a header without a name")
        headers.append((name.decode("utf-8", errors), content))
    return headers, at


def _bytes(data: bytes, at: int) -> tuple[bytes | None, int]:
    """Read a length and these bytes. If they are cut off, the next number is missing."""
    size, at = _number(data, at)
    if size < 0:
        return None, at
    return data[at : at + size], at + size


def _number(data: bytes, at: int) -> tuple[int, int]:
    """Read a number that has seven bits in each byte, and its sign in the lowest bit."""
    byte = data[at]
    number = byte & 0x7F
    shift = 7
    while byte >= 0x80:
        if shift >= _NUMBER_BITS_MAX:
            raise ValueError("a very large number")
        at += 1
        byte = data[at]
        number |= (byte & 0x7F) << shift
        shift += 7
    return (number >> 1) ^ -(number & 1), at + 1
