"""A SQLite database, its feed, and the mirror and the outbox that read the feed."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, ClassVar, Final

from aegis_cluster.cdc import CDCEngine, OutboxConfig, SQLiteSource, SQLiteTarget
from chaos.application.feature import Feature, ResultRow, Writer
from chaos.application.features.messaging import rows_of_topic

if TYPE_CHECKING:
    from collections.abc import Iterable

    from aegis_cluster import StreamingEngine
    from chaos.application.shop import Order, OrderHistory

DATABASE, COPY = "shop.db", "copy.db"
TABLES: Final = {
    "orders": "customer",
    "carts": "state",
    "outbox": "aggregatetype, aggregateid, type, payload",
}
"""With their columns beside `id`, which is the number of an order."""


def rows_in(shop: OrderHistory, file: str) -> Iterable[ResultRow]:
    for table in TABLES:
        for number, *values in shop.sql(file, f"SELECT * FROM {table}"):
            yield number, (table, *values)


class Captured(Feature):
    """A feature whose inputs are in the database, which loses nothing with the cluster."""

    needs: ClassVar[tuple[str, ...]] = ("feed",)
    source = "shop"

    def inputs(self) -> list[Order]:
        return sorted({*self.shop.placed} - self.given_up)

    def cdc(self, engine: StreamingEngine, *, connector: bool = False) -> CDCEngine:
        return CDCEngine(engine, SQLiteSource(self.shop.directory / DATABASE), connector=connector)


class Database(Captured, Writer):
    """Inserts each order with its message, and changes and deletes older carts."""

    needs, source = (), ""

    def install(self) -> None:
        self.shop.sql(DATABASE, "PRAGMA journal_mode = WAL")
        for table, columns in TABLES.items():
            self.shop.sql(DATABASE, f"CREATE TABLE {table} (id INTEGER PRIMARY KEY, {columns})")

    async def write(self, engine: StreamingEngine, order: Order) -> None:
        number, customer = order.number, order.customer
        self.shop.sql(
            DATABASE,
            f"INSERT INTO orders (id, customer) VALUES ({number}, '{customer}')",
            f"INSERT INTO outbox VALUES ({number}, 'invoices', '{customer}', 'Due', {number})",
            f"INSERT INTO carts VALUES ({number}, 'open')",
            f"UPDATE carts SET state = 'paid' WHERE id = {number} - 1",
            f"DELETE FROM carts WHERE id = {number} - 3",
        )

    def result(self) -> Iterable[ResultRow]:
        return self.shop.sql(DATABASE, "SELECT id, customer FROM orders")


class Feed(Captured):
    """The connector. The changes in its feed add up to the tables, apart from expired rows."""

    needs, is_reader = ("database",), False
    acls = ("--connector shop",)

    def install(self) -> None:
        async def take_first_snapshot() -> None:
            async with self.cdc(self.cluster.engine, connector=True):
                await asyncio.sleep(0.2)

        super().install()
        self.cluster.run(take_first_snapshot())

    async def run(self, engine: StreamingEngine) -> None:
        async with self.cdc(engine, connector=True) as cdc:
            await cdc.stopped()

    def result(self) -> Iterable[ResultRow]:
        tables: dict[str, dict[int, ResultRow]] = {table: {} for table in TABLES}
        for change in filter(None, self.cluster.payloads("shop")):
            table = change["source"]["table"]
            if change["op"] == "t":
                tables[table].clear()
            elif change["op"] == "d":
                tables[table].pop(change["before"]["id"], None)
            else:
                number, *values = change["after"].values()
                tables[table][number] = number, (table, *values)
        return self._unexpired(row for rows in tables.values() for row in rows.values())

    def expected(self) -> Iterable[ResultRow]:
        return self._unexpired(rows_in(self.shop, DATABASE))

    def _unexpired(self, rows: Iterable[ResultRow]) -> Iterable[ResultRow]:
        kept = {order.number for order in self.kept()}
        return [row for row in rows if row[0] in kept]


class Mirror(Captured):
    """Keeps a copy of all tables."""

    acls = ("--consumer --topic shop",)

    async def run(self, engine: StreamingEngine) -> None:
        async with self.cdc(engine).apply_to(SQLiteTarget(self.shop.directory / COPY)) as mirror:
            await mirror.stopped()

    def result(self) -> Iterable[ResultRow]:
        return rows_in(self.shop, COPY)

    def expected(self) -> Iterable[ResultRow]:
        return rows_in(self.shop, DATABASE)

    def start_anew(self) -> None:
        self.shop.sql(COPY, *(f"DELETE FROM {table}" for table in (*TABLES, "aegis_cdc_offsets")))


class Outbox(Captured):
    """Publishes each row of the outbox once."""

    group = "cdc-outbox/shop/outbox"
    topics = ("invoices",)
    acls = ("--connector shop --output invoices",)
    _on_doubt = "stop"

    async def run(self, engine: StreamingEngine) -> None:
        async with self.cdc(engine).outbox(OutboxConfig(on_doubt=self._on_doubt)) as router:
            await router.wait()

    def result(self) -> Iterable[ResultRow]:
        return rows_of_topic(self.cluster, "invoices")

    def reset(self) -> None:
        """Nobody wants all invoices again."""

    def accept_loss(self) -> None:
        """Pass over the snapshot, and insert again the rows that have no invoice."""
        cluster, self._on_doubt = self.cluster, "skip"

        def has_caught_up() -> bool:
            lags = cluster.run(cluster.engine.group(self.group).lag())
            return bool(lags) and not any(lags.values())

        self.start()
        cluster.sleep(2)
        cluster.until("the outbox has caught up", has_caught_up)
        self.stop()
        self._on_doubt = "stop"
        for number, customer in sorted({*self.expected()} - {*self.result()}):
            row = f"INSERT INTO outbox VALUES ({number}, 'invoices', '{customer}', 'Due', {number})"
            self.shop.sql(DATABASE, f"DELETE FROM outbox WHERE id = {number}", row)
