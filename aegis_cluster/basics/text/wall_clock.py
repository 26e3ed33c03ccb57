"""The warning for a node whose clock differs from those of the other nodes."""

from __future__ import annotations

from typing import Final

TOLERANCE_MS: Final = 60_000
"""Smaller differences are ignored: the nodes exchange their times within seconds."""
_UNITS: Final = (("days", 86_400_000), ("hours", 3_600_000), ("minutes", 60_000))


def clock_problem(ahead_ms: int | None) -> str | None:
    """A warning for a clock that is `ahead_ms` ahead of the median of the others (negative:
    behind). None if the difference is small or not known."""
    if ahead_ms is None or abs(ahead_ms) < TOLERANCE_MS:
        return None
    unit, length = next(each for each in _UNITS if abs(ahead_ms) >= each[1])
    side = "ahead of" if ahead_ms > 0 else "behind"
    return (
        f"The clock is {abs(ahead_ms) / length:.1f} {unit} {side} the other nodes'. Set it (NTP):"
        " nothing is deleted too early, but messages from this node may have wrong timestamps."
    )
