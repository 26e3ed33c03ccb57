"""Judges the records of a foreign batch by the rules of Kafka's brokers, without keeping any.

The idea: `walk` is the judge. Unless it is compiled, aiokafka's codec goes first: if that reads the
records and packs them into the same bytes again, they are right.

The rule it protects: records that pass can be read by every client. So a header's name has to be
UTF-8 and a record's attributes below 128, which Kafka does not ask for.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import InvalidBatch
from aegis_cluster.wire.layout import BATCH_HEADER_BYTES
from aegis_cluster.wire.record_scan import IS_COMPILED
from aegis_cluster.wire.records import PADDING_BYTES, Survey, record_codec

if TYPE_CHECKING:
    from aegis_cluster.wire.layout import BatchHeader, Bytes

_INT_BITS: Final = 32
_LONG_BITS: Final = 64
_TIME_MAX: Final = 2**63 - 1


def survey(header: BatchHeader, padded: Bytes) -> Survey:
    """Judge an uncompressed batch that is followed by padding. Raises `InvalidBatch`."""
    if not IS_COMPILED:
        usual = record_codec().survey(header, memoryview(padded)[:-PADDING_BYTES])
        if usual is not None:
            return usual
    return walk(header, bytes(padded), len(padded) - PADDING_BYTES)


def walk(header: BatchHeader, data: bytes, size: int) -> Survey:
    """Judge the records that end at `size`. Raises `InvalidBatch`."""
    at = BATCH_HEADER_BYTES
    least_delay = 0
    most_delay = 0
    lacks_keys = False
    has_headers = False
    is_usual = True
    count: int = header.count
    for index in range(count):
        if at >= size:
            raise InvalidBatch(f"A batch says that it has {count} records; it has {index}.")
        try:
            length, at = _number(data, at, _INT_BITS)
            end = at + length
            if data[at] >= 0x80:
                raise ValueError("it has attributes that clients do not know")
            delay, at = _number(data, at + 1, _LONG_BITS)
            offset, at = _number(data, at, _INT_BITS)
            key_bytes, at = _number(data, at, _INT_BITS)
            value_bytes, at = _number(data, at + max(0, key_bytes), _INT_BITS)
            headers, at = _number(data, at + max(0, value_bytes), _INT_BITS)
            if headers:
                at, has_usual_headers = _skip_headers(data, at, headers, end)
                has_headers = True
                is_usual = is_usual and has_usual_headers
            if at != end or end > size:
                raise ValueError("its length is not that of its parts")
        except (IndexError, ValueError) as error:
            why = error if isinstance(error, ValueError) else "it goes beyond the batch"
            raise InvalidBatch(f"Record {index} of a batch cannot be read: {why}.") from error
        if offset != index or key_bytes < -1 or value_bytes < -1:
            is_usual = False
        if key_bytes < 0:
            lacks_keys = True
        if not index or delay < least_delay:
            least_delay = delay
        if not index or delay > most_delay:
            most_delay = delay
    if at != size:
        raise InvalidBatch(f"A batch has {size - at} bytes behind its {count} records.")
    earliest = header.first_timestamp + least_delay
    latest = header.first_timestamp + most_delay
    if max(latest, -earliest, latest - earliest) > _TIME_MAX:
        raise InvalidBatch("The timestamps of a batch do not fit 64 bits.")
    return Survey(earliest, latest, lacks_keys, has_headers, is_usual)


def record_sizes(data: bytes, count: int) -> list[int]:
    """Return the bytes of each record, without its length, in a batch that has passed."""
    sizes = []
    at = BATCH_HEADER_BYTES
    for _ in range(count):
        size, at = _number(data, at, _INT_BITS)
        sizes.append(size)
        at += size
    return sizes


def _skip_headers(data: bytes, at: int, count: int, end: int) -> tuple[int, bool]:
    """Return where the headers end, and whether each missing value has the length -1."""
    if not 0 <= count <= end - at:
        raise ValueError(f"it says that it has {count} headers")
    is_usual = True
    for _ in range(count):
        name_bytes, at = _number(data, at, _INT_BITS)
        if name_bytes < 0:
            raise ValueError("a header has no name")
        try:
            data[at : at + name_bytes].decode()
        except UnicodeDecodeError:
            raise ValueError("the name of a header is not UTF-8") from None
        value_bytes, at = _number(data, at + name_bytes, _INT_BITS)
        at += max(0, value_bytes)
        is_usual = is_usual and value_bytes >= -1
    return at, is_usual


def _number(data: bytes, at: int, bits: int) -> tuple[int, int]:
    """Read a number that has seven bits in each byte, and its sign in the lowest bit."""
    byte = data[at]
    number = byte & 0x7F
    shift = 7
    while byte >= 0x80:
        at += 1
        byte = data[at]
        if bits - shift <= 7 and byte >> (bits - shift):
            raise ValueError(f"a number has more than {bits} bits")
        number |= (byte & 0x7F) << shift
        shift += 7
    return (number >> 1) ^ -(number & 1), at + 1
