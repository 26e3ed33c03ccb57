"""Passes HTTP on to a port of this machine, with a delay for each request.

It has a process of its own, so that it never waits for the measured client's interpreter lock.
"""

from __future__ import annotations

import contextlib
import socket
import subprocess
import sys
import time
from socketserver import BaseRequestHandler, ThreadingTCPServer
from threading import Thread
from typing import TYPE_CHECKING, Final, Self

if TYPE_CHECKING:
    from collections.abc import Iterator

DELAY_S: Final = 0.03


class DelayingProxy:
    """Runs within a `with` block."""

    def __init__(self, target: int) -> None:
        self._target = target

    def __enter__(self) -> Self:
        command = [sys.executable, "-I", __file__, str(self._target)]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.port = self._read_number()
        return self

    def __exit__(self, *_: object) -> None:
        self._process.communicate()

    def count_ranges(self) -> int:
        """Return the number of requests for ranges so far."""
        assert self._process.stdin is not None
        self._process.stdin.write(b"\n")
        self._process.stdin.flush()
        return self._read_number()

    def _read_number(self) -> int:
        assert self._process.stdout is not None
        return int(self._process.stdout.readline())


class _Server(ThreadingTCPServer):
    daemon_threads = True
    request_queue_size = 128

    def __init__(self, target: int) -> None:
        super().__init__(("127.0.0.1", 0), _Connection)
        self.target = target
        self.ranges = 0


class _Connection(BaseRequestHandler):
    server: _Server

    def handle(self) -> None:
        self._is_answered = True
        with contextlib.suppress(OSError), socket.socket() as store:
            store.connect(("127.0.0.1", self.server.target))
            for each in (store, self.request):
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            Thread(target=self._pass_replies, args=(store,), daemon=True).start()
            for data in _received(self.request):
                if self._is_answered:
                    self._is_answered = False
                    self.server.ranges += b"\r\nrange:" in bytes(data[:2_000]).lower()
                    time.sleep(DELAY_S)
                store.sendall(data)

    def _pass_replies(self, store: socket.socket) -> None:
        with contextlib.suppress(OSError):
            for data in _received(store):
                self._is_answered = True
                self.request.sendall(data)
            self.request.shutdown(socket.SHUT_RDWR)


def _received(source: socket.socket) -> Iterator[memoryview]:
    buffer = memoryview(bytearray(1 << 20))
    while size := source.recv_into(buffer):
        yield buffer[:size]


def _serve(target: int) -> None:
    """Print the port, and then the count for each line of the input."""
    with _Server(target) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        print(server.server_address[1], flush=True)
        for _ in sys.stdin:
            print(server.ranges, flush=True)


if __name__ == "__main__":
    _serve(int(sys.argv[1]))
