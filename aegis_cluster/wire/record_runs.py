"""Finds runs of records that differ only in their offsets and the content of keys and values.

The idea: in such a run, each other byte comes again at a fixed distance. So its first record is
read, and one slice with a step compares a byte of all the others with it.

The rule it protects: it never judges a batch. It takes only records that every client reads alike,
and gives up at anything unusual, or if the runs are short.
"""

from __future__ import annotations

import struct
from functools import lru_cache
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.limits import BATCH_BYTES_MAX
from aegis_cluster.wire.layout import APPEND_TIME_BIT, BATCH_HEADER_BYTES
from aegis_cluster.wire.records import RecordColumns, Survey

if TYPE_CHECKING:
    from collections.abc import Sequence

    from aegis_cluster.wire.layout import BatchHeader, Bytes
    from aegis_cluster.wire.records import Headers

RECORDS_MIN: Final = 256
RECORDS_MAX: Final = 65_536
_RUN_RECORDS_MIN: Final = 48
"""If runs are shorter on average, it is quicker to read each record."""
_RUN_RECORDS_MAX: Final = 1_024
"""So few stay in the processor's cache from slice to slice."""
_HEADERS_BYTES_MAX: Final = 48
_TIMESTAMP_MAX: Final = 2**61

_OFFSET_ENDS: Final = (64, 8_192, RECORDS_MAX)
"""The first offsets that do not fit one byte, two, and these tables."""
_OFFSET_BYTES: Final = (
    bytes(range(0, 128, 2)) + bytes(range(128, 256, 2)) * 1_023,
    b"".join(bytes((high if high < 128 else high & 127 | 128,)) * 64 for high in range(1_024)),
    b"".join(bytes((high,)) * 8_192 for high in range(8)),
)
"""The first, second and third byte of each offset."""


class Run(NamedTuple):
    """Records of `step` bytes each.

    key, value: position and size in the first; size -1: None.
    """

    records: int
    step: int
    time_ms: int
    key: tuple[int, int]
    value: tuple[int, int]
    headers: Headers


def runs_in(header: BatchHeader, batch: Bytes, size: int) -> list[Run] | None:
    """Return all records of an uncompressed batch that ends at `size`, or None."""
    if not RECORDS_MIN <= header.count == header.last_offset_delta + 1 <= RECORDS_MAX:
        return None
    if not 0 <= header.first_timestamp <= _TIMESTAMP_MAX or size > BATCH_BYTES_MAX:
        return None
    data = bytes(batch)  # a decompressed one is a view, whose slices with a step are slow
    runs: list[Run] = []
    at = BATCH_HEADER_BYTES
    index = 0
    while index < header.count:
        if len(runs) > 1 + index // _RUN_RECORDS_MIN:
            return None
        try:
            run = _run_at(header, data, at, size, index)
        except (IndexError, ValueError):
            return None
        runs.append(run)
        at = at + run.records * run.step
        index = index + run.records
    return runs if at == size else None


def survey_of(runs: Sequence[Run]) -> Survey:
    times = [run.time_ms for run in runs]
    lacks_keys = any(run.key[1] < 0 for run in runs)
    return Survey(min(times), max(times), lacks_keys, any(run.headers for run in runs))


def columns_of(header: BatchHeader, data: Bytes, runs: Sequence[Run]) -> RecordColumns:
    times: list[int] = []
    keys: list[bytes | None] = []
    values: list[bytes | None] = []
    headers: list[Headers] | None = [] if any(run.headers for run in runs) else None
    is_stamped = header.attributes & APPEND_TIME_BIT
    for run in runs:
        times += [header.max_timestamp if is_stamped else run.time_ms] * run.records
        keys += _column(data, run, *run.key)
        values += _column(data, run, *run.value)
        if headers is not None:
            headers += [run.headers] * run.records
    offsets = list(range(header.base_offset, header.base_offset + header.count))
    return RecordColumns(offsets, times, keys, values, headers)


def _column(data: Bytes, run: Run, at: int, size: int) -> Sequence[bytes | None]:
    if size < 0:
        return [None] * run.records
    return _layout(size, run.step, run.records).unpack_from(data, at)


@lru_cache(maxsize=16)
def _layout(size: int, step: int, count: int) -> struct.Struct:
    return struct.Struct(f"{size}s{step - size}x" * (count - 1) + f"{size}s")


def _run_at(header: BatchHeader, data: bytes, start: int, size: int, index: int) -> Run:
    """Read the run that begins with record `index`. Raises `IndexError`, `ValueError`."""
    length, attributes_at = _number(data, start)
    end = attributes_at + length
    delay, offset_at = _number(data, attributes_at + 1)
    _, offset_end = _number(data, offset_at)
    key_at, key_bytes, key_end = _field(data, offset_end)
    value_at, value_bytes, value_end = _field(data, key_end)
    if data[attributes_at] or not value_end < end <= min(size, value_end + _HEADERS_BYTES_MAX):
        raise ValueError("an unusual record")
    headers = _headers(data, value_end, end)
    step = end - start
    last = min(header.count, _OFFSET_ENDS[offset_end - offset_at - 1])
    count = min(last - index, (size - start) // step, _RUN_RECORDS_MAX)
    if count < 1:
        raise ValueError("a wrong offset")
    alike = ((start, offset_at), (offset_end, key_at), (key_end, value_at), (value_end, end))
    for first, stop in alike:
        for at in range(first, stop):
            column = data[at : at + count * step : step]
            if column != column[:1] * count:
                count -= len(column.lstrip(column[:1]))
    for at, wanted in zip(range(offset_at, offset_end), _OFFSET_BYTES, strict=False):
        if data[at : at + count * step : step] != wanted[index : index + count]:
            raise ValueError("a wrong offset")
    time_ms = header.first_timestamp + delay
    return Run(count, step, time_ms, (key_at, key_bytes), (value_at, value_bytes), headers)


def _headers(data: bytes, at: int, end: int) -> Headers:
    count, at = _number(data, at)
    headers: Headers = []
    while at < end:
        name_at, name_bytes, name_end = _field(data, at)
        content_at, content_bytes, at = _field(data, name_end)
        if name_bytes < 0:
            raise ValueError("a header without a name")
        content = None if content_bytes < 0 else data[content_at:at]
        headers.append((data[name_at:name_end].decode(), content))
    if at != end or len(headers) != count:
        raise ValueError("a wrong length")
    return headers


def _field(data: bytes, at: int) -> tuple[int, int, int]:
    """Read a size. Returns where its bytes begin, the size, and where they end."""
    size, at = _number(data, at)
    if size < -1:
        raise ValueError("an unusual size")
    return at, size, at + size if size > 0 else at


def _number(data: bytes, at: int) -> tuple[int, int]:
    """Read a number of up to four bytes, which fits every field."""
    number = 0
    for shift in (0, 7, 14, 21):
        byte = data[at]
        number = number | (byte & 0x7F) << shift
        at = at + 1
        if byte < 0x80:
            return (number >> 1) ^ -(number & 1), at
    raise ValueError("a large number")
