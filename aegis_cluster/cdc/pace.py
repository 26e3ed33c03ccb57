"""Decides how long changes wait, so that several are sent together.

The idea: an append to the log costs a cluster's nodes some milliseconds, whether it holds one
change or a thousand. So a single change is sent at once, and the more changes there are, the longer
they wait. This saves CPU time, which a busy database often shares with the connector.
"""

from __future__ import annotations

from typing import Final

from aegis_cluster.host import system

GATHER_S_MAX: Final = 0.4
CALM = 50
BUSY = 1_000
"""Rates in changes per second. Below CALM no change waits; above BUSY changes wait
`GATHER_S_MAX`."""
MEMORY_S: Final = 0.5
"""The time over which the rate is averaged, in seconds."""


class AdaptiveLinger:
    """Measures the rate of changes and derives the waiting time from it."""

    def __init__(self) -> None:
        self._rate = 0.0
        self._read_at = system.monotonic()

    @property
    def gather_s(self) -> float:
        """The time in seconds that changes may wait for more."""
        return GATHER_S_MAX * min(1.0, max(0.0, self._rate - CALM) / (BUSY - CALM))

    def read(self, count: int) -> None:
        """Update the rate.

        count: the number of changes since the last call.
        """
        now = system.monotonic()
        passed_s = max(1e-6, now - self._read_at)
        self._read_at = now
        weight = min(1.0, passed_s / MEMORY_S)
        self._rate += weight * (count / passed_s - self._rate)
