"""A client's socket on the simulated network; it replaces the one that uses TCP.

It has the same methods as the real one and makes the same callbacks in the same order, but its
messages go through `network`, with all faults of that.

The rule it protects: a connection counts as lost if its other end (stopped, or cut off) does not
answer for a second, as the real socket detects by the kernel's figures.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.broker.network.transport import Listener
from aegis_cluster.config import control_endpoint, data_endpoint, host_of
from aegis_cluster.network.link_limits import MESSAGES_PER_TURN, SILENT_MS
from aegis_cluster.network.link_socket import CONNECTED, LOST
from aegis_cluster.testing.simulator.event_loop import SimulatedLoop
from aegis_cluster.testing.simulator.machine import Machine
from aegis_cluster.testing.simulator.network import FIRST_HOST, Port
from aegis_cluster.testing.simulator.scheduler import MS

if TYPE_CHECKING:
    from aegis_cluster.wire.protocol import WireBuffer

LOOK_US: Final = SILENT_MS * MS // 2
"""The interval at which the other end is checked."""
NODES_MAX: Final = 40
SHARDS_MAX: Final = 10
"""The most shards of a node, each of which has its own endpoints."""

ADDRESSES: Final = {
    endpoint(*Machine.address_of(node), shard): (Port(node, shard), listener)
    for node in range(1, NODES_MAX + 1)
    for shard in range(SHARDS_MAX)
    for endpoint, listener in (
        (control_endpoint, Listener.CONTROL),
        (data_endpoint, Listener.DATA),
    )
}
"""The listener at each endpoint. A client that dials any other address waits, as in the real
world."""
NOWHERE: Final = (Port(0), Listener.CONTROL)


class SimulatedSocket:
    """Has the methods of `ClientSocket`, and belongs to the program that creates it."""

    def __init__(
        self,
        _context: object,
        endpoint: str,
        *,
        handshakes: object,
        on_message: Callable[[list[WireBuffer]], None],
        on_event: Callable[[int], None],
    ) -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, SimulatedLoop), "only a simulation puts this class into its place"
        self.endpoint = endpoint
        self.closed = False
        self.received = 0
        """The number of bytes received."""
        self.silent_ms = SILENT_MS
        self._loop = loop
        self._program = loop.program
        self._scheduler = loop.program.scheduler
        self._network = loop.program.network
        self._on_message = on_message
        self._on_event = on_event
        self._inbox: deque[list[WireBuffer]] = deque()
        self._heard_us = 0
        """The time of the last sign of life from the other end."""
        self._program.at_end[self] = self.close
        host = host_of(endpoint) or FIRST_HOST
        port, listener = ADDRESSES.get(endpoint.replace(host, FIRST_HOST), NOWHERE)
        # With `repeats=False`, the connection neither duplicates nor silently drops messages.
        self._connection = self._network.dial(
            self._program.port, port, listener, _SocketSink(self), repeats=False, host=host
        )

    def send(self, message: Sequence[WireBuffer]) -> bool:
        """Send a message; return False if there is no connection, so that it was not sent."""
        if self.closed or not self._connection.up:
            return False
        ahead_us = self._program.surroundings.slept_us
        if ahead_us:  # the sender has slept, so for others this moment is still to come
            self._scheduler.after(ahead_us, self._send_late, [bytes(part) for part in message])
            return True
        return self._connection.send(message)

    def _send_late(self, message: Sequence[WireBuffer]) -> None:
        self._connection.send(message)

    def close(self) -> None:
        self.closed = True
        self._program.at_end.pop(self, None)
        self._connection.close()

    # ---- callbacks of the network; the loop handles them in its next turn

    def connected(self) -> None:
        self._heard_us = self._scheduler.now_us
        self._scheduler.after(LOOK_US, self._check_answers)
        self._loop.call_soon(self._notify, CONNECTED)

    def lost(self) -> None:
        if not self.closed:
            self._loop.call_soon(self._lose)

    def arrived(self, message: list[WireBuffer]) -> None:
        self.received += sum(map(len, message))
        self._inbox.append(message)
        if len(self._inbox) == 1:
            self._loop.call_soon(self._read)

    def _check_answers(self) -> None:
        """Check whether the other end answers, which ZeroMQ's own threads do unless it is stopped
        or cut off."""
        if self.closed or not self._connection.up:
            return
        if self._network.answers(self._connection):
            self._heard_us = self._scheduler.now_us
        elif self._scheduler.now_us - self._heard_us >= self.silent_ms * MS:
            self._network.break_up(self._connection)
            return
        self._scheduler.after(LOOK_US, self._check_answers)

    # ---- in the loop

    def _notify(self, event: int) -> None:
        if not self.closed:
            self._on_event(event)

    def _read(self) -> None:
        for _ in range(MESSAGES_PER_TURN):
            if self.closed or not self._inbox:
                return
            self._on_message(self._inbox.popleft())
        if self._inbox:
            self._loop.call_soon(self._read)

    def _lose(self) -> None:
        """Report the lost connection, after the messages that arrived before."""
        self._read()
        self._notify(LOST)


class _SocketSink:
    """Passes the events of a simulated connection to its socket."""

    def __init__(self, socket: SimulatedSocket) -> None:
        self.connected = socket.connected
        self.lost = socket.lost
        self.received: Any = socket.arrived
