"""The limits that all links (connections) have."""

from __future__ import annotations

from typing import Final

from aegis_cluster.limits import FETCH_BYTES_MAX, FRAME_BYTES_MAX

HANDSHAKE_MS: Final = 5_000
HEARTBEAT_MS: Final = 300
STALL_MS: Final = 10_000
"""The kernel breaks a connection whose other end accepts no data for this time, even if its machine
answers (TCP_USER_TIMEOUT). The data that waited for it is released."""
PART_BYTES_MAX: Final = FRAME_BYTES_MAX + FETCH_BYTES_MAX
"""The most bytes of one received part of a multipart message."""
MESSAGES_PER_TURN: Final = 64
"""A client's link delivers so many before the others get their turn."""
SILENT_MS: Final = 1_000
"""A client's connection counts as lost after this time without any received byte."""
