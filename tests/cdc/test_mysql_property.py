"""Replaying the feed of a real MariaDB or MySQL gives the database after random transactions.

Several transactions are open at once, the connector reads in small steps and crashes, and tables
are altered and read again.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster.basics.concurrency.backoff import Backoff
from aegis_cluster.cdc import MySQLSource
from aegis_cluster.errors import SourceError, SourceUnavailable
from chaos.cdc.feed_tables import FeedTables, difference, row_text
from chaos.servers.mariadb_server import MariaDBServer
from tests.cdc.model import Runner
from tests.cdc.mysql_servers import SERVERS

if TYPE_CHECKING:
    from collections.abc import Iterator

    from chaos.cdc.feed_tables import Rows
    from chaos.servers.mysql_server import MySQLServer

TABLES = {
    "plain": "(id INT PRIMARY KEY, x TEXT, n DECIMAL(9, 1))",
    "pairs": "(n BIGINT, k ENUM('c', 'b', 'a'), x INT, PRIMARY KEY (k, n))",
    "keyless": "(x INT, y VARCHAR(9))",
    "nameless": "(id VARCHAR(9) CHARACTER SET latin1 PRIMARY KEY, x INT) ENGINE = MyISAM",
    "added": "(id INT PRIMARY KEY, x TEXT)",
}
ROWS_AT_FIRST = 120
SPARED = ("plain", "pairs", "keyless", "nameless")


@pytest.fixture(scope="module", params=SERVERS)
def server(request: pytest.FixtureRequest) -> Iterator[MySQLServer]:
    with request.param(max_binlog_size="65536", binlog_row_event_max_size="256") as server:
        yield server


class Writers:
    """Runs random statements in transactions that stay open for a while."""

    def __init__(self, server: MySQLServer, rng: random.Random) -> None:
        self.rng = rng
        self._main = server.connect()
        self._ask("DROP DATABASE shop", "CREATE DATABASE shop", "USE shop")
        for table in SPARED:
            self._ask(f"CREATE TABLE {table} {TABLES[table]}")
        for number in range(ROWS_AT_FIRST):
            self._ask(*(self._insert(table, number) for table in ("plain", "pairs", "nameless")))
        self._ask(self._insert("keyless", 1))
        self._others = [server.connect() for _ in range(2)]
        for other in self._others:
            other.autocommit(False)
            other.query("SET innodb_lock_wait_timeout = 0, lock_wait_timeout = 0")
        self._is_patient = not isinstance(server, MariaDBServer)
        """The server waits at least one second for a lock."""

    def close(self) -> None:
        for other in (*self._others, self._main):
            other.close()

    def settle(self) -> None:
        """Roll back all open transactions."""
        for other in self._others:
            other.rollback()

    def _ask(self, *statements: str) -> list[Any]:
        with self._main.cursor() as cursor:
            for statement in statements:
                cursor.execute(statement)
            return list(cursor.fetchall())

    def _insert(self, table: str, key: int) -> str:
        value = self.rng.randrange(1_000)
        match table:
            case "pairs":
                return (
                    f"INSERT IGNORE INTO pairs (n, k, x) VALUES ({key % 40}, {key % 3 + 1},"
                    f" {value})"
                )
            case "keyless":
                return f"INSERT INTO keyless VALUES ({key % 9}, 'y{value % 3}')"
            case "nameless":
                return f"REPLACE INTO nameless VALUES ('ä{key % 90}', {value})"
        return (
            f"INSERT INTO plain VALUES ({key}, 'x{value}', {value}.5)"
            f" ON DUPLICATE KEY UPDATE x = 'again{value}'"
        )

    def _statement(self) -> str:
        rng, key = self.rng, self.rng.randrange(200)
        match rng.randrange(10):
            case 0:
                return f"DELETE FROM plain WHERE id = {key}"
            case 1:
                return f"UPDATE plain SET id = {key + 300} WHERE id = {key}"
            case 2:
                return f"UPDATE pairs SET n = n + 50 WHERE k = {key % 3 + 1} AND n < 5"
            case 3:
                return f"UPDATE keyless SET y = 'z' WHERE x = {key % 9}"
            case 4:
                return f"DELETE FROM keyless WHERE x = {key % 9}"
            case 5:
                return f"DELETE FROM nameless WHERE x > {900 + key % 90}"
            case 6 if rng.random() < 0.2:
                return f"TRUNCATE {rng.choice(SPARED)}"
            case 7 if rng.random() < 0.1:
                return (
                    "INSERT IGNORE INTO plain WITH RECURSIVE n (n) AS (SELECT 500 UNION ALL SELECT"
                    " n + 1 FROM n WHERE n < 1500) SELECT n, 'many', 0 FROM n"
                )
        return self._insert(rng.choice(SPARED), key)

    def write(self) -> None:
        """Run a statement in one of the transactions, and sometimes end that transaction."""
        rng, statement = self.rng, self._statement()
        connection = rng.choice(self._others)
        if self._is_patient:  # two transactions then never use the same table
            connection = self._others[" plain" in statement or " keyless" in statement]
        import pymysql

        try:
            if rng.random() < 0.15 and connection is self._others[1]:
                connection.query("SAVEPOINT s")
                connection.query("DELETE FROM plain WHERE id < 9")
                connection.query("ROLLBACK TO SAVEPOINT s")
            connection.query(statement)
        except pymysql.MySQLError:
            connection.rollback()
            return
        if rng.random() < 0.4:
            (connection.commit if rng.random() < 0.85 else connection.rollback)()

    def alter(self) -> None:
        """Create, drop, alter or rename a table."""
        self.settle()
        there = {name for (name,) in self._ask("SHOW TABLES")}
        rng = self.rng
        if "added" not in there:
            self._ask(f"CREATE TABLE added {TABLES['added']}", "INSERT INTO added VALUES (1, 'a')")
            return
        number = rng.randrange(1_000_000)
        key = self._ask("SHOW COLUMNS FROM added WHERE `Key` = 'PRI'")[0][0]
        self._ask(
            rng.choice(
                (
                    "DROP TABLE added",
                    f"ALTER TABLE added ADD c{number} INT DEFAULT {number}",
                    f"RENAME TABLE added TO other{number}",
                    f"ALTER TABLE added CHANGE {key} id{number} BIGINT",
                    f"ALTER TABLE pairs ADD c{number} INT DEFAULT 7",
                )
            )
        )

    def tables(self) -> dict[str, Rows]:
        found: dict[str, Rows] = {}
        with self._main.cursor() as cursor:
            cursor.execute("SHOW TABLES")
            for (table,) in cursor.fetchall():
                cursor.execute(f"SELECT * FROM {table}")
                names = [column[0] for column in cursor.description]
                rows = Counter(row_text(dict(zip(names, row, strict=True))) for row in cursor)
                if rows:
                    found[table] = rows
        return found


async def step(runner: Runner) -> bool:
    """Make one step, and return whether there may be more."""
    try:
        return (await runner.step()).more
    except SourceUnavailable:
        await runner.die()
        return True


async def play(server: MySQLServer, seed: int) -> None:
    rng = random.Random(seed)
    writers = Writers(server, rng)
    runner = Runner(
        lambda: MySQLSource(server.url), rng.choice((1, 3)), rng,
        crashes=rng.choice((0.0, 0.03, 0.15)),
    )  # fmt: skip
    try:
        for _ in range(150):
            for _ in range(rng.randrange(6)):
                writers.write()
            choice = rng.random()
            if choice < 0.05:
                writers.alter()
            elif choice < 0.09:
                await runner.die()
            elif choice < 0.12:
                with suppress(SourceError, AttributeError):
                    runner.source._opened().ask_for(rng.choice(SPARED))  # type: ignore[union-attr]
            else:
                await step(runner)
        writers.settle()
        runner.crashes = 0.0
        wanted, found = writers.tables(), ["nothing"]
        deadline = time.monotonic() + 120
        while found and time.monotonic() < deadline:
            while await step(runner):
                pass
            feed_tables = FeedTables()
            for change in runner.feed.changes():
                feed_tables.add(change)
            found = difference(feed_tables.tables(), wanted)
        assert not feed_tables.problems, f"SEED {seed}"
        assert not found, f"SEED {seed}"
    finally:
        await runner.die()
        writers.close()


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(240)
@pytest.mark.parametrize("seed", [1, 2])
def test_replaying_the_feed_gives_the_database(
    server: MySQLServer, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aegis_cluster.cdc.mysql.reader.MARK_S", 0.02)
    monkeypatch.setattr("aegis_cluster.cdc.mysql.reader.LATER", Backoff(0.02, 1))
    asyncio.run(play(server, seed))
