"""Programs that are started once, and have to work for months: one of each kind of reader.

The idea: a resident is one process with one engine. It reads for ever, and in each burst it writes
numbers that it must then get. Nothing catches the errors of its reading, since no page tells users
to. All that it stores expires within one skip, or is replaced, so its live data stays the same.
"""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing, suppress
from datetime import timedelta
from typing import TYPE_CHECKING, Any, ClassVar, Final

from aegis_cluster.cdc import CDCEngine, SQLiteSource, SQLiteTarget
from aegis_cluster.client.topics import TopicConfig
from aegis_cluster.errors import LockLost, OutcomeUnknown, RequestTimeout, Unavailable
from aegis_cluster.event import Event, EventStore, ProjectionRunner, StateProjection
from aegis_cluster.stream import Count, StreamProcessor

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.client.publish.producer import Producer
    from aegis_cluster.engine import StreamingEngine

KEYS: Final = "abcd"


class Resident:
    """By default, it writes to its topic and reads that without a group."""

    name: ClassVar[str] = "reader"
    topic: ClassVar[str] = "news"
    options: ClassVar[dict[str, Any]] = {"partitions": 2}
    is_ours: ClassVar[bool] = True
    """Whether it uses our client, so that what its process holds is counted."""

    def __init__(self, directory: Path, kafka: str) -> None:
        """directory: for its files. kafka: the addresses of the gateways."""
        self.directory = directory
        self.kafka = kafka
        self.got: set[int] = set()
        """The numbers that it has read and handled."""

    async def prepare(self, engine: StreamingEngine) -> None:
        await engine.create_topic(self.topic, **self.options)

    async def write(self, engine: StreamingEngine, number: int) -> None:
        await engine.publish(self.topic, number, key=key_of(number))

    async def read(self, engine: StreamingEngine) -> None:
        await self._take(engine.subscribe(self.topic, start="earliest"))

    async def _take(self, subscriber: Any) -> None:
        async with subscriber:
            async for message in subscriber:
                self.got.add(message.payload)


class Member(Resident):
    """A member of a group, which also reads the topics of visitors while they exist."""

    name, topic = "member", "orders"

    async def read(self, engine: StreamingEngine) -> None:
        topics = [self.topic, "visit-*"]
        await self._take(engine.subscribe(topics, group="billing", start="earliest"))


class Table(Resident):
    """Reads a compacted topic, with some keys that stay and others that come and go."""

    name, topic = "table", "prices"
    options: ClassVar[dict[str, Any]] = {"cleanup": "compact"}

    async def write(self, engine: StreamingEngine, number: int) -> None:
        await engine.publish_many(self.topic, [number, None], [f"offer-{number}"] * 2)
        await super().write(engine, number)


class Teller(Resident):
    """Writes in transactions, under an id that the cluster forgets between any two bursts."""

    name, topic = "teller", "payments"
    _producer: tuple[StreamingEngine, Producer] | None = None

    async def write(self, engine: StreamingEngine, number: int) -> None:
        if self._producer is None or self._producer[0] is not engine:
            self._producer = engine, engine.producer(transactional_id="teller")
        async with self._producer[1].transaction() as transaction:
            await transaction.send(self.topic, number, key=key_of(number))


class Worker(Resident):
    """Works off a queue. Some jobs need a second try, and some end as dead letters."""

    name, topic = "worker", "jobs"

    async def prepare(self, engine: StreamingEngine) -> None:
        await super().prepare(engine)
        await engine.create_topic("jobs.dead")

    async def read(self, engine: StreamingEngine) -> None:
        async with engine.persistent_subscription(
            self.topic, "workers", max_deliveries=2, dead_letter="jobs.dead"
        ) as jobs:
            await _first(self._work(jobs), self._dismiss(engine, jobs))

    async def _work(self, jobs: Any) -> None:
        async for job in jobs:
            with suppress(LockLost, OutcomeUnknown, RequestTimeout):  # it comes again
                if job.delivery_count <= job.payload % len(KEYS) - 1:
                    await job.nack(delay=0.05)
                else:
                    self.got.add(job.payload)
                    await job.ack()

    async def _dismiss(self, engine: StreamingEngine, jobs: Any) -> None:
        """Dead letters outlive their topic's retention until somebody deals with them."""
        async with engine.subscribe("jobs.dead", start="earliest") as letters:
            async for letter in letters:
                with suppress(OutcomeUnknown, RequestTimeout, Unavailable):  # the next call does it
                    await jobs.dismiss_dead_letters()
                self.got.add(letter.payload)


class Processor(Resident):
    """Counts by key and by hour, and passes its input on."""

    name, topic = "processor", "readings"
    options: ClassVar[dict[str, Any]] = {}

    async def prepare(self, engine: StreamingEngine) -> None:
        for topic in (self.topic, "passed", "counts"):
            await engine.create_topic(topic)

    async def read(self, engine: StreamingEngine) -> None:
        processor = StreamProcessor(engine, "tally", state_dir=self.directory / "tally")
        readings = processor.source(self.topic)
        readings.sink("passed")
        readings.aggregate(Count()).sink("counts")
        readings.window(timedelta(hours=1), grace=0).aggregate(Count()).sink("counts")
        async with await processor.start() as running:
            await _first(running.wait(), self._take(engine.subscribe("passed", start="earliest")))


class Follower(Resident):
    """Follows the streams of an event store."""

    name, topic = "follower", "accounts"
    options: ClassVar[dict[str, Any]] = {"kind": "eventstore", "retention": "7d", "partitions": 2}

    async def write(self, engine: StreamingEngine, number: int) -> None:
        """Append to one stream, or to all, which takes a transaction."""
        keys = KEYS if key_of(number) == KEYS[0] else key_of(number)
        await EventStore(engine, self.topic).append_many(
            {f"a-{key}": Event("Paid", number) for key in keys}
        )

    async def read(self, engine: StreamingEngine) -> None:
        async with EventStore(engine, self.topic).subscribe("a-*") as events:
            async for event in events:
                self.got.add(event.data)


class Projector(Follower):
    """Projects an event store into a SQLite file."""

    name, topic = "projector", "ledger"

    async def read(self, engine: StreamingEngine) -> None:
        store, file = EventStore(engine, self.topic), str(self.directory / "views.sqlite")
        async with ProjectionRunner(store, _Last(self.got), file) as running:
            await running.run()


class _Last(StateProjection):
    name, streams = "last", "a-*"

    def __init__(self, got: set[int]) -> None:
        self._got = got

    def begin(self) -> Any:
        return None

    def fold(self, state: Any, event: Event) -> Any:
        self._got.add(event.data)
        return event.data


class Connector(Resident):
    """Captures a SQLite file, mirrors it into another, and reads the feed."""

    name, topic = "connector", "shop"

    async def prepare(self, engine: StreamingEngine) -> None:
        self._execute("PRAGMA journal_mode = WAL")
        self._execute("CREATE TABLE stock (item TEXT PRIMARY KEY, number INTEGER)")

    async def write(self, engine: StreamingEngine, number: int) -> None:
        self._execute("INSERT OR REPLACE INTO stock VALUES (?, ?)", key_of(number), number)

    def _execute(self, statement: str, *values: object) -> None:
        with closing(sqlite3.connect(self.directory / "shop.db", isolation_level=None)) as database:
            database.execute("PRAGMA synchronous = OFF")  # its machine does not lose power
            database.execute(statement, values)

    async def read(self, engine: StreamingEngine) -> None:
        source = SQLiteSource(self.directory / "shop.db", name=self.topic)
        async with (
            CDCEngine(engine, source, topic=TopicConfig(retention="7d")) as cdc,
            cdc.apply_to(SQLiteTarget(self.directory / "copy.db")) as mirror,
        ):
            await _first(cdc.stopped(), mirror.stopped(), self._take_changes(cdc))

    async def _take_changes(self, cdc: CDCEngine) -> None:
        async with cdc.subscribe("*") as changes:
            async for change in changes:
                if row := getattr(change, "new_row", None):
                    self.got.add(row["number"])


def key_of(number: int) -> str:
    """The key of a number; each burst writes all keys."""
    return KEYS[number % len(KEYS)]


async def _first(*works: Any) -> None:
    """Run the works until one of them ends, and raise its error."""
    tasks = [asyncio.ensure_future(work) for work in works]
    try:
        await next(asyncio.as_completed(tasks))
    finally:
        for task in tasks:
            task.cancel()
