"""Outgoing links, which connect again after every failure: of shards, clients and cluster views.

The idea: a `LinkSocket` or `PlainLink` serves one connection, and a `Dialer` opens one after the
other, with the next key or IP address where the last one did not fit. Their owner has its own loop.
It sends and receives on the socket itself, so that messages pass through no other layer.

The rule it protects: nothing that was queued for one connection is sent on the next, because each
connection has a new socket. With `IMMEDIATE`, nothing is queued before it is connected.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, ClassVar, Final, Generic, Protocol, TypeVar

import zmq
from zmq.utils.monitor import recv_monitor_message

from aegis_cluster.limits import FETCH_BYTES_MAX, FRAME_BYTES_MAX, LINK_TIMEOUT_MS_DEFAULT
from aegis_cluster.network import closing
from aegis_cluster.network.host_name import HostName
from aegis_cluster.network.tcp_info import Connection, Pulse
from aegis_cluster.network.zeromq import HANDSHAKE_MS, HEARTBEAT_MS, has_input, new_socket
from aegis_cluster.security.handshakes import (
    FAILED_EVENTS,
    UNANSWERED,
    UNDECIDED,
    UNDECIDED_STATUS,
    UNREACHABLE,
    Handshakes,
)

if TYPE_CHECKING:
    from aegis_cluster.security.keys import LinkKeys

CONNECTED: Final = zmq.EVENT_HANDSHAKE_SUCCEEDED
LOST: Final = zmq.EVENT_DISCONNECTED
_FAILED: Final = zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
UNANSWERED_S: Final = HANDSHAKE_MS / 2_000
"""A wrong key is refused at once. A handshake that fails after this time has had no answer."""
LOOK_UP_S: Final = 2.0
"""Seconds between two look-ups of a host name without a connection."""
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

    part_bytes_max: ClassVar[int] = FRAME_BYTES_MAX + FETCH_BYTES_MAX
    """The most bytes of one received part."""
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
        self.monitor: zmq.Socket[bytes] = self.socket.get_monitor_socket(
            zmq.EVENT_CONNECTED | CONNECTED | LOST | FAILED_EVENTS
        )
        """Readable when `events` has something to report."""
        self.monitor.set(zmq.LINGER, 0)
        self.pulse: Pulse | None = None
        """Detects a dead connection; None while there is no connection."""
        self.due = 0.0
        """The time at which `events` checks the pulse."""
        self._connections: dict[int, Connection] = {}
        self._shaking_since = 0.0
        """When the handshake has begun."""
        self.socket.connect(address)

    def events(self, now: float) -> Iterator[int]:
        """Yield `CONNECTED`, `LOST`, or for a failed handshake `UNANSWERED`, `UNDECIDED` or one of
        `FAILED_EVENTS`. The socket is of no use after any but the first."""
        while not self.monitor.closed and has_input(self.monitor):
            news = recv_monitor_message(self.monitor)
            closing.follow(self._connections, news["event"], news["value"])
            if news["event"] == zmq.EVENT_CONNECTED:
                self.pulse = Pulse(news["value"])
                self._shaking_since = now
                self.due = now + HANDSHAKE_MS / 1_000
                continue
            if news["event"] == CONNECTED:
                self.due = now
            if (
                news["event"] == zmq.EVENT_HANDSHAKE_FAILED_AUTH
                and news["value"] == UNDECIDED_STATUS
            ):
                yield UNDECIDED
                continue
            is_late = self.pulse is not None and now >= self._shaking_since + UNANSWERED_S
            yield UNANSWERED if is_late and news["event"] == _FAILED else news["event"]
        if self.pulse is not None and now >= self.due:
            left_ms = self.pulse.left_ms(self.silent_ms)
            self.due = now + left_ms / 1_000
            if left_ms == 0:
                yield LOST

    def close(self) -> None:
        """Close the socket, and drop what waits in it."""
        if not self.socket.closed:
            self.pulse = None
            closing.end_connections(self.monitor, self._connections)
            self.socket.disable_monitor()
            self.monitor.close(0)
            self.socket.close(0)


class Connecting(Protocol):
    """What a `Dialer` opens: a `LinkSocket`, or a `PlainLink`."""

    silent_ms: int

    def events(self, now: float) -> Iterable[int]:
        """Return `CONNECTED`, `LOST`, or how an attempt has failed."""

    def close(self) -> None: ...


S = TypeVar("S", bound=Connecting)


class Dialer(Generic[S]):
    """Opens one socket after the other to an endpoint. Times are in seconds on the owner's clock.

    `socket` is None before the first `dial`, while the host name has no address, and during the
    pause after a failed handshake.

    open_socket: opens a socket to an address.
    who: see `Handshakes`.
    on_resolved: see `HostName`.

    The owner calls `changes`, or reports events itself: `connected`, `refused`, and `dial`
    after a lost connection.
    """

    def __init__(
        self,
        endpoint: str,
        keys: LinkKeys | None,
        open_socket: Callable[[str, Handshakes], S],
        *,
        who: str,
        on_resolved: Callable[[], object] | None = None,
    ) -> None:
        self.handshakes = Handshakes(endpoint, keys, who=who)
        self.name = HostName(endpoint, on_resolved=on_resolved)
        self.socket: S | None = None
        self.is_connected = False
        self._open_socket = open_socket
        self._address: str | None = None
        """The address of the last attempt; None after a refusal."""
        self._rest_until = 0.0
        self._look_up_at = 0.0

    @property
    def trouble(self) -> str | None:
        """The reason why there is no connection, if it is known."""
        return self.handshakes.trouble or self.name.trouble

    def dial(self, now: float) -> None:
        """Open a new socket, and close the last one with everything that waits in it."""
        self.close()
        if now >= self._look_up_at:  # else a look-up is due soon, even if every handshake fails
            self._look_up_at = now + LOOK_UP_S
        self._address = self.name.endpoint
        if self._address is not None:
            try:
                self.socket = self._open_socket(self._address, self.handshakes)
            except (OSError, zmq.ZMQError):  # this process has too many open files
                self.refused(UNREACHABLE, now)

    def follow(self, now: float) -> float | None:
        """Dial if that is due, or if the host name leads to another address. Returns the seconds
        until the next call; None: no call is needed while nothing else happens."""
        if self.is_connected:
            return None
        if now >= self._look_up_at:
            self._look_up_at = now + LOOK_UP_S
            if self.name.endpoint is not None:
                self.name.try_next()
            self.name.look_up()
        if now >= self._rest_until and self.name.endpoint != self._address:
            self.dial(now)
        if now < self._rest_until:
            return self._rest_until - now
        return self._look_up_at - now if self.name.is_name else None

    def connected(self) -> None:
        """Note that a handshake has succeeded."""
        self.is_connected = True
        self.handshakes.succeeded()

    def refused(self, event: int, now: float) -> None:
        """Note that a handshake has failed, with this event. `follow` tries the next key."""
        self.close()
        self._address = None
        self.handshakes.failed(event)
        self._rest_until = now + self.handshakes.rest_s

    def close(self) -> None:
        """Close the present socket."""
        self.is_connected = False
        if self.socket is not None:
            self.socket.close()
            self.socket = None

    def changes(self, now: float) -> Iterator[bool]:
        """Yield whether the link is connected, for every change. After a lost connection, the owner
        has to `dial`."""
        if self.socket is not None:
            for event in self.socket.events(now):
                if event == LOST:
                    yield False
                    return
                if event == CONNECTED:
                    self.connected()
                    yield True
                else:
                    self.refused(event, now)
