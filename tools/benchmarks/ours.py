"""This project's cluster, with its client. Release 0.4 runs this module, too."""

from __future__ import annotations

import asyncio
import contextlib
import signal
from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.bench.data_path import CALLS, EARLIEST
from aegis_cluster.bench.failover import leaders_when_in_sync, process_group
from aegis_cluster.bench.figures import FSYNC, MEMORY
from aegis_cluster.bench.stage import family, running_stage
from aegis_cluster.cli.connection import cluster_status
from aegis_cluster.errors import OutcomeUnknown, Refused
from aegis_cluster.node.local_cluster import node_files
from aegis_cluster.versions import PROGRAM
from tools.benchmarks.system import LINGER_MS, SUMMED

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence
    from pathlib import Path

    from aegis_cluster.bench.stage import Stage
    from aegis_cluster.client.publish.producer import Producer
    from aegis_cluster.client.read.subscriber import Subscriber
    from tools.benchmarks.orders import Form
    from tools.benchmarks.system import Load, Record, Writer

DRAIN_AFTER: Final = 1_000
"""Messages from one `drain` to the next, as the documentation advises."""


def prepare() -> str:
    """Return the version."""
    return f"Aegis Cluster {PROGRAM}"


@contextlib.asynccontextmanager
async def running(place: Path, *, synced: bool, encrypted: bool = False) -> AsyncIterator[Ours]:
    """Run a cluster in a directory. synced: each write is synced before it is acknowledged.
    encrypted: all links have keys, which the client finds if that is the current directory."""
    async with (
        nodes_in(place, synced=synced, secure=encrypted) as stage,
        stage.engine.producer(linger=f"{LINGER_MS}ms") as producer,
        stage.engine.producer(linger=f"{LINGER_MS}ms", compression="lz4") as lz4_producer,
    ):
        yield Ours(stage, producer, lz4_producer)


def nodes_in(
    place: Path, *, synced: bool = True, **options: Any
) -> contextlib.AbstractAsyncContextManager[Stage]:
    return running_stage(place, FSYNC if synced else MEMORY, 3, probe=cluster_status, **options)


class OurNodes:
    """The nodes of a cluster, whichever client uses them."""

    def __init__(self, stage: Stage) -> None:
        self.stage = stage

    async def create(self, topic: str, partitions: int) -> None:
        await self.stage.make_topic(topic, partitions)

    async def delete(self, topic: str) -> None:
        await self.stage.engine.delete_topic(topic)

    async def stored(self, topic: str) -> int:
        offsets = await self.stage.engine.offsets(topic)
        return sum(bounds.high_watermark for bounds in offsets.values())

    def memory_mb(self) -> float:
        """The resident size of all processes."""
        processes = (process for node in self.stage.nodes for process in family(node))
        return float(sum(process.memory_info().rss for process in processes) / 1e6)

    async def leader(self, topic: str) -> int:
        leaders = await leaders_when_in_sync(self.stage, topic)
        return process_group(self.stage, leaders[0])

    async def restart(self) -> None:
        # An earlier release, which runs this module too, has the second name.
        options = getattr(node_files, "ClusterOptions", None) or vars(node_files)["Wanted"]
        await asyncio.to_thread(self.stage.cluster.up, options())


class Ours(OurNodes):
    """A cluster and its client."""

    stop_signal = signal.SIGTERM
    records_to_read = 2_000_000

    def __init__(self, stage: Stage, producer: Producer, lz4_producer: Producer) -> None:
        super().__init__(stage)
        self._engine = stage.engine
        self._producer = producer
        self._lz4_producer = lz4_producer
        self._calls: deque[asyncio.Task[Any]] = deque()
        self.writers: Mapping[str, Writer] = {
            "batches": self._write_batch,
            "calls": partial(self._post, producer),
            "dicts": partial(self._post, producer),
            "lz4": partial(self._post, lz4_producer),
            "awaited": self._send,
        }

    # Writing

    async def _write_batch(self, topic: str, load: Load) -> None:
        if len(self._calls) == CALLS:
            await self._calls.popleft()
        call = self._engine.publish_many(topic, load.values, keys=load.keys)
        self._calls.append(asyncio.create_task(call))

    async def _post(self, producer: Producer, topic: str, load: Load) -> None:
        post = producer.post
        for start in range(0, len(load), DRAIN_AFTER):
            for key, value, headers in load.records[start : start + DRAIN_AFTER]:
                if headers is None:
                    post(topic, value, key)
                else:
                    post(topic, value, key, headers=headers)
            await producer.drain()

    async def write_orders(self, topic: str, load: Load, form: Form) -> None:
        await self._post(self._producer, topic, load)

    async def _send(self, topic: str, load: Load) -> None:
        send = self._producer.send
        for key, value, headers in load.records:
            await send(topic, value, key=key, headers=headers)

    async def flush(self) -> None:
        while self._calls:
            await self._calls.popleft()
        await self._producer.flush()
        await self._lz4_producer.flush()

    async def write_keyed(self, topic: str, keys: Sequence[str], values: Sequence[Any]) -> None:
        await self._engine.publish_many(topic, values, keys=keys)

    async def write_one(self, topic: str, record: Record) -> None:
        key, value, headers = record
        while True:
            with contextlib.suppress(Refused, OutcomeUnknown):
                await self._engine.publish(topic, value, key=key, headers=headers)
                return

    # Reading

    def _subscribe(self, topic: str, group: str | None) -> Subscriber[Any]:
        if group is None:
            return self._engine.subscribe(topic, EARLIEST)
        return self._engine.subscribe(topic, group=group, start="earliest")

    async def read(self, topic: str, count: int, group: str | None = None) -> AsyncGenerator[int]:
        size = 0
        async with self._subscribe(topic, group) as subscriber:
            async for message in subscriber:
                size += len(message.payload)
                count -= 1
                if count % 10_000 == 0:
                    yield size
                    size = 0
                    if count == 0:
                        return

    async def read_dicts(self, topic: str, count: int, group: str) -> AsyncGenerator[int]:
        total = 0
        async with self._subscribe(topic, group) as subscriber:
            async for message in subscriber:
                total += message.payload[SUMMED]
                count -= 1
                if count % 10_000 == 0:
                    yield total
                    total = 0
                    if count == 0:
                        return

    async def read_orders(self, topic: str, count: int, form: Form) -> AsyncGenerator[int]:
        points = form.points
        total = 0
        async with self._engine.subscribe(topic, EARLIEST, type=form.kind) as subscriber:
            async for message in subscriber:
                total += points(message.payload)
                count -= 1
                if count % 10_000 == 0:
                    yield total
                    total = 0
                    if count == 0:
                        return

    async def committed(self, topic: str) -> AsyncIterator[tuple[str, Any, Any]]:
        """Yield the key, value and headers of each record."""
        async with self._engine.subscribe(topic, EARLIEST) as subscriber:
            messages = await subscriber.poll(timeout=30)
            while messages:
                for message in messages:
                    yield str(message.key), message.payload, message.headers
                messages = await subscriber.poll(timeout=1)
