"""CRC-32C (Castagnoli), the checksum of record batches, log entries and files.

The idea: callers use these functions, so the library behind them can be changed in one place.
The rule it protects: only a compiled checksum is used. Pure Python takes a thousand times as
long, so a healthy broker would miss its heartbeats; the import fails instead.

Give a part of a batch as a memoryview: copying a batch takes ten times as long as its checksum.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from aegis_cluster.wire.crc_library import compiled_functions

_FUNCTIONS: Final = compiled_functions()
_value: Final[Callable[[Any], int]] = _FUNCTIONS[0]
crc32c_extend: Final[Callable[[int, bytes], int]] = _FUNCTIONS[1]
"""Return the CRC-32C of the data that a CRC covers, followed by more."""


def _accepts_views() -> bool:
    """Whether the library accepts a memoryview. Its older releases accept only `bytes`."""
    try:
        _value(memoryview(bytearray(1)))
    except TypeError:
        return False
    return True


def _of_copy(data: Any) -> int:
    return _value(bytes(data))


crc32c: Final[Callable[[Any], int]] = _value if _accepts_views() else _of_copy
"""Return the CRC-32C of bytes or a memoryview as an unsigned 32-bit number."""
