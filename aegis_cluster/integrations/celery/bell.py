"""Wakes the consuming thread, or Celery's event loop, from any thread."""

from __future__ import annotations

import socket
from contextlib import suppress


class Bell:
    """A pair of sockets, since an event loop can wait only for those."""

    def __init__(self) -> None:
        self._ear, self._rope = socket.socketpair()
        self._rope.setblocking(False)
        self._is_ringing = False

    def fileno(self) -> int:
        return self._ear.fileno()

    def ring(self) -> None:
        if not self._is_ringing:
            self._is_ringing = True
            with suppress(OSError):  # it is closed
                self._rope.send(b"!")

    def wait(self, timeout: float | None) -> None:
        """Raises `TimeoutError`. Look for messages after it has returned."""
        self._ear.settimeout(timeout)
        try:
            self._ear.recv(64)
        except BlockingIOError:
            raise TimeoutError("timed out") from None
        finally:
            self._is_ringing = False

    def close(self) -> None:
        self._ear.close()
        self._rope.close()
