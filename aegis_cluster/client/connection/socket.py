"""A ZeroMQ DEALER socket on an asyncio loop: it sends, receives, and reports connection changes.

The idea: ZeroMQ's file descriptor is edge-triggered. So after every read *and every send* the code
checks whether the socket has more input, and no wake-up is lost. The number of messages in one turn
is limited, so that one busy link does not block the others.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import zmq

from aegis_cluster.host import system
from aegis_cluster.network.link_limits import MESSAGES_PER_TURN, SILENT_MS
from aegis_cluster.network.link_socket import CONNECTED, LOST, LinkSocket
from aegis_cluster.network.zeromq import COPY_BYTES, has_input, parts_of, receive_frames, send_parts

if TYPE_CHECKING:
    from aegis_cluster.security.handshakes import Handshakes
    from aegis_cluster.wire.protocol import WireBuffer


class ClientSocket(LinkSocket):
    """A socket for one connection. It belongs to one event loop, and only its thread may use it.

    endpoint: with an IP address.
    handshakes: sets the socket up with keys, if there are any.
    on_event: gets `CONNECTED`, `LOST`, or ZeroMQ's event after a failed handshake, after which the
        socket cannot be used.
    """

    silent_ms = SILENT_MS

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        endpoint: str,
        *,
        handshakes: Handshakes,
        on_message: Callable[[list[WireBuffer]], None],
        on_event: Callable[[int], None],
    ) -> None:
        super().__init__(context, endpoint, handshakes)
        self._loop = asyncio.get_running_loop()
        self._on_message = on_message
        self._on_event = on_event
        self._timer: asyncio.TimerHandle | None = None
        self._fds = [int(socket.get(zmq.FD)) for socket in (self.socket, self.monitor)]
        for fd, read in zip(self._fds, (self._readable, self._follow), strict=True):
            self._watcher = system.watch(self._loop, fd, read)
        # Within a process there is no connection that could break, and the monitor reports nothing.
        is_local = endpoint.startswith("inproc://")
        self._copied_bytes = math.inf if is_local else COPY_BYTES
        """Smaller parts are copied. A node in this process counts its buffers while they exist."""
        self._loop.call_soon(self._greet if is_local else self._follow)

    def send(self, message: Sequence[WireBuffer]) -> bool:
        """Send a message. Returns False if there is no connection or its queue is full."""
        try:
            send_parts(self.socket, message)
        except zmq.Again:
            return False
        finally:
            if has_input(self.socket):
                self._loop.call_soon(self._readable)
        return True

    def close(self) -> None:
        if self.socket.closed:
            return
        if self._timer is not None:
            self._timer.cancel()
        for fd in self._fds:
            self._watcher.remove_reader(fd)
        super().close()

    @property
    def received(self) -> int:
        """The number of bytes that the connection has received; 0 if it is not known."""
        return 0 if self.pulse is None else self.pulse.received()

    def _readable(self) -> None:
        for _ in range(MESSAGES_PER_TURN):
            frames = [] if self.socket.closed else receive_frames(self.socket)
            if not frames:
                return
            if len(frames[-1]) >= self._copied_bytes:
                # Otherwise the kernel has to map and clear the pages of each large reply anew.
                system.expect_large_buffers()
            self._on_message(parts_of(frames, self._copied_bytes))
            if self.socket.closed or not has_input(self.socket):
                return
        self._loop.call_soon(self._readable)

    def _greet(self) -> None:
        if not self.socket.closed:
            self._on_event(CONNECTED)

    def _follow(self) -> None:
        """Report connection changes, and run again when the pulse is due."""
        for event in self.events(self._loop.time()):
            if event == LOST:
                self._readable()  # the last messages, unless libzmq has dropped them already
            self._on_event(event)
        if self._timer is not None:
            self._timer.cancel()
        if self.pulse is not None:
            self._timer = self._loop.call_at(self.due, self._follow)
