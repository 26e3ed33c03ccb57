"""The warning for a node whose clock differs from those of the other nodes."""

from __future__ import annotations

from typing import Final

from aegis_cluster.basics.quantities import rough_duration

TOLERANCE_MS: Final = 60_000
"""Smaller differences are ignored: the nodes exchange their times within seconds."""


def clock_problem(ahead_ms: int | None) -> str | None:
    """A warning for a clock that is `ahead_ms` ahead of the median of the others (negative:
    behind). None if the difference is small or not known."""
    if ahead_ms is None or abs(ahead_ms) < TOLERANCE_MS:
        return None
    side = "ahead of" if ahead_ms > 0 else "behind"
    return (
        f"The clock is {rough_duration(abs(ahead_ms))} {side} the other nodes'. Set it (NTP):"
        " nothing is deleted too early, but messages from this node may have wrong timestamps."
    )
