"""Matches clients to the connections of a listener, to notice when a client has disconnected.

The idea: ZeroMQ reports closed connections by file descriptor, and gives every connection a new
identity. So a client whose descriptor has closed is gone for good. But descriptors are reused, and
messages can still be read after their connection has closed. Therefore all reports of closed
connections are read before a descriptor is assigned to another client.

Whether a ROUTER socket can still send to a client says little, because the socket learns of a
disconnect later than the monitor.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

import zmq

from aegis_cluster.network.flood_guard import FloodGuard
from aegis_cluster.wire.protocol import encode_probe

if TYPE_CHECKING:
    from aegis_cluster.broker.network.readiness import Readiness

PAST_S: Final = 10.0
"""A time longer than a client's last messages can wait to be read."""


class Connections:
    """The connections of one listener.

    watch_ends: whether `gone` reports disconnected clients.
    """

    def __init__(
        self, socket: zmq.Socket[bytes], readiness: Readiness, *, encrypted: bool, watch_ends: bool
    ) -> None:
        self._socket = socket
        self._readiness = readiness
        self._watch_ends = watch_ends
        self._origins: dict[int, bytes] = {}
        self._newly_gone: list[bytes] = []
        self._past: dict[bytes, float] = {}
        """Disconnected clients, with the time until which more of their messages may be read."""
        self._silent: set[bytes] = set()
        """The disconnected clients that had sent nothing for a while before."""
        self.read_ahead = FloodGuard(socket, encrypted=encrypted, now_s=time.monotonic())
        self.monitor = self.read_ahead.monitor
        if watch_ends:
            readiness.register(self.monitor)

    def heard(self, frames: Sequence[zmq.Frame]) -> bool:
        """Count a whole message, whose first frame is its sender.

        Returns false if the message has to be dropped, because its connection was cut.
        """
        descriptor = self.read_ahead.heard(frames)
        if self._watch_ends and descriptor is not None:
            self._assign_descriptor(descriptor, frames[0].bytes)
        return not self.read_ahead.is_cut(frames)

    @property
    def has_news(self) -> bool:
        """Whether `gone` may have something to report even if the monitor has no new event."""
        return bool(self._newly_gone) or self.read_ahead.has_closed

    def gone(self) -> list[bytes]:
        """Return the clients that have disconnected since the last call.

        A client is reported again if more of its messages were read after it had disconnected.
        """
        self._collect_closed()
        now_s = time.monotonic()
        while self._past and now_s >= next(iter(self._past.values())):
            origin = next(iter(self._past))
            del self._past[origin]
            self._silent.discard(origin)
        news = self._newly_gone
        self._newly_gone = []
        return news

    def was_silent(self, origin: bytes) -> bool:
        """Whether a disconnected client had sent nothing for a while before.

        Its process may then still be alive, and the network may have failed.
        """
        return origin in self._silent

    def _assign_descriptor(self, descriptor: int, origin: bytes) -> None:
        if self._origins.get(descriptor) == origin:
            return
        self._collect_closed()
        before = self._origins.get(descriptor)
        if (
            origin in self._past
            or not self.read_ahead.is_open(descriptor)
            or (before is not None and self._is_connected(before))
        ):
            self._mark_gone(origin)
            return
        if before is not None:
            self._mark_gone(before)
        self._origins[descriptor] = origin

    def _collect_closed(self) -> None:
        for descriptor, was_silent in self.read_ahead.closed():
            origin = self._origins.pop(descriptor, None)
            if origin is not None:
                if was_silent:
                    self._silent.add(origin)
                self._mark_gone(origin)

    def _mark_gone(self, origin: bytes) -> None:
        self._newly_gone.append(origin)
        self._past.pop(origin, None)  # keeps the order by time
        self._past[origin] = time.monotonic() + PAST_S

    def _is_connected(self, origin: bytes) -> bool:
        # Any use of a ZeroMQ socket can clear its wake-up signal, so the poller must know.
        self._readiness.used(self._socket)
        try:
            self._socket.send_multipart([origin, *encode_probe()], zmq.DONTWAIT)
        except zmq.Again:
            return True
        except zmq.ZMQError as error:
            if error.errno != zmq.EHOSTUNREACH:
                raise
            return False
        return True

    def cut(self) -> list[str]:
        """Cut connections that send faster than they are read, and return a sentence about each."""
        return self.read_ahead.enforce_limits(time.monotonic(), keep_closed=self._watch_ends)

    def close(self) -> None:
        if self._watch_ends:
            self._readiness.unregister(self.monitor)
        self.read_ahead.close()
