"""Clients of a simulated cluster: they use the real client code, and record calls and results.

The idea: each client is a process with its own connection, and makes the public calls that a
program would make: publish, read, ask for offsets. Everything goes into the `History`.

The rule it protects: a client records only what those calls have reported.
"""

from __future__ import annotations

import asyncio
import itertools
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.concurrency.tasks import Tasks
from aegis_cluster.client.connection.coordinators import internal_topic
from aegis_cluster.client.message import Offset
from aegis_cluster.client.read.subscribe_config import SubscribeConfig
from aegis_cluster.config import StreamingConfig
from aegis_cluster.engine import StreamingEngine
from aegis_cluster.errors import (
    AegisError,
    OffsetOutOfRange,
    OutcomeUnknown,
    ProducerFenced,
)
from aegis_cluster.testing.simulator.scheduler import SECOND
from aegis_cluster.testing.verdicts.history import Gone, Outcome, Read, Watermark, Write
from aegis_cluster.wire.partitioner import partition_for

if TYPE_CHECKING:
    import random

    from aegis_cluster.client.connection.metadata import Metadata
    from aegis_cluster.client.read.subscriber import Subscriber
    from aegis_cluster.client.topics import TopicConfig
    from aegis_cluster.ids import LogId
    from aegis_cluster.testing.simulator.programs import Programs
    from aegis_cluster.testing.simulator.scheduler import Scheduler
    from aegis_cluster.testing.verdicts.history import History

TASKS_MAX: Final = 20
"""The limit for the tasks of an idle client; healthy ones have half of that."""
ANSWERS_MAX: Final = 6
"""The limit for the replies that an idle client awaits from each listener; healthy ones have half
of that."""
RETRY_S: Final = 0.06
REQUEST_S: Final = 2.0
"""The timeout of requests that are repeated."""


@dataclass(slots=True)
class LoadTopic:
    """The logs of a topic, and the nodes that hold the replicas of each."""

    name: str
    log_ids: list[LogId] = field(default_factory=list)
    replicas: list[list[int]] = field(default_factory=list)

    def take(self, metadata: Metadata) -> None:
        """Take the logs and replicas from a client's metadata."""
        info = metadata.topic(self.name)
        self.log_ids = [placed.log_id for placed in info.partitions]
        self.replicas = [[member.node for member in placed.replicas] for placed in info.partitions]


class Client:
    """A process that runs `work` with its engine."""

    def __init__(
        self,
        *,
        number: int,
        programs: Programs,
        bootstrap: str,
        scheduler: Scheduler,
        rng: random.Random,
        history: History,
        topic: LoadTopic,
    ) -> None:
        self.number = number
        self.program = programs.new(f"client-{number}")
        self._scheduler = scheduler
        self._bootstrap = bootstrap
        self._rng = rng
        self._history = history
        self._topic = topic
        self._engine: StreamingEngine | None = None
        self.program.start(self._live())

    def leftovers(self) -> list[str]:
        """Sentences about tasks, requests and messages that an idle client still holds."""
        if self.closed or self._engine is None:
            return []
        leftovers = [
            f"client {self.number} waits for {link.unanswered} answers of {link.endpoint}"
            for link in self._engine.cluster.links.values()
            if link.unanswered > ANSWERS_MAX
        ]
        tasks = len(asyncio.all_tasks(self.program.loop))
        if tasks > TASKS_MAX:
            leftovers.append(f"client {self.number} has {tasks} tasks under way")
        if self._engine.cluster and sum(p.buffered_bytes for p in self._engine.session.producers):
            leftovers.append(f"client {self.number} holds messages that have all ended")
        return leftovers

    @property
    def closed(self) -> bool:
        return not self.program.is_alive

    def close(self) -> None:
        """End the client's process."""
        self.program.kill()

    @property
    def now_us(self) -> int:
        return self._scheduler.now_us

    async def _live(self) -> None:
        while True:
            try:
                async with StreamingEngine.connect(
                    self._bootstrap, config=StreamingConfig()
                ) as self._engine:
                    await self.work(self._engine)
                break
            except ProducerFenced:
                break
            except AegisError:
                await asyncio.sleep(RETRY_S)
        self.close()

    async def work(self, engine: StreamingEngine) -> None:
        """Run until it returns or the producer is fenced. After any other error, it runs again with
        a new engine."""
        raise NotImplementedError


class Producer(Client):
    """Writes the records that it is given; several batches may be in flight."""

    def __init__(self, *, deadline_s: float, **rest: Any) -> None:
        super().__init__(**rest)
        self._deadline_s = deadline_s
        self._values = itertools.count()
        self._orders: asyncio.Queue[tuple[Write, float]] = asyncio.Queue()
        self._keys = keys_for(len(self._topic.log_ids))

    def publish(self, partition: int, count: int, size: int = 0) -> Write:
        """Write `count` records as one batch."""
        values = tuple(
            b"%d.%d.%d" % (self.number, partition, next(self._values)) + bytes(size)
            for _ in range(count)
        )
        write = Write(self.number, partition, values, self.now_us)
        self._history.writes.append(write)
        self._orders.put_nowait((write, self.now_us / SECOND + self._deadline_s))
        return write

    async def work(self, engine: StreamingEngine) -> None:
        loop = asyncio.get_running_loop()
        under_way = Tasks()
        has_begun = False
        while True:
            write, deadline = await self._orders.get()
            task = under_way.start(self._publish(engine, write, deadline - loop.time()))
            if not has_begun:  # overlapping calls keep their order only after this
                await asyncio.wait([task])
                has_begun = write.outcome is Outcome.OK

    async def _publish(self, engine: StreamingEngine, write: Write, left_s: float) -> None:
        keys = [self._keys[write.partition]] * len(write.values)
        try:
            receipts = await engine.publish_many(
                self._topic.name, write.values, keys, timeout=max(0.0, left_s)
            )
        except AegisError as error:
            self.ended(write, error)
        else:
            (receipt,) = receipts
            write.base_offset = receipt.base_offset
            self.ended(write, None)

    def ended(self, write: Write, error: AegisError | None) -> None:
        """Record the outcome of a write."""
        write.ended_us = self.now_us
        if error is None:
            write.outcome = Outcome.OK
            return
        is_unknown = isinstance(error, OutcomeUnknown)
        write.outcome = Outcome.UNKNOWN if is_unknown else Outcome.REFUSED
        write.reason = str(error)


class ReadingClient(Client):
    """Reads every partition from its beginning."""

    def __init__(self, **rest: Any) -> None:
        super().__init__(**rest)
        self.positions = [0 for _ in self._topic.log_ids]

    async def work(self, engine: StreamingEngine) -> None:
        config = SubscribeConfig(start=Offset.at(0), isolation="read_uncommitted")
        async with engine.subscribe(self._topic.name, config) as subscriber:
            for partition, offset in enumerate(self.positions):
                await subscriber.seek(partition, offset)
            while True:
                try:
                    messages = await subscriber.poll(self._rng.choice((1, 10, 500)), timeout=5)
                except OffsetOutOfRange as error:
                    await self._out_of_range(subscriber, error)
                    continue
                for message in messages:
                    partition = message.partition
                    offset = message.offset
                    read = Read(self.number, partition, offset, message.payload, self.now_us)
                    self._history.reads.append(read)
                    self.positions[partition] = offset + 1
                await asyncio.sleep(self._rng.uniform(0.005, 0.04))
                # A seek to the present position must not repeat messages.
                if self._rng.random() < 0.05:
                    partition = self._rng.randrange(len(self.positions))
                    await subscriber.seek(partition, self.positions[partition])

    async def _out_of_range(self, subscriber: Subscriber, error: OffsetOutOfRange) -> None:
        """Continue at the present start of the log."""
        partition = error.details["partition"]
        start = error.details["log_start"]
        offset = self.positions[partition]
        if start > offset:
            self._history.gone.append(Gone(self.number, partition, offset, start))
            self.positions[partition] = start
            await subscriber.seek(partition, start)
        else:
            self._history.denied.append(
                f"reader {self.number}, partition {partition}: {error} (at {self.now_us} us)"
            )
            await asyncio.sleep(RETRY_S)


class OffsetClient(Client):
    """Asks for offsets regularly. Each answer must cover everything that was known before the
    read."""

    def __init__(self, *, every_us: int, **rest: Any) -> None:
        super().__init__(**rest)
        self.ends: dict[int, int] = {}
        self.every_us = every_us

    async def work(self, engine: StreamingEngine) -> None:
        while True:
            asked_us = self.now_us
            try:
                bounds = await engine.offsets(self._topic.name, timeout=REQUEST_S)
            except AegisError:
                await asyncio.sleep(RETRY_S)
                continue
            for partition, offsets in bounds.items():
                mark = Watermark(
                    self.number,
                    partition,
                    offsets.high_watermark,
                    asked_us,
                    self.now_us,
                    linearizable=True,
                    start=offsets.log_start,
                )
                self._history.watermarks.append(mark)
                self.ends[partition] = offsets.high_watermark
            await asyncio.sleep(self.every_us / SECOND)


class TopicMaker(Client):
    """Creates topics, internal ones too, and learns where their partitions are.

    wanted: the configurations of the topics that are not internal.
    """

    def __init__(
        self, *, topics: dict[str, LoadTopic], wanted: dict[str, TopicConfig], **rest: Any
    ) -> None:
        self.done = False
        self._topics = topics
        self._wanted = wanted
        super().__init__(**rest)

    async def work(self, engine: StreamingEngine) -> None:
        for name in sorted(self._topics):
            if name in self._wanted:
                await engine.create_topic(name, self._wanted[name], exist_ok=True)
            else:
                await internal_topic(engine.cluster, engine.deadline(None), name)
        await engine.cluster.refresh(sorted(self._topics), engine.deadline(None))
        for topic in self._topics.values():
            topic.take(engine.cluster.metadata)
        self.done = True


def keys_for(partitions: int) -> list[str]:
    """One key for each partition, whose messages go to it."""
    keys: dict[int, str] = {}
    for number in itertools.count():
        if len(keys) == partitions:
            return [keys[partition] for partition in range(partitions)]
        keys.setdefault(partition_for(b"%d" % number, partitions), str(number))
    raise AssertionError("there is a key for every partition")
