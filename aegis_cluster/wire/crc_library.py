"""Finds a compiled CRC-32C: that of google-crc32c, or else the slower one of aiokafka.

Neither has a wheel for musl or free-threaded Python, but aiokafka needs only a compiler there.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from aegis_cluster.errors import ConfigError

_POLYNOMIAL: Final = 0x82F63B78
_ALL_BITS: Final = 0xFFFFFFFF


def compiled_functions() -> tuple[Callable[[Any], int], Callable[[int, bytes], int]]:
    """Return the functions that compute a CRC, and that extend one. Raises `ConfigError`."""
    with suppress(ImportError):
        google: Any = importlib.import_module("google_crc32c")
        if google.implementation == "c":
            return google.value, google.extend
    try:
        value = importlib.import_module("aiokafka.record._crecords").crc32c_cython
    except ImportError:
        raise ConfigError(
            "Checksums need the compiled part of google-crc32c or of aiokafka. If this system has"
            " no wheel of them, install a C compiler and zlib's headers, and then aiokafka."
        ) from None
    return value, partial(_extended, value)


def _extended(value: Callable[[Any], int], crc: int, data: bytes) -> int:
    """To begin at another CRC is the same as to XOR it into the first four bytes."""
    if len(data) >= 4:
        first = int.from_bytes(data[:4], "little") ^ crc
        return value(first.to_bytes(4, "little") + bytes(data[4:]))
    state = crc ^ _ALL_BITS ^ int.from_bytes(data, "little")
    for _ in range(8 * len(data)):
        state = state >> 1 ^ _POLYNOMIAL * (state & 1)
    return state ^ _ALL_BITS
