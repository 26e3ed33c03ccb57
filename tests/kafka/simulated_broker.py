"""A simulated node with its gateway, for tests that are written without asyncio.

Simulated time passes only while a call of the test waits.
"""

from __future__ import annotations

import asyncio
import inspect
from typing import TYPE_CHECKING, Any

from aegis_cluster import StreamingEngine
from tests.kafka.wire import Wire
from tests.waiting import WAIT_MAX_S

if TYPE_CHECKING:
    from collections.abc import Callable

    from aegis_cluster.testing.world import World


class SimulatedBroker:
    """engine: has the calls of an open engine with the same topics; they block."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.bootstrap_servers = world.kafka
        self.writers: list[asyncio.StreamWriter] = []
        """They stay open until the world ends; newer Pythons warn of one that is dropped."""
        self._loop = world.program("test").loop
        self.engine: Any = Blocking(self, self.call(StreamingEngine.connect, world.bootstrap))
        self.engine.start()
        self.wait_until(lambda: self.engine.stats().nodes, "the node has registered")

    def call(self, function: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        """Call a function in the simulation, and wait for its result."""

        async def called() -> Any:
            found = function(*arguments, **options)
            return await found if inspect.isawaitable(found) else found

        return self._loop.run_until_complete(called())

    def wait_until(self, condition: Callable[[], bool], what: str) -> None:
        deadline = self.world.now + WAIT_MAX_S
        while not condition():
            assert self.world.now < deadline, f"waited {WAIT_MAX_S} s in vain: {what}"
            self.call(asyncio.sleep, 0.01)

    def wire(self, address: str | None = None) -> Wire:
        return SimulatedWire(self, address or self.bootstrap_servers)


class Blocking:
    """Makes the calls of an object in the simulation."""

    def __init__(self, broker: SimulatedBroker, inner: Any) -> None:
        self._broker, self._inner = broker, inner

    def __getattr__(self, name: str) -> Callable[..., Any]:
        method = getattr(self._inner, name)
        return lambda *arguments, **options: self._broker.call(method, *arguments, **options)


class SimulatedWire(Wire):
    def __init__(self, broker: SimulatedBroker, address: str) -> None:
        self._broker, self._client_id = broker, "wire"
        self.wait_until = broker.wait_until
        host, _, port = address.rpartition(":")
        self._reader, self._writer = broker.call(asyncio.open_connection, host, int(port))
        broker.writers.append(self._writer)

    def write(self, data: bytes) -> None:
        self._broker.call(self._writer.write, data)

    def pause(self) -> None:
        """Take no bytes from the network until the next `read`."""
        self._broker.call(self._writer.transport.pause_reading)

    def read(self, count: int) -> bytes:
        self._broker.call(self._writer.transport.resume_reading)
        try:
            return self._broker.call(self._reader.readexactly, count)
        except asyncio.IncompleteReadError as ended:
            return ended.partial

    def close(self) -> None:
        self._broker.call(self._writer.close)
