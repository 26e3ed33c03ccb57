"""A slot loses nothing and blocks nobody while its server is busy, idle, stopped or restored."""

from __future__ import annotations

import asyncio
import random
import shutil
import subprocess
import threading
from contextlib import closing, contextmanager, suppress
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster.cdc import PostgresSource, SourceError, SourceUnavailable
from aegis_cluster.testing.postgres_server import PostgresServer, postgres
from tests.cdc.model import Runner, replayed_tables
from tests.needs import needs_postgres

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(90), needs_postgres()]


class SlotCapture:
    """Has a server with a table `t`, and fills a feed in memory from it step by step."""

    def __init__(self, server: PostgresServer, **options: Any) -> None:
        self.server, self.options = server, options
        self.cursor = server.connect().cursor()
        self.runner = Runner(self._source, 1, random.Random(1), crashes=0)

    def _source(self) -> PostgresSource:
        return PostgresSource(self.server.dsn, name="shop", **self.options)

    def ask(self, sql: str) -> Any:
        self.cursor.execute(sql)
        return self.cursor.fetchone()[0] if self.cursor.description else None

    @property
    def database(self) -> Any:
        return vars(self.runner.source)["_database"]

    def rows(self) -> list[Any]:
        """Return the ids of `t` according to the feed."""
        return [row["id"][1] for row in replayed_tables(self.runner.feed.changes()).get("t", [])]

    async def until(self, is_so: Callable[[], object]) -> None:
        while not is_so():
            await self.runner.step()

    async def equal(self) -> None:
        """Continue until the feed has the same rows as the table."""
        wanted = self.ask("SELECT array_agg(id) FROM t")
        await self.until(lambda: sorted(self.rows()) == sorted(wanted or []))


@contextmanager
def shop(settings: dict[str, str] | None = None, **options: Any) -> Iterator[SlotCapture]:
    with postgres(**settings or {}) as server:
        found = SlotCapture(server, **options)
        found.ask("CREATE TABLE t (id int PRIMARY KEY, v text); INSERT INTO t VALUES (1)")
        yield found


def run(work: Any) -> None:
    asyncio.run(asyncio.wait_for(work, 60))


@contextmanager
def open_transaction(server: PostgresServer, first: int, count: int = 60) -> Iterator[None]:
    """Keep a transaction open that inserts rows of half a kilobyte, and roll it back at the end."""
    with closing(server.connect()) as connection:
        connection.autocommit = False
        connection.cursor().execute(
            "INSERT INTO t SELECT n, repeat('x', 500) FROM generate_series(%s, %s) n",
            (first, first + count - 1),
        )
        yield


SLOT = "FROM pg_replication_slots"
SMALL = {"logical_decoding_work_mem": "64kB", "wal_sender_timeout": "2s"}


def test_the_server_gets_no_confirmation_for_changes_that_the_feed_lacks() -> None:
    """A streamed transaction begins at an old position of the log."""

    async def work(shop: SlotCapture) -> None:
        await shop.equal()
        with open_transaction(shop.server, 1000):
            shop.ask("INSERT INTO t VALUES (2)")
            await shop.equal()
            written = shop.ask("SELECT pg_current_wal_lsn()::text")
            reported = f"SELECT confirmed_flush_lsn >= '{written}' {SLOT}"
            await shop.until(lambda: shop.ask(reported))
            # From here on the feed does not answer, and the connector reads ahead.
            source = shop.runner.source
            assert source is not None
            shop.ask("INSERT INTO t VALUES (3)")
            committed = shop.ask("SELECT pg_current_wal_lsn()::text")
            # This is enough to make the server stream the first one.
            with open_transaction(shop.server, 2000, 96):
                while not shop.database._stream._open:
                    await source.read()
                since = shop.ask("SELECT now()::text")
                heard = (
                    f"SELECT reply_time > '{since}'::timestamptz + interval '2 s' FROM"
                    " pg_stat_replication"
                )
                while not shop.ask(heard):
                    await source.read()
            assert shop.ask(f"SELECT confirmed_flush_lsn < '{committed}' {SLOT}")
        await shop.runner.die()
        await shop.equal()
        await shop.runner.die()

    with shop(SMALL) as found:
        run(work(found))


@contextmanager
def neighbours(server: PostgresServer, count: int, sql: str, pause_s: float) -> Iterator[None]:
    """Run threads that write all the time, in transactions that stay open for `pause_s`."""
    stop = threading.Event()

    def write() -> None:
        with closing(server.connect()) as connection:
            connection.autocommit = False
            while not stop.is_set():
                connection.cursor().execute(sql)
                stop.wait(pause_s)
                connection.commit()

    threads = [threading.Thread(target=write) for _ in range(count)]
    for place, thread in enumerate(threads):
        thread.start()
        stop.wait(pause_s * place / count)  # their transactions overlap
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join()


def test_other_writers_neither_block_a_new_slot_nor_delay_its_reader() -> None:
    async def work(shop: SlotCapture) -> None:
        shop.ask("CREATE TABLE noise (n int)")
        noise = "INSERT INTO noise VALUES (1)"
        with neighbours(shop.server, 4, noise, 0.6):
            await shop.equal()
        with neighbours(shop.server, 4, noise, 0.01):
            for _ in range(10):
                await shop.runner.step()  # it returns, although there is always something to read
            source = shop.runner.source
            assert isinstance(source, PostgresSource)
            assert (await source.lag()).bytes > 0
        await shop.runner.die()

    with shop(tables="t") as found:
        run(work(found))


def test_a_postgres_server_can_stop_while_a_connector_reads(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The server waits until everything that it has sent is confirmed."""
    # The connector makes no other queries, which could notice the stop.
    monkeypatch.setattr("aegis_cluster.cdc.postgres.table_watch.CATALOG_INTERVAL_S", 1000)

    async def work(shop: SlotCapture) -> None:
        await shop.equal()
        await shop.until(lambda: not shop.database.is_busy)
        shop.ask("INSERT INTO t VALUES (2)")
        await shop.equal()
        shop.ask("INSERT INTO t VALUES (3)")
        shop.cursor.connection.close()
        stopping = asyncio.create_task(asyncio.to_thread(shop.server.stop))
        with pytest.raises((SourceUnavailable, SourceError)):
            await shop.until(lambda: False)
        await shop.runner.die()
        await stopping
        await asyncio.to_thread(shop.server.start)
        shop.cursor = shop.server.connect().cursor()
        await shop.equal()
        await shop.runner.die()

    with shop() as found:
        run(work(found))


def test_a_postgres_server_can_stop_while_the_feed_is_unavailable() -> None:
    """Nothing reads from the source, and the sent changes cannot be confirmed."""

    async def work(shop: SlotCapture) -> None:
        await shop.equal()
        await shop.until(lambda: not shop.database.is_busy)
        shop.ask("INSERT INTO t VALUES (2)")
        source = shop.runner.source
        assert source is not None
        while not (await source.read()).changes:
            pass
        shop.cursor.connection.close()
        await asyncio.to_thread(shop.server.stop)
        await shop.runner.die()
        await asyncio.to_thread(shop.server.start)
        shop.cursor = shop.server.connect().cursor()
        await shop.equal()
        await shop.runner.die()

    with shop({"wal_sender_timeout": "0"}) as found:
        run(work(found))


async def ask_on(source: PostgresSource) -> None:
    while True:
        await source.lag()


@pytest.mark.parametrize("what", ["is at work", "was closed"])
def test_a_postgres_server_can_stop_when_a_query_is_the_first_to_fail(what: str) -> None:
    """A query for the lag fails before the reader notices that the server stops."""

    async def work(shop: SlotCapture) -> None:
        await shop.equal()
        await shop.until(lambda: not shop.database.is_busy)
        shop.ask("INSERT INTO t VALUES (2)")
        source = shop.runner.source
        assert isinstance(source, PostgresSource)
        while not (await source.read()).changes:
            pass
        shop.cursor.connection.close()
        stopping = asyncio.create_task(asyncio.to_thread(shop.server.stop))
        with pytest.raises(SourceUnavailable):
            await ask_on(source)
        if what == "was closed":
            await source.close()
        await stopping
        await source.close()

    with shop({"wal_sender_timeout": "0"}) as found:
        run(work(found))


def test_the_lag_includes_the_log_that_the_slot_keeps() -> None:
    async def work(shop: SlotCapture) -> None:
        await shop.equal()
        source = shop.runner.source
        assert isinstance(source, PostgresSource)
        with open_transaction(shop.server, 1000):
            shop.ask("CREATE TABLE noise AS SELECT repeat('x', 1000) FROM generate_series(1, 9000)")
            kept = shop.ask(f"SELECT pg_current_wal_lsn() - restart_lsn {SLOT}")
            assert (await source.lag()).bytes >= kept > 1_000_000
        await shop.runner.die()

    with shop(tables="t") as found:
        run(work(found))


@pytest.mark.parametrize("on_lost_slot", ["stop", "snapshot"])
def test_a_recreated_publication_counts_as_a_lost_slot(on_lost_slot: str) -> None:
    async def work(shop: SlotCapture) -> None:
        await shop.equal()
        for _ in ("while it runs", "while it is away"):
            shop.ask("DROP PUBLICATION aegis_shop")
            shop.ask("INSERT INTO t SELECT max(id) + 1 FROM t")
            shop.ask("CREATE PUBLICATION aegis_shop FOR TABLE t")
            if on_lost_slot == "stop":
                with pytest.raises(SourceError, match="is lost"):
                    await again(shop, lambda: shop.until(lambda: False))
                await shop.runner.die()
            else:
                await again(shop, shop.equal)
                await shop.runner.die()

    with shop(on_lost_slot=on_lost_slot) as found:
        run(work(found))


async def again(shop: SlotCapture, work: Callable[[], Any]) -> None:
    """Repeat the work with a new source after transient errors, as a connector does."""
    while True:
        with suppress(SourceUnavailable):
            await work()
            return
        await shop.runner.die()


@pytest.mark.parametrize("on_lost_slot", ["stop", "snapshot"])
def test_a_restored_server_with_new_writes_is_detected(on_lost_slot: str) -> None:
    async def work(shop: SlotCapture) -> None:
        server, copy = shop.server, shop.server.directory.with_suffix(".copy")

        async def stopped() -> None:
            await shop.runner.die()
            shop.cursor.connection.close()
            await asyncio.to_thread(server.kill)

        async def started() -> None:
            await asyncio.to_thread(server.start)
            shop.cursor = server.connect().cursor()

        try:
            await shop.equal()
            await stopped()
            copying = ["cp", "-a", server.directory, copy]
            await asyncio.to_thread(subprocess.run, copying, check=True)
            await started()
            shop.ask("INSERT INTO t VALUES (10), (11)")
            await shop.equal()
            await stopped()
            shutil.rmtree(server.directory)
            copy.rename(server.directory)
            await started()
            shop.ask("CREATE TABLE noise AS SELECT repeat('x', 1000) FROM generate_series(1, 900)")
            shop.ask("INSERT INTO t VALUES (20)")
            if on_lost_slot == "stop":
                with pytest.raises(SourceError, match="older copy"):
                    await again(shop, shop.equal)
            else:
                await again(shop, shop.equal)
            await shop.runner.die()
        finally:
            shutil.rmtree(copy, ignore_errors=True)

    with shop(tables="t", on_lost_slot=on_lost_slot) as found:
        run(work(found))


def test_a_recreated_column_has_its_current_values(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("aegis_cluster.cdc.postgres.table_watch.CATALOG_INTERVAL_S", 0)

    async def work(shop: SlotCapture) -> None:
        shop.ask("UPDATE t SET v = 'old'")

        def has(value: object) -> bool:
            (row,) = replayed_tables(shop.runner.feed.changes()).get("t", [{}])
            return row.get("v", (None, ""))[1] == value

        await shop.until(lambda: has("old"))
        shop.ask("ALTER TABLE t DROP v, ADD v int")  # one statement does both
        await shop.until(lambda: has(None))
        shop.ask("UPDATE t SET v = 5")
        await shop.until(lambda: has(5))
        shop.ask("ALTER TABLE t DROP v")
        basis = shop.database._watch.basis
        await shop.until(lambda: "v" not in basis["public", "t"].named)
        await shop.runner.die()  # the next connector knows the old name of the column
        shop.ask("ALTER TABLE t ADD v text")
        await shop.until(lambda: has(None))
        await shop.runner.die()

    with shop() as found:
        run(work(found))


def test_rows_that_row_security_hides_from_the_user_are_reported(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def work(shop: SlotCapture) -> None:
        shop.ask(
            "CREATE ROLE owner LOGIN REPLICATION; GRANT CREATE ON DATABASE postgres TO owner;"
            "ALTER TABLE t OWNER TO owner; ALTER TABLE t ENABLE ROW LEVEL SECURITY;"
            "CREATE POLICY few ON t USING (id > 5); ALTER TABLE t FORCE ROW LEVEL SECURITY"
        )
        with pytest.raises(SourceError, match="see all their rows"):
            await shop.equal()
        await shop.runner.die()
        assert "Table public.t of postgres has row security" in caplog.text
        shop.ask("ALTER ROLE owner BYPASSRLS")
        await shop.equal()
        shop.ask("ALTER ROLE owner NOBYPASSRLS; INSERT INTO t VALUES (2)")
        await shop.equal()  # row security does not hide changes in the log
        source = shop.runner.source
        assert source is not None
        asking = asyncio.create_task(source.snapshot("t"))
        with pytest.raises(SourceError, match="cannot be read: it has row security"):
            await shop.until(lambda: False)
        asking.cancel()
        await shop.runner.die()

    class Owned(SlotCapture):
        def _source(self) -> PostgresSource:
            return PostgresSource(self.server.dsn.replace("postgres@", "owner@"), name="shop")

    with postgres() as server:
        found = Owned(server)
        found.ask("CREATE TABLE t (id int PRIMARY KEY, v text); INSERT INTO t VALUES (1), (7)")
        run(work(found))


def test_a_publication_of_all_tables_captures_only_tables_with_a_key(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("aegis_cluster.cdc.postgres.table_watch.CATALOG_INTERVAL_S", 0)

    async def work(shop: SlotCapture) -> None:
        shop.ask("CREATE PUBLICATION aegis_shop FOR ALL TABLES; CREATE TABLE log (n int)")
        await shop.equal()
        shop.ask(
            "CREATE TABLE later (n int); INSERT INTO later VALUES (1); INSERT INTO log VALUES (1)"
        )
        shop.ask("CREATE TABLE more (id int PRIMARY KEY); INSERT INTO more VALUES (1)")
        await shop.until(lambda: "more" in replayed_tables(shop.runner.feed.changes()))
        shop.ask("INSERT INTO log VALUES (2); INSERT INTO t VALUES (2)")
        await shop.equal()
        assert set(replayed_tables(shop.runner.feed.changes())) == {"t", "more"}
        await shop.runner.die()

    with shop() as found:
        run(work(found))


class Standby(PostgresServer):
    """This server is a copy of another one and replicates it."""

    def __init__(self, directory: Path, first: PostgresServer) -> None:
        self._first = first
        host = f"host={first.directory} user=postgres"
        super().__init__(
            directory,
            settings={
                "primary_conninfo": f"{host} dbname=postgres", "primary_slot_name": "standby",
                "sync_replication_slots": "on", "hot_standby_feedback": "on",
            },
        )  # fmt: skip

    def _run(self, name: str, *arguments: str) -> None:
        """Copy the first server instead of calling `initdb`."""
        assert name == "initdb"
        super()._run("pg_basebackup", "-h", str(self._first.directory), "-U", "postgres", "-R")
        # These files belong to the first server's socket.
        for lock in self.directory.glob(".s.*.lock"):
            lock.unlink()


@pytest.mark.release
@needs_postgres(17)
def test_a_promoted_standby_continues_with_the_slot() -> None:
    async def work(shop: SlotCapture, standby: PostgresServer) -> None:
        await shop.equal()
        copied = standby.connect().cursor()

        def is_copied() -> bool:
            copied.execute(f"SELECT count(*) {SLOT} WHERE synced AND NOT temporary")
            return bool(copied.fetchone()[0])

        await shop.until(is_copied)
        shop.ask("INSERT INTO t VALUES (2)")
        await shop.equal()
        await asyncio.to_thread(shop.server.kill)
        await asyncio.to_thread(copied.execute, "SELECT pg_promote()")
        shop.cursor = copied
        shop.ask("INSERT INTO t VALUES (3)")
        await shop.runner.die()
        await again(shop, shop.equal)
        assert sorted(shop.rows()) == [1, 2, 3]
        await shop.runner.die()

    class Pair(SlotCapture):
        def _source(self) -> PostgresSource:
            hosts = f"host={first.directory},{second}&target_session_attrs=read-write"
            return PostgresSource(f"postgresql://postgres@/postgres?{hosts}", name="shop")

    with postgres(synchronized_standby_slots="standby") as first:
        second = first.directory.with_suffix(".standby")
        second.mkdir()
        try:
            shutil.copystat(first.directory, second)
            shutil.chown(second, first.directory.stat().st_uid, first.directory.stat().st_gid)
            shop = Pair(first)
            shop.ask("CREATE TABLE t (id int PRIMARY KEY, v text); INSERT INTO t VALUES (1)")
            shop.ask("SELECT pg_create_physical_replication_slot('standby', true)")
            standby = Standby(second, first)
            standby.start()
            try:
                run(work(shop, standby))
            finally:
                standby.kill()
        finally:
            shutil.rmtree(second, ignore_errors=True)
