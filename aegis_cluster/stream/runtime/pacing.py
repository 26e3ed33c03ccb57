"""Lets a worker gather changes for its views, since many together cost little more than one."""

from __future__ import annotations

import math
from typing import Final

HURRY_S: Final = 2.0
"""After the request of a waiter, the changes that it waits for may still be on their way."""


class ViewPacing:
    """Says when the worker reads. All times are the event loop's.

    interval_s: that of the option `view_freshness`; 0 if the worker always reads.
    """

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        self._read_at = -math.inf
        self._hurries_until = -math.inf

    def hurry(self, now: float) -> None:
        self._hurries_until = now + HURRY_S

    def caught_up(self, now: float) -> None:
        """Note that a read has left nothing to do."""
        self._read_at = now + self._interval_s

    def is_gathering(self, now: float) -> bool:
        return self._hurries_until <= now < self._read_at
