"""One consumer of each kind, which a test can feed, stop, break and starve."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing, suppress

from aegis_cluster import Background, Schedule, Worker
from aegis_cluster.background.scheduling.store import ScheduleStore
from aegis_cluster.cdc import CDCEngine, SQLiteSource
from aegis_cluster.errors import SourceError, SourceUnavailable
from aegis_cluster.event import Event, EventStore, Projection, ProjectionRunner
from aegis_cluster.stream import StreamProcessor

NAMES = {
    "connector": "stock",
    "outbox": "shop/outbox",
    "schedule": "ticks/often",
    "processor": "labels",
    "view": "totals",
    "group": "billing",
    "queue": "mails/senders",
    "projection": "events/balances@views.db",
    "mirror": "shop@copy.db",
}
SECRET = "hunter2"
HOSTILE = f'<img src=x> "\x1b[31m\u202e\\ at postgresql://ann:{SECRET}@db/shop'
TABLE = "CREATE TABLE outbox (id INTEGER PRIMARY KEY, aggregatetype, aggregateid, type, payload)"


class MonitoredConsumers:
    """modes: by kind, `"break"` or `"starve"`."""

    def __init__(self, engine, folder, monkeypatch):
        self.engine, self.folder = engine, folder
        self.modes, self._tasks, self._count = {}, {}, 0
        self.store = EventStore(engine, "events", partitions=2)
        write = self._gated("schedule", ScheduleStore.write)
        monkeypatch.setattr(ScheduleStore, "write", write)

    async def __aenter__(self):
        for topic in ("orders", "labelled", "sums", "bills", "mails", "ticks"):
            await self.engine.create_topic(topic, partitions=1)
        for file in ("shop.db", "stock.db"):
            self._sql(file, "PRAGMA journal_mode = WAL", TABLE)
        self._capture = await CDCEngine(self.engine, self._source("shop")).__aenter__()
        await self.feed()
        self.start(*NAMES)
        return self

    async def __aexit__(self, *_):
        await self.stop(*self._tasks)
        await self._capture.close()

    async def feed(self):
        """Give each consumer something to do."""
        self._count += 1
        for topic in ("orders", "bills", "mails"):
            await self.engine.publish(topic, {"total": self._count}, key="ann")
        await self.store.append(f"account-{self._count}", [Event("Paid", {"total": 1})])
        for file in ("shop.db", "stock.db"):
            self._sql(
                file,
                f"INSERT INTO outbox VALUES ({self._count}, 'orders', 'a', 'Due', NULL)".replace(
                    "'orders'", "'invoices'"
                ),
            )

    def start(self, *kinds):
        for kind in kinds:
            self.modes.pop(kind, None)
            self._tasks[kind] = asyncio.ensure_future(self._run(getattr(self, f"_{kind}")()))

    async def stop(self, *kinds):
        tasks = [self._tasks.pop(kind) for kind in kinds]
        for kind, task in zip(kinds, tasks, strict=True):
            self.modes.pop(kind, None)
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _run(self, part):
        with suppress(SourceError, ValueError):
            async with Background(self.engine, part) as background:
                await background.wait()

    def _sql(self, file, *statements):
        with closing(sqlite3.connect(self.folder / file, timeout=60, isolation_level=None)) as db:
            for statement in statements:
                db.execute(statement)

    def _source(self, name):
        return SQLiteSource(self.folder / f"{name}.db")

    # ---- where it goes wrong

    def _check(self, kind):
        if self.modes.get(kind) == "break":
            raise ValueError(f"{kind} is broken {HOSTILE}")

    async def _wait(self, kind):
        while self.modes.get(kind) == "starve":  # noqa: ASYNC110 - tests set plain values
            await asyncio.sleep(0.1)

    def _gated(self, kind, call=None):
        async def gated(*given):
            await self._wait(kind)
            self._check(kind)
            return await call(*given) if call else given[0]

        return gated

    # ---- the consumers

    def _group(self):
        async def bill():
            async with self.engine.subscribe("bills", group="billing", start="earliest") as bills:
                async for message in bills:
                    await self._gated("group")(message)

        return bill

    def _queue(self):
        async def send(job):
            await self._gated("queue")(job)

        return Worker("mails", "senders", send, max_deliveries=1)

    def _schedule(self):
        return Schedule("ticks", "often", every="1s")

    def _stream(self, kind):
        async def step(value):
            return await self._gated(kind)(value)

        processor = StreamProcessor(None, NAMES[kind], state_dir=self.folder / "state")
        return processor, processor.source("orders").map(step)

    def _processor(self):
        processor, orders = self._stream("processor")
        orders.sink("labelled")
        return processor

    def _view(self):
        processor, orders = self._stream("view")
        orders.to_table().filter(lambda row: row["total"] > 0).sink("sums")
        return processor

    def _projection(self):
        class Balances(Projection):
            name = "balances"
            apply = staticmethod(lambda *_: self._check("projection"))

        runner = ProjectionRunner(self.store, Balances(), self.folder / "views.db")
        apply = runner._apply_or_skip

        async def slowly(*given):
            await self._wait("projection")
            return await apply(*given)

        runner._apply_or_skip = slowly
        return runner

    def _mirror(self):
        mirror = self._capture.apply_to(self.folder / "copy.db")
        mirror._apply_or_read_on = self._gated("mirror", mirror._apply_or_read_on)
        return mirror

    def _outbox(self):
        router = self._capture.outbox()
        router._prepare = self._gated("outbox", router._prepare)
        return router

    def _connector(self):
        source = self._source("stock")

        def gated(call):
            async def unless_down(*given):
                self._check("connector")
                if self.modes.get("connector") == "starve":
                    raise SourceUnavailable("The database does not answer.")
                return await call(*given)

            return unless_down

        source.open, source.read = gated(source.open), gated(source.read)
        return CDCEngine(self.engine, source)
