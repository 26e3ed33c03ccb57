"""Processors join orders with a table that keeps changing, while they are killed and replaced.

One sender stores rows and orders one after the other, and begins before the first processor. At the
end, the results are compared with the times at which the logs stored them.

Each order has to be joined once, with the row that its key had when it was stored. An order without
one gets the next row of its key, if the table had that at the first start. Where the clocks of two
logs disagree, a message may count as stored just after an earlier one.

In this simulated workload, `keep` restarts a process after faults, until these end
(`have_faults_ended`). `knobs` overrides constants of the product.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.errors import AegisError
from aegis_cluster.stream import Count, StreamProcessor
from aegis_cluster.stream.deployments.application import Application
from aegis_cluster.stream.runtime import task
from aegis_cluster.testing.load.processors import run_until_replaced
from aegis_cluster.testing.load.workload import Workload

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine

ROWS: Final = "customers"
ORDERS: Final = "purchases"
JOINED: Final = "joined"
CUSTOMERS: Final = tuple("abcde")
BACKLOG: Final = 20
MESSAGES_MAX: Final = 90
APART_MS: Final = 10
"""How far an idle source's append-time watermark may advance between two messages."""


class StoredRow(NamedTuple):
    """The payload of a message, and the time at which its log stored it."""

    value: dict[str, Any]
    time_ms: int


class Joins(Workload):
    """A sender, and one or two processors."""

    fault_kinds: tuple[str, ...] = ("pause", "close", "kill", "kill", "replace")
    has_files = True
    knobs = ((task, "STREAM_RELEASE_RECORDS", 3),)

    async def prepare(self, engine: StreamingEngine) -> None:
        for topic in (ROWS, ORDERS):
            await engine.create_topic(topic, partitions=self.rng.choice((1, 2)))
        await engine.create_topic(JOINED)
        self._counts_rows = self.rng.random() < 0.3
        """Whether the table is an aggregate, behind a repartition topic of its own."""
        self._commit_interval = self.rng.choice(("50ms", "300ms"))
        self._sent = 0
        self._in_doubt: set[int] = set()
        """Messages that may have been stored after later ones."""
        for _ in range(BACKLOG):
            await self._send_one(engine)
            await asyncio.sleep(0.02)

    def begin(self) -> None:
        self.keep("sender", self._send)
        for number in range(self.rng.choice((1, 2, 2))):
            self.keep(f"worker-{number}", partial(self._work, f"worker-{number}"))

    # Injects one of `fault_kinds`. "replace" pauses a process and starts its successor meanwhile.
    def disturb(self, name: str) -> None:
        if name != "sender":
            super().disturb(name)

    async def _send(self, engine: StreamingEngine) -> None:
        while self._sent < MESSAGES_MAX and not self.have_faults_ended:
            await self._send_one(engine)
            await asyncio.sleep(0.02 + self.rng.random() / 8)

    async def _send_one(self, engine: StreamingEngine) -> None:
        self._sent = number = self._sent + 1
        customer = self.rng.choice(CUSTOMERS)
        value = {"number": number, "customer": customer, "is_gone": self.rng.random() < 0.2}
        try:
            await engine.publish(self.rng.choice((ROWS, ORDERS)), value, key=customer, timeout=3)
        except AegisError:
            self._in_doubt.add(number)

    async def _work(self, name: str, engine: StreamingEngine) -> None:
        await run_until_replaced(self, name, await self._processor(engine).start())

    def _processor(self, engine: StreamingEngine) -> StreamProcessor:
        processor = StreamProcessor(
            engine, "enrich", state_dir=self.directory, commit_interval=self._commit_interval
        )
        rows = processor.source(ROWS)
        rows = rows.key_by("customer").aggregate(Count()) if self._counts_rows else rows.map(_row)
        orders = processor.source(ORDERS)
        joined = orders.join(rows.to_table(), lambda order, row: [order["number"], row], how="left")
        return joined.sink(JOINED)

    async def finish(self, engine: StreamingEngine) -> None:
        await self.until(lambda: "sender" not in self.running_programs)
        for pause_s in (0.0, 1.0):  # results that are written twice would appear by then
            await asyncio.sleep(pause_s)
            while True:
                results = [message.payload for message in await engine.history(JOINED, 10_000)]
                rows = await _stored(engine, ROWS)
                orders = await _stored(engine, ORDERS)
                if len(results) >= len(orders):
                    break
                await asyncio.sleep(0.3)
        numbers = Counter(number for number, _ in results)
        if numbers != Counter(order.value["number"] for order in orders):
            self.report_violation(f"orders were not joined once each: {numbers}")
        else:
            (table_end,) = (await Application(engine, "enrich").deployment()).table_ends.values()
            self._check(dict(results), rows, orders, table_end)
        self.counts["orders"] = len(orders)

    def _check(
        self, seen: dict[int, Any], rows: list[StoredRow], orders: list[StoredRow], table_end: int
    ) -> None:
        latest: dict[int, float] = {}
        """The latest time that each message may count as stored at."""
        time_ms = 0
        for stored in sorted([*rows, *orders], key=lambda stored: stored.value["number"]):
            time_ms = max(stored.time_ms, time_ms + APART_MS)
            number = stored.value["number"]
            latest[number] = inf if number in self._in_doubt else time_ms
        for order in orders:
            number = order.value["number"]
            matching = [row for row in rows if row.value["customer"] == order.value["customer"]]
            values = (
                range(1, len(matching) + 1)
                if self._counts_rows
                else [_row(r.value) for r in matching]
            )
            before = [
                n for n, r in enumerate(matching, 1) if latest[r.value["number"]] <= order.time_ms
            ]
            most = sum(row.time_ms <= latest[number] for row in matching)
            allowed = []
            for known in range(max(before, default=0), most + 1):
                if (row := [None, *values][known]) is not None:
                    allowed.append(row)
                    continue
                later = zip(matching[known:], values[known:], strict=True)
                first, row = next(((r, v) for r, v in later if v is not None), (None, None))
                if first is not None and first.time_ms < table_end:
                    allowed.append(row)
                if first is None or latest[first.value["number"]] >= table_end:
                    allowed.append(None)
            if seen[number] not in allowed:
                self.report_violation(
                    f"order {number} got the row {seen[number]}, and not one of {allowed}"
                )


def _row(value: dict[str, Any]) -> Any:
    return None if value["is_gone"] else value["number"]


async def _stored(engine: StreamingEngine, topic: str) -> list[StoredRow]:
    """All messages of a topic, in the order of each partition."""
    stored = []
    async with engine.subscribe(topic, start="earliest") as subscriber:
        while any((await subscriber.lag()).values()):
            while batch := await subscriber.poll_batch(0.05):
                stored += [
                    StoredRow(value, batch.columns.appended_ms or 0) for value in batch.values
                ]
    return stored
