"""Passes events from threads and signal handlers to one thread that waits for them.

The idea: a pipe wakes the waiting thread, even from the C handler of a signal
(`signal.set_wakeup_fd`). A plain queue is not enough: the kernel may deliver a signal to any
thread, or just before the main thread starts to wait, and Python runs its handler only after the
main thread wakes up. With `queue.SimpleQueue`, every fifth pair of SIGTERM and SIGINT waited for
ever.

The rule it protects: a request to stop always wakes the main thread.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
from collections import deque


class Inbox[Event]:
    """A queue of events from any thread to one."""

    def __init__(self) -> None:
        self._events: deque[Event] = deque()
        self._reader, self._writer = os.pipe()
        for descriptor in (self._reader, self._writer):
            os.set_blocking(descriptor, False)

    def close(self) -> None:
        """Close the pipe. Later events do not wake anyone."""
        writer = self._writer
        self._writer = -1
        os.close(writer)
        os.close(self._reader)

    def fileno(self) -> int:
        """Return a descriptor that is readable when there may be an event."""
        return self._reader

    def put(self, event: Event) -> None:
        """Add an event. Any thread or signal handler may call this."""
        self._events.append(event)
        # A full pipe wakes the reader anyway, and a closed one has no reader.
        with contextlib.suppress(OSError):
            os.write(self._writer, b"\0")

    def get(self, wait_ms: int | None) -> Event | None:
        """Return the next event, or None after `wait_ms` or after a signal without an event."""
        if not self._events and wait_ms != 0:
            select.select([self._reader], [], [], None if wait_ms is None else wait_ms / 1000)
        with contextlib.suppress(BlockingIOError):
            os.read(self._reader, 4_096)
        return self._events.popleft() if self._events else None

    def wake_on_signals(self) -> None:
        """Let signals wake `get`, whichever thread receives them. Call this in the main thread."""
        signal.set_wakeup_fd(self._writer, warn_on_full_buffer=False)

    def forget_signals(self) -> None:
        """Undo `wake_on_signals`. Call this before the pipe is closed."""
        signal.set_wakeup_fd(-1)
