"""The operations that C does with pointers and macros, for the codec when it is not compiled.

`machine.pxd` has their forms in C. Those check nothing, so callers stay within the bounds.
"""

from __future__ import annotations

import math
import operator
import threading
from typing import Any, Final

IS_COMPILED: Final[bool] = False
SOURCE_CRC: Final[int] = 0
"""The checksum of the files from which the extension was built."""

floor: Final = math.floor
is_finite: Final = math.isfinite
is_ascii: Final = str.isascii
thread_id: Final = threading.get_ident


def count_brackets(text: bytes) -> int:
    """Count the bytes that may open an array or an object of JSON."""
    return text.count(b"[") + text.count(b"{")


def untrack(row: tuple[Any, ...]) -> None:
    """In C, hide a tuple that cannot be part of a cycle from the garbage collector."""


# ---- integers

saturated: Final = operator.index
"""An integer for comparisons with limits. In C it is the nearest one of 64 bits."""


def wrapping_sum(first: int, second: int) -> int:
    """Return the lowest 64 bits of a sum, with a sign."""
    return (first + second + 2**63) % 2**64 - 2**63


def wrapping_difference(first: int, second: int) -> int:
    return wrapping_sum(first, -second)


# ---- memory, of which C has a pointer that is valid until its owner is resized or freed


def readable(view: memoryview) -> bytes:
    return bytes(view)


def writable(data: bytearray) -> bytearray:
    return data


def int32s(data: bytearray) -> memoryview:
    return memoryview(data).cast("i")


def int64s(data: bytearray) -> memoryview:
    return memoryview(data).cast("q")


def resize(data: bytearray, size: int) -> None:
    """In C, new bytes have any value."""
    data[size:] = b""
    data += bytes(size - len(data))


def put(target: bytearray, at: int, data: bytes) -> None:
    target[at : at + len(data)] = data


def copy(target: bytearray, at: int, source: bytes | bytearray, start: int, size: int) -> None:
    target[at : at + size] = source[start : start + size]


def has_at(source: bytes, at: int, part: bytes) -> bool:
    return source.startswith(part, at)


def prefetch(source: bytes, start: int, end: int) -> None:
    """Load bytes into the processor's cache."""


# ---- instances with `__slots__`

new_instance: Final = object.__new__
set_slot: Final = setattr


def slot_of(kind: type, name: str) -> Any:
    """Return what `set_slot` needs to find a slot."""
    return name


def expose_slot(kind: type, name: str, slot_name: str) -> None:
    """Replace a read-only property that returns a slot by a descriptor that needs no call."""
