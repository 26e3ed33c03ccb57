"""Notices a worker that is alive but makes no progress.

Heartbeats have their own thread and need almost no CPU time. They continue while the worker is
starved, or hangs in a function, so its group alone would never take its partitions away.
"""

from __future__ import annotations

import asyncio
import logging
import time
from typing import Final

WARNING_S: Final = 60.0

log = logging.getLogger(__name__)


class StallDetector:
    """Measures the time since a worker has last begun a round of its loop.

    timeout_s: the `stall_timeout`; None: only warn.
    """

    def __init__(self, name: str, timeout_s: float | None) -> None:
        self._name = name
        self._timeout_s = timeout_s
        self._progress_at: float | None = None
        self._warned_of: float | None = None
        self._has_left = False

    def note_progress(self) -> None:
        self._progress_at = time.monotonic()

    def extend(self) -> None:
        """Count other work as progress, such as a restore for which the loop waits."""
        if self._progress_at is not None:
            self.note_progress()

    def stop(self) -> None:
        """Expect no progress until the next `note_progress`."""
        self._progress_at = None

    def is_stalled(self) -> bool:
        """Whether the worker has to give up its partitions. Any thread may call this."""
        progress_at = self._progress_at
        if progress_at is None:
            return False
        stalled_s = time.monotonic() - progress_at
        if stalled_s <= (self._timeout_s or WARNING_S):
            return False
        if self._warned_of != progress_at:
            self._warned_of = progress_at
            effect = "It releases its partitions."
            if self._timeout_s is None:
                effect = "It keeps its partitions; stall_timeout= would hand them to other workers."
            log.warning("%s has made no progress for %.0f s. %s", self._name, stalled_s, effect)
        self._has_left = self._timeout_s is not None
        return self._has_left

    async def wait_after_stall(self) -> None:
        """After a stall, leave the partitions to the other workers for a while."""
        if self._has_left:
            self._has_left = False
            await asyncio.sleep(self._timeout_s or 0)
