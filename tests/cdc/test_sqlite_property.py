"""Replaying the feed gives the database after random statements, and so does its mirror.

Several connections write while the connector and the mirror work, crash and start again.
"""

from __future__ import annotations

import asyncio
import random
import sqlite3
from collections import defaultdict
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster.cdc import SQLiteSource
from aegis_cluster.cdc.names import quoted
from aegis_cluster.cdc.sqlite.schema import user_tables
from chaos.cdc.databases import read_tables
from tests.cdc.model import Copier, Runner, exactly, replayed_tables

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from aegis_cluster.cdc import ChangeEvent

VALUES: tuple[Any, ...] = (
    None, 0, 1, -1, 2**63 - 1, -(2**63), 2**53 + 1, 1.0, 0.1, -0.0, 1e300, float("inf"), "", "a",
    "A", "é𝄞", "it's \"x\"", "a\0b", b"", b"\x00\xff", b"a", "7", 7, True,
)  # fmt: skip
TABLES = {
    "plain": "(id INTEGER PRIMARY KEY, name TEXT UNIQUE, x, r REAL)",
    "pairs": "(k TEXT COLLATE NOCASE, n, x, u UNIQUE, PRIMARY KEY (k, n)) WITHOUT ROWID",
    "keyless": "(x, y)",
    'odd "name"': '("a b" TEXT PRIMARY KEY, "ro""w", rowid TEXT, g AS (length("a b")) VIRTUAL)',
}


class Writers:
    """Runs random statements on several connections."""

    def __init__(self, path: Path, rng: random.Random) -> None:
        self.path, self.rng = path, rng
        self.connections = [sqlite3.connect(path, isolation_level=None) for _ in range(2)]
        self.connections[1].execute("PRAGMA recursive_triggers = ON")
        for table, body in TABLES.items():
            self.connections[0].execute(f"CREATE TABLE {quoted(table)} {body}")

    def close(self) -> None:
        for connection in self.connections:
            connection.close()

    def write(self) -> None:
        """Run a transaction of a few statements, any of which may fail."""
        connection = self.rng.choice(self.connections)
        connection.execute("BEGIN")
        for _ in range(self.rng.randint(1, 4)):
            with suppress(sqlite3.IntegrityError, sqlite3.OperationalError):
                self._statement(connection)
        if connection.in_transaction:
            connection.execute(self.rng.choice(("COMMIT", "COMMIT", "COMMIT", "ROLLBACK")))

    def alter(self) -> None:
        """Alter, rename, replace or create a table."""
        connection, rng = self.rng.choice(self.connections), self.rng
        name = rng.choice(user_tables(connection))
        column = f"c{rng.randrange(10**6)}"
        statements = (
            f"ALTER TABLE {quoted(name)} ADD COLUMN {column} DEFAULT 5",
            f"ALTER TABLE {quoted(name)} RENAME COLUMN x TO {column}",
            f"ALTER TABLE {quoted(name)} RENAME TO {quoted(name + '2')}",
            f"DROP TABLE {quoted(name)}; CREATE TABLE {quoted(name)} (id INTEGER PRIMARY KEY, x)",
            f"CREATE TABLE new{column} (x PRIMARY KEY, y); INSERT INTO new{column} VALUES (1, 2)",
        )
        with suppress(sqlite3.OperationalError):
            connection.executescript(rng.choice(statements))

    def add_trigger(self) -> None:
        """Add a trigger that changes or reverts what was just written."""
        connection, rng = self.rng.choice(self.connections), self.rng
        table, name = rng.choice(user_tables(connection)), f"t{rng.randrange(10**6)}"
        rows = connection.execute(f"PRAGMA table_info({quoted(table)})").fetchall()
        column, other = (quoted(rng.choice(rows)[1]) for _ in range(2))
        target = quoted(table)
        event, action = rng.choice(
            (
                ("INSERT", f"UPDATE {target} SET {column} = 'stamp' WHERE {other} IS NEW.{other}"),
                ("INSERT", f"DELETE FROM {target} WHERE {other} IS NEW.{other}"),
                ("DELETE", f"INSERT OR REPLACE INTO {target} ({column}) VALUES (OLD.{column})"),
                ("UPDATE", f"DELETE FROM {target} WHERE {other} IS OLD.{other}"),
            )
        )
        connection.execute(f"CREATE TRIGGER {name} AFTER {event} ON {target} BEGIN {action}; END")

    def _statement(self, connection: sqlite3.Connection) -> None:
        rng = self.rng
        table = rng.choice(user_tables(connection))
        rows = connection.execute(f"PRAGMA table_info({quoted(table)})").fetchall()
        columns = [row[1] for row in rows]
        names = ", ".join(map(quoted, columns))
        holes = ", ".join("?" for _ in columns)
        values = [self._value(column) for column in columns]
        how = rng.choice(("", "OR REPLACE", "OR REPLACE", "OR IGNORE", "OR FAIL"))
        column = rng.choice(columns)
        where = f"{quoted(rng.choice(columns))} IS ?"
        match rng.randrange(8):
            case 0 | 1 | 2:
                sql = f"INSERT {how} INTO {quoted(table)} ({names}) VALUES ({holes})"
                connection.execute(sql, values)
            case 3:
                sql = f"INSERT INTO {quoted(table)} ({names}) VALUES ({holes}) ON CONFLICT DO"
                update = f"UPDATE SET {quoted(column)} = excluded.{quoted(column)}"
                connection.execute(f"{sql} {rng.choice(('NOTHING', update))}", values)
            case 4 | 5:
                sql = f"UPDATE {how} {quoted(table)} SET {quoted(column)} = ?"
                limit = rng.choice(("", f" WHERE {where}"))
                connection.execute(sql + limit, [values[0], self._value()][: 1 + bool(limit)])
            case 6:
                connection.execute(f"DELETE FROM {quoted(table)} WHERE {where}", [self._value()])
            case _:
                if rng.random() < 0.2:
                    connection.execute(f"DELETE FROM {quoted(table)}")
                select = f"SELECT {names} FROM {quoted(table)} LIMIT 3"
                connection.execute(f"INSERT {how} INTO {quoted(table)} ({names}) {select}")

    def _value(self, column: str = "") -> Any:
        if column == "id":
            return self.rng.choice((None, 1, 2, 3, 4, 5))
        return self.rng.choice(VALUES)

    def rows(self) -> dict[str, list[Any]]:
        """Return the rows of all tables, with the types of their values."""
        return rows_of(self.path)


def rows_of(path: Path, like: Mapping[str, list[Any]] | None = None) -> dict[str, list[Any]]:
    """Return the rows of all tables.

    like: compare only the columns that these tables have, since a copy keeps dropped columns.
    """
    found = {}
    for table, rows in read_tables(f"sqlite:{path}").items():
        columns = [*like[table][0]] if like and table in like else None
        some = [{c: row.get(c) for c in columns} if columns else row for row in rows]
        if some:
            found[table] = sorted(map(exactly, some), key=repr)
    return dict(sorted(found.items()))


def twins(changes: list[ChangeEvent]) -> set[str]:
    """Return the tables that have keys such as 1 and 1.0, which are equal in SQLite.

    In a feed of several partitions the delete of one may come last and remove the other, too.
    """
    found = defaultdict[Any, set[str]](set)
    for change in changes:
        found[change.source.table, frozenset((change.key or {}).items())].add(repr(change.key))
    return {table for (table, _), keys in found.items() if len(keys) > 1}


async def play(path: Path, seed: int, *, triggers: float = 0) -> None:
    rng = random.Random(seed)
    writers = Writers(path, rng)
    source = lambda: SQLiteSource(path, name="shop")  # noqa: E731
    runner = Runner(source, rng.choice((1, 3)), rng, crashes=rng.choice((0.0, 0.05, 0.3)))
    copying = random.Random(f"copy {seed}")
    copier = Copier(runner.feed, path.with_name("copy.db"), copying)
    with closing(writers):
        for _ in range(rng.randrange(20)):
            writers.write()
        for _ in range(60):
            if triggers and rng.random() < triggers:
                writers.add_trigger()
            choice = rng.random()
            if choice < 0.6:
                writers.write()
            elif choice < 0.63:
                writers.alter()
            elif choice < 0.95:
                await runner.step()
            else:
                await runner.die()
            if copying.random() < 0.4:
                copying.choice((copier.step, copier.step, copier.step, copier.die))()
        await runner.drain()
        await runner.die()
        changes, tables = runner.feed.changes(), writers.rows()
        assert replayed_tables(changes) == tables, f"SEED {seed}"
        copier.drain()
        uncertain = twins(changes) if len(runner.feed.tables) > 1 else set()
        copy = rows_of(path.with_name("copy.db"), tables)
        for table in (tables.keys() | copy.keys()) - uncertain:
            assert copy.get(table) == tables.get(table), f"SEED {seed}, copy of {table}"


@pytest.mark.slow
@pytest.mark.parametrize("seed", [9, 32, 97])
def test_replaying_the_feed_gives_the_database(tmp_path: Path, seed: int) -> None:
    asyncio.run(play(tmp_path / "shop.db", seed))


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1000, 1001, 1045, 5021])
def test_replaying_the_feed_gives_the_database_with_the_applications_triggers(
    tmp_path: Path, seed: int
) -> None:
    asyncio.run(play(tmp_path / "shop.db", seed, triggers=0.05))
