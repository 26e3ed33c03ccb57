"""Outgoing connections (links) of nodes and clients, which reconnect after every failure.

A `LinkSocket` serves one connection, and a `Dialer` opens one after the other, with the next CURVE
key or IP address where the last one did not fit. Their owner has its own loop. It sends and
receives on the socket itself, so that messages pass through no other layer.

Nothing that was queued for one connection is sent on the next, because each connection
has a new socket. With `IMMEDIATE`, nothing is queued before it is connected.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final

import zmq

from aegis_cluster.network.host_name import HostName
from aegis_cluster.network.link_socket import CONNECTED, LOST, LinkSocket
from aegis_cluster.security.handshakes import UNREACHABLE, Handshakes

if TYPE_CHECKING:
    from aegis_cluster.security.keys import LinkKeys

LOOK_UP_S: Final = 2.0
"""Seconds between two look-ups of a host name without a connection."""


class Dialer[S: LinkSocket]:
    """Opens one socket after the other to an endpoint. Times are in seconds on the owner's clock.

    `socket` is None before the first `dial`, while the host name has no address, and during the
    pause after a failed handshake.

    open_socket: opens a socket to an address.
    who: names this end in error messages.
    on_resolved: called after each successful DNS look-up, in its thread.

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
    def problem(self) -> str | None:
        """The reason why there is no connection, if it is known."""
        return self.handshakes.problem or self.name.problem

    def dial(self, now: float) -> None:
        """Open a new socket, and close the last one with everything that waits in it."""
        self.close()
        if now >= self._look_up_at:  # else a look-up is due soon, even if every handshake fails
            self._look_up_at = now + LOOK_UP_S
        self._address = self.name.endpoint
        if self._address is not None:
            try:
                self.socket = self._open_socket(self._address, self.handshakes)
            except OSError, zmq.ZMQError:  # this process has too many open files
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
