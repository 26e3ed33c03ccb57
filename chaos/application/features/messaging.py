"""A producer, a group, a queue, transactions, delayed messages and a schedule."""

from __future__ import annotations

import itertools
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from aegis_cluster import Background, Schedule, Worker
from aegis_cluster.client.message import from_ms, to_ms
from aegis_cluster.errors import MemberFenced, TransactionAborted
from chaos.application.feature import Feature, ResultRow, Writer

if TYPE_CHECKING:
    from collections.abc import Iterable

    from aegis_cluster import LeasedMessage, StreamingEngine
    from chaos.application.cluster import Cluster
    from chaos.application.shop import Order


def rows_of_topic(cluster: Cluster, topic: str) -> list[ResultRow]:
    """Read a topic that has the numbers of orders, with their customers as keys."""
    return [(record.payload, record.key) for record in cluster.records(topic)]


class Producer(Writer):
    """Publishes orders, and a table of customers in which compaction has something to remove."""

    source = "orders"
    topics = ("orders --partitions 2", "customers --cleanup compact")
    acls = ("--producer --topic orders --topic customers",)

    async def write(self, engine: StreamingEngine, order: Order) -> None:
        time = from_ms(order.time_ms)
        for country in ("unknown", order.country) if order.is_first else ():
            await engine.publish("customers", country, key=order.customer, timestamp=time)
        await engine.publish("orders", order.number, key=order.customer, timestamp=time)

    def result(self) -> Iterable[ResultRow]:
        return rows_of_topic(self.cluster, "orders")

    def expected(self) -> Iterable[ResultRow]:
        return [(order.number, order.customer) for order in self.kept()]


class Group(Feature):
    """Sends a receipt for each order, at least once."""

    needs, source, group = ("producer",), "orders", "receipts"
    topics = ("receipts",)
    acls = ("--consumer --topic orders --group receipts", "--producer --topic receipts")

    async def run(self, engine: StreamingEngine) -> None:
        async with engine.subscribe("orders", group=self.group, start="earliest") as orders:
            async for order in orders:
                await engine.publish("receipts", order.payload, key=order.key)

    def result(self) -> Iterable[ResultRow]:
        return set(rows_of_topic(self.cluster, "receipts"))


class Queue(Feature):
    """A worker packs each order, at least once. Some fail at first, and some for good."""

    needs, source = ("producer",), "orders"
    holds_its_source = True
    topics = ("parcels", "dead")
    acls = (
        "--consumer --topic orders --queue packers --dead-letter dead",
        "--producer --topic parcels",
    )

    async def run(self, engine: StreamingEngine) -> None:
        async def pack(job: LeasedMessage) -> None:
            if job.payload % 5 == 0:
                await job.nack(retry=False, reason="It is sold out.")
            elif job.payload % 5 == job.delivery_count == 1:
                raise ConnectionError("The printer is busy.")
            else:
                await engine.publish("parcels", job.payload)

        options: Any = {"ack_timeout": "3s", "retry_delay": 0.1, "dead_letter": "dead"}
        await Worker("orders", "packers", pack, **options).run(engine)

    def result(self) -> Iterable[ResultRow]:
        return {(number, end) for end in self.topics for number in self.cluster.payloads(end)}

    def expected(self) -> Iterable[ResultRow]:
        return [(number, "parcels" if number % 5 else "dead") for number, _ in self.inputs()]

    def reset(self) -> None:
        self.aegis("queue reset orders packers --to earliest")


class Transactions(Feature):
    """Books each order in two topics, exactly once. Every third transaction is aborted."""

    needs, source, group = ("producer",), "orders", "books"
    topics = ("debit", "credit")
    acls = (
        "--consumer --topic orders --group books",
        "--producer --topic debit --topic credit --transactional-id books",
    )
    _again: tuple[Order, ...] = ()
    """The orders that resets have asked for once more."""

    async def run(self, engine: StreamingEngine) -> None:
        orders = engine.subscribe(
            "orders", group=self.group, start="earliest", delivery_mode="exactly_once"
        )
        async with engine.producer(transactional_id="books") as producer, orders:
            for aborts in itertools.cycle((False, True, False)):
                polled = await orders.poll()
                with suppress(InterruptedError, TransactionAborted, MemberFenced):
                    async with producer.transaction(orders) as transaction:
                        for order, book in itertools.product(polled, self.topics):
                            await transaction.send(book, order.payload)
                        await transaction.send_offsets(orders)
                        if aborts:
                            raise InterruptedError

    def result(self) -> Iterable[ResultRow]:
        return [(number, book) for book in self.topics for number in self.cluster.payloads(book)]

    def expected(self) -> Iterable[ResultRow]:
        orders = (*self.inputs(), *self._again)
        return [(order.number, book) for book in self.topics for order in orders]

    def reset(self) -> None:
        super().reset()
        self._again += tuple(self.seen.intersection(self.kept()))


class Delays(Writer):
    """Each order has a reminder that comes soon, and one for next year, of which half are
    cancelled."""

    source = "reminders"
    topics = ("reminders",)
    acls = ("--producer --topic reminders",)

    async def write(self, engine: StreamingEngine, order: Order) -> None:
        await engine.publish("reminders", order.number, key="soon", delay=0.4)
        receipt = await engine.publish("reminders", order.number, key="next year", delay="365d")
        if order.number % 2:
            await receipt.cancel()

    def result(self) -> Iterable[ResultRow]:
        yield from rows_of_topic(self.cluster, "reminders")
        for waiting in self.cluster.run(self.cluster.engine.list_delayed("reminders", 1_000)):
            yield waiting.message.payload, "waits"

    def expected(self) -> Iterable[ResultRow]:
        yield from ((order.number, "soon") for order in self.kept())
        yield from ((order.number, "waits") for order in self.inputs() if order.number % 2 == 0)


class Ticks(Feature):
    """A schedule, whose ticks have no gap and no repeat, and reach the time of each order."""

    topics = ("ticks",)
    acls = ("--scheduler --topic ticks",)
    every_ms = 3_000

    async def run(self, engine: StreamingEngine) -> None:
        often = Schedule("ticks", "often", every=f"{self.every_ms}ms", missed="all")
        async with Background(engine, often) as background:
            await background.wait()

    def result(self) -> Iterable[ResultRow]:
        ticks = [to_ms(tick.timestamp) for tick in self.cluster.records("ticks") if tick.timestamp]
        odd_steps = {after - tick for tick, after in itertools.pairwise(ticks)} - {self.every_ms}
        reached_ms = max(ticks, default=0) + self.every_ms
        return [(n, tuple(odd_steps)) for n, time_ms in self.inputs() if time_ms <= reached_ms]

    def expected(self) -> Iterable[ResultRow]:
        return [(order.number, ()) for order in self.inputs()]
