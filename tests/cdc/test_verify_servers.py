"""Feeds of PostgreSQL, MariaDB and MySQL are verified and repaired while a writer is busy."""

from __future__ import annotations

import asyncio
import itertools
import threading
from contextlib import closing, contextmanager

import pytest

from aegis_cluster import StreamingEngine, TopicConfig
from aegis_cluster.cdc import CDCEngine, MySQLSource, PostgresSource, PostgresTarget, SQLiteTarget
from aegis_cluster.cdc.verify import probe
from aegis_cluster.errors import SourceError
from aegis_cluster.testing.postgres_server import postgres
from chaos.servers.mariadb_server import mariadb
from tests.cdc.mysql_servers import SERVERS, captured
from tests.cdc.test_verify import named
from tests.needs import needs_mariadb, needs_postgres

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(180)]

ROWS = 400
TABLES = (
    "CREATE TABLE t (id int PRIMARY KEY, n int, price decimal(8, 2), big text)",
    "CREATE TABLE days (day date, at timestamp(3), n int, PRIMARY KEY (day, at))",
    "CREATE TABLE bag (n int)",
)
FILL = (
    f"INSERT INTO t (id, n, price) VALUES {', '.join(f'({n}, 0, 1.5)' for n in range(ROWS))}",
    "INSERT INTO days VALUES ('2020-01-02', '2020-01-02 03:04:05.6', 1)",
    "INSERT INTO bag VALUES (-1), (-1), (-2), (0)",
)
UNLOGGED = (
    "UPDATE t SET price = 2 WHERE id = 101",
    "DELETE FROM t WHERE id = 301",
    "INSERT INTO t (id) VALUES (100000)",
    "DELETE FROM days",
    "INSERT INTO bag VALUES (-1)",
)
WRONG = {"t": (1, 1, 1), "days": (0, 0, 1), "bag": (0, 1, 0)}
LARGE = "(SELECT string_agg(md5(n::text), '') FROM generate_series(1, 1000) n)"


def execute(server, *statements):
    with closing(server.connect()) as connection, connection.cursor() as cursor:
        for statement in statements:
            cursor.execute(statement)
        return cursor.fetchall() if cursor.description else None


def moves(n):
    """Change and move rows with even keys, and change a row without a key."""
    key = n * 14 % ROWS
    yield f"UPDATE t SET n = n + 1 WHERE id IN (0, {key})"
    yield f"UPDATE t SET id = -id WHERE id IN ({key}, -{key})"
    yield "UPDATE bag SET n = n + 1 WHERE n >= 0"


@contextmanager
def writer(server, statements=moves):
    stop = threading.Event()

    def write():
        with closing(server.connect()) as connection, connection.cursor() as cursor:
            for n in itertools.count():
                for statement in statements(n):
                    cursor.execute(statement)
                if stop.wait(0.1):
                    return

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


async def verified_under_load(tmp_path, server, source, target, change_unlogged):
    async with StreamingEngine.open(tmp_path / "data") as engine:
        cdc = CDCEngine(engine, source, topic=TopicConfig(partitions=2))
        async with cdc, cdc.apply_to(target) as mirror:
            with writer(server):
                for _ in range(2):
                    report = await cdc.verify(mirrors=mirror, rows_per_second=500)
                    assert report.verdict == "equal", report
            await cdc.verify()
        change_unlogged()
        async with cdc, cdc.apply_to(target) as mirror:
            with writer(server):
                report = await cdc.verify(mirrors=mirror, repair=True)
    assert report.verdict == "repaired", report
    assert len(report.tables) == 2 * len(WRONG)
    for table in report.tables:
        assert (table.changed, table.missing, table.extra) == WRONG[table.table.split(".")[-1]]
    assert {("changed", 101), ("extra", 301), ("missing", 100_000)} == {
        (kind, key["id"]) for kind, key in named(report) if "id" in key
    }


@pytest.fixture
def server():
    with postgres() as running:
        execute(running, *TABLES, "ALTER TABLE bag REPLICA IDENTITY FULL", *FILL)
        yield running


@needs_postgres()
def test_postgres_is_verified_with_a_mirror_in_postgres(tmp_path, server, monkeypatch):
    # The changes are lost by moving the slot, at which the connector would stop.
    monkeypatch.setattr("aegis_cluster.cdc.postgres.reader.behind", lambda *_: [])
    copies = (table.replace("TABLE ", "TABLE copy.") for table in TABLES)
    execute(server, "CREATE SCHEMA copy", *copies, "ALTER TABLE copy.t ALTER price TYPE real")
    source = PostgresSource(server.dsn, tables=["t", "days", "bag"])
    skip = "SELECT pg_replication_slot_advance('aegis_postgres', pg_current_wal_lsn())"

    def change_unlogged():
        execute(
            server, "SELECT pg_terminate_backend(active_pid, 5000) FROM pg_replication_slots",
            *UNLOGGED, skip,
        )  # fmt: skip

    target = PostgresTarget(server.dsn, schema="copy")
    asyncio.run(verified_under_load(tmp_path, server, source, target, change_unlogged))


@needs_postgres()
def test_a_moved_slot_a_dropped_column_and_a_keyless_table_leave_no_wrong_copy(tmp_path, server):
    execute(server, "CREATE SCHEMA copy", "CREATE TABLE u (id int PRIMARY KEY, fax text)")
    execute(server, "CREATE TABLE copy.u (LIKE u INCLUDING ALL, note text DEFAULT 'ours')")
    execute(server, "INSERT INTO u VALUES (1, 'secret')")
    target = PostgresTarget(server.dsn, schema="copy")

    async def verdict(engine, tables, **options):
        cdc = CDCEngine(engine, PostgresSource(server.dsn, tables=tables, **options))
        async with cdc, cdc.apply_to(target, "u") as mirror:
            return (await cdc.verify(mirrors=mirror)).verdict

    async def work():
        async with StreamingEngine.open(tmp_path / "data") as engine:
            assert await verdict(engine, ["u"]) == "equal"
            execute(server, "ALTER TABLE u DROP COLUMN fax")
            assert await verdict(engine, ["u"]) == "equal"
            execute(
                server, "INSERT INTO u VALUES (2)",
                "SELECT pg_terminate_backend(active_pid, 5000) FROM pg_replication_slots",
                "SELECT pg_replication_slot_advance('aegis_postgres', pg_current_wal_lsn())",
            )  # fmt: skip
            with pytest.raises(SourceError, match="moved"):
                await verdict(engine, ["u"])
            assert await verdict(engine, ["u"], on_lost_slot="snapshot") == "equal"
            execute(server, "CREATE TABLE visits (at int)")
            with pytest.raises(SourceError, match="REPLICA IDENTITY FULL"):
                await verdict(engine, ["u", "visits"])
            assert await verdict(engine, ["u", "vis*"]) == "unknown"

    asyncio.run(work())
    with closing(server.connect()) as connection, connection.cursor() as cursor:
        cursor.execute("SELECT * FROM copy.u ORDER BY id")
        assert cursor.fetchall() == [(1, None, "ours"), (2, None, "ours")]


@needs_postgres()
def test_what_postgres_does_not_send_is_no_difference(tmp_path, server, monkeypatch):
    monkeypatch.setattr(probe, "BLOCKED_S", 0.1)
    execute(server, f"UPDATE t SET big = {LARGE} WHERE id < 2")

    async def work():
        async with (
            StreamingEngine.open(tmp_path / "data") as engine,
            CDCEngine(engine, PostgresSource(server.dsn)) as cdc,
            cdc.apply_to(SQLiteTarget(tmp_path / "copy.db")) as mirror,
        ):
            await cdc.verify()
            execute(
                server, "UPDATE t SET n = 5 WHERE id = 0", "UPDATE t SET id = -1 WHERE id = 1",
                "ALTER TABLE t ADD empty int, DROP price", "ALTER TABLE days ADD m int DEFAULT 1",
                "CREATE TABLE new AS SELECT 1 AS id", "ALTER TABLE new ADD PRIMARY KEY (id)",
            )  # fmt: skip
            report = await cdc.verify(mirrors=mirror)
            assert (report.verdict, len(report.tables)) == ("equal", 8), report

            # A commit that waits for a standby is in the feed, and readers do not see it yet.
            execute(
                server, "ALTER SYSTEM SET synchronous_standby_names = 'absent'",
                "SELECT pg_reload_conf()",
            )  # fmt: skip
            waiting = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
            update = None
            while not await asyncio.to_thread(execute, server, waiting):
                if update is None or update.done():  # the setting was not in force yet
                    change = "UPDATE days SET n = n + 1"
                    update = asyncio.ensure_future(asyncio.to_thread(execute, server, change))
            try:
                report = await cdc.verify("days")
            finally:
                execute(server, f"SELECT pg_cancel_backend(pid) FROM ({waiting}) w")
                await update
            assert (report.verdict, report.tables[0].unsettled) == ("unknown", 1), report

    asyncio.run(work())


@pytest.mark.release
@pytest.mark.parametrize("start", SERVERS)
def test_mysql_and_mariadb_are_verified_with_a_mirror_in_sqlite(tmp_path, start):
    with start() as server:
        execute(server, *TABLES, *FILL)
        source, target = MySQLSource(captured(server)), SQLiteTarget(tmp_path / "copy.db")

        def change_unlogged():
            execute(server, "SET sql_log_bin = 0", *UNLOGGED)

        asyncio.run(verified_under_load(tmp_path, server, source, target, change_unlogged))


@pytest.mark.release
@needs_mariadb
def test_cascades_that_never_cease_are_no_differences(tmp_path):
    child = (
        "CREATE TABLE child (id int PRIMARY KEY, t int, FOREIGN KEY (t) REFERENCES t (id)"
        " ON UPDATE CASCADE ON DELETE CASCADE)"
    )

    def cascades(n):
        yield f"DELETE FROM t WHERE id = {n + 1}"
        yield f"INSERT INTO t (id) VALUES ({ROWS + n})"
        yield f"INSERT INTO child VALUES ({ROWS + n}, {ROWS + n})"

    async def work():
        async with (
            StreamingEngine.open(tmp_path / "data") as engine,
            CDCEngine(engine, MySQLSource(captured(server))) as cdc,
        ):
            with writer(server, cascades):
                for _ in range(2):
                    report = await cdc.verify()
                    assert report.verdict == "equal", report

    with mariadb() as server:
        execute(server, *TABLES, *FILL, child, "INSERT INTO child SELECT id, id FROM t")
        asyncio.run(work())
