"""One outgoing connection, and the events of its life."""

from __future__ import annotations

from collections.abc import Iterator
from typing import ClassVar, Final

import zmq
from zmq.utils.monitor import recv_monitor_message

from aegis_cluster.limits import LINK_TIMEOUT_MS_DEFAULT
from aegis_cluster.network import closing
from aegis_cluster.network.link_limits import HANDSHAKE_MS, HEARTBEAT_MS, PART_BYTES_MAX
from aegis_cluster.network.tcp_info import PeerLiveness, TcpConnection
from aegis_cluster.network.zeromq import has_input, new_socket
from aegis_cluster.security.handshakes import (
    FAILED_AUTH,
    FAILED_EVENTS,
    FAILED_NO_DETAIL,
    UNANSWERED,
    UNDECIDED,
    UNDECIDED_STATUS,
    Handshakes,
)

CONNECTED: Final = int(zmq.EVENT_HANDSHAKE_SUCCEEDED)
LOST: Final = int(zmq.EVENT_DISCONNECTED)
_EVENTS: Final = zmq.EVENT_CONNECTED | CONNECTED | LOST | FAILED_EVENTS
UNANSWERED_S: Final = HANDSHAKE_MS / 2_000
"""A wrong key is refused at once. A handshake that fails after this time has had no answer."""
_OPTIONS: Final = {
    zmq.IMMEDIATE: 1,
    zmq.RECONNECT_IVL: 50,
    zmq.RECONNECT_IVL_MAX: 500,
    # The kernel's own attempt takes minutes and repeats its packet at growing intervals, so after a
    # long outage it would wait equally long for the next one.
    zmq.CONNECT_TIMEOUT: 1_000,
}


class LinkSocket:
    """A DEALER socket for one connection. Only one thread may use it.

    address: an endpoint with an IP address.
    routing_id: our name for the other end.
    """

    part_bytes_max: ClassVar[int] = PART_BYTES_MAX
    silent_ms: int = LINK_TIMEOUT_MS_DEFAULT
    """The connection counts as lost after this time without any received byte. A stopped process
    keeps its connections open. A busy one still answers pings, because ZeroMQ's own threads do
    that."""
    heartbeat_ms: ClassVar[int] = HEARTBEAT_MS

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        address: str,
        handshakes: Handshakes,
        routing_id: bytes = b"",
    ) -> None:
        self.socket = new_socket(
            context, zmq.DEALER, address, self.part_bytes_max, self.heartbeat_ms
        )
        for option, value in _OPTIONS.items():
            self.socket.set(option, value)
        if routing_id:
            self.socket.set(zmq.ROUTING_ID, routing_id)
        handshakes.apply(self.socket)
        try:
            monitor = self.socket.get_monitor_socket(_EVENTS)
        except zmq.ZMQError:  # this process has too many open files
            self.socket.close(0)
            raise
        self.monitor: zmq.Socket[bytes] = monitor
        """Readable when `events` has something to report."""
        self.monitor.set(zmq.LINGER, 0)
        self.pulse: PeerLiveness | None = None
        """Detects a dead connection; None while there is no connection."""
        self.due = 0.0
        """The time at which `events` checks the pulse."""
        self._connections: dict[int, TcpConnection] = {}
        self._handshake_since = 0.0
        """When the handshake has begun."""
        self._has_connected = False
        self.socket.connect(address)

    def events(self, now: float) -> Iterator[int]:
        """Yield `CONNECTED`, `LOST`, or for a failed handshake `UNANSWERED`, `UNDECIDED` or one of
        `FAILED_EVENTS`. The socket is of no use after any but the first."""
        while not self.monitor.closed and has_input(self.monitor):
            news = recv_monitor_message(self.monitor)
            event, value = news["event"], news["value"]
            closing.follow(self._connections, event, value)
            if event == zmq.EVENT_CONNECTED:
                self.pulse = PeerLiveness(value)
                self._handshake_since = now
                self.due = now + HANDSHAKE_MS / 1_000
            elif event == CONNECTED:
                self._has_connected = True
                self.due = now
                yield CONNECTED
            else:
                yield LOST if self._has_connected else self._failure(event, value, now)
        if self.pulse is not None and now >= self.due:
            left_ms = self.pulse.left_ms(self.silent_ms)
            self.due = now + left_ms / 1_000
            if left_ms == 0:
                yield LOST if self._has_connected else UNANSWERED

    def _failure(self, event: int, value: int, now: float) -> int:
        """Tell how a handshake has failed. If the other end speaks another protocol, libzmq reports
        only the end of the connection."""
        if event == FAILED_AUTH and value == UNDECIDED_STATUS:
            return UNDECIDED  # the server cannot check the key yet
        if event not in (FAILED_NO_DETAIL, LOST):
            return event
        is_late = self.pulse is not None and now >= self._handshake_since + UNANSWERED_S
        return UNANSWERED if is_late else FAILED_NO_DETAIL

    def close(self) -> None:
        """Close the socket, and drop what waits in it."""
        if not self.socket.closed:
            self.pulse = None
            closing.end_connections(self.monitor, self._connections)
            self.socket.disable_monitor()
            self.monitor.close(0)
            self.socket.close(0)
