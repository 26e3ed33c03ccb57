"""Reads MySQL's packed numbers, and texts that follow their lengths.

Each function reads at an offset, and also returns the next offset.
"""

from __future__ import annotations

from collections.abc import Callable
from decimal import Context, Decimal
from typing import Final

_DIGIT_BYTES: Final = (0, 1, 1, 2, 2, 3, 3, 4, 4, 4)
"""The number of bytes for each number of decimal digits, from 0 to 9."""
_EXACT: Final = Context(prec=100)


def number_at(data: bytes, at: int) -> tuple[int, int]:
    """Read a number in the protocol's format: one byte if it is below 251, otherwise a byte for the
    length and then the number."""
    first = data[at]
    if first < 251:
        return first, at + 1
    width = {252: 2, 253: 3, 254: 8}[first]
    return int.from_bytes(data[at + 1 : at + 1 + width], "little"), at + 1 + width


def numbers_in(data: bytes) -> list[int]:
    """Return all numbers in the data."""
    numbers = []
    at = 0
    while at < len(data):
        number, at = number_at(data, at)
        numbers.append(number)
    return numbers


def text_at(data: bytes, at: int) -> tuple[bytes, int]:
    """Read bytes that follow their length."""
    length, at = number_at(data, at)
    return data[at : at + length], at + length


def shifted_at(data: bytes, at: int) -> tuple[int, int]:
    """Read a number in the format of GTIDs with tags. The trailing one bits of the first byte count
    the bytes that follow it."""
    more = 0
    while more < 8 and data[at] >> more & 1:
        more += 1
    end = at + 1 + more
    return int.from_bytes(data[at:end], "little") >> min(more + 1, 8), end


def decimal_reader(precision: int, scale: int) -> Callable[[bytes, int], tuple[Decimal, int]]:
    """Return a reader of exact numbers. Nine digits take four bytes, on each side of the point."""
    groups, rest = divmod(precision - scale, 9)
    whole = _DIGIT_BYTES[rest] + 4 * groups
    groups_behind, rest_behind = divmod(scale, 9)
    width = whole + 4 * groups_behind + _DIGIT_BYTES[rest_behind]

    def read(data: bytes, at: int) -> tuple[Decimal, int]:
        raw = bytearray(data[at : at + width])
        is_negative = not raw[0] & 0x80
        raw[0] ^= 0x80
        if is_negative:
            raw = bytearray(byte ^ 0xFF for byte in raw)
        digits = [_digits(raw[: _DIGIT_BYTES[rest]], rest)]
        position = _DIGIT_BYTES[rest]
        for _ in range(groups + groups_behind):
            digits.append(_digits(raw[position : position + 4], 9))
            position += 4
        digits.append(_digits(raw[position:], rest_behind))
        text = "".join(digits)
        number = Decimal(f"{'-' if is_negative else ''}{text or 0}").scaleb(-scale, _EXACT)
        return number, at + width

    return read


def _digits(data: bytes | bytearray, count: int) -> str:
    return f"{int.from_bytes(data, 'big'):0{count}d}" if count else ""
