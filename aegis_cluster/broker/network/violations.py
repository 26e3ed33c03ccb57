"""Logs protocol violations of other processes: all are counted, and a few are written.

The rule it protects: a flood of malformed messages neither fills the disk nor slows down the shard,
and the log still shows how many there are and what is wrong with them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import logging

LINES_MAX: Final = 5
"""The maximum number of log lines in `EVERY_MS`."""
EVERY_MS: Final = 10_000


class ViolationLog:
    """The protocol violations that one shard has seen.

    now_ms: returns the shard's time.
    """

    def __init__(self, log: logging.Logger, now_ms: Callable[[], int]) -> None:
        self.count = 0
        self._log = log
        self._now_ms = now_ms
        self._interval_ends_ms = 0
        self._lines = 0
        """The number of violations in this interval."""

    def say(self, text: str, *values: object) -> None:
        """Count a violation, and log it unless there were too many recently."""
        self.tick()
        self.count += 1
        self._lines += 1
        if self._lines <= LINES_MAX:
            self._log.warning(text, *values)

    def tick(self) -> None:
        """Begin a new interval if the last one is over, and log how many lines it suppressed."""
        now_ms = self._now_ms()
        if now_ms < self._interval_ends_ms:
            return
        self.flush()
        self._interval_ends_ms = now_ms + EVERY_MS

    def flush(self) -> None:
        """Log how many lines were suppressed."""
        if self._lines > LINES_MAX:
            self._log.warning(
                "%s more messages broke the protocol in %s s; %s since the start.",
                self._lines - LINES_MAX,
                EVERY_MS // 1000,
                self.count,
            )
        self._lines = 0
