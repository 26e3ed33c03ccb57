"""Parses the records of a Kafka batch (v2) in Python. `plain_codec` describes their layout."""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from aegis_cluster.wire.layout import BatchHeader, Bytes
    from aegis_cluster.wire.records import Headers

_MASK64: Final = 2**64 - 1
_ANY_BITS: Final = 70
"""The bits that the ten bytes of the longest varint hold."""


def _varint(data: bytes, at: int, bits: int) -> tuple[int, int]:
    """Return a varint of at most so many bits, and the position after the varint."""
    value = 0
    shift = 0
    byte = 0x80
    while byte >= 0x80:
        byte = data[at]
        if bits - shift <= 7 and byte >> (bits - shift):
            raise ValueError(f"a number has more than {bits} bits")
        value |= (byte & 0x7F) << shift
        shift += 7
        at += 1
    return _signed(value & _MASK64), at


def _signed(zigzag: int) -> int:
    return zigzag >> 1 ^ -(zigzag & 1)


@cache
def _short_varints() -> list[list[int]]:
    """Return the values of all varints of one or two bytes, by second byte (or 0) and first."""
    return [[_signed(high << 7 | low) for low in range(0x80)] * 2 for high in range(0x80)]


class RecordParser:
    """Parses the records of one batch. It is the only code that knows their layout.

    is_strict: apply the rules for new batches. Stored ones may be from before these rules.
    """

    def __init__(self, header: BatchHeader, body: Bytes, *, is_strict: bool) -> None:
        self.has_odd_nulls = False
        """Whether a null has another length than -1."""
        self.has_gaps = header.count != header.last_offset_delta + 1
        self._fields: list[Any] = []
        self._header = header
        self._data = bytes(body)
        self._is_strict = is_strict
        self._int_bits = 32 if is_strict else _ANY_BITS
        try:
            left = len(self._data) - self._parse()
        except (IndexError, ValueError) as error:
            why = error if isinstance(error, ValueError) else "it goes beyond the batch"
            raise ValueError(f"Record {self._count} of a batch cannot be read: {why}.") from None
        count = header.count
        if self._count < count:
            raise ValueError(f"A batch says that it has {count} records; it has {self._count}.")
        if left:
            raise ValueError(f"A batch has {left} bytes behind its {count} records.")

    @property
    def _count(self) -> int:
        return len(self._fields) // 6

    def columns(self) -> list[list[Any]]:
        """Return the lengths, time deltas, offset deltas, keys, values and headers."""
        return [self._fields[column::6] for column in range(6)]

    def _parse(self) -> int:
        """Return the position after the last record.

        Varints of one and two bytes are looked up here, because a call costs five times as much.
        """
        data = self._data
        data_end = len(data)
        fields = self._fields
        bits = self._int_bits
        long_bits = 64 if self._is_strict else _ANY_BITS
        no_headers: Headers = []
        known_headers: dict[bytes, Headers] = {}
        has_gaps = self.has_gaps
        two_bytes = _short_varints()
        one_byte = two_bytes[0]
        previous = -1
        at = 0
        for _ in range(self._header.count):
            if at == data_end:
                break
            if (low := data[at]) < 0x80:
                length = one_byte[low]
                at += 1
            elif (high := data[at + 1]) < 0x80:
                length = two_bytes[high][low]
                at += 2
            else:
                length, at = _varint(data, at, bits)
            end = at + length

            at = at + 1 if data[at] < 0x80 else self._after_odd_attributes(at)

            if (low := data[at]) < 0x80:
                time_delta = one_byte[low]
                at += 1
            elif (high := data[at + 1]) < 0x80:
                time_delta = two_bytes[high][low]
                at += 2
            else:
                time_delta, at = _varint(data, at, long_bits)

            if (low := data[at]) < 0x80:
                offset = one_byte[low]
                at += 1
            elif (high := data[at + 1]) < 0x80:
                offset = two_bytes[high][low]
                at += 2
            else:
                offset, at = _varint(data, at, bits)

            if (low := data[at]) < 0x80:
                size = one_byte[low]
                at += 1
            else:
                size, at = _varint(data, at, bits)
            key = self._null(size) if size < 0 else data[at : (at := at + size)]

            if (low := data[at]) < 0x80:
                size = one_byte[low]
                at += 1
            elif (high := data[at + 1]) < 0x80:
                size = two_bytes[high][low]
                at += 2
            else:
                size, at = _varint(data, at, bits)
            value = self._null(size) if size < 0 else data[at : (at := at + size)]

            if not at < end <= data_end:
                raise ValueError("its length is not that of its parts")
            if at + 1 == end and not data[at]:
                headers = no_headers
            elif (packed := data[at:end]) in known_headers:
                headers = known_headers[packed]
            else:
                headers = known_headers[packed] = self._headers(packed)
            if has_gaps:
                previous = self._checked_offset(offset, previous)
            fields += (length, time_delta, offset, key, value, headers)
            at = end
        return at

    def _after_odd_attributes(self, at: int) -> int:
        if self._is_strict:
            raise ValueError("it has attributes that clients do not know")
        return _varint(self._data, at, _ANY_BITS)[1]

    def _checked_offset(self, offset: int, previous: int) -> int:
        if not previous < offset <= self._header.last_offset_delta:
            raise ValueError("its offset is out of order")
        return offset

    def _null(self, size: int) -> Any:
        self.has_odd_nulls |= size < -1
        return None

    def _field(self, data: bytes, at: int) -> tuple[bytes | None, int]:
        size, at = _varint(data, at, self._int_bits)
        end = at + size
        return (self._null(size), at) if size < 0 else (data[at:end], end)

    def _headers(self, packed: bytes) -> Headers:
        """Decode the rest of a record."""
        count, at = _varint(packed, 0, self._int_bits)
        if not 0 <= count <= len(packed):
            raise ValueError(f"it says that it has {count} headers")
        headers: Headers = []
        for _ in range(count):
            name, at = self._field(packed, at)
            if name is None:
                raise ValueError("a header has no name")
            content, at = self._field(packed, at)
            text = name.decode(errors="replace")
            if self._is_strict and text.encode() != name:
                raise ValueError("the name of a header is not UTF-8")
            headers.append((text, content))
        if at != len(packed):
            raise ValueError("its length is not that of its parts")
        return headers
