"""Stream processors: totals by key, a join with a window, and totals of a captured table."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, ClassVar, Final
from uuid import UUID

from aegis_cluster.client.message import to_ms
from aegis_cluster.stream import PROCESSING_TIME, Aggregator, StreamProcessor, TableSink, changes
from chaos.application.feature import Feature, ResultRow
from chaos.application.features.capture import DATABASE, Captured

if TYPE_CHECKING:
    from collections.abc import Iterable

    from aegis_cluster import StreamingEngine
    from aegis_cluster.stream import Record, State, Stream, Table, Timer
    from aegis_cluster.stream.running import Running

STATE: Final = "state"
WINDOW_MS: Final = 2_000


class Terms(Aggregator):
    """A sum that keeps its terms."""

    def initial(self) -> list[Any]:
        return []

    def add(self, state: list[Any], value: Any) -> list[Any]:
        return [*state, value]


class Processor(Feature):
    """Its group is its application id. By default, its result is the last total of each key."""

    needs: ClassVar[tuple[str, ...]] = ("producer",)
    source = "orders"
    topics: ClassVar[tuple[str, ...]] = ("of-{group}",)
    acls = ("--processor {group} --topic orders --topic customers --output of-{group}",)
    running: Running | None = None
    dropped: tuple[str, ...] = ()

    def steps(self, app: StreamProcessor) -> Stream | Table:
        raise NotImplementedError

    def sink(self) -> str | TableSink:
        return f"of-{self.group}"

    async def run(self, engine: StreamingEngine) -> None:
        self.running = None
        settings: Any = {"revision": self.shop.version, "drop": self.dropped}
        app = StreamProcessor(engine, self.group, state_dir=self.shop.directory / STATE, **settings)
        self.steps(app).sink(self.sink())
        async with await app.start() as self.running:
            await self.running.wait()

    def result(self) -> Iterable[ResultRow]:
        totals = {total.key: total.payload for total in self.cluster.records(f"of-{self.group}")}
        return [(number, key) for key, terms in totals.items() for number in terms]

    def reset_state(self, options: str = "") -> None:
        self.aegis("stream reset {group} --yes" + options)
        self.empty_sink()

    def empty_sink(self) -> None:
        """Prepare for results that are computed again, from what the source still has."""
        super().start_anew()
        self.aegis("topic delete of-{group} --yes")
        self.install()

    def start_anew(self) -> None:
        super().start_anew()
        self.group = f"new-{self.group}"
        self.install()


class Totals(Processor):
    """The orders of each customer. Later versions have a join before the named step."""

    group = "totals"
    has_key_by = False

    def steps(self, app: StreamProcessor) -> Stream:
        orders = app.source("orders")
        if self.has_key_by:
            orders = orders.key_by(lambda record: record.key, with_record=True)
        if self.shop.version > 1:
            customers = app.table("customers", name="customers")
            orders = orders.join(
                customers, lambda order, _: order, how="left", wait=0, name="lookup"
            )
        return orders.aggregate(Terms(), name=f"totals-{len(self.dropped)}")

    def compute_again(self, step: str) -> None:
        """Drop the step, and let one of another name be filled."""
        self.dropped += (step,)
        self.empty_sink()


class RekeyedTotals(Processor):
    """The orders of each warehouse, which is another key than the topic's. Each version has one
    more step without state. Its state and its results have UUIDs, which JSON lacks."""

    group = "warehouses"

    def steps(self, app: StreamProcessor) -> Stream:
        orders = app.source("orders")
        for _ in range(1, self.shop.version):
            orders = orders.map(int)
        ids = orders.key_by(self.warehouse).map(lambda number: UUID(int=number))
        return ids.aggregate(Terms(), name="totals")

    def result(self) -> Iterable[ResultRow]:
        return [(int(term), key) for term, key in super().result()]

    def expected(self) -> Iterable[ResultRow]:
        return [(order.number, self.warehouse(order.number)) for order in self.inputs()]

    def warehouse(self, number: int) -> str:
        return f"warehouse-{number % 3}"


class Report(Processor):
    """The orders of each customer, in a table of SQLite. Each order waits for its own timer."""

    group = "report"
    topics = ()
    acls = ("--processor {group} --topic orders",)

    def steps(self, app: StreamProcessor) -> Stream:
        def wait(order: Record, state: State) -> None:
            state.set_timer("300ms", str(order.value))

        def add(timer: Timer, state: State) -> Iterable[list[int]]:
            state.value = [*(state.value or ()), int(timer.name)]
            yield state.value

        orders = app.source("orders", PROCESSING_TIME).key_by(lambda r: r.key, with_record=True)
        return orders.process(wait, on_timer=add, name="orders")

    def sink(self) -> TableSink:
        return TableSink(self.shop.directory / "report.db", self.group)

    def result(self) -> Iterable[ResultRow]:
        if not self.shop.sql("report.db", f'PRAGMA table_info("{self.group}")'):
            return []
        rows = self.shop.sql("report.db", f'SELECT key, value FROM "{self.group}"')
        return [(number, key) for key, terms in rows for number in json.loads(terms)]

    def empty_sink(self) -> None:
        """The sink empties its table itself."""
        Feature.start_anew(self)


class Windows(Processor):
    """Joins each order with its customer's country, and collects these in windows."""

    group = "windows"

    def steps(self, app: StreamProcessor) -> Stream:
        customers = app.table("customers", name="customers")
        joined = app.source("orders").join(customers, lambda *both: [*both], name="lookup")
        return joined.window(f"{WINDOW_MS}ms", grace=0).aggregate(Terms(), name="windows")

    def result(self) -> Iterable[ResultRow]:
        sent = self.cluster.records(f"of-{self.group}")
        windows = [(to_ms(each.timestamp), each.payload) for each in sent if each.timestamp]
        newest = self.shop.placed[-1].time_ms // WINDOW_MS * WINDOW_MS  # no other may be open
        for key in sorted({order.customer for order in self.inputs() if order.time_ms >= newest}):
            if self.running:
                state = self.cluster.run(self.running.query(key, timeout=1), self.program)
                windows.append((newest, state.get("windows", {}).get(newest, [])))
        for time_ms, terms in windows:
            yield from ((number, (country, time_ms // WINDOW_MS)) for number, country in terms)

    def expected(self) -> Iterable[ResultRow]:
        return [
            (order.number, (order.country, order.time_ms // WINDOW_MS)) for order in self.inputs()
        ]


class FeedTotals(Captured, Processor):
    """The orders of each customer, from the inserts into the captured table."""

    group = "sales"
    acls = ("--processor {group} --topic shop --output of-{group}",)

    def steps(self, app: StreamProcessor) -> Stream:
        inserts = app.source(changes("shop", "orders")).filter(lambda each: each["op"] == "insert")
        rows = inserts.map(lambda insert: insert["after"]).key_by("customer")
        return rows.map(lambda row: row["id"]).aggregate(Terms(), name="totals")

    def expected(self) -> Iterable[ResultRow]:
        """Add the orders that were given up, and that a snapshot has brought back."""
        if self.given_up:
            rows = filter(None, self.cluster.payloads("shop"))
            back = {
                r["after"]["id"] for r in rows if r["after"] and r["source"]["table"] == "orders"
            }
            self.given_up = {order for order in self.given_up if order.number not in back}
        return super().expected()


class LiveTables(Captured, Processor):
    """Each order with the state of its cart, by customer. The database's own answer judges it.
    Each version edits a function, and renames nothing. Nobody empties its sink for a reset."""

    group = "carts"
    acls = FeedTotals.acls

    def steps(self, app: StreamProcessor) -> Table:
        orders, carts = app.table(changes("shop", "orders")), app.table(changes("shop", "carts"))
        versioned = {"version": self.shop.version}
        rows = orders.join(carts, lambda a, b: a | (b or {}) | versioned, on="id", how="left")
        return rows.group_by("customer").aggregate(Terms())

    def result(self) -> Iterable[ResultRow]:
        groups = {each.key: each.payload for each in self.cluster.records(f"of-{self.group}")}
        rows = ((key, row) for key in groups for row in groups[key] or ())
        return [(row["id"], (key, row.get("state"), row["version"])) for key, row in rows]

    def expected(self) -> Iterable[ResultRow]:
        query = "SELECT id, customer, state FROM orders LEFT JOIN carts USING (id)"
        return [(n, (*rest, self.shop.version)) for n, *rest in self.shop.sql(DATABASE, query)]

    def reset_state(self, options: str = "") -> None:
        self.aegis("stream reset {group} --yes" + options)


class Views(LiveTables):
    """The same as a view in SQL, whose text each version edits."""

    group = "views"

    def steps(self, app: StreamProcessor) -> Table:
        query = f"""
            SELECT customer, list({{id: o.id, state: state, version: {self.shop.version}}}) AS own
            FROM shop.orders o LEFT JOIN shop.carts USING (id) GROUP BY customer
        """
        return app.sql(query, name="by_customer").map(lambda row: row["own"])
