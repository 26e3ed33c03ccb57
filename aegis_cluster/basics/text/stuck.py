"""The message about a shard whose event loop has stalled.

The log, the health checks and the status all use it.
"""

from __future__ import annotations


def stuck_reason(stuck_ms: int) -> str:
    """Return what follows the shard's name."""
    return (
        f"is stuck: its event loop has been blocked for {stuck_ms / 1000:.0f} s. Its disk may hang,"
        " or its process may be paused or short of CPU."
    )
