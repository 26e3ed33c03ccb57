"""TCP between simulated processes (programs), for `asyncio.open_connection` and `start_server`.

The idea: a connection is two transports, each in the loop of its program. Bytes arrive in order,
after the latency of the network. If a network partition (a cut) delays them, they are sent again
until they pass.

The rule it protects: as in the real world, a program that ends resets its connections, and a slow
reader makes the writer wait.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary

from aegis_cluster.testing.simulator.network import CLIENTS_FROM, RESEND_US
from aegis_cluster.testing.simulator.scheduler import SECOND

if TYPE_CHECKING:
    from aegis_cluster.testing.simulator.program import Program

    Factory = Callable[[], asyncio.BaseProtocol]

BUFFER_BYTES: Final = 64 * 1024
"""The number of unread bytes above which the writer has to pause."""
CHUNK_BYTES: Final = 64 * 1024
"""The largest number of bytes that arrive at one moment."""
FIRST_FREE_PORT: Final = 49_152


class Ports:
    """The servers of one simulation, by host and port."""

    def __init__(self) -> None:
        self._servers: dict[tuple[str, int], Server] = {}
        self.free = itertools.count(FIRST_FREE_PORT)
        """The ports for servers and clients that do not choose one."""
        self.on_demand: dict[tuple[str, int], Callable[[], None]] = {}
        """By address, what starts a server that is dialled and does not run."""

    def listen(self, program: Program, port: int, factory: Factory) -> Server:
        """Create a server. Raises `OSError` if the address is in use."""
        address = (program.name, port or next(self.free))
        if address in self._servers:
            raise OSError(f"Somebody listens at {address[0]}:{port} already.")
        server = self._servers[address] = Server(self, program, address, factory)
        return server

    def leave(self, address: tuple[str, int]) -> None:
        self._servers.pop(address, None)

    def at(self, host: str, port: int) -> Server:
        """The server at an address. Raises `ConnectionRefusedError` if there is none."""
        if (host, port) not in self._servers and (host, port) in self.on_demand:
            self.on_demand[host, port]()
        server = self._servers.get((host, port))
        if server is None:
            raise ConnectionRefusedError(f"Nobody listens at {host}:{port} in this simulation.")
        return server


class Server(asyncio.AbstractServer):
    """Takes connections until it is closed."""

    def __init__(
        self, ports: Ports, program: Program, address: tuple[str, int], factory: Factory
    ) -> None:
        self.program = program
        self.address = address
        self.factory = factory
        self.accepted: WeakKeyDictionary[Stream, None] = WeakKeyDictionary()  # a set in order
        self._ports = ports
        self._ended = asyncio.Event()
        program.at_end[self] = self.close

    @property
    def sockets(self) -> tuple[Any, ...]:
        """One object with the server's address, for programs that let the system choose the
        port."""
        return () if self._ended.is_set() else (_Socket(self.address),)

    def close(self) -> None:
        if self.program.at_end.pop(self, None) is not None:
            self._ports.leave(self.address)
            self._ended.set()

    def close_clients(self) -> None:
        for transport in list(self.accepted):
            transport.close()

    def abort_clients(self) -> None:
        for transport in list(self.accepted):
            transport.abort()

    async def wait_closed(self) -> None:
        await self._ended.wait()

    def get_loop(self) -> asyncio.AbstractEventLoop:
        return self.program.loop

    def is_serving(self) -> bool:
        return not self._ended.is_set()

    async def start_serving(self) -> None:
        """Do nothing: the server accepts connections from the start."""

    async def serve_forever(self) -> None:
        try:
            await self._ended.wait()
        finally:
            self.close()


class _Socket:
    def __init__(self, address: tuple[str, int]) -> None:
        self._address = address

    def getsockname(self) -> tuple[str, int]:
        return self._address


class Stream(asyncio.Transport):
    """One end of a connection; its protocol is called in the loop of its program."""

    def __init__(self, program: Program, names: dict[str, Any]) -> None:
        super().__init__(names)
        self.program = program
        self.protocol: Any = None
        self.other: Stream
        self._unread = 0
        """The number of bytes that were written here and not read at the other end."""
        self._under_way: deque[tuple[int, Callable[..., None], tuple[Any, ...]]] = deque()
        """The arrival time of each message, and what to call at the other end then."""
        self._inbox: deque[bytes] = deque()
        """The chunks that have arrived and are not read yet; empty bytes are the end."""
        self._is_reading = True
        self._closing = False
        self._is_held_up = False
        program.at_end[self] = self.abort
        # Lower machine numbers are those of nodes, whose connections a fault may reset.
        if program.port.machine < CLIENTS_FROM:
            program.network.streams[self] = self.abort

    def open(self, factory: Factory) -> None:
        self.protocol = factory()
        self.protocol.connection_made(self)

    # ---- writing

    def write(self, data: bytes | bytearray | memoryview[Any]) -> None:
        if self._closing or not data:
            return
        self._unread += len(data)
        if self._unread > BUFFER_BYTES and not self._is_held_up:
            self._is_held_up = True
            self.protocol.pause_writing()
        whole = bytes(data)
        for start in range(0, len(whole), CHUNK_BYTES):
            self._send(self.other.arrived, whole[start : start + CHUNK_BYTES])

    def write_eof(self) -> None:
        self._send(self.other.ended)

    def can_write_eof(self) -> bool:
        return True

    def get_write_buffer_size(self) -> int:
        return self._unread

    def _send(self, call: Callable[..., None], *arguments: Any) -> None:
        """Call something at the other end, after everything that was sent before."""
        scheduler = self.program.scheduler
        delay_us = self.program.network.faults.latency_us + self.program.surroundings.slept_us
        self._under_way.append((scheduler.now_us + delay_us, call, arguments))
        if len(self._under_way) == 1:
            scheduler.after(delay_us, self._deliver)

    def _deliver(self) -> None:
        """Deliver what is due, unless a cut delays it."""
        scheduler = self.program.scheduler
        under_way = self._under_way
        here = self.program.port.machine
        there = self.other.program.port.machine
        if self.program.network.is_cut(here, there):
            scheduler.after(RESEND_US, self._deliver)
            return
        while under_way and under_way[0][0] <= scheduler.now_us:
            _, call, arguments = under_way.popleft()
            self.other.program.loop.call_soon(call, *arguments)
        if under_way:
            scheduler.after(under_way[0][0] - scheduler.now_us, self._deliver)

    # ---- reading

    def arrived(self, data: bytes) -> None:
        if not self._closing:
            self._inbox.append(data)
            self._read()

    def _read(self) -> None:
        while self._inbox and self._is_reading and not self._closing:
            if data := self._inbox.popleft():
                self.protocol.data_received(data)
                self._send(self.other.taken, len(data))
            elif not self.protocol.eof_received():
                self.close()

    def taken(self, count: int) -> None:
        """Note that the other end has read this number of bytes."""
        self._unread -= count
        if self._is_held_up and self._unread <= BUFFER_BYTES // 2:
            self._is_held_up = False
            self.protocol.resume_writing()

    def ended(self) -> None:
        """Note that the other end has finished writing."""
        self.arrived(b"")

    def pause_reading(self) -> None:
        self._is_reading = False

    def resume_reading(self) -> None:
        self._is_reading = True
        if self._inbox:
            self.program.loop.call_soon(self._read)  # the caller may not be waiting for it yet

    def is_reading(self) -> bool:
        return self._is_reading

    # ---- end

    def is_closing(self) -> bool:
        return self._closing

    def close(self) -> None:
        if not self._closing:
            self._send(self.other.ended)
            self._leave(None)

    def abort(self) -> None:
        """Reset the connection, as the end of the process does."""
        if not self._closing:
            self._send(self.other.lost)
            self._leave(None)

    def lost(self) -> None:
        if not self._closing:
            self._leave(ConnectionResetError("The other end has gone."))

    def _leave(self, error: Exception | None) -> None:
        self._closing = True
        self.program.at_end.pop(self, None)
        self.program.network.streams.pop(self, None)
        if not self.program.loop.is_closed():
            self.program.loop.call_soon(lambda: self.protocol.connection_lost(error))


async def connect(program: Program, ports: Ports, host: str, port: int, factory: Factory) -> Stream:
    """Dial a server, and wait while a cut is between them. Raises `ConnectionRefusedError`."""
    network = program.network
    here = program.port.machine
    await asyncio.sleep(2 * network.faults.latency_us / SECOND)
    while True:
        server = ports.at(host, port)
        there = server.program.port.machine
        if not (network.is_cut(here, there) or network.is_cut(there, here)):
            break
        await asyncio.sleep(RESEND_US / SECOND)
    local_address = (program.name, next(ports.free))
    near = Stream(program, {"sockname": local_address, "peername": server.address})
    far = Stream(server.program, {"sockname": server.address, "peername": local_address})
    server.accepted[far] = None
    near.other = far
    far.other = near
    server.program.loop.call_soon(far.open, server.factory)
    near.open(factory)
    return near
