"""The work of clients: producers add unique values, readers poll, and watchers ask for offsets.

The idea, from Jepsen's `set` and `queue`: every value is written once, so the log shows the outcome
of each write. Writers choose the partition by a matching key, so the history names the partition
before anything is sent.

The rule it protects: outcomes are noted as the client library reports them: acknowledged, refused
or unknown. Undocumented errors are noted as errors.
"""

from __future__ import annotations

import asyncio
import json
import sys
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from aegis_cluster import (
    Message,
    Offset,
    Producer,
    ProducerConfig,
    StreamingEngine,
    SubscribeConfig,
)
from aegis_cluster.errors import (
    AegisError,
    OffsetOutOfRange,
    OutcomeUnknown,
    PartlyPublished,
    Refused,
    TopicNotFound,
)
from aegis_cluster.wire.partitioner import partition_for
from chaos.processes.recording import TOPIC, now_us

if TYPE_CHECKING:
    import random
    from collections.abc import Awaitable

    from aegis_cluster import BatchReceipt, Subscriber
    from chaos.processes.recording import Recorder

TIMEOUT_S: Final = 4.0
"""The timeout of every call, so short that faults leave some outcomes unknown."""
CONNECT_S: Final = 2.0
POLL_S: Final = 0.5
PAUSE_S: Final = 0.1
"""The pause after a refusal, to avoid a busy loop."""
UNACKNOWLEDGED_MAX: Final = 16
"""The limit for the writes that a producer has in flight."""
SENDS_PER_PRODUCER: Final = 400
"""The number of writes after which a new producer, with a new id, replaces the old one."""
BATCH_MAX: Final = 40


@dataclass(slots=True)
class Client:
    """The state of one client process."""

    name: str
    bootstrap: str
    partitions: int
    recorder: Recorder
    rng: random.Random
    stopping: asyncio.Event = field(default_factory=asyncio.Event)
    """Set when writers should stop."""
    ends: asyncio.Future[dict[int, int]] = field(
        default_factory=lambda: asyncio.get_running_loop().create_future()
    )
    """The offsets at which readers should end."""
    refusals_are_certain: bool = True
    """False if requests are repeated, because a refusal may then concern only one of the copies."""
    acknowledged: asyncio.Event = field(default_factory=asyncio.Event)
    """Set after the first acknowledged write."""
    _values: int = 0
    _producers: int = 0
    _readers: int = 0
    _members: int = 0

    def value(self) -> str:
        """A new value that no other client writes."""
        self._values += 1
        return f"{self.name}-{self._values}"

    def producer_name(self) -> str:
        self._producers += 1
        return f"{self.name}.p{self._producers}"

    def reader_name(self) -> str:
        self._readers += 1
        return f"{self.name}.r{self._readers}"

    def member_name(self) -> str:
        self._members += 1
        return f"{self.name}.m{self._members}"

    async def engine(self) -> StreamingEngine:
        """Connect, and repeat that until it succeeds."""
        while True:
            engine = StreamingEngine.connect(self.bootstrap, request_timeout=CONNECT_S)
            try:
                await engine.__aenter__()
            except Refused:
                await asyncio.sleep(PAUSE_S)
            else:
                engine.request_timeout = TIMEOUT_S
                return engine

    # ---- one write

    async def settle(self, write: str, receipt: Awaitable[object]) -> bool:
        """Note the outcome of a write; return whether it was acknowledged."""
        try:
            found = await receipt
        except OutcomeUnknown as error:
            self.recorder.note("sent", id=write, outcome="unknown", reason=str(error))
        except Refused as error:
            outcome = "refused" if self.refusals_are_certain else "unknown"
            self.recorder.note("sent", id=write, outcome=outcome, reason=repr(error))
        else:
            offset = getattr(found, "offset", -1)
            self.recorder.note("sent", id=write, outcome="ok", offset=offset)
            self.acknowledged.set()
            return True
        return False

    async def publish_one(self, engine: StreamingEngine, producer: str) -> bool:
        """Publish one value; return whether it was acknowledged."""
        partition, value = self.rng.randrange(self.partitions), self.value()
        message = Message(key=key_of(partition, self.partitions), payload=value)
        write = self.recorder.send(producer, partition, value)
        return await self.settle(write, engine.publish(TOPIC, message))

    async def publish_batch(self, engine: StreamingEngine, producer: str) -> None:
        """Publish some values to one partition in one call, and note the outcome of each."""
        partition = self.rng.randrange(self.partitions)
        values = [self.value() for _ in range(self.rng.randint(2, BATCH_MAX))]
        writes = [self.recorder.send(producer, partition, value) for value in values]
        key = key_of(partition, self.partitions)
        failed: set[int] = set()
        unknown: set[int] = set()
        receipts: list[BatchReceipt] = []
        try:
            receipts = await engine.publish_many(TOPIC, values, [key] * len(values))
        except PartlyPublished as error:
            failed, unknown, receipts = set(error.failed), set(error.unknown), error.receipts
        except Refused:
            failed = set(range(len(values)))
        offsets = iter([r.base_offset + n for r in receipts for n in range(r.count)])
        for place, write in enumerate(writes):
            if place in failed or place in unknown:
                outcome = "refused" if place in failed else "unknown"
                self.recorder.note("sent", id=write, outcome=outcome)
            else:
                self.recorder.note("sent", id=write, outcome="ok", offset=next(offsets))


# ---- workloads


async def add_unique_ids(client: Client, pause_s: float) -> None:
    """Run several callers, which call `publish` and sometimes `publish_many`."""
    engine = await client.engine()

    async def add(producer: str) -> None:
        while not client.stopping.is_set():
            if client.rng.random() < 0.1:
                await client.publish_batch(engine, producer)
            elif not await client.publish_one(engine, producer):
                await asyncio.sleep(PAUSE_S)
            await asyncio.sleep(client.rng.uniform(0, 2 * pause_s))

    async with asyncio.TaskGroup() as tasks:
        for _ in range(6):
            tasks.create_task(add(client.producer_name()))
    await engine.close()


async def enqueue(client: Client, pause_s: float) -> None:
    """Run one producer after another, with many writes in flight. A third of them call `post`."""
    engine = await client.engine()
    while not client.stopping.is_set():
        if hasattr(Producer, "post") and client.rng.random() < 1 / 3:  # 0.1.0 does not have it
            await _post_some(client, engine, pause_s)
        else:
            await _send_some(client, engine, pause_s)
    await engine.close()


async def _post_some(client: Client, engine: StreamingEngine, pause_s: float) -> None:
    producer = engine.producer(ProducerConfig(request_timeout=f"{TIMEOUT_S:.0f}s"))
    name = client.producer_name()
    for _ in range(SENDS_PER_PRODUCER // UNACKNOWLEDGED_MAX):
        if client.stopping.is_set():
            break
        writes = []
        for _ in range(client.rng.randint(1, 2 * UNACKNOWLEDGED_MAX)):
            partition, value = client.rng.randrange(client.partitions), client.value()
            writes.append(client.recorder.send(name, partition, value))
            producer.post(TOPIC, value, key_of(partition, client.partitions))
        outcome = "ok"
        try:
            await producer.flush()
        except Refused, OutcomeUnknown:
            outcome = "unknown"  # the error says nothing about the other messages
        for write in writes:
            client.recorder.note("sent", id=write, outcome=outcome)
        await asyncio.sleep(client.rng.uniform(0, 2 * UNACKNOWLEDGED_MAX * pause_s))
    await producer.close()


async def _send_some(client: Client, engine: StreamingEngine, pause_s: float) -> None:
    producer = engine.producer(ProducerConfig(request_timeout=f"{TIMEOUT_S:.0f}s"))
    name = client.producer_name()
    capacity = asyncio.Semaphore(UNACKNOWLEDGED_MAX)

    async def settle(write: str, pending: Awaitable[object]) -> None:
        try:
            await client.settle(write, pending)
        finally:
            capacity.release()

    async with asyncio.TaskGroup() as tasks:
        for _ in range(SENDS_PER_PRODUCER):
            if client.stopping.is_set():
                break
            await capacity.acquire()
            partition, value = client.rng.randrange(client.partitions), client.value()
            write = client.recorder.send(name, partition, value)
            message = Message(key=key_of(partition, client.partitions), payload=value)
            try:
                pending = await producer.send(TOPIC, message)
            except Refused as error:
                client.recorder.note("sent", id=write, outcome="refused", reason=repr(error))
                capacity.release()
                await asyncio.sleep(PAUSE_S)
            else:
                tasks.create_task(settle(write, pending))
            await asyncio.sleep(client.rng.uniform(0, 2 * pause_s))
    await producer.close()


async def dequeue(client: Client, life_s: float) -> None:
    """Read everything from the beginning, again and again, and to the end at last."""
    engine = await client.engine()
    loop = asyncio.get_running_loop()
    while not client.ends.done():
        reader = client.reader_name()
        config = SubscribeConfig(start=Offset.EARLIEST)
        async with Subscribed(engine, config) as subscriber:
            until = loop.time() + life_s
            while not client.ends.done() and loop.time() < until:
                await _poll(client, subscriber, reader)
            if client.ends.done():
                await _finish(client, subscriber, reader)
    await engine.close()


class Subscribed:
    """A subscriber whose start is repeated until it succeeds."""

    def __init__(
        self, engine: StreamingEngine, config: SubscribeConfig, topic: str = TOPIC
    ) -> None:
        self._engine = engine
        self._config = config
        self._topic = topic

    async def __aenter__(self) -> Subscriber:
        while True:
            self._subscriber = self._engine.subscribe(self._topic, self._config)
            try:
                return await self._subscriber.__aenter__()
            except TopicNotFound:
                raise
            except Refused, OutcomeUnknown:
                await self._subscriber.close()
                await asyncio.sleep(PAUSE_S)

    async def __aexit__(self, *_: object) -> None:
        await self._subscriber.close()


async def _poll(client: Client, subscriber: Subscriber, reader: str) -> None:
    try:
        messages = await subscriber.poll(timeout=POLL_S)
    except (OffsetOutOfRange, TopicNotFound) as error:
        client.recorder.note("denied", what=f"reader {reader} got an error: {error}")
        await asyncio.sleep(PAUSE_S)
        return
    except Refused, OutcomeUnknown:
        await asyncio.sleep(PAUSE_S)
        return
    if messages:
        records = [(found.partition, found.offset, found.payload) for found in messages]
        client.recorder.note("polled", reader=reader, records=records)


async def _finish(client: Client, subscriber: Subscriber, reader: str) -> None:
    """Read up to the ends, or note the positions at the deadline."""
    ends = client.ends.result()
    loop = asyncio.get_running_loop()
    deadline = loop.time() + FINISH_S
    while any(subscriber.positions.get(p, 0) < end for p, end in ends.items()):
        if loop.time() > deadline:
            client.recorder.note("unfinished", reader=reader, positions=subscriber.positions)
            return
        await _poll(client, subscriber, reader)


FINISH_S: Final = 45.0
"""The time in which a reader must reach the end after the last fault."""


async def watch(client: Client) -> None:
    """Ask for the high watermarks regularly. Each answer must cover everything that was known
    before."""
    engine = await client.engine()
    while not client.ends.done():
        asked = now_us()
        try:
            found = await engine.offsets(TOPIC, timeout=TIMEOUT_S)
        except TopicNotFound as error:
            client.recorder.note("denied", what=f"the watcher got an error: {error}")
        except Refused, OutcomeUnknown:
            pass
        else:
            ends = {partition: bounds.high_watermark for partition, bounds in found.items()}
            client.recorder.note("offsets", asked=asked, ends=ends)
        await asyncio.sleep(client.rng.uniform(0, 2 * POLL_S))
    await engine.close()


async def guarded(client: Client, work: Awaitable[None]) -> None:
    """Run some work, and note any error that it raises."""
    try:
        await work
    except AegisError as error:
        client.recorder.note("error", who=client.name, what=f"{type(error).__name__}: {error}")
        raise
    except Exception as error:
        client.recorder.note("error", who=client.name, what=repr(error))
        raise


_KEYS: dict[tuple[int, int], str] = {}


def key_of(partition: int, partitions: int) -> str:
    """A key whose messages go to this partition."""
    known = _KEYS.get((partition, partitions))
    if known is None:
        number = 0
        while partition_for(str(number).encode(), partitions) != partition:
            number += 1
        known = _KEYS[partition, partitions] = str(number)
    return known


async def report_writes(client: Client) -> None:
    """Print `writing` after the first acknowledged write."""
    await client.acknowledged.wait()
    print("writing", flush=True)


async def listen(client: Client) -> None:
    """Obey the lines of standard input until it ends."""
    reader = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(reader), sys.stdin
    )
    while line := (await reader.readline()).decode():
        word, _, rest = line.strip().partition(" ")
        client.stopping.set()
        if word == "finish":
            client.ends.set_result({int(key): end for key, end in json.loads(rest).items()})
