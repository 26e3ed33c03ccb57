"""TCP statistics of the kernel for connections that belong to ZeroMQ."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple, TypeVar

from aegis_cluster.host import system

T = TypeVar("T")

HAS_TCP_INFO: Final = system.counts_tcp_bytes()
"""Whether this system has these statistics."""


class Traffic(NamedTuple):
    silent_ms: int
    """Milliseconds since the last byte was received."""
    received: int
    """The number of received bytes."""


class TcpConnection:
    """A TCP connection that ZeroMQ owns and may close at any time. Another connection may then get
    its descriptor.

    So each call creates a socket object for the descriptor and detaches it again. Otherwise Python
    would close the connection together with the object.
    """

    def __init__(self, descriptor: int) -> None:
        """Take hold of a connection. Raises `OSError` if the connection is closed already."""
        self._descriptor = descriptor
        self._pid = os.getpid()
        self._received = 0
        self._heard_s = time.monotonic()
        """The count of bytes and its last change, for a kernel that does not report the time."""
        self.peer = self._borrow(lambda handle: handle.getpeername())

    def _borrow(self, use: Callable[[socket.socket], T]) -> T:
        # Without these arguments, Python would ask the kernel for them in each call.
        kind = (socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP)
        handle = socket.socket(*kind, fileno=self._descriptor)
        try:
            return use(handle)
        finally:
            handle.detach()

    def traffic(self) -> Traffic | None:
        """The statistics of the connection; None on a kernel that does not count bytes. Raises
        `OSError` if the connection is closed."""
        counts = self._borrow(system.tcp_counts)
        if counts is None:
            return None
        if counts.silent_ms is not None:
            return Traffic(counts.silent_ms, counts.received)
        now = time.monotonic()
        if counts.received != self._received:
            self._received = counts.received
            self._heard_s = now
        return Traffic(round((now - self._heard_s) * 1_000), counts.received)

    def is_itself(self) -> bool:
        """Whether the descriptor still belongs to this connection."""
        try:
            return bool(self._borrow(lambda handle: handle.getpeername()) == self.peer)
        except OSError:
            return False

    def shut(self, *, only_input: bool = False) -> bool:
        """Shut the connection down. Returns False if it was closed already, or if it belongs to the
        process from which this one was forked."""
        if os.getpid() != self._pid or not self.is_itself():
            return False
        how = socket.SHUT_RD if only_input else socket.SHUT_RDWR
        try:
            self._borrow(lambda handle: handle.shutdown(how))
        except OSError:
            return False
        return True


class PeerLiveness:
    """Detects whether the other end of a connection is alive. It sends at least a ping several
    times a second, unless its process is stopped or disconnected.

    ZeroMQ's own timeout ends a connection if no *whole frame* arrives in time. Over a slow link,
    each large frame would end its connection again and again.
    """

    def __init__(self, descriptor: int) -> None:
        self._connection: TcpConnection | None = None
        if HAS_TCP_INFO:
            with suppress(OSError):
                self._connection = TcpConnection(descriptor)

    def left_ms(self, limit_ms: int) -> int:
        """Milliseconds until the other end counts as dead if no byte arrives; 0: it is dead."""
        if self._connection is None:
            return limit_ms
        try:
            traffic = self._connection.traffic()
        except OSError:
            return limit_ms  # the connection is closed, which ZeroMQ reports itself
        if traffic is None or traffic.silent_ms < limit_ms:
            return limit_ms - (0 if traffic is None else traffic.silent_ms)
        return 0 if self._connection.is_itself() else limit_ms

    def received(self) -> int:
        """The number of received bytes; 0 if it is not known."""
        try:
            traffic = None if self._connection is None else self._connection.traffic()
        except OSError:
            return 0
        return 0 if traffic is None else traffic.received
