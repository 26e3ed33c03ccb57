"""Decides whether the loop syncs by itself or leaves syncs to a helper thread.

The idea: handing a sync to a thread costs two thread switches, which take as long as a sync on a
fast disk. So the loop syncs by itself while syncs are quick. After a slow sync the helper thread
takes over, so that heartbeats never wait for the disk. The loop resumes after a run of quick syncs.
The run is as long as the slow sync took in milliseconds, so a disk that stalls now and then delays
the loop only once.
"""

from __future__ import annotations

from typing import Final

QUICK_MS: Final = 10.0
"""A tenth of the interval between heartbeats."""
QUICK_IN_A_ROW: Final = 16
"""The least number of quick syncs in the helper thread after a slow one."""


class SyncPace:
    """Tracks the sync times of one disk. It counts as slow at first."""

    def __init__(self) -> None:
        self._lacking = QUICK_IN_A_ROW
        self.is_quick = False
        """Whether the loop may wait for the next sync."""

    def note(self, took_ms: float) -> None:
        """Record how long a sync took, in whichever thread."""
        if took_ms > QUICK_MS:
            self._lacking = max(self._lacking, QUICK_IN_A_ROW, int(took_ms))
        elif self._lacking:
            self._lacking -= 1
        self.is_quick = not self._lacking
