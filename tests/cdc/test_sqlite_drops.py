"""Migrations drop columns of captured tables, and the feed follows."""

from __future__ import annotations

import asyncio
import random

import pytest

from aegis_cluster.cdc import SQLiteSource, release_column
from aegis_cluster.cdc.sqlite import triggers
from aegis_cluster.cdc.sqlite.schema import trigger_sql
from tests.cdc.model import Runner, replayed_tables

TABLES = {
    "rowid": "CREATE TABLE t (id INTEGER PRIMARY KEY, u TEXT UNIQUE, a, b)",
    "no rowid": "CREATE TABLE t (id, u TEXT UNIQUE, a, b, PRIMARY KEY (id)) WITHOUT ROWID",
    "expression": (
        "CREATE TABLE t (id INTEGER PRIMARY KEY, u, a, b); CREATE UNIQUE INDEX i ON t (lower(U))"
    ),
}
ROWS = "INSERT INTO t VALUES (1, 'x', 10, NULL), (2, 'y', NULL, NULL)"
UNRELATED = "CREATE TABLE other (k PRIMARY KEY); CREATE INDEX j ON other (k); DROP TABLE other"


def run(shop, connection, *steps, scripts=(), is_running=True):
    """Let a connector catch up after each script. Returns the number of the table's snapshot rows
    in each step."""

    async def work():
        runner = Runner(lambda: SQLiteSource(shop, tables=["t"]), 1, random.Random(1), crashes=0)
        counts = []
        for script in steps or scripts:
            connection.executescript(script)
            await runner.drain()
            changes = runner.feed.changes()
            counts.append(sum(change.is_snapshot for change in changes) - sum(counts))
            cursor = connection.execute("SELECT * FROM t ORDER BY id")
            names = [column[0] for column in cursor.description]
            typed = ([(type(value), value) for value in row] for row in cursor)
            rows = sorted(replayed_tables(changes)["t"], key=lambda row: row["id"][1])
            assert rows == [dict(zip(names, row, strict=True)) for row in typed]
            if not is_running:
                await runner.die()
        await runner.die()
        return counts

    return asyncio.run(work())


@pytest.mark.parametrize("kind", TABLES)
def test_writes_go_on_after_a_drop(shop, connection, kind):
    migration = (
        "UPDATE t SET b = 5; ALTER TABLE t DROP COLUMN a; INSERT INTO t VALUES (3, 'z', 1);"
        " INSERT OR REPLACE INTO t VALUES (4, 'x', 2); DELETE FROM t WHERE id = 2"
    )
    run(shop, connection, f"{TABLES[kind]}; {ROWS}", migration, "UPDATE t SET b = 7")


@pytest.mark.parametrize("is_running", [True, False])
@pytest.mark.parametrize("kind", ["rowid", "no rowid"])
@pytest.mark.parametrize(
    ("before", "migration"),
    [
        ("UPDATE t SET b = 1 WHERE id = 2", "ALTER TABLE t DROP b; ALTER TABLE t ADD b"),
        ("", "UPDATE t SET b = 1; ALTER TABLE t DROP b; ALTER TABLE t ADD b"),
        ("", "ALTER TABLE t DROP b; ALTER TABLE t ADD b DEFAULT 3"),
        ("", "ALTER TABLE t DROP b; ALTER TABLE t ADD b AS (id + 1)"),
        (
            "",
            "ALTER TABLE t DROP a; ALTER TABLE t DROP b; ALTER TABLE t ADD a; ALTER TABLE t ADD b;"
            " UPDATE t SET a = 1 WHERE id = 2",
        ),
    ],
)
def test_a_column_that_is_added_again_is_read_again(
    shop, connection, kind, before, migration, is_running
):
    steps = f"{TABLES[kind]}; {ROWS}", before, migration
    assert run(shop, connection, *steps, is_running=is_running) == [2, 0, 2]


@pytest.mark.parametrize("is_running", [True, False])
def test_an_unrelated_migration_causes_no_snapshot(shop, connection, is_running):
    steps = f"{TABLES['rowid']}; {ROWS}", UNRELATED, "UPDATE t SET b = 1 WHERE id = 1", UNRELATED
    assert run(shop, connection, *steps, is_running=is_running) == [2, 0, 0, 0]


def test_the_triggers_of_release_0_6_are_replaced_without_a_snapshot(shop, connection, monkeypatch):
    def without_drops(table, schema, *, allows_drops=True):
        return trigger_sql(table, schema, allows_drops=False)

    def steps():
        with monkeypatch.context() as earlier:
            earlier.setattr(triggers, "trigger_sql", without_drops)
            yield f"{TABLES['rowid']}; {ROWS}"
            yield "UPDATE t SET a = 3"
        yield ""
        yield "ALTER TABLE t DROP a"

    assert run(shop, connection, scripts=steps(), is_running=False) == [2, 0, 0, 2]


def test_a_renamed_column_can_be_released(shop, connection):
    run(shop, connection, f"{TABLES['rowid']}; {ROWS}")
    connection.executescript("BEGIN; ALTER TABLE t RENAME a TO old")
    release_column(connection, "t", "old")
    connection.execute("ALTER TABLE t DROP old")
    connection.execute("COMMIT")
    connection.execute("INSERT OR REPLACE INTO t VALUES (1, 'y', 5)")
    logged = connection.execute("SELECT op, o0, n3 FROM _aegis_cdc_log WHERE op <> 's'")
    assert sorted(logged) == [("c", None, 5), ("d", 1, None), ("d", 2, None)]
