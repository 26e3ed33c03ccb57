"""A simulated CDC workload: programs write to a SQLite file, and connectors capture its changes.

The changes go to a topic, which a mirror applies to a second file. `keep` runs a process and
restarts it after faults, until these end (`have_faults_ended`). With `leave_requests`, a
connector's last requests may arrive after its death.

The rule it protects: whichever process dies, the feed has every change once and in order. So the
old row of each change is the one that the feed has shown before. At the end, both the rows built
from the feed and those of the mirror equal the database.
"""

from __future__ import annotations

import asyncio
import contextlib
import sqlite3
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.cdc import CDCEngine, SQLiteSource, SQLiteTarget
from aegis_cluster.cdc.events import Delete, Insert, Truncate, Update
from aegis_cluster.client.topics import TopicConfig
from aegis_cluster.errors import SourceError
from aegis_cluster.testing.load.workload import Workload
from aegis_cluster.testing.simulator.scheduler import SECOND

if TYPE_CHECKING:
    import random

    from aegis_cluster.cdc.events import ChangeEvent
    from aegis_cluster.cdc.source import SourceBatch
    from aegis_cluster.engine import StreamingEngine

FEED: Final = "shop"
TABLES: Final = {
    "customer": ("id", "name", "changes"),
    "price": ("item", "size", "amount"),
    "visit": ("who", "times"),
}
SETUP: Final = """
PRAGMA journal_mode = WAL;
CREATE TABLE customer (id INTEGER PRIMARY KEY, name TEXT, changes INTEGER DEFAULT 0);
CREATE TABLE price (item TEXT, size INTEGER, amount, PRIMARY KEY (item, size)) WITHOUT ROWID;
CREATE TABLE visit (who TEXT UNIQUE, times INTEGER);
CREATE TRIGGER counted AFTER UPDATE OF name ON customer BEGIN
  UPDATE customer SET changes = changes + 1 WHERE id = NEW.id;
  INSERT INTO visit VALUES (NEW.name, 1) ON CONFLICT DO UPDATE SET times = times + 1;
END;
"""
STATEMENTS: Final = (
    "INSERT OR REPLACE INTO customer (id, name) VALUES (:a, :text)",
    "INSERT OR IGNORE INTO customer (id, name) VALUES (:a, :text)",
    "UPDATE customer SET name = :text WHERE id = :a",
    "UPDATE customer SET name = :text WHERE id < :a",
    "UPDATE OR REPLACE customer SET id = :b WHERE id = :a",
    "DELETE FROM customer WHERE id = :a",
    "INSERT INTO price VALUES (:text, :a, :b) ON CONFLICT DO UPDATE SET amount = amount + :b",
    "UPDATE OR IGNORE price SET size = :b WHERE size = :a",
    "DELETE FROM price WHERE item = :text",
    "DELETE FROM visit WHERE who = :text",
)
BEFORE: Final = 20
"""The number of statements that run before the capture starts."""

Row = tuple[Any, ...]


class Capture(Workload):
    """Writers, two connectors, a mirror, and a client that asks for snapshots."""

    fault_kinds = ("pause", "close", "close", "kill", "replace")
    fault_every_us = SECOND // 2
    # The workload's own faults go on for this long after those of the cluster have ended.
    longer_us = 6 * SECOND
    has_files = True
    leave_requests = ("connector",)

    async def prepare(self, engine: StreamingEngine) -> None:
        self._source = self.directory / "shop.db"
        self._copy = self.directory / "copy.db"
        self._topic = TopicConfig(partitions=self.rng.choice((1, 1, 2)))
        self._written = 0
        with contextlib.closing(self._open()) as database:
            database.executescript(SETUP)
            for _ in range(BEFORE):
                self._change(database)
        async with self._connector(engine):
            pass  # this creates the feed

    def begin(self) -> None:
        for number in range(2):
            self.keep(f"writer-{number}", self._write)
            self.keep(f"connector-{number}", self._capture)
        self.keep("mirror", self._mirror)
        self.keep("asker", self._ask)

    # ---- writing

    def _open(self) -> sqlite3.Connection:
        database = sqlite3.connect(self._source, isolation_level=None)
        database.execute("PRAGMA synchronous = OFF")  # the simulated machine does not lose power
        return database

    async def _write(self, _engine: StreamingEngine) -> None:
        with contextlib.closing(self._open()) as database:
            while not self.have_faults_ended:
                self._change(database)
                await asyncio.sleep(self.rng.random() / 10)

    def _change(self, database: sqlite3.Connection) -> None:
        """Run one transaction, which takes no simulated time."""
        rng = self.rng
        database.execute("BEGIN IMMEDIATE")
        for _ in range(rng.choice((1, 1, 2, 5))):
            values = {"a": rng.randrange(9), "b": rng.randrange(9), "text": rng.choice("xyz")}
            database.execute(rng.choice(STATEMENTS), values)
        database.execute(rng.choice(("COMMIT", "COMMIT", "COMMIT", "ROLLBACK")))
        self._written += 1

    # ---- capture

    def _connector(self, engine: StreamingEngine) -> CDCEngine:
        source = SlowSource(self._source, name=FEED)
        source.rng = self.rng
        return CDCEngine(engine, source, topic=self._topic)

    async def _capture(self, engine: StreamingEngine) -> None:
        async with self._connector(engine) as cdc:
            with self._nothing_refused():
                await cdc.stopped()

    async def _mirror(self, engine: StreamingEngine) -> None:
        async with self._reader(engine).apply_to(SQLiteTarget(self._copy)) as mirror:
            with self._nothing_refused():
                await mirror.stopped()

    async def _ask(self, engine: StreamingEngine) -> None:
        """Ask for snapshots of tables while changes go on."""
        while not self.have_faults_ended:
            await asyncio.sleep(self.rng.random() * 2)
            await self._reader(engine).snapshot(self.rng.choice([*TABLES]))

    def _reader(self, engine: StreamingEngine) -> CDCEngine:
        return CDCEngine(engine, SQLiteSource(self._source, name=FEED), connector=False)

    @contextlib.contextmanager
    def _nothing_refused(self) -> Any:
        try:
            yield
        except SourceError as error:
            self.report_violation(f"a database is refused: {error}")

    # ---- the end

    async def finish(self, engine: StreamingEngine) -> None:
        await self.until(
            lambda: not any(name.startswith(("writer", "asker")) for name in self.running_programs)
        )
        rows = _rows_of(self._source)
        feed = CapturedRows()
        async with self._reader(engine).subscribe("*") as changes:
            while feed.rows() != rows:
                feed.take(await anext(changes))
                if feed.problem:
                    self.report_violation(feed.problem)
                    return
        await self.until(lambda: _rows_of(self._copy) == rows)
        self.counts["changes"] = self._written


class SlowSource(SQLiteSource):
    """A source that takes simulated time to read, so that programs write meanwhile."""

    rng: random.Random

    async def read(self) -> SourceBatch:
        """Read, then wait for a moment."""
        batch = await super().read()
        await asyncio.sleep(self.rng.choice((0, 0, self.rng.random() / 20)))
        return batch


class CapturedRows:
    """The rows that the changes of a feed add up to, for each partition."""

    def __init__(self) -> None:
        self.problem = ""
        self._known: dict[tuple[int, str], dict[Row, Row | None]] = {}
        """The rows by partition and table, then by key; None for a deleted row."""

    def rows(self) -> dict[str, list[Row]]:
        """The sorted rows of each table."""
        tables: dict[str, list[Row]] = {table: [] for table in TABLES}
        for (_, table), known in self._known.items():
            tables[table] += [row for row in known.values() if row is not None]
        return {table: sorted(rows, key=repr) for table, rows in tables.items()}

    def take(self, change: ChangeEvent) -> None:
        """Apply a change. Its old row must be the one that we have, if we have one."""
        table = change.source.table
        known = self._known.setdefault((change.partition, table), {})
        if isinstance(change, Truncate):
            known.clear()
            return
        key = tuple((change.key or {}).values())
        row = _row(table, change.new_row if isinstance(change, Insert | Update) else None)
        old = _row(table, change.old_row if isinstance(change, Update | Delete) else None)
        before = row if change.is_snapshot else old
        if known.get(key, before) != before:
            self.problem = f"{change} comes, and the row was {known[key]}"
        known[key] = row


def _row(table: str, values: Mapping[str, Any] | None) -> Row | None:
    return None if values is None else tuple(values[column] for column in TABLES[table])


def _rows_of(path: Any) -> dict[str, list[Row]]:
    """The sorted rows of each table."""
    tables: dict[str, list[Row]] = {}
    with contextlib.closing(sqlite3.connect(path)) as database:
        for table, columns in TABLES.items():
            try:
                rows = database.execute(f"SELECT {', '.join(columns)} FROM {table}").fetchall()
            except sqlite3.OperationalError:  # the mirror creates a table with its first row
                rows = []
            tables[table] = sorted(rows, key=repr)
    return tables
