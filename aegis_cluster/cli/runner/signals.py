"""The signals that stop and restart a long-running command."""

from __future__ import annotations

import asyncio
import math
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from aegis_cluster.host import system

TERMINAL_S: Final = 3.0
"""The interval at which a command looks whether it still has its terminal."""


class Signals:
    """SIGINT and SIGTERM stop. SIGHUP restarts, unless it says that the terminal was closed.

    stops: the numbers of the signals that have stopped the command.
    restart, stop_again: called in the signal's handler, so they must not wait.
    """

    def __init__(self, restart: Callable[[], None], stop_again: Callable[[int], None]) -> None:
        self.stops: list[int] = []
        self._restart = restart
        self._stop_again = stop_again
        self._pid = 0
        self._terminal_seen_at = -math.inf
        self._outlives_terminal = False

    @contextmanager
    def heeded(self) -> Iterator[None]:
        """Only the main thread gets signals. A shell lets background jobs ignore SIGINT."""
        self._pid = os.getpid()
        before = {}
        if threading.current_thread() is threading.main_thread():
            for number in system.signals("SIGINT", "SIGTERM"):
                if signal.getsignal(number) is not signal.SIG_IGN:
                    before[number] = signal.signal(number, self._stopped)
            for number in system.signals("SIGHUP"):
                before[number] = signal.signal(number, self._hung_up)
                self._outlives_terminal = before[number] is signal.SIG_IGN  # as under nohup
        try:
            yield
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)

    async def watch_terminal(self) -> None:
        while system.has_terminal():
            self._terminal_seen_at = time.monotonic()
            await asyncio.sleep(TERMINAL_S)

    def _stopped(self, number: int, _frame: object) -> None:
        if os.getpid() != self._pid:  # the application has forked
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
        self.stops.append(number)
        if len(self.stops) > 1:
            self._stop_again(number)

    def _hung_up(self, number: int, frame: object) -> None:
        had_terminal = time.monotonic() - self._terminal_seen_at < 3 * TERMINAL_S
        if not had_terminal or system.has_terminal():
            self._restart()
        elif not (self._outlives_terminal or self.stops):  # the shell may send it once more
            self._stopped(number, frame)
