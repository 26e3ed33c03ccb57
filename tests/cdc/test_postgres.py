"""A real PostgreSQL is captured while others write, with every type, large values, truncates and
restarts."""

from __future__ import annotations

import asyncio
import threading
from contextlib import closing
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from typing import TYPE_CHECKING, Any
from uuid import UUID

import psycopg2
import psycopg2.extras
import pytest

from aegis_cluster import StreamingEngine, TopicConfig
from aegis_cluster.cdc import (
    UNCHANGED,
    CDCEngine,
    Delete,
    Insert,
    PostgresSource,
    PostgresTarget,
    SourceError,
    SourceUnavailable,
    Truncate,
    Update,
)
from aegis_cluster.cdc.postgres.connection import connect
from aegis_cluster.testing.postgres_server import postgres
from tests.cdc.model import replayed_tables, sent
from tests.needs import needs_postgres
from tests.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from aegis_cluster.cdc import ChangeEvent
    from aegis_cluster.testing.postgres_server import PostgresServer

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(90), needs_postgres()]

SETUP = """
CREATE TYPE mood AS ENUM ('sad', 'it''s ok');
CREATE TABLE users (id bigint PRIMARY KEY, name text, balance numeric);
CREATE TABLE kinds (
    id uuid, n numeric, ts timestamptz, t timestamp, d date, j json, b jsonb, raw bytea, m mood,
    f float8, flag bool, ints int[], texts text[], moods mood[], nested numeric[], i interval,
    odd varchar(9), pad char(4), PRIMARY KEY (id)
);
CREATE TABLE logs (line text);
CREATE TABLE whole (a int, b text); ALTER TABLE whole REPLICA IDENTITY FULL;
"""
KIND = """
INSERT INTO kinds VALUES ('6ba7b810-9dad-11d1-80b4-00c04fd430c8', 12345678901234567890.00000000012,
 '2024-02-29 23:59:59.123456+02', '1999-12-31 00:00:00.5', '0044-03-15 BC', '{"a": [1, 2.50]}',
 '{"b": null}', '\\x00ff27', 'it''s ok', 'Infinity', true, '{1,NULL,-3}',
 ARRAY['a,"b\\', NULL, 'NULL', ''], '{sad}', '{{1.10,2},{3,4}}', '1 day 02:00', 'x''y', 'ab')
"""
VALUES: dict[str, Any] = {
    "id": UUID("6ba7b810-9dad-11d1-80b4-00c04fd430c8"),
    "n": Decimal("12345678901234567890.00000000012"),
    "ts": datetime(2024, 2, 29, 21, 59, 59, 123456, tzinfo=UTC),
    "t": datetime(1999, 12, 31, 0, 0, 0, 500000),  # noqa: DTZ001 - as it is in the database
    "d": "0044-03-15 BC",
    "j": {"a": [1, 2.5]},
    "b": {"b": None},
    "raw": b"\x00\xff'",
    "m": "it's ok",
    "f": float("inf"),
    "flag": True,
    "ints": [1, None, -3],
    "texts": ['a,"b\\', None, "NULL", ""],
    "moods": ["sad"],
    "nested": [[Decimal("1.10"), Decimal(2)], [Decimal(3), Decimal(4)]],
    "i": "1 day 02:00:00",
    "odd": "x'y",
    "pad": "ab  ",
}


def writing(server: PostgresServer, stop: threading.Event) -> None:
    """Write all the time."""
    connection = server.connect()
    with connection.cursor() as cursor:
        number = 0
        while not stop.wait(0.001):  # a pace that a connector can follow
            number += 1
            cursor.execute(
                "INSERT INTO users VALUES (%s, 'w', 1) ON CONFLICT (id) DO UPDATE SET balance ="
                " users.balance + 1; DELETE FROM users WHERE id = %s",
                (number % 700, (number * 7) % 900),
            )
    connection.close()


async def read_until(cdc: CDCEngine, want: Wanted) -> list[ChangeEvent]:
    """Return all changes up to the moment when the feed has the same users as the database."""
    changes: list[ChangeEvent] = []
    async with cdc.subscribe("*") as subscription:
        async for change in subscription:
            changes.append(change)
            if len(changes) % 100 and not want.is_last(change):
                continue
            if replayed_tables(changes).get("users", []) == await asyncio.to_thread(want.rows):
                return changes
    raise AssertionError("the subscription ended")


class Wanted:
    """Has the final rows of `users`, and recognizes the last change."""

    def __init__(self, server: PostgresServer, last_id: int) -> None:
        self._server = server
        self._last_id = last_id

    def is_last(self, change: ChangeEvent) -> bool:
        return change.key == {"id": self._last_id}

    def rows(self) -> list[Any]:
        connection = self._server.connect()
        with connection.cursor() as cursor:
            cursor.execute("SELECT id, name, balance FROM users")
            rows = [dict(zip(("id", "name", "balance"), row, strict=True)) for row in cursor]
        connection.close()
        return sorted(({n: (type(v), v) for n, v in row.items()} for row in rows), key=repr)


def test_a_database_is_captured_without_gap_or_repeat(tmp_path: Path) -> None:
    with postgres() as server:
        asyncio.run(asyncio.wait_for(play(tmp_path, server), 60))


async def play(tmp_path: Path, server: PostgresServer) -> None:
    connection = server.connect()
    cursor = connection.cursor()
    cursor.execute(SETUP)
    cursor.execute("INSERT INTO users SELECT n, 'first', n FROM generate_series(1, 900) n")
    cursor.execute(KIND)

    def source() -> PostgresSource:
        return PostgresSource(server.dsn, name="shop")

    async with StreamingEngine.open(tmp_path / "data") as engine:
        stop = threading.Event()
        writer = threading.Thread(target=writing, args=(server, stop))
        writer.start()
        try:
            async with CDCEngine(engine, source(), topic=TopicConfig(partitions=2)) as cdc:
                await sent(cdc, 1_000)  # more than the snapshot has
            async with CDCEngine(engine, source()) as cdc:
                await sent(cdc, 100)
        finally:
            stop.set()
            writer.join()
        connection.close()
        server.kill()
        server.start()
        connection = server.connect()
        cursor = connection.cursor()
        async with CDCEngine(engine, source()) as cdc:
            cursor.execute("INSERT INTO users VALUES (5000, 'last', 0.10)")
            changes = await read_until(cdc, Wanted(server, 5000))
            kinds = [change for change in changes if change.source.table == "kinds"]
            assert [change.is_snapshot for change in kinds] == [True]
            await live(cdc, cursor, kinds[0])
    connection.close()


async def live(cdc: CDCEngine, cursor: Any, snapshot: ChangeEvent) -> None:
    """Check types, large values, changed keys, a truncate, a table without key and a new column."""
    assert isinstance(snapshot, Insert)
    assert snapshot.new_row == VALUES
    cursor.execute("DELETE FROM kinds")
    cursor.execute(KIND)
    cursor.execute("INSERT INTO logs VALUES ('not captured')")
    cursor.execute("ALTER TABLE users ADD COLUMN big text")
    cursor.execute("INSERT INTO users VALUES (6000, 'x', 1, (SELECT string_agg(md5(n::text), '')"
                   " FROM generate_series(1, 1000) n))")  # fmt: skip
    cursor.execute("UPDATE users SET name = 'y' WHERE id = 6000")
    cursor.execute("UPDATE users SET id = 6001 WHERE id = 6000")
    cursor.execute("INSERT INTO whole VALUES (1, 'a'), (1, 'a')")
    cursor.execute("UPDATE whole SET b = 'b'")
    cursor.execute("TRUNCATE users")
    found: dict[str, list[ChangeEvent]] = {"users": [], "kinds": [], "whole": [], "logs": []}
    async with cdc.subscribe("*") as subscription:
        async for change in subscription:
            is_old = change.source.table == "users" and (change.key or {}).get("id", 6000) < 6000
            if not is_old and not change.is_snapshot:
                found[change.source.table].append(change)
            counts = {table: len(events) for table, events in found.items()}
            if counts == {"users": 6, "kinds": 2, "whole": 4, "logs": 0}:
                break
    delete, again = found["kinds"]
    assert isinstance(delete, Delete)
    assert delete.old_row == {"id": VALUES["id"]}
    assert isinstance(again, Insert)
    assert again.new_row == VALUES
    assert again.transaction_id is not None
    rows = [change for change in found["users"] if not isinstance(change, Truncate)]
    rows.sort(key=lambda change: change.position)
    insert, update, gone, moved = rows
    assert isinstance(insert, Insert)
    assert len(insert.new_row["big"]) == 32_000
    assert isinstance(update, Update)
    assert update.new_row == {"id": 6000, "name": "y", "balance": 1, "big": UNCHANGED}
    assert isinstance(gone, Delete)
    assert gone.key == {"id": 6000}
    assert moved.key == {"id": 6001}
    last = found["whole"][-1]
    assert isinstance(last, Update)
    assert (last.old_row, last.new_row) == ({"a": 1, "b": "a"}, {"a": 1, "b": "b"})
    assert not found["logs"]


def in_use(cursor: Any) -> bool:
    cursor.execute("SELECT 1 FROM pg_replication_slots WHERE active_pid IS NOT NULL")
    return cursor.fetchone() is not None


def test_a_feed_is_mirrored_into_postgres(tmp_path: Path) -> None:
    """The error names a missing table, and the mirror continues once the table exists."""

    async def work(server: PostgresServer) -> None:
        connection = server.connect()
        cursor = connection.cursor()
        cursor.execute("CREATE SCHEMA copy; SET search_path = public")
        cursor.execute(SETUP)
        cursor.execute(KIND)
        cursor.execute("INSERT INTO users VALUES (1, 'Ann', 1.5), (2, 'Bob', 2.5)")
        cursor.execute("INSERT INTO whole VALUES (1, 'a'), (1, 'a'), (2, NULL)")
        target = PostgresTarget(server.dsn, schema="copy")
        tables = ["users", "kinds", "whole"]
        source = PostgresSource(server.dsn, name="shop", tables=tables)
        async with (
            StreamingEngine.open(tmp_path / "data") as engine,
            CDCEngine(engine, source) as cdc,
        ):
            async with cdc.apply_to(target) as mirror:
                with pytest.raises(SourceError, match=r"no table .*; create it"):
                    await mirror.stopped()
            for table in tables:
                cursor.execute(f"CREATE TABLE copy.{table} (LIKE public.{table} INCLUDING ALL)")
            async with cdc.apply_to(target) as mirror:
                cursor.execute("UPDATE users SET id = 3, name = 'Bo?%' WHERE id = 2")
                cursor.execute("DELETE FROM whole WHERE ctid = (SELECT min(ctid) FROM whole)")
                cursor.execute(
                    "UPDATE whole SET b = 'b' WHERE a = 2; DELETE FROM users WHERE id = 1"
                )
                for table in tables:
                    here, there = (
                        f"SELECT t::text FROM {table} t",
                        f"SELECT t::text FROM copy.{table} t",
                    )
                    same, back = f"{there} EXCEPT ALL {here}", f"{here} EXCEPT ALL {there}"
                    found: list[Any] = [None]
                    while found:
                        await mirror.caught_up()
                        cursor.execute(f"({same}) UNION ALL ({back})")
                        found = cursor.fetchall()
        connection.close()

    with postgres() as server:
        asyncio.run(asyncio.wait_for(work(server), 18))


def can_log_in(server: PostgresServer, password: str) -> bool:
    try:
        psycopg2.connect(server.dsn.replace("postgres@", f"locked:{password}@")).close()
    except psycopg2.OperationalError:
        return False
    return True


async def changes_of_tables(cdc: CDCEngine, cursor: Any, caplog: pytest.LogCaptureFixture) -> None:
    """Create a table with an unknown type, drop it, and ask for its snapshot."""
    caplog.set_level("INFO", "aegis_cluster.cdc")
    async with cdc.subscribe("made") as changes:
        cursor.execute("CREATE TYPE point_of AS (x int, y int)")
        cursor.execute("CREATE TABLE made (id int PRIMARY KEY, p point_of)")
        cursor.execute("INSERT INTO made VALUES (1, (2, 3))")
        first = await anext(changes)
        assert isinstance(first, Insert)
        assert first.new_row == {"id": 1, "p": "(2,3)"}
        assert "The type point_of of postgres is unknown" in caplog.text
        cursor.execute("DROP TABLE made")
        dropped = "Table public.made of postgres was dropped"
        while not isinstance(await anext(changes), Truncate) or dropped not in caplog.text:
            pass  # the first snapshot may begin with a truncate, too
    with pytest.raises(SourceError, match=r"no table 'made' that is captured; there are: t\."):
        await cdc.snapshot("made")
    await cdc.snapshot("t")
    async with cdc.subscribe("t") as changes:  # the row of the first snapshot, and of this one
        assert [(await anext(changes)).key for _ in range(2)] == [{"id": 1}] * 2


def test_a_server_without_logical_decoding_is_refused_with_the_setting_to_change(
    tmp_path: Path,
) -> None:
    async def work(server: PostgresServer) -> None:
        async with StreamingEngine.open(tmp_path / "data", request_timeout=5) as engine:
            with pytest.raises(SourceError, match="wal_level = replica; set it to logical"):
                async with CDCEngine(engine, PostgresSource(server.dsn)):
                    pass
            server.connect().cursor().execute("CREATE TABLE t (id int PRIMARY KEY)")

    with postgres(wal_level="replica") as server:
        asyncio.run(asyncio.wait_for(work(server), 20))


def began(holding: Callable[[], None]) -> bool:
    """Return whether the slot is taken; the server frees it a little after its last reader has
    gone."""
    try:
        holding()
    except psycopg2.errors.ObjectInUse:
        return False
    return True


def test_a_slot_that_is_in_use_is_reported(tmp_path: Path) -> None:
    async def work(server: PostgresServer) -> None:
        server.connect().cursor().execute("CREATE TABLE t (id int PRIMARY KEY)")
        async with (
            StreamingEngine.open(tmp_path / "data", request_timeout=2) as engine,
            CDCEngine(engine, PostgresSource(server.dsn, name="shop")) as cdc,
        ):
            while cdc.state is not None and not cdc.state.is_current:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
            other = PostgresSource(server.dsn, name="shop2", slot="aegis_shop")
            with pytest.raises(SourceError, match="may be another feed's"):
                async with CDCEngine(engine, other):
                    pass
            await cdc.close()
            replication = psycopg2.extras.LogicalReplicationConnection
            with closing(psycopg2.connect(server.dsn, connection_factory=replication)) as holder:
                options = {"proto_version": "1", "publication_names": "aegis_shop"}
                holding = partial(
                    holder.cursor().start_replication, slot_name="aegis_shop", options=options
                )
                await asyncio.to_thread(wait_until, lambda: began(holding), "it holds the slot")
                with pytest.raises(SourceUnavailable, match="slot aegis_shop is in use by"):
                    async with cdc:
                        pass

    with postgres() as server:
        asyncio.run(asyncio.wait_for(work(server), 20))


def test_sources_that_cannot_be_captured_are_refused_with_advice(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aegis_cluster.cdc.postgres.table_watch.CATALOG_INTERVAL_S", 0.1)

    async def refused(engine: StreamingEngine, source: PostgresSource) -> str:
        with pytest.raises(SourceError) as caught:
            async with CDCEngine(engine, source):
                pass
        return str(caught.value)

    async def work(server: PostgresServer) -> None:
        connection = server.connect()
        cursor = connection.cursor()
        cursor.execute("CREATE TABLE t (id int PRIMARY KEY); CREATE ROLE guest LOGIN")
        cursor.execute("INSERT INTO t VALUES (1)")
        async with StreamingEngine.open(tmp_path / "data") as engine:
            cursor.execute("CREATE TABLE his (id int PRIMARY KEY); ALTER TABLE his OWNER TO guest")
            guest = PostgresSource(server.dsn.replace("postgres@", "guest@"))
            assert "REPLICATION" in await refused(engine, guest)
            cursor.execute("DROP TABLE his")
            other = PostgresSource(server.dsn.replace("/postgres?", "/nothing?"))
            assert "does not exist" in await refused(engine, other)
            cursor.execute("CREATE ROLE reader LOGIN REPLICATION")
            cursor.execute("CREATE ROLE locked LOGIN PASSWORD 'right'")
            cursor.execute("GRANT CREATE ON DATABASE postgres TO reader")
            reader = PostgresSource(server.dsn.replace("postgres@", "reader@"), tables=["t"])
            assert "GRANT postgres TO reader" in await refused(engine, reader)
            hba = server.directory / "pg_hba.conf"
            hba.write_text("local all locked scram-sha-256\n" + hba.read_text())
            cursor.execute("SELECT pg_reload_conf()")
            wrong = PostgresSource(server.dsn.replace("postgres@", "locked:wrong@"))
            await asyncio.to_thread(wait_until, lambda: not can_log_in(server, "wrong"), "reloaded")
            assert "password authentication failed" in await refused(engine, wrong)
            nothing = PostgresSource(server.dsn, tables=["u"])
            assert "no table 'u'" in await refused(engine, nothing)
            cursor.execute("CREATE TABLE parted (id int PRIMARY KEY) PARTITION BY RANGE (id)")
            parted = PostgresSource(server.dsn, tables=["parted"])
            assert "by their own names" in await refused(engine, parted)
            async with CDCEngine(engine, PostgresSource(server.dsn)) as cdc:
                await changes_of_tables(cdc, cursor, caplog)
            # The server frees the slot a little after its reader has gone.
            await asyncio.to_thread(wait_until, lambda: not in_use(cursor), "the slot is free")
            cursor.execute("SELECT pg_drop_replication_slot('aegis_postgres')")
            cursor.execute("DELETE FROM t; INSERT INTO t VALUES (2)")
            assert "is lost" in await refused(engine, PostgresSource(server.dsn))
            again = PostgresSource(server.dsn, on_lost_slot="snapshot")
            async with CDCEngine(engine, again) as cdc, cdc.subscribe("t") as changes:
                found = [await anext(changes) for _ in range(4)]
            assert [change.key for change in found] == [{"id": 1}, {"id": 1}, None, {"id": 2}]
            assert isinstance(found[2], Truncate)
        connection.close()

    with postgres() as server:
        asyncio.run(asyncio.wait_for(work(server), 40))


def test_a_connection_to_a_vanished_server_times_out_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: dict[str, Any] = {}
    monkeypatch.setattr(psycopg2, "connect", lambda _, **options: asked.update(options))
    connect("postgresql://ann@x/shop?keepalives_idle=60")
    assert asked["tcp_user_timeout"] <= 30_000
    assert "keepalives_idle" not in asked


def test_an_unreachable_postgres_server_is_reported(tmp_path: Path) -> None:
    async def work() -> None:
        async with StreamingEngine.open(tmp_path / "data", request_timeout=2) as engine:
            source = PostgresSource(f"postgresql://nobody@/shop?host={tmp_path}")
            with pytest.raises(Exception, match=r"could not begin in time.*does not answer"):
                async with CDCEngine(engine, source):
                    pass

    asyncio.run(work())
