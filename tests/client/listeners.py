"""How a fake node is reached: over the simulated network, or over real sockets."""

from __future__ import annotations

import asyncio
import itertools
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

import zmq
import zmq.asyncio

from aegis_cluster.testing.simulator.machine import Machine
from aegis_cluster.testing.simulator.network import Port
from tests.ports import free_ports

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator, Sequence

    from aegis_cluster.broker.network.transport import Listener
    from aegis_cluster.testing.simulator.event_loop import SimulatedLoop
    from aegis_cluster.testing.simulator.network import Network
    from aegis_cluster.wire.protocol import WireBuffer

    Send = Callable[[list[WireBuffer]], Awaitable[None]]
    OnRequest = Callable[[Sequence[WireBuffer], Send], None]

_NUMBERS: WeakKeyDictionary[Network, Iterator[int]] = WeakKeyDictionary()


class SimulatedListeners:
    """A host of the simulated network, at the address of its next node."""

    def __init__(self, on_request: OnRequest, loop: SimulatedLoop) -> None:
        self.accepts, self.boot = True, 1
        self._on_request = on_request
        self._loop = loop
        self._network = loop.program.network
        self._port = Port(next(_NUMBERS.setdefault(self._network, itertools.count(1))))
        self.base_port = Machine.address_of(self._port.machine).base_port
        self._network.add(self._port, self)

    def requested(self, _: Listener, origin: bytes, message: Sequence[WireBuffer]) -> None:
        async def send(reply: list[WireBuffer]) -> None:
            self._network.reply(origin, self.boot, reply)

        def take() -> None:
            if self.accepts:
                self._on_request(message, send)

        self._loop.call_soon(take)

    async def close(self) -> None:
        self.accepts = False
        self._network.process_ended(self._port, silent=False, notice_us=0)


class RealListeners:
    """Binds the control port to base + 1 and the data port to base + 2, as real nodes do."""

    def __init__(self, on_request: OnRequest, base_port: int | None) -> None:
        self.base_port = free_ports(2)[0] - 1 if base_port is None else base_port
        self._on_request = on_request
        self._context: zmq.asyncio.Context = zmq.asyncio.Context()
        self._tasks = []
        for port in (self.base_port + 1, self.base_port + 2):
            socket = self._context.socket(zmq.ROUTER)
            socket.setsockopt(zmq.LINGER, 0)
            socket.bind(f"tcp://127.0.0.1:{port}")
            self._tasks.append(asyncio.create_task(self._serve(socket)))

    async def _serve(self, socket: zmq.asyncio.Socket) -> None:
        while True:
            origin, *message = await socket.recv_multipart()
            self._on_request(message, lambda reply, to=origin: socket.send_multipart([to, *reply]))

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._context.destroy(linger=0)
