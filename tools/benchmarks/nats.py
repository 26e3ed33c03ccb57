"""NATS JetStream, with nats-py.

A partition is a stream of its own. `batches` are atomic batches of 1,000 messages, the most that a
server takes by default.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import signal
from importlib.metadata import version
from typing import TYPE_CHECKING, Any, Final

import nats
from nats.errors import Error
from nats.js.api import AckPolicy, ConsumerConfig

from aegis_cluster.node.local_cluster.free_ports import free_base_port
from tools.benchmarks import install, servers
from tools.benchmarks.system import NODES

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Sequence
    from pathlib import Path

    from tools.benchmarks.servers import Commands, Servers
    from tools.benchmarks.system import Load, Record

VERSION: Final = "2.15.3"
START_S: Final = 60.0
BATCH: Final = 1_000
BATCHES: Final = 10
"""Concurrent batches."""
ANSWER_S: Final = 0.1
"""After this time a message is sent again, because its leader may be dead."""
PENDING_BYTES: Final = 2**31
"""A client with more unread messages drops the rest. A server with more unsent ones, `max_pending`,
drops the client."""

_CONFIG: Final = """
server_name: {name}
listen: "{client}"
jetstream {{ store_dir: "{place}/{name}"{sync} }}
cluster {{ name: peers, listen: "{route}", routes: [{routes}] }}
max_pending: 2GB
write_deadline: "60s"
lame_duck_duration: "30s"
lame_duck_grace_period: "1s"
"""


def prepare() -> str:
    """Install the servers, and return the versions. Raises `ConfigError` if that is impossible."""
    _program()
    return f"NATS {VERSION}, nats-py {version('nats-py')}"


def _program() -> Path:
    return install.installed(f"nats-{VERSION}", "go", _build) / "nats-server"


def _build(place: Path) -> None:
    package = f"github.com/nats-io/nats-server/v2@v{VERSION}"
    install.run("go", "install", package, GOBIN=str(place))


@contextlib.asynccontextmanager
async def running(place: Path, *, synced: bool) -> AsyncIterator[Nats]:
    """Run a cluster in a directory. synced: each write is synced before it is acknowledged."""
    base = free_base_port(NODES)
    names = [f"nats-{node}" for node in range(1, NODES + 1)]
    clients = {name: f"127.0.0.1:{base + 10 * n}" for n, name in enumerate(names, 1)}
    routes = {name: f"127.0.0.1:{base + 10 * n + 1}" for n, name in enumerate(names, 1)}
    for name in names:
        text = _CONFIG.format(
            name=name, client=clients[name], route=routes[name], place=place,
            routes=", ".join(f'"nats://{route}"' for route in routes.values()),
            sync=", sync_interval: always" if synced else "",
        )  # fmt: skip
        (place / f"{name}.conf").write_text(text, encoding="utf-8")
    commands: Commands = {name: [_program(), "-c", place / f"{name}.conf"] for name in names}
    with servers.running(place, commands) as found:
        client = await _connected([f"nats://{address}" for address in clients.values()], found)
        try:
            yield Nats(found, client)
        finally:
            await client.close()


async def _connected(addresses: list[str], found: Servers) -> Any:
    """Connect when the first server answers."""
    async with asyncio.timeout(START_S):
        while True:
            found.check()
            with contextlib.suppress(Error, OSError):
                return await nats.connect(
                    addresses, error_cb=_ignore, allow_reconnect=True, reconnect_time_wait=0.1,
                    max_reconnect_attempts=-1,
                )  # fmt: skip
            await asyncio.sleep(0.1)


async def _ignore(_: Exception) -> None:
    """Lost connections are expected; a lost record is noticed when all are counted."""


class Nats:
    """A cluster and its client."""

    stop_signal = signal.SIGUSR2  # lame duck mode, in which a server hands over
    records_to_read = 80_000

    def __init__(self, found: Servers, client: Any) -> None:
        self._servers = found
        self._client = client
        self._stream = client.jetstream()
        self._streams: dict[str, list[str]] = {}
        self._next: dict[str, Iterator[str]] = {}
        self._batches: set[asyncio.Task[Any]] = set()
        self._numbers = itertools.count()
        self.writers = {"batches": self._write_batch, "calls": self._write_each}

    async def create(self, topic: str, partitions: int) -> None:
        self._streams[topic] = [f"{topic}-{number}" for number in range(partitions)]
        self._next[topic] = itertools.cycle(self._streams[topic])
        for name in self._streams[topic]:
            await self._until(
                lambda name=name: self._stream.add_stream(
                    name=name, subjects=[name], num_replicas=NODES, allow_atomic=True
                )
            )
        await self.leader(topic)

    async def delete(self, topic: str) -> None:
        for name in self._streams.pop(topic):
            await self._stream.delete_stream(name)

    async def _until(self, ask: Any) -> Any:
        """Ask until the answer is true, and return it."""
        async with asyncio.timeout(START_S):
            while True:
                self._servers.check()
                with contextlib.suppress(Error):
                    found = await ask()
                    if found:
                        return found
                await asyncio.sleep(0.1)

    # Writing

    async def _write_batch(self, topic: str, load: Load) -> None:
        for start in range(0, len(load), BATCH):
            if len(self._batches) >= BATCHES:
                await self._some_batch()
            part = load.values[start : start + BATCH]
            self._batches.add(
                asyncio.create_task(self._write_atomic(next(self._next[topic]), part))
            )

    async def _some_batch(self) -> None:
        done, self._batches = await asyncio.wait(self._batches, return_when=asyncio.FIRST_COMPLETED)
        for future in done:
            future.result()

    async def _write_atomic(self, name: str, values: Sequence[bytes]) -> None:
        """Only the last message of a batch is acknowledged."""
        batch = f"{next(self._numbers)}"
        for number, value in enumerate(values[:-1], 1):
            headers = {"Nats-Batch-Id": batch, "Nats-Batch-Sequence": f"{number}"}
            await self._client.publish(name, value, headers=headers)
        headers = {
            "Nats-Batch-Id": batch, "Nats-Batch-Sequence": f"{len(values)}",
            "Nats-Batch-Commit": "1",
        }  # fmt: skip
        await self._stream.publish(name, values[-1], headers=headers, timeout=START_S)

    async def _write_each(self, topic: str, load: Load) -> None:
        """The client lets 4,000 messages wait for their acknowledgement."""
        publish, names = self._stream.publish_async, self._next[topic]
        for _, value, headers in load.records:
            await publish(next(names), value, headers=headers and dict(headers))

    async def flush(self) -> None:
        while self._batches:
            await self._some_batch()
        await self._stream.publish_async_completed()

    async def write_one(self, topic: str, record: Record) -> None:
        (name,) = self._streams[topic]
        _, value, headers = record
        once = {**(headers or {}), "Nats-Msg-Id": str(next(self._numbers))}  # no repeat is stored
        while True:
            with contextlib.suppress(Error):
                await self._stream.publish(name, value, ANSWER_S, headers=once)
                return
            await asyncio.sleep(0.01)

    # Reading

    async def read(self, topic: str, count: int) -> AsyncGenerator[int]:
        """A callback is quicker than `fetch` and `async for`, and keeps pace with the server."""
        sizes: asyncio.Queue[int] = asyncio.Queue()
        left = size = 0

        async def on_message(message: Any) -> None:
            nonlocal left, size
            size += len(message.data)
            left -= 1
            if left % 1_000 == 0:
                sizes.put_nowait(size)
                size = 0

        for name in self._streams[topic]:
            left = (await self._stream.stream_info(name)).state.messages
            subscription = await self._stream.subscribe(
                name, stream=name, cb=on_message, config=ConsumerConfig(ack_policy=AckPolicy.NONE),
                pending_msgs_limit=left, pending_bytes_limit=PENDING_BYTES,
            )  # fmt: skip
            try:
                while left or not sizes.empty():
                    yield await sizes.get()
            finally:
                await subscription.unsubscribe()

    async def stored(self, topic: str) -> int:
        found = [await self._stream.stream_info(name) for name in self._streams[topic]]
        return sum(stream.state.messages for stream in found)

    # Nodes

    async def leader(self, topic: str) -> int:
        async def whole() -> str | None:
            found = {
                name: (await self._stream.stream_info(name)).cluster
                for name in itertools.chain(*self._streams.values())
            }
            replicas = [replica for cluster in found.values() for replica in cluster.replicas or []]
            current = all(replica.current and not replica.offline for replica in replicas)
            leaders = all(cluster.leader for cluster in found.values())
            missing = len(replicas) < (NODES - 1) * len(found)
            return (
                found[self._streams[topic][0]].leader
                if current and leaders and not missing
                else None
            )

        return self._servers.pid(await self._until(whole))

    async def restart(self) -> None:
        self._servers.start()
