"""Wakes the consuming thread, or Celery's event loop, from any thread."""

from __future__ import annotations

import socket
from contextlib import suppress


class WakeupSocketpair:
    """A pair of sockets: `wake` makes one of them readable. Sockets are used since an event loop
    can wait only for those."""

    def __init__(self) -> None:
        self._read_socket, self._write_socket = socket.socketpair()
        self._write_socket.setblocking(False)
        self._is_pending = False

    def fileno(self) -> int:
        return self._read_socket.fileno()

    def wake(self) -> None:
        if not self._is_pending:
            self._is_pending = True
            with suppress(OSError):  # it is closed
                self._write_socket.send(b"!")

    def wait(self, timeout: float | None) -> None:
        """Wait for `wake`; look for messages afterwards. Raises `TimeoutError`."""
        self._read_socket.settimeout(timeout)
        try:
            self._read_socket.recv(64)
        except BlockingIOError:
            raise TimeoutError("timed out") from None
        finally:
            self._is_pending = False

    def close(self) -> None:
        self._read_socket.close()
        self._write_socket.close()
