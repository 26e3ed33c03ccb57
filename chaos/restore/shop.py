"""The programs of a simulated shop, and what must be true of their topics after a restore.

Each order is copied to two topics in a transaction with its offset. Jobs go through a queue, prices
into a compacted topic, and pairs of events into two streams. One transaction never ends.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster import AegisError, Message, StreamingEngine
from aegis_cluster.event import Event, EventStore

if TYPE_CHECKING:
    import random
    from collections.abc import Awaitable, Callable

    from aegis_cluster import ReceivedMessage

COPIES: Final = ("left", "right")
STREAMS: Final = tuple(f"account-{number}" for number in range(4))
PRICES: Final = 8
LONG: Final = "10m"
"""Sessions, locks and transactions last so long that nothing may wait for their end."""
CALL_S: Final = 20.0


class Broken(Exception):
    """A restore has not kept its promise."""


def require(is_true: object, what: str) -> None:
    if not is_true:
        raise Broken(what)


class _ChangedItsMind(Exception):
    """Aborts a transaction."""


@dataclass
class AcknowledgedData:
    """What clients were told is stored."""

    orders: set[int] = field(default_factory=set)
    copied: set[int] = field(default_factory=set)
    jobs: set[int] = field(default_factory=set)
    prices: dict[str, int] = field(default_factory=dict)
    """By key, the number of its last write."""
    pairs: set[int] = field(default_factory=set)


class RestorePrograms:
    """The programs, each a coroutine that runs until it is killed."""

    def __init__(self, rng: random.Random) -> None:
        self.known = AcknowledgedData()
        self.handled: set[int] = set()
        """The jobs that a worker has tried to acknowledge."""
        self._rng = rng
        self._number = 0

    @property
    def programs(self) -> list[Callable[[StreamingEngine], Awaitable[None]]]:
        return [self._publish, self._copy, self._hang, self._work, self._append]

    async def prepare(self, engine: StreamingEngine, nodes: int) -> None:
        for topic in ("orders", "jobs", *COPIES):
            replicas = self._rng.choice((None, None, nodes))
            await engine.create_topic(topic, partitions=2, replication_factor=replicas)
        await engine.create_topic("prices", cleanup="compact", tombstone_retention="1s")
        await engine.create_topic("events", partitions=3, kind="eventstore")
        await engine.create_topic("clicks", retention_bytes=8_000)
        await engine.create_topic("letters", retention="1h")
        for _ in range(3 * PRICES):
            await engine.publish("letters", "l" * 400)
            await self._set_price(engine, self._next())
        await asyncio.sleep(self._rng.uniform(0, 7))  # for compaction to get more or less far

    async def keep_running(
        self, bootstrap: str, program: Callable[[StreamingEngine], Awaitable[None]]
    ) -> None:
        while True:
            with suppress(AegisError):
                async with StreamingEngine.connect(bootstrap) as engine:
                    await program(engine)
            await asyncio.sleep(0.1)

    def _next(self) -> int:
        self._number += 1
        return self._number

    async def _pause(self, most_s: float = 0.1) -> None:
        await asyncio.sleep(self._rng.uniform(0, most_s))

    async def _publish(self, engine: StreamingEngine) -> None:
        while True:
            number = self._next()
            await engine.publish("orders", number, key=str(number))
            self.known.orders.add(number)
            await engine.publish("jobs", number)
            self.known.jobs.add(number)
            await self._set_price(engine, number)
            await engine.publish_many("clicks", ["c" * 200] * 3)
            await self._pause(0.2)

    async def _set_price(self, engine: StreamingEngine, number: int) -> None:
        key, price = str(number % PRICES), None if number % 3 == 0 else "x" * 800
        await engine.publish("prices", price, key=key, headers={"write": str(number)})
        self.known.prices[key] = number

    async def _copy(self, engine: StreamingEngine, *, to_end: bool = False) -> None:
        orders = engine.subscribe(
            "orders",
            group="copiers",
            start="earliest",
            delivery_mode="exactly_once",
            member_id=None if to_end else "copier",
            session_timeout=LONG,
        )
        async with engine.producer(transactional_id="copier") as producer, orders:
            while not to_end or any((await engine.group("copiers").lag()).values()):
                messages = await orders.poll(50 if to_end else 3, timeout=0.5)
                with suppress(_ChangedItsMind):
                    async with producer.transaction() as transaction:
                        await transaction.send_offsets(orders)
                        for topic, order in itertools.product(COPIES, messages):
                            copy = Message(key=order.key, payload=order.payload, headers={"a": "b"})
                            await transaction.send(topic, copy)
                        if not to_end:
                            await self._pause()
                            if self._rng.random() < 0.2:
                                raise _ChangedItsMind
                    self.known.copied.update(order.payload for order in messages)

    async def _hang(self, engine: StreamingEngine) -> None:
        async with (
            engine.producer(transactional_id="hanging", transaction_timeout=LONG) as producer,
            producer.transaction() as transaction,
        ):
            while True:
                await transaction.send(COPIES[0], "never committed")
                await self._pause(1)

    async def _work(self, engine: StreamingEngine, *, to_end: bool = False) -> None:
        async with engine.persistent_subscription("jobs", "workers", ack_timeout=LONG) as jobs:
            while not to_end or any((await jobs.lag()).values()):
                for job in await jobs.poll(timeout=0.5):
                    if to_end or self._rng.random() < 0.9:
                        self.handled.add(job.payload)
                        await job.ack()

    async def _append(self, engine: StreamingEngine) -> None:
        while True:
            await self._append_pair(EventStore(engine, topic="events"))
            await self._pause(0.5)

    async def _append_pair(self, store: EventStore) -> None:
        number = self._next()
        streams = self._rng.sample(STREAMS, 2)
        await store.append_many({stream: Event("Paid", {"pair": number}) for stream in streams})
        self.known.pairs.add(number)

    # ---- in the restored cluster

    async def go_on(self, engine: StreamingEngine, before: AcknowledgedData) -> None:
        """Check the cluster, and let its work come to an end. before: from before the backup.
        Raises `Broken`."""
        for topic in await engine.list_topics():
            for number, at in (await engine.offsets(topic)).items():
                require(at.last_stable_offset == at.high_watermark, f"{topic}/{number} is held up")
        left, right = [Counter(await payloads(engine, topic)) for topic in COPIES]
        require(left == right, f"half a transaction: {left - right} and {right - left}")
        require(before.copied <= left.keys(), "a committed transaction is lost")
        require(before.orders <= {*await payloads(engine, "orders")}, "an order is lost")
        require(len(await records(engine, "letters")) == 3 * PRICES, "the backup's age has counted")
        await self._check_prices(engine, before)

        number = self._next()
        await engine.publish_many("orders", [Message(key="new", payload=number)])
        await asyncio.gather(self._copy(engine, to_end=True), self._work(engine, to_end=True))
        orders = Counter(await payloads(engine, "orders"))
        for topic in COPIES:
            copies = Counter(await payloads(engine, topic))
            require(
                copies == orders, f"{topic}: {copies - orders} too many, {orders - copies} lost"
            )
        jobs = {*await payloads(engine, "jobs")}
        require(before.jobs <= jobs <= self.handled, "a job is lost")
        await self._check_events(EventStore(engine, topic="events"), before)

    async def _check_prices(self, engine: StreamingEngine, before: AcknowledgedData) -> None:
        last = {str(price.key): price for price in await records(engine, "prices")}
        for key, write in before.prices.items():
            if key in last:
                require(int(last[key].headers["write"]) >= write, f"price {key} is an old one")
            else:  # only a deletion, and this one or a later one
                later = range(write, max(self.known.prices.values()) + PRICES + 1, PRICES)
                require(any(number % 3 == 0 for number in later), f"price {key} is lost")

    async def _check_events(self, store: EventStore, before: AcknowledgedData) -> None:
        for _ in STREAMS:
            await self._append_pair(store)
        pairs: Counter[int] = Counter()
        for stream in STREAMS:
            events = [event async for event in store.read(stream)]
            require([e.version for e in events] == [*range(len(events))], f"a gap in {stream}")
            pairs.update(event.data["pair"] for event in events)
        require({*pairs.values()} == {2}, "half a pair of events")
        require(before.pairs <= pairs.keys(), "events are lost")


async def records(engine: StreamingEngine, topic: str) -> list[ReceivedMessage]:
    """Return the committed records of a topic, by partition and offset."""
    read: list[ReceivedMessage] = []
    async with engine.subscribe(topic, start="earliest") as reader:
        while any((await reader.lag()).values()):
            read += await reader.poll(timeout=0.1)
    return sorted(read, key=lambda record: (record.partition, record.offset))


async def payloads(engine: StreamingEngine, topic: str) -> list[Any]:
    return [record.payload for record in await records(engine, topic)]
