"""A program as users of release 0.1.0 wrote it: `store` writes data of every kind, and `go_on`
continues with them.

`python -m tests.released.program FOLDER` runs `store` with the code of a release;
`tests/released/test_data.py` runs `go_on` with the present code. Only public names of 0.1.0 are
used. A later version must continue where the old program stopped: it loses nothing, repeats
nothing, and does not count from the start again. `tests/versions/test_downgrade.py` tests the
opposite direction.
"""

from __future__ import annotations

import asyncio
import sqlite3
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

from aegis_cluster import (
    Message,
    Offset,
    PersistentConfig,
    ProducerConfig,
    StreamingEngine,
    SubscribeConfig,
    TopicConfig,
)
from aegis_cluster.cdc import CDCConfig, CDCEngine, SQLiteSource, SQLiteTarget, Update
from aegis_cluster.event import (
    AggregateRoot,
    Event,
    EventStore,
    Projection,
    ProjectionRunner,
    StateProjection,
)
from aegis_cluster.stream import Count, StreamProcessor, Sum

TIME = datetime(2013, 1, 1, 5, 15, tzinfo=UTC)
EARLIEST = Offset.EARLIEST
PAYLOADS = [b"\x00\xff", "naïve", None, {"a": [1, None, 2.5]}, True, "x" * 300, 2**63]
KEYS = ["N14228", None, b"\xff\x00", "", "ключ"]
RULES = PersistentConfig(ack_timeout="30s", max_deliveries=3)


def messages(count: int) -> list[Message]:
    return [
        Message(
            key=KEYS[number % len(KEYS)],
            payload=PAYLOADS[number % len(PAYLOADS)],
            headers={"n": str(number), "raw": b"\xff"} if number % 3 else {},
            timestamp=TIME + timedelta(milliseconds=number),
        )
        for number in range(count)
    ]


def as_stored(message) -> tuple:
    return message.key, message.payload, dict(message.headers), message.timestamp


async def read_all(engine: StreamingEngine, topic: str) -> list:
    found = []
    async with engine.subscribe(topic, SubscribeConfig(start=EARLIEST)) as subscriber:
        while any((await subscriber.lag()).values()):
            found += await subscriber.poll(1000, timeout=10)
    return found


# ---- topics, groups, transactions


async def store_topics(engine: StreamingEngine) -> None:
    await engine.create_topic("plain", TopicConfig(retention="unlimited"))
    await engine.create_topic(
        "zipped", TopicConfig(partitions=2, compression="zstd", retention="unlimited")
    )
    await engine.create_topic("latest", TopicConfig(cleanup="compact", retention="unlimited"))
    await engine.publish_many("plain", messages(70))
    await engine.publish_many("zipped", messages(70))
    await engine.publish_many("latest", [Message(key="a", payload=n) for n in range(3)])
    async with engine.subscribe(
        "plain", SubscribeConfig(group_id="readers", start=EARLIEST, ack_mode="manual")
    ) as group:
        read = await group.poll(30, timeout=10)
        for message in read:
            await message.ack()
        await group.commit()
    producer = engine.producer(ProducerConfig(transactional_id="billing-1"))
    async with producer:
        async with producer.transaction() as transaction:
            await transaction.send("plain", Message(payload="committed"))
        try:
            async with producer.transaction() as transaction:
                await transaction.send("plain", Message(payload="aborted"))
                raise RuntimeError("undo it")
        except RuntimeError:
            pass


async def go_on_with_topics(engine: StreamingEngine) -> None:
    expected = [(m.key, m.payload, dict(m.headers), m.timestamp) for m in messages(70)]
    plain = await read_all(engine, "plain")
    assert [as_stored(message) for message in plain[:70]] == expected
    assert [message.payload for message in plain[70:]] == ["committed"]
    zipped = await read_all(engine, "zipped")
    assert sorted(map(repr, map(as_stored, zipped))) == sorted(map(repr, expected))
    assert [message.payload for message in await read_all(engine, "latest")][-1] == 2
    assert (await engine.describe_topic("latest")).settings.compacts
    async with engine.subscribe(
        "plain", SubscribeConfig(group_id="readers", start=EARLIEST, ack_mode="manual")
    ) as group:
        assert (await group.poll(1, timeout=30))[0].offset == 30
    producer = engine.producer(ProducerConfig(transactional_id="billing-1"))
    async with producer, producer.transaction() as transaction:
        await transaction.send("plain", Message(payload="again"))
    assert (await read_all(engine, "plain"))[-1].payload == "again"


# ---- a persistent subscription


async def store_jobs(engine: StreamingEngine) -> None:
    await engine.create_topic("jobs", TopicConfig(retention="unlimited"))
    await engine.publish_many("jobs", [f"job-{number}" for number in range(10)])
    async with engine.persistent_subscription("jobs", "workers", RULES) as jobs:
        taken = await jobs.poll(5, timeout=10)
        await taken[0].ack()
        await taken[3].ack()
        await taken[1].park("for a person")
        await taken[2].nack()


async def go_on_with_jobs(engine: StreamingEngine) -> None:
    async with engine.persistent_subscription("jobs", "workers", RULES) as jobs:
        assert [parked.message.payload for parked in await jobs.parked()] == ["job-1"]
        found: dict[str, int] = {}
        while len(found) < 7:
            for message in await jobs.poll(10, timeout=60):
                found[message.payload] = message.delivery_count
                await message.ack()
        assert sorted(found) == [f"job-{n}" for n in (2, 4, 5, 6, 7, 8, 9)]
        assert found["job-2"] >= 2


# ---- the event store


class Account(AggregateRoot):
    def __init__(self) -> None:
        self.balance = 0

    def apply(self, event: Event) -> None:
        self.balance += event.data["amount"]


class Balances(Projection):
    name, streams = "balances", "account-*"

    def create(self, db) -> None:
        db.execute("CREATE TABLE balance (account TEXT PRIMARY KEY, amount INTEGER)")

    def drop(self, db) -> None:
        db.execute("DROP TABLE IF EXISTS balance")

    def apply(self, event, db) -> None:
        db.execute(
            "INSERT INTO balance VALUES (?1, ?2) ON CONFLICT (account)"
            " DO UPDATE SET amount = amount + ?2",
            (event.aggregate_id, event.data["amount"]),
        )


class Totals(StateProjection):
    name, streams = "totals", "account-*"

    def fold(self, state, event):
        return {"amount": state.get("amount", 0) + event.data["amount"], "tags": ["a", None]}


async def deposit(store: EventStore, times: int) -> None:
    for stream in ("account-1", "account-2"):
        account = await store.load_aggregate(Account, stream)
        for _ in range(times):
            account.record(Event("Deposited", {"amount": 10}))
            await store.save(stream, account)


async def store_events(engine: StreamingEngine, folder: Path) -> None:
    store = EventStore(engine, partitions=2, snapshot_every=4)
    await deposit(store, 6)
    await store.append("gone", Event("Deposited", {"amount": 1}))
    await store.delete("gone")
    async with ProjectionRunner(store, Balances(), folder / "balances.sqlite") as running:
        await running.catch_up()
    async with ProjectionRunner(store, Totals(), folder / "totals.sqlite") as running:
        await running.catch_up()
    async with store.persistent_subscription("audit", "account-1") as audit:
        async for event in audit:
            await event.ack()
            if event.version == 3:
                break
    await deposit(store, 1)


async def go_on_with_events(engine: StreamingEngine, folder: Path) -> None:
    store = EventStore(engine, partitions=2, snapshot_every=4)
    assert [event.version for event in await store.load("account-1")] == list(range(7))
    assert await store.load("gone") == []
    assert (await store.load_aggregate(Account, "account-2")).balance == 70
    await deposit(store, 1)
    async with ProjectionRunner(store, Balances(), folder / "balances.sqlite") as running:
        await running.catch_up()
        assert running.query("SELECT account, amount FROM balance ORDER BY 1") == [
            ("account-1", 80),
            ("account-2", 80),
        ]
    async with ProjectionRunner(store, Totals(), folder / "totals.sqlite") as running:
        assert running.state("account-1") == {"amount": 60, "tags": ["a", None]}
        await running.catch_up()
        assert running.state("account-1") == {"amount": 80, "tags": ["a", None]}
    async with store.persistent_subscription("audit", "account-1") as audit:
        async for event in audit:
            assert event.version == 4
            break


# ---- stream processing


def processor(engine: StreamingEngine, folder: Path) -> StreamProcessor:
    """Build a processor with counts by key and sums in windows, whose state has tuples and
    numbers."""
    app = StreamProcessor(engine, application_id="shop", state_dir=folder / "state")
    sales = app.source("sales")
    sales.key_by(lambda sale: sale["article"]).aggregate(Count()).sink("counts")
    sales.window(timedelta(minutes=1), grace=0).aggregate(Sum("price")).sink("sums")
    return app


async def sell(engine: StreamingEngine, minute: int) -> None:
    for second, article in enumerate([3, 5, 3]):
        await engine.publish(
            "sales",
            Message(
                key="till-1",
                payload={"article": article, "price": 2},
                timestamp=TIME + timedelta(minutes=minute, seconds=second),
            ),
        )


async def until(engine: StreamingEngine, topic: str, count: int) -> list:
    """Return the first `count` messages of a topic."""
    found: list = []
    async with engine.subscribe(topic, SubscribeConfig(start=EARLIEST)) as results:
        while len(found) < count:
            found += await results.poll(count - len(found), timeout=30)
    return found


async def store_streams(engine: StreamingEngine, folder: Path) -> None:
    for topic in ("sales", "counts", "sums"):
        await engine.create_topic(topic, TopicConfig(retention="unlimited"))
    await sell(engine, 0)
    running = await processor(engine, folder).start()
    await until(engine, "counts", 3)
    await running.stop()


async def go_on_with_streams(engine: StreamingEngine, folder: Path) -> None:
    await sell(engine, 0)
    await sell(engine, 2)
    running = await processor(engine, folder).start()
    counts = await until(engine, "counts", 9)
    (first,) = await until(engine, "sums", 1)
    await running.stop()
    assert [message.payload for message in counts if message.payload] == [1, 1, 2, 3, 2, 4, 5, 3, 6]
    assert first.payload == 12


# ---- captured changes


async def store_changes(engine: StreamingEngine, folder: Path) -> None:
    shop = sqlite3.connect(folder / "shop.db", isolation_level=None)
    shop.execute("CREATE TABLE users (id INTEGER PRIMARY KEY, name TEXT)")
    shop.execute("INSERT INTO users (name) VALUES ('Ann'), ('Bob')")
    async with CDCEngine(engine, SQLiteSource(str(folder / "shop.db"))) as cdc:
        shop.execute("UPDATE users SET name = 'Anne' WHERE id = 1")
        async with cdc.subscribe("users", CDCConfig(name="mails")) as changes:
            async for change in changes:
                if isinstance(change, Update):
                    break
        async with cdc.apply_to(SQLiteTarget(str(folder / "copy.db"))) as mirror:
            await mirror.caught_up()
    shop.execute("DELETE FROM users WHERE id = 2")
    shop.close()


async def go_on_with_changes(engine: StreamingEngine, folder: Path) -> None:
    before = len(await read_all(engine, "shop"))
    shop = sqlite3.connect(folder / "shop.db", isolation_level=None)
    shop.execute("INSERT INTO users VALUES (3, 'Cid')")
    async with (
        CDCEngine(engine, SQLiteSource(str(folder / "shop.db"))) as cdc,
        cdc.apply_to(SQLiteTarget(str(folder / "copy.db"))) as mirror,
    ):
        await mirror.caught_up()
    copy = sqlite3.connect(folder / "copy.db")
    assert copy.execute("SELECT * FROM users ORDER BY id").fetchall() == [(1, "Anne"), (3, "Cid")]
    copy.close()
    shop.close()
    # A delete with its tombstone and an insert were added; no row was read again.
    assert len(await read_all(engine, "shop")) == before + 3


def engine_of(folder: Path, bootstrap: str) -> StreamingEngine:
    """The engine of the cluster with this address; without one, that of the folder."""
    if bootstrap:
        return StreamingEngine.connect(bootstrap)
    return StreamingEngine.open(folder / "engine")


async def store(folder: Path, bootstrap: str = "") -> None:
    async with engine_of(folder, bootstrap) as engine:
        await store_topics(engine)
        await store_jobs(engine)
        await store_events(engine, folder)
        await store_streams(engine, folder)
        await store_changes(engine, folder)


async def go_on(folder: Path, bootstrap: str = "") -> None:
    async with engine_of(folder, bootstrap) as engine:
        await go_on_with_topics(engine)
        await go_on_with_jobs(engine)
        await go_on_with_events(engine, folder)
        await go_on_with_streams(engine, folder)
        await go_on_with_changes(engine, folder)


async def begin(folder: Path) -> None:
    """Create the directory of an empty engine."""
    async with StreamingEngine.open(folder / "engine"):
        pass


if __name__ == "__main__":
    work = {"store": store, "go-on": go_on, "begin": begin}[(*sys.argv, "store")[2]]
    asyncio.run(work(Path(sys.argv[1]), *sys.argv[3:]))
