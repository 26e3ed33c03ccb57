"""CRC-32C (Castagnoli), the checksum of record batches, log entries and files.

Give a part of a batch as a memoryview: copying a batch takes ten times as long as its checksum.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from aegis_cluster.errors import ConfigError

try:
    # The package's own fallback is a thousand times as slow, so a broker would miss its heartbeats.
    from google_crc32c.cext import extend, value
except ImportError:
    raise ConfigError(
        "Checksums need the compiled part of google-crc32c. If this system has no wheel of it,"
        " install a C compiler and the crc32c library with its headers, and then google-crc32c."
    ) from None

crc32c: Final[Callable[[Any], int]] = value
"""Return the CRC-32C of bytes or a memoryview as an unsigned 32-bit number."""
crc32c_extend: Final[Callable[[int, bytes], int]] = extend
"""Return the CRC-32C of the data that a CRC covers, followed by more."""
