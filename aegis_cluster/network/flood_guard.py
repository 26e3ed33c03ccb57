"""Limits the bytes that ZeroMQ reads from a connection before the program takes them.

The idea: the kernel counts the bytes that a connection has received (TCP_INFO), and the listener
counts the bytes of the frames that it has taken. The difference is in ZeroMQ's memory: waiting
messages, and incomplete ones. A connection that exceeds its limit is closed, and its waiting
messages are dropped.

The rule it protects: memory is limited in bytes whatever other machines send, and they cannot end
the process. ZeroMQ's own limit is not enough. It counts messages, so that a message with any number
of parts passes, and reaching it can abort the process (`zeromq`). So every socket that accepts
connections from others has RCVHWM 0 and a `FloodGuard`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

import zmq
from zmq.utils.monitor import recv_monitor_message

from aegis_cluster.limits import (
    READ_AHEAD_BYTES_MAX,
    READ_AHEAD_BYTES_TOTAL_MAX,
    READ_AHEAD_CHECK_MS,
    READ_AHEAD_SHARE_MIN,
)
from aegis_cluster.network.closing import end_connections
from aegis_cluster.network.tcp_info import TcpConnection
from aegis_cluster.network.zeromq import has_input

_SRCFD: Final = int(zmq.SRCFD)
_SHORT_FRAME: Final = 255
_SHORT_HEADER_BYTES: Final = 2
_LONG_HEADER_BYTES: Final = 9
_CURVE_BYTES: Final = 33
"""The bytes that CURVE adds to a frame: command name, nonce, authenticator, flags (RFC 26)."""
_GREETING_BYTES: Final = 4_096
_HEARTBEATS_BYTES_PER_S: Final = 512
"""The most bytes of pings and pongs. ZeroMQ handles these itself, so the listener never gets
them."""
_MANY_PARTS: Final = 256
_PART_OVERHEAD_BYTES: Final = 100
"""The memory that a part takes besides its bytes. It matters for many small parts."""
SILENT_S: Final = 1.0
"""A connection without any byte for this time is silent. Both ends ping several times a second."""
_REVIVAL_S: Final = 2.0
"""After a network failure, delayed bytes may arrive shortly before the connection closes. Such a
connection still counts as silent."""
_SURPLUS_S: Final = 10.0
"""The longest stay of a connection that is turned away. If its handshake were cut, its client would
blame the keys."""
_NOTICE_S: Final = 0.2
"""The time that a refused client has to receive the reason."""
_DROP_S: Final = 10.0
"""The time for which messages of a closed connection are dropped. ZeroMQ gives every connection a
new identity, so a client that connects again is not affected."""


@dataclass(slots=True)
class _GuardedConnection:
    handle: TcpConnection
    looked_s: float
    heard_s: float
    """The time of the last check that found new bytes."""
    taken_s: float
    """The time of the last check that found a message taken; at first, that of connecting."""
    revived_s: float = float("-inf")
    """The time of the last check that found new bytes after a silence."""
    received: int = 0
    """The received bytes at the last check."""
    taken: int = 0
    heartbeats: int = _GREETING_BYTES
    """The most received bytes that the listener never gets."""
    parts: int = 0
    part_bytes: int = 0
    """The bytes of the parts that were taken since the last check."""
    frame: zmq.Frame | None = None
    """The frame with the sender's identity."""
    ahead: int = 0
    """Bytes in ZeroMQ's memory at the last check."""

    @property
    def is_silent(self) -> bool:
        """Whether the connection was silent at the last check. The time since then does not count,
        because this process may have been stopped."""
        return self.looked_s - self.heard_s >= SILENT_S


class FloodGuard:
    """Checks the connections of one ROUTER that is bound to a `tcp://` address. Only the thread
    that owns the socket may use it.

    unused_s: a connection is closed after this time without a message.
    """

    def __init__(
        self,
        router: zmq.Socket[bytes],
        *,
        encrypted: bool,
        now_s: float,
        unused_s: float = math.inf,
    ) -> None:
        self._router = router
        self._unused_s = unused_s
        self._frame_bytes = _CURVE_BYTES if encrypted else 0
        self._connections: dict[int, _GuardedConnection] = {}
        self._cut: dict[bytes, float] = {}
        """Senders whose messages are dropped, with the time at which this ends."""
        self._closed: list[tuple[int, bool]] = []
        self._silent: set[int] = set()
        """Descriptors of connections that were silent before they were removed."""
        self.serves: Callable[[], bool] = lambda: True
        """Whether a new connection may stay."""
        self.memory_share = 1.0
        """The factor by which a node with little memory scales the total limit."""
        self.surplus: dict[int, float] = {}
        """The descriptors of connections that `serves` has refused, each with its closing time."""
        self._now_s = now_s
        self._next_check_s = now_s
        events = zmq.EVENT_ACCEPTED | zmq.EVENT_DISCONNECTED
        self.monitor: zmq.Socket[bytes] = router.get_monitor_socket(events)
        self.monitor.set(zmq.LINGER, 0)

    # ---- connections

    def closed(self) -> list[tuple[int, bool]]:
        """The descriptors of connections that have closed since the last call, each with whether it
        was silent before. A silent one was probably ended by the network, and not by its peer."""
        self._follow()
        closed = self._closed
        self._closed = []
        return closed

    @property
    def has_closed(self) -> bool:
        """Whether connections have closed since the last call of `closed`."""
        return bool(self._closed)

    @property
    def count(self) -> int:
        """The number of open connections."""
        return len(self._connections)

    def refuses(self, frames: Sequence[zmq.Frame]) -> bool:
        """Whether a message is from a surplus connection, which is then closed soon."""
        descriptor = self._descriptor_of(frames) if self.surplus else None
        if descriptor is None or descriptor not in self.surplus:
            return False
        self.surplus[descriptor] = min(self.surplus[descriptor], self._now_s + _NOTICE_S)
        return True

    def shed(self, now_s: float) -> None:
        """Close the surplus connections that are due at this time."""
        self._follow()
        for descriptor in [surplus for surplus, until in self.surplus.items() if now_s >= until]:
            self._connections[descriptor].handle.shut()

    def is_open(self, descriptor: int) -> bool:
        """Whether the connection is open, as far as is known."""
        return descriptor in self._connections

    def _follow(self) -> None:
        while has_input(self.monitor):
            event = recv_monitor_message(self.monitor)
            descriptor = event["value"]
            self._forget(descriptor)
            if event["event"] == zmq.EVENT_ACCEPTED:
                self._begin(descriptor)
            else:
                self._closed.append((descriptor, descriptor in self._silent))

    def _begin(self, descriptor: int) -> None:
        self._silent.discard(descriptor)
        try:
            handle = TcpConnection(descriptor)
        except OSError:
            return  # closed already
        if not self.serves():
            self.surplus[descriptor] = self._now_s + _SURPLUS_S
        self._connections[descriptor] = _GuardedConnection(
            handle, self._now_s, self._now_s, self._now_s
        )

    def _forget(self, descriptor: int) -> None:
        self.surplus.pop(descriptor, None)
        connection = self._connections.pop(descriptor, None)
        if connection is not None and (
            connection.is_silent or connection.looked_s - connection.revived_s < _REVIVAL_S
        ):
            self._silent.add(descriptor)

    # ---- received messages

    def heard(self, frames: Sequence[zmq.Frame]) -> int | None:
        """Count a message that the listener has taken.

        frames: the first one has the sender.

        Returns the descriptor of its connection; None if ZeroMQ does not know it.
        """
        descriptor = self._descriptor_of(frames)
        if descriptor is None:
            return None
        if descriptor not in self._connections:
            self._follow()
        connection = self._connections.get(descriptor)
        if connection is not None:
            self._count(connection, frames)
        return descriptor

    def _descriptor_of(self, frames: Sequence[zmq.Frame]) -> int | None:
        """The descriptor of a message's connection; None if ZeroMQ does not know it."""
        try:
            return int(frames[0].get(_SRCFD))
        except zmq.ZMQError:
            return None

    def _count(self, connection: _GuardedConnection, frames: Sequence[zmq.Frame]) -> None:
        connection.frame = frames[0]
        size = 0
        for frame in frames[1:]:
            length = len(frame) + self._frame_bytes
            size += length + (_SHORT_HEADER_BYTES if length <= _SHORT_FRAME else _LONG_HEADER_BYTES)
        connection.taken += size
        connection.parts += len(frames) - 1
        connection.part_bytes += size

    def is_cut(self, frames: Sequence[zmq.Frame]) -> bool:
        """Whether the message is from a connection that was closed for exceeding its limit."""
        return bool(self._cut) and frames[0].bytes in self._cut

    # ---- bytes in ZeroMQ's memory

    def enforce_limits(self, now_s: float, *, keep_closed: bool = False) -> list[str]:
        """Close connections that exceed the limits, and return a sentence for the log about each.
        Call this often.

        keep_closed: whether the caller uses `closed`.
        """
        self._now_s = now_s
        if now_s < self._next_check_s:
            return []
        self.shed(now_s)
        if not keep_closed:
            self._closed.clear()
        self._cut = {origin: until for origin, until in self._cut.items() if now_s < until}
        # With many connections, check less often: it takes about a microsecond for each.
        self._next_check_s = now_s + max(READ_AHEAD_CHECK_MS, len(self._connections) / 4) / 1_000
        total = 0
        for descriptor, connection in list(self._connections.items()):
            if connection.parts:
                connection.taken_s = now_s
            elif now_s - connection.taken_s > self._unused_s:
                connection.handle.shut()
            if self._measure(connection, now_s):
                total += connection.ahead
            else:
                self._forget(descriptor)
        flooding = [c for c in self._connections.values() if c.ahead > READ_AHEAD_BYTES_MAX]
        total_max = READ_AHEAD_BYTES_TOTAL_MAX * max(self.memory_share, READ_AHEAD_SHARE_MIN)
        if not flooding and total > total_max:
            flooding = [max(self._connections.values(), key=lambda c: c.ahead)]
        return [
            message for connection in flooding if (message := self._shut(connection)) is not None
        ]

    def _measure(self, connection: _GuardedConnection, now_s: float) -> bool:
        """Update the figures of a connection. Returns False if it is closed."""
        try:
            traffic = connection.handle.traffic()
        except OSError:
            return False
        if traffic is None:
            connection.parts = connection.part_bytes = 0
            return True
        received = traffic.received
        if received != connection.received:
            if connection.is_silent:
                connection.revived_s = now_s
            connection.heard_s = now_s
        possible = int((now_s - connection.looked_s) * _HEARTBEATS_BYTES_PER_S)
        connection.heartbeats += max(0, min(received - connection.received, possible))
        connection.looked_s = now_s
        connection.received = received
        ahead = max(0, received - connection.taken - connection.heartbeats)
        if ahead == 0 and connection.parts:
            # The listener has taken messages and nothing is left, so start to count again.
            connection.taken = received
            connection.heartbeats = 0
        if connection.parts >= _MANY_PARTS:
            ahead += ahead * connection.parts * _PART_OVERHEAD_BYTES // connection.part_bytes
        connection.ahead = ahead
        connection.parts = connection.part_bytes = 0
        return True

    def _shut(self, connection: _GuardedConnection) -> str | None:
        ahead = connection.ahead
        connection.ahead = 0
        if not connection.handle.shut():
            return None
        if connection.frame is not None:
            self._cut[connection.frame.bytes] = self._now_s + _DROP_S
        host, port = connection.handle.peer[:2]
        return (
            f"The connection from {host}:{port} was cut: {ahead >> 20} MB came over it faster than"
            " they could be taken, or never became a whole message."
        )

    def close(self) -> None:
        """End the router's connections, and stop watching it. Call this before it is closed."""
        end_connections(self.monitor, {n: each.handle for n, each in self._connections.items()})
        for descriptor in list(self._connections):
            self._forget(descriptor)
        self._router.disable_monitor()
        self.monitor.close(0)
