"""What SQLite changes without a trigger is read again; what changes no row is left alone."""

from __future__ import annotations

import asyncio
import random

import pytest

from aegis_cluster.cdc import SQLiteSource
from tests.cdc.model import Runner, replayed_tables


def captured(shop, connection, *steps, **options):
    """Run each step's statements while no connector runs. Returns the changes and the warnings."""

    async def work():
        runner = Runner(lambda: SQLiteSource(shop, **options), 1, random.Random(1), crashes=0)
        for step in steps:
            await runner.die()
            connection.executescript(step)
            await runner.drain()
        warnings = runner.source.warnings
        await runner.die()
        return runner.feed.changes(), warnings

    return asyncio.run(work())


ROWS = "CREATE TABLE t (id INTEGER PRIMARY KEY, v); INSERT INTO t VALUES (1, 'a'), (2, 'b');"
LOWER = """CREATE UNIQUE INDEX "i (" ON t (lower(v) || ',)' /* , */ DESC, length("v"), id > 0);"""


@pytest.mark.parametrize(
    ("steps", "count"),
    [
        ([ROWS + LOWER, "REPLACE INTO t VALUES (3, 'A')"], 4),
        ([ROWS + LOWER, "UPDATE OR REPLACE t SET v = 'A' WHERE id = 2"], 4),
        ([ROWS, LOWER, "REPLACE INTO t VALUES (3, 'A')"], 4),
        ([ROWS, "CREATE UNIQUE INDEX i ON t (v); REPLACE INTO t VALUES (3, 'a')"], 6),
        ([ROWS, "CREATE UNIQUE INDEX i ON t (v)", "DROP INDEX i; DELETE FROM t WHERE id = 1"], 3),
        (
            [
                ROWS + LOWER,
                "ALTER TABLE t RENAME v TO w",
                "ALTER TABLE t RENAME w TO v",
                "REPLACE INTO t VALUES (3, 'A')",
            ],
            8,
        ),
        ([ROWS, "VACUUM; ANALYZE; REINDEX"], 2),
        (
            [
                ROWS.replace("INTEGER PRIMARY KEY", "") + "DELETE FROM t WHERE id = 1",
                "VACUUM; UPDATE t SET v = 'c'",
                "CREATE INDEX i ON t (v)",
            ],
            4,
        ),
    ],
)
def test_the_feed_equals_the_table_with_no_more_changes_than_needed(shop, connection, steps, count):
    changes, _ = captured(shop, connection, *steps, exclude="users")
    rows = sorted((row["id"][1], row["v"][1]) for row in replayed_tables(changes)["t"])
    assert rows == connection.execute("SELECT id, v FROM t ORDER BY id").fetchall()
    assert len(changes) == count


def test_what_triggers_cannot_see_has_a_warning(shop, connection):
    odd = """CREATE VIRTUAL TABLE words USING fts5(x); CREATE VIRTUAL TABLE tmp_1 USING fts5(x);
        CREATE UNIQUE INDEX i ON users (lower(mail)) WHERE id > 1"""
    _, warnings = captured(shop, connection, odd, exclude=["TMP_*"])
    assert sorted(warnings) == ["users", "words"]


def test_a_table_is_read_when_it_is_no_longer_excluded(shop, connection):
    async def work():
        options = {"tables": ["u*", "t"], "exclude": "users"}
        runner = Runner(lambda: SQLiteSource(shop, **options), 1, random.Random(1), crashes=0)
        for tables in (["t"], ["t", "users"]):
            await runner.drain()
            await runner.die()
            assert sorted(replayed_tables(runner.feed.changes())) == tables
            options["exclude"] = ()

    connection.executescript(ROWS + "INSERT INTO orders VALUES (1, 1, 1)")
    asyncio.run(work())
