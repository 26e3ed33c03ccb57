"""Warns of a subscriber that keeps its partitions from a newer one in the same process.

That happens when a notebook's cell runs again. The group cannot know it: heartbeats go on.
"""

from __future__ import annotations

import asyncio
import logging
import os
import weakref
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final

Progress = tuple[int, Mapping[Any, int]] | None
IDLE_WARNING_S: Final = 5.0

_MEMBERS: Final[weakref.WeakKeyDictionary[WatchedMember, None]] = weakref.WeakKeyDictionary()

log = logging.getLogger(__name__)


class WatchedMember:
    """A subscriber in a group. Making one has the earlier ones watched for a moment.

    progress: returns how often the application has waited for messages, and its positions; None
        while it waits, or has no partitions.
    """

    def __init__(self, cluster_id: str, group: str, progress: Callable[[], Progress]) -> None:
        self.key = os.getpid(), cluster_id, group
        self._progress = progress
        self.loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        for reference in _MEMBERS.keyrefs():
            if (earlier := reference()) and earlier.key == self.key:
                with suppress(RuntimeError):  # its loop is closed
                    earlier.loop.call_soon_threadsafe(earlier.watch)
        _MEMBERS[self] = None

    def close(self) -> None:
        _MEMBERS.pop(self, None)
        if self._timer is not None:
            self._timer.cancel()

    def watch(self) -> None:
        if self in _MEMBERS and self._timer is None and (before := self._progress()) is not None:
            self._timer = self.loop.call_later(IDLE_WARNING_S, self._warn_if_idle, before)

    def _warn_if_idle(self, before: tuple[int, Mapping[Any, int]]) -> None:
        self._timer = None
        now = self._progress()  # it may have fewer partitions by now
        if now is not None and now[0] == before[0] and now[1].items() <= before[1].items():
            log.warning(
                "Group %s: an earlier subscriber in this process has not asked for messages in %g"
                " s, and keeps its partitions from the new one. Close it or its engine if it is no"
                " longer used; a `with` block does that.",
                self.key[-1],
                IDLE_WARNING_S,
            )
