"""Proxies between all parties: one for each address to which a party connects.

The idea: each party (a node, or a group of clients) starts with a table of detours, so all its
connections go through listeners here. Traffic between any two parties can be cut, delayed or
stalled, in one direction or both, without root or network namespaces. A cut holds bytes back until
it ends, as TCP's retransmission would. A loss becomes the delay that TCP makes of it, and a reset
ends connections at once.

The rule it protects: the bytes of a connection are never lost, reordered or changed. TCP guarantees
this to ZeroMQ, so a test that broke it would find no real errors.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import socket
import struct
import threading
import uuid
from collections import Counter, defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
import zmq.asyncio

from chaos.keys import give_keys
from chaos.processes.repeating import AGAIN, DELAY_S, Copy, Repeatable, Tape

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence

CHUNK_BYTES: Final = 64 * 1024
CHUNKS_HELD_MAX: Final = 64
"""The limit for chunks held for each connection and direction. Further ones wait at the sender, as
with full socket buffers."""
STALL_S: Final = (0.2, 0.6)
"""The delay that a lost segment causes: one or two of TCP's shortest retransmission timeouts."""
REPEATS_MAX: Final = 20_000
"""The limit for the repetitions of a run; each keeps its connection."""

type Pair = tuple[str, str]
"""The sender and the receiver."""


class Conditions(NamedTuple):
    """The state of the network from one party to another."""

    cut: bool = False
    delay_ms: int = 0
    jitter_ms: int = 0
    loss: float = 0.0
    """The chance that a chunk, and everything behind it, is delayed."""


CLEAR: Final = Conditions()


@dataclass(slots=True)
class _Direction:
    """One direction between two parties."""

    passable: asyncio.Event
    conditions: Conditions = CLEAR

    def delay_s(self, rng: random.Random) -> float:
        found = self.conditions
        delay = (found.delay_ms + rng.uniform(0, found.jitter_ms)) / 1000
        return delay + (rng.uniform(*STALL_S) if rng.random() < found.loss else 0.0)


class _Connection:
    """An accepted connection, and the one that the proxy has made for it."""

    def __init__(
        self, near: asyncio.StreamWriter, far: asyncio.StreamWriter | None, rng: random.Random
    ) -> None:
        self.near = near
        self.far = far
        self._rng = rng

    def abort(self) -> None:
        for writer in (self.near, self.far):
            if writer is not None:
                writer.transport.abort()

    def reset(self) -> None:
        """End both connections with RST, as a router does that has forgotten them."""
        for writer in (self.near, self.far):
            if writer is not None and not writer.is_closing():
                at_once = struct.pack("ii", 1, 0)
                found: socket.socket = writer.get_extra_info("socket")
                found.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, at_once)
        self.abort()

    async def pump(
        self,
        way: _Direction,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        seen: Callable[[bytes], None] | None = None,
    ) -> None:
        """Forward bytes in one direction until they end, then close both connections.

        seen: called with the bytes that were forwarded.
        """
        queue: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(CHUNKS_HELD_MAX)
        taking = asyncio.create_task(self._take(way, reader, queue))
        try:
            with contextlib.suppress(ConnectionError):
                await self._give(way, queue, writer, seen)
        finally:
            taking.cancel()
            self.abort()

    async def _take(
        self,
        way: _Direction,
        reader: asyncio.StreamReader,
        queue: asyncio.Queue[tuple[float, bytes]],
    ) -> None:
        loop = asyncio.get_running_loop()
        data = b"."
        while data:
            try:
                data = await reader.read(CHUNK_BYTES)
            except ConnectionError:
                data = b""
            await queue.put((loop.time() + way.delay_s(self._rng), data))

    async def _give(
        self,
        way: _Direction,
        queue: asyncio.Queue[tuple[float, bytes]],
        writer: asyncio.StreamWriter,
        seen: Callable[[bytes], None] | None,
    ) -> None:
        loop = asyncio.get_running_loop()
        while not writer.is_closing():
            due, data = await queue.get()
            if due > loop.time():
                await asyncio.sleep(due - loop.time())
            await way.passable.wait()
            if not data:
                return
            writer.write(data)
            if seen is not None:
                seen(data)
            await writer.drain()


class Links:
    """All proxies, which run in their own thread. Call these methods from other threads."""

    def __init__(self, seed: int) -> None:
        self._rng = random.Random(seed)
        self._loop = asyncio.new_event_loop()
        self._ways: dict[Pair, _Direction] = defaultdict(lambda: _Direction(_set_event()))
        self._connections: dict[Pair, set[_Connection]] = defaultdict(set)
        self._servers: list[asyncio.Server] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._repeated: dict[Pair, float] = {}
        """The share of requests that are repeated, by pair."""
        self._at_once = asyncio.Event()
        """When this is set, all waiting repetitions are sent at once."""
        self._context = zmq.asyncio.Context()
        self._context.set(zmq.MAX_SOCKETS, REPEATS_MAX)
        self.repeats_sent = 0
        """The number of repetitions that have reached a node."""
        self.mechanisms: Counter[str] = Counter()
        """The number of connections by their security mechanism, "NULL" or "CURVE"."""
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True, name="links")
        self._thread.start()

    def detours(
        self, source: str, targets: Mapping[str, Sequence[tuple[str, int]]]
    ) -> dict[str, str]:
        """Open a proxy from `source` to each address (host, port) of the others.

        Returns the endpoint to connect to, by the intended endpoint.
        """
        wanted = [(name, host, port) for name, found in targets.items() for host, port in found]
        opened = asyncio.run_coroutine_threadsafe(self._open(source, wanted), self._loop).result()
        return {
            f"tcp://{host}:{port}": f"tcp://127.0.0.1:{there}"
            for (_, host, port), there in zip(wanted, opened, strict=True)
        }

    async def _open(self, source: str, wanted: list[tuple[str, str, int]]) -> list[int]:
        ports = []
        for target, host, port in wanted:
            server = await asyncio.start_server(
                self._handler((source, target), host, port), "127.0.0.1", 0
            )
            self._servers.append(server)
            ports.append(int(server.sockets[0].getsockname()[1]))
        return ports

    def _handler(
        self, pair: Pair, host: str, port: int
    ) -> Callable[[asyncio.StreamReader, asyncio.StreamWriter], None]:
        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self._start(self._carry(pair, (host, port), reader, writer))

        return accept

    def _start(self, work: Coroutine[None, None, None]) -> None:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _carry(
        self,
        pair: Pair,
        address: tuple[str, int],
        near: asyncio.StreamReader,
        near_writer: asyncio.StreamWriter,
    ) -> None:
        """Handle one connection from its start to its end."""
        there, back = self._ways[pair], self._ways[pair[::-1]]
        connection = _Connection(near_writer, None, self._rng)
        self._connections[pair].add(connection)
        try:
            # Like SYN and its answer, which no cut lets pass.
            await there.passable.wait()
            await back.passable.wait()
            far, connection.far = await asyncio.open_connection(*address)
            async with asyncio.TaskGroup() as tasks:
                seen = self._recorder(pair, address)
                tasks.create_task(connection.pump(there, near, connection.far, seen))
                tasks.create_task(connection.pump(back, far, near_writer))
        except OSError:
            pass  # no process listens there now; closing the connection tells the client
        finally:
            connection.abort()
            self._connections[pair].discard(connection)

    # ---- repeated requests

    def repeat(self, pairs: Iterable[Pair], share: float) -> None:
        """Repeat this share of the requests between these pairs 1 s to 60 s later, over new
        connections. With 0, no further requests are repeated."""
        self._loop.call_soon_threadsafe(self._repeated.update, dict.fromkeys(pairs, share))

    def repeat_what_is_left(self) -> None:
        """Send all waiting repetitions now."""
        self._loop.call_soon_threadsafe(self._repeated.clear)
        self._loop.call_soon_threadsafe(self._at_once.set)

    def take_copies(self) -> str:
        """Return an address for the shards' copies of requests that the proxies cannot read."""
        return asyncio.run_coroutine_threadsafe(self._open_for_copies(), self._loop).result()

    async def _open_for_copies(self) -> str:
        copies = self._context.socket(zmq.PULL)
        port = copies.bind_to_random_port("tcp://127.0.0.1")

        async def take() -> None:
            while True:
                copy = msgspec.msgpack.decode(await copies.recv(), type=Copy)
                shares = [share for (_, to), share in self._repeated.items() if to == copy.node]
                self._consider(copy, max(shares, default=0.0))

        self._start(take())
        return f"tcp://127.0.0.1:{port}"

    def _recorder(self, pair: Pair, address: tuple[str, int]) -> Callable[[bytes], None]:
        tape, endpoint = Tape(), "tcp://{}:{}".format(*address)

        def seen(data: bytes) -> None:
            was_known = bool(tape.mechanism)
            for found in tape.feed(data):
                self._consider(Copy(pair[1], endpoint, found), self._repeated.get(pair, 0.0))
            if tape.mechanism and not was_known:
                self.mechanisms[tape.mechanism] += 1

        return seen

    def _consider(self, copy: Copy, share: float) -> None:
        if self._rng.random() < share:
            self._start(self._send_again(*copy))

    async def _send_again(self, node: str, endpoint: str, found: Repeatable) -> None:
        """Send a request over a new connection. It stays open until the run ends, since the node
        would notice its end."""
        shortest_s, longest_s = DELAY_S
        delay_s = shortest_s + (longest_s - shortest_s) * self._rng.random() ** 4
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(delay_s):
                await self._at_once.wait()
        with self._context.socket(zmq.DEALER) as dealer:
            dealer.linger, dealer.routing_id = 0, AGAIN + uuid.uuid4().bytes
            dealer.reconnect_ivl = -1  # if no process listens there now, the request is lost
            give_keys(dealer, node)
            dealer.connect(endpoint)
            await dealer.send_multipart(found.hello)
            await dealer.send_multipart(found.request)
            await dealer.recv_multipart()
            self.repeats_sent += 1
            await asyncio.Future()

    # ---- faults

    def set(self, pairs: Iterable[Pair], conditions: Conditions) -> None:
        """Set the network conditions for these pairs."""
        self._loop.call_soon_threadsafe(self._set, list(pairs), conditions)

    def _set(self, pairs: list[Pair], conditions: Conditions) -> None:
        for pair in pairs:
            way = self._ways[pair]
            way.conditions = conditions
            if conditions.cut:
                way.passable.clear()
            else:
                way.passable.set()

    def heal(self) -> None:
        """End all cuts and delays; the bytes that were held back are sent first."""
        self._loop.call_soon_threadsafe(lambda: self._set(list(self._ways), CLEAR))

    def reset(self, pairs: Iterable[Pair]) -> None:
        """Reset all connections of these pairs."""
        self._loop.call_soon_threadsafe(self._reset, list(pairs))

    def _reset(self, pairs: list[Pair]) -> None:
        for pair in pairs:
            for connection in list(self._connections[pair]):
                connection.reset()

    def close(self) -> None:
        """End the thread and all connections."""
        asyncio.run_coroutine_threadsafe(self._close(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    async def _close(self) -> None:
        for server in self._servers:
            server.close()
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._context.destroy(linger=0)


def _set_event() -> asyncio.Event:
    event = asyncio.Event()
    event.set()
    return event
