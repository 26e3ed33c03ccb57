"""An event store: aggregates with snapshots, messages that commit with events, and projections."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar

from aegis_cluster.errors import OffsetOutOfRange
from aegis_cluster.event import (
    AggregateRoot,
    Event,
    EventStore,
    Outgoing,
    Projection,
    ProjectionRunner,
)
from chaos.application.feature import Feature, ResultRow, Writer
from chaos.application.shop import COUNTRIES, ROUND

if TYPE_CHECKING:
    from collections.abc import Iterable

    from aegis_cluster import StreamingEngine
    from chaos.application.shop import Order


def store_of(engine: StreamingEngine) -> EventStore:
    return EventStore(engine, partitions=2, snapshot_every=3)


class Events(Writer):
    """Appends each order to its customer's stream, and sends a parcel of the round before."""

    source = "events"
    acls = ("--producer --topic events",)

    def install(self) -> None:
        super().install()
        self.cluster.run(store_of(self.cluster.engine).info())

    async def write(self, engine: StreamingEngine, order: Order) -> None:
        store, earlier = store_of(engine), order.number - ROUND
        await store.append(order.customer, Event("Bought", {"order": order.number}))
        await store.append(f"parcel-{earlier}", Event("Sent", {"order": earlier}))

    def result(self) -> Iterable[ResultRow]:
        store, deleted = store_of(self.cluster.engine), self.shop.deleted[self.source]
        for name in sorted({order.customer for order in self.shop.placed}):
            numbers = [event.data["order"] for event in self.cluster.run(store.load(name))]
            yield from ((n, name) for n in numbers if self.shop.placed[n] not in deleted)

    def expected(self) -> Iterable[ResultRow]:
        return [(order.number, order.customer) for order in self.kept()]


class Market(AggregateRoot):
    def __init__(self) -> None:
        self.orders: list[int] = []

    def apply(self, event: Event) -> None:
        self.orders.append(event.data["order"])


class Aggregates(Writer):
    """Loads the aggregate of an order's country, mostly from a snapshot, and saves it."""

    needs, source = ("events",), "events"
    acls = ("--producer --consumer --topic events",)
    _refusal: OffsetOutOfRange | None = None

    @property
    def error(self) -> BaseException | None:
        """Loading an aggregate to show it is a part of the program too."""
        return super().error or self._refusal

    async def write(self, engine: StreamingEngine, order: Order) -> None:
        store = store_of(engine)
        market = await store.load_aggregate(order.country, Market)
        market.record(Event("Sold", {"order": order.number}))
        await store.save(order.country, market)

    def result(self) -> Iterable[ResultRow]:
        for country in COUNTRIES:
            if market := self._loaded(country):
                yield from ((number, country) for number in market.orders)

    def _loaded(self, country: str) -> Market | None:
        try:
            return self.cluster.run(store_of(self.cluster.engine).load_aggregate(country, Market))
        except OffsetOutOfRange as error:
            self._refusal = error
            return None

    def expected(self) -> Iterable[ResultRow]:
        return [(order.number, order.country) for order in self.inputs()]

    def accept_loss(self) -> None:
        store, run = store_of(self.cluster.engine), self.cluster.run
        for country in COUNTRIES:
            if self._loaded(country) is None:
                self.given_up |= {o for o in self.shop.deleted[self.source] if o.country == country}
                market = run(store.load_aggregate(country, Market, allow_missing=True))
                run(store.snapshot(country, market))
        self._refusal = None


class OutgoingMessages(Writer):
    """Welcomes each new customer by a mail that commits with an event."""

    needs = ("events",)
    topics = ("mails",)
    acls = ("--producer --topic events --topic mails",)

    async def write(self, engine: StreamingEngine, order: Order) -> None:
        if order.is_first:
            mail = Outgoing("mails", order.number)
            await store_of(engine).append("welcomes", Event("Welcomed", {}), publish=mail)

    def result(self) -> Iterable[ResultRow]:
        return [(number, "mail") for number in self.cluster.payloads("mails")]

    def expected(self) -> Iterable[ResultRow]:
        return [(order.number, "mail") for order in self.inputs() if order.is_first]


class Purchases(Feature):
    """A projection with a row for each order. Each version of the program rebuilds it."""

    needs, source = ("events",), "events"
    acls = ("--consumer --topic events",)
    statements: ClassVar = {"Bought": "INSERT INTO facts VALUES (:order, :stream)"}
    _rebuilds = _accepts_loss = False

    def _projection(self) -> Projection:
        statements = self.statements

        class OrderRows(Projection):
            name, revision, event_types = self.name, self.shop.version, tuple(statements)

            def create(self, db: Any) -> None:
                db.execute("CREATE TABLE facts (number, fact)")

            def drop(self, db: Any) -> None:
                db.execute("DROP TABLE IF EXISTS facts")

            def apply(self, event: Event, db: Any) -> None:
                db.execute(
                    statements[event.event_type], {"stream": event.aggregate_id, **event.data}
                )

        return OrderRows()

    async def run(self, engine: StreamingEngine) -> None:
        file = self.shop.directory / self.name
        async with ProjectionRunner(store_of(engine), self._projection(), file) as running:
            if self._rebuilds:
                await running.rebuild()
            elif self._accepts_loss:
                await running.accept_loss()
            self._rebuilds = self._accepts_loss = False
            await running.run()

    def result(self) -> Iterable[ResultRow]:
        return self.shop.sql(self.name, "SELECT * FROM facts")

    def start_anew(self) -> None:
        super().start_anew()
        self._rebuilds = True

    def reset(self) -> None:
        self.start_anew()

    def accept_loss(self) -> None:
        self.skip_deleted()
        self._accepts_loss = True


class Deliveries(Purchases):
    """A projection that depends on the order of two streams: a parcel follows its purchase."""

    statements: ClassVar = {
        "Bought": "INSERT INTO facts VALUES (:order, 'not sent')",
        "Sent": "UPDATE facts SET fact = 'sent' WHERE number = :order",
    }

    def expected(self) -> Iterable[ResultRow]:
        numbers = [order.number for order in self.inputs()]
        return [(number, "sent" if number + ROUND in numbers else "not sent") for number in numbers]
