"""Wakes the main thread of a `multiprocessing` pool's worker after a signal.

A pool ends its workers by SIGTERM, and then waits for them. Python runs a signal's handler only in
the main thread, between two instructions. If the signal arrives just before that thread waits for
the pool's lock, which the pool keeps, the handler never runs. So a helper thread learns of the
signal (`signal.set_wakeup_fd`), and interrupts the wait by a signal without any other effect.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections.abc import Container
from typing import Final

from aegis_cluster.host import greenlets, system

PAUSE_S: Final = 0.1
WAKEUPS: Final = 50
"""The main thread may begin to wait only after the first ones, on a busy machine."""
_HARMLESS: Final = system.signals("SIGURG")


def wake_after(signals: Container[int]) -> None:
    """Wake the main thread after these signals. Only a call by a worker's main thread has an
    effect."""
    processes = sys.modules.get("multiprocessing.process")
    if processes is None or not processes.current_process().daemon or not _HARMLESS:
        return
    if threading.current_thread() is not threading.main_thread() or greenlets.current():
        return
    if signal.getsignal(_HARMLESS[0]) is not signal.SIG_DFL:  # an earlier call, or the program
        return
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    if (other := signal.set_wakeup_fd(writer, warn_on_full_buffer=False)) != -1:
        signal.set_wakeup_fd(other)  # an event loop has it, and wakes up by itself
        os.close(reader)
        os.close(writer)
        return
    signal.signal(_HARMLESS[0], lambda *_: None)
    threading.Thread(target=_wake, args=(reader, signals), name="aegis-wake", daemon=True).start()


def _wake(reader: int, signals: Container[int]) -> None:
    while numbers := os.read(reader, 4_096):
        if any(number in signals for number in numbers):
            for _ in range(WAKEUPS):
                time.sleep(PAUSE_S)
                system.signal_main_thread(_HARMLESS[0])
