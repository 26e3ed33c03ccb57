"""Replaying the feed gives the database, however tables are created and changed in a real
PostgreSQL."""

from __future__ import annotations

import asyncio
import gc
import os
import random
import resource
import threading
import time
from collections import Counter
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Any

import psycopg2
import pytest

from aegis_cluster.basics.concurrency.backoff import Backoff
from aegis_cluster.cdc import Insert, PostgresSource, Truncate
from aegis_cluster.cdc.postgres.basis import Basis, CapturedTable
from aegis_cluster.errors import SourceError, SourceUnavailable
from aegis_cluster.testing.postgres_server import postgres
from chaos.cdc import application
from chaos.cdc.feed_tables import FeedTables, difference, row_text
from tests.cdc.model import Runner
from tests.needs import needs_postgres

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator

    from aegis_cluster.cdc import ChangeEvent
    from aegis_cluster.testing.postgres_server import PostgresServer
    from chaos.cdc.feed_tables import Columns

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(60), needs_postgres()]


@pytest.fixture(scope="module")
def server() -> Iterator[PostgresServer]:
    with postgres(logical_decoding_work_mem="64kB", max_replication_slots="50") as server:
        yield server


class Steady(random.Random):
    """This generator always chooses the largest batches of a runner."""

    def choice(self, seq: Any) -> Any:
        return seq[-1]


class Captured:
    """This class has a database and its connector, which works only in `step`."""

    def __init__(
        self, server: PostgresServer, name: str, partitions: int = 1, more: str = ""
    ) -> None:
        main = server.connect()
        main.cursor().execute(f"CREATE DATABASE {name} {more}")
        main.close()
        self.name = name
        self.dsn = server.dsn.replace("/postgres?", f"/{name}?")
        self.connect()
        self.began_again = 0
        self.options: dict[str, Any] = {}
        self.runner = Runner(
            lambda: PostgresSource(self.dsn, name=name, **self.options),
            partitions, Steady(1), crashes=0.0,
        )  # fmt: skip

    def connect(self) -> None:
        """Connect as an application that writes."""
        self.connection = psycopg2.connect(self.dsn)
        self.connection.autocommit = True

    def execute(self, sql: str) -> list[Any]:
        with self.connection.cursor() as cursor:
            cursor.execute(sql)
            return list(cursor.fetchall()) if cursor.description else []

    @property
    def changes(self) -> list[ChangeEvent]:
        return self.runner.feed.changes()

    async def step(self) -> None:
        try:
            await self.runner.step()
        except SourceUnavailable:  # for example, its last reader still has the slot
            self.began_again += 1
            await self.runner.die()
            await asyncio.sleep(0.02)

    async def until(self, holds: Callable[[], bool], what: str) -> None:
        """Continue until the condition holds."""
        deadline = time.monotonic() + 15
        while not holds():
            assert time.monotonic() < deadline, f"timed out waiting for: {what}"
            await self.step()

    async def until_same(self, columns: Columns | None = None) -> None:
        """Continue until replaying the feed gives the database.

        columns: the columns to compare, for tables that lost some.
        """
        wanted, found = self.tables(), ["nothing"]
        deadline = time.monotonic() + 10
        while found:
            assert time.monotonic() < deadline, found
            await self.step()
            feed_tables = FeedTables()
            for change in self.changes:
                feed_tables.add(change)
            found = difference(feed_tables.tables(columns), wanted)
        assert not feed_tables.problems

    def tables(self) -> dict[str, Counter[str]]:
        found = {}
        for (table,) in self.execute(
            "SELECT relname FROM pg_class WHERE relkind = 'r' AND relnamespace ="
            " 'public'::regnamespace"
        ):
            with self.connection.cursor() as cursor:
                cursor.execute(f'SELECT * FROM "{table}"')
                names = [column.name for column in cursor.description]
                rows = Counter(row_text(dict(zip(names, row, strict=True))) for row in cursor)
            if rows:
                found[table] = rows
        return found

    async def close(self) -> None:
        await self.runner.die()
        self.connection.close()


def play(
    server: PostgresServer, name: str, work: Callable[[Captured], Awaitable[None]], **more: Any
) -> None:
    async def opened() -> None:
        captured = Captured(server, name, **more)
        try:
            await work(captured)
        finally:
            await captured.close()

    asyncio.run(opened())


@pytest.fixture(autouse=True)
def _quick_looks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("aegis_cluster.cdc.postgres.table_watch.LOOK_S", 0.05)
    monkeypatch.setattr("aegis_cluster.cdc.postgres.chunks.IN_USE", Backoff(0.05, 0.05))


@pytest.mark.parametrize("partitions", [1, 3])
def test_a_key_with_columns_in_another_order_is_captured(
    server: PostgresServer, partitions: int
) -> None:
    async def work(it: Captured) -> None:
        it.execute("CREATE TABLE t (a int, b int, x text, PRIMARY KEY (b, a) INCLUDE (x))")
        it.execute("INSERT INTO t SELECT n, n % 3, 'old' FROM generate_series(1, 50) n")
        await it.until(lambda: len(it.changes) >= 50, "a snapshot")
        it.execute("UPDATE t SET x = 'new' WHERE a < 20; DELETE FROM t WHERE a > 40")
        await it.until_same()

    play(server, f"ordered{partitions}", work, partitions=partitions)


def test_a_table_that_takes_the_name_of_a_renamed_one_is_captured(server: PostgresServer) -> None:
    async def work(it: Captured) -> None:
        it.execute("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1), (2)")
        it.execute("CREATE TABLE u (id int PRIMARY KEY); INSERT INTO u VALUES (3)")
        await it.until_same()
        it.execute("ALTER TABLE t RENAME TO old; ALTER TABLE u RENAME TO t")
        await it.until_same()

    play(server, "renamed", work)


def test_tables_dropped_while_the_connector_is_away_are_noticed(server: PostgresServer) -> None:
    async def work(it: Captured) -> None:
        it.execute("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1), (2)")
        it.execute("CREATE TABLE u (id int PRIMARY KEY); INSERT INTO u VALUES (3)")
        it.execute("CREATE TABLE v (id int PRIMARY KEY)")
        await it.until_same()
        await it.runner.die()
        it.execute("DROP TABLE t; DROP TABLE u; CREATE TABLE u (id int PRIMARY KEY)")
        it.execute("INSERT INTO u VALUES (4)")
        await it.until_same()

    play(server, "away", work)


def test_a_table_dropped_and_recreated_before_its_snapshot_is_captured(
    server: PostgresServer,
) -> None:
    async def work(it: Captured) -> None:
        it.execute("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1), (2)")
        await it.until_same()
        database = it.runner.source._opened()  # type: ignore[union-attr]
        await it.until(lambda: database._output.progress.stage == "done", "the first snapshot ends")
        for number in range(3):
            it.execute(f"CREATE TABLE u (id int PRIMARY KEY); INSERT INTO u VALUES ({number})")
            database._watch.look_at = 0.0
            database._watch.look()
            if number < 2:
                it.execute("DROP TABLE u")
                database._watch.look_at = 0.0
                database._watch.look()
        await it.until(lambda: not database._output.progress.asked, "all of it is told")
        await it.until_same()

    play(server, "comes", work)


def test_tables_recreated_during_the_snapshot_are_captured(server: PostgresServer) -> None:
    async def work(it: Captured) -> None:
        for table in "tu":
            it.execute(f"CREATE TABLE {table} (id int PRIMARY KEY)")
            it.execute(f"INSERT INTO {table} SELECT generate_series(1, 1000)")
        await it.until(lambda: len(it.changes) > 0, "a snapshot has begun")
        for table in "tu":
            it.execute(f"DROP TABLE {table}; CREATE TABLE {table} (id int PRIMARY KEY)")
            it.execute(f"INSERT INTO {table} VALUES (5)")
        await it.until_same()

    play(server, "anew", work)


def test_a_column_type_that_changes_during_the_snapshot_is_captured(server: PostgresServer) -> None:
    async def work(it: Captured) -> None:
        it.execute("CREATE TABLE t (id int PRIMARY KEY, x int)")
        it.execute("INSERT INTO t SELECT n, n FROM generate_series(1, 1000) n")
        await it.until(lambda: len(it.changes) > 0, "a snapshot has begun")
        it.execute("ALTER TABLE t ALTER COLUMN x TYPE text USING 'x' || x")
        await it.until(lambda: len(it.changes) >= 1000, "a snapshot")
        found = {type(change.new_row["x"]) for change in it.changes if isinstance(change, Insert)}
        assert found == {int, str}

    play(server, "typed", work)


def test_a_table_with_a_generated_key_does_not_stop_the_others(server: PostgresServer) -> None:
    async def work(it: Captured) -> None:
        it.execute("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1), (2)")
        it.execute("CREATE TABLE g (x int, id int GENERATED ALWAYS AS (x + 1) STORED PRIMARY KEY)")
        it.execute("INSERT INTO g VALUES (1), (2)")
        await it.until(lambda: len(it.changes) >= 2, "a snapshot")

    play(server, "generated", work)


def test_a_table_that_loses_its_primary_key_can_still_be_updated(server: PostgresServer) -> None:
    async def work(it: Captured) -> None:
        it.execute("CREATE TABLE t (id int PRIMARY KEY, x int); INSERT INTO t VALUES (1), (2)")
        it.execute("CREATE TABLE u (id int PRIMARY KEY); INSERT INTO u VALUES (3)")
        await it.until_same()
        it.execute("ALTER TABLE t DROP CONSTRAINT t_pkey")

        def may_write() -> bool:
            with suppress(psycopg2.errors.ObjectNotInPrerequisiteState):
                it.execute("UPDATE t SET x = 5 WHERE id = 1")
                return True
            return False

        await it.until(may_write, "updates are allowed again")
        it.execute("DELETE FROM t WHERE id = 2; ALTER TABLE t ADD PRIMARY KEY (id)")
        await it.until_same()

    play(server, "taken", work)


def test_a_table_that_gets_another_primary_key_is_captured(server: PostgresServer) -> None:
    async def work(it: Captured) -> None:
        it.execute("CREATE TABLE t (id int PRIMARY KEY, x int NOT NULL)")
        it.execute("INSERT INTO t VALUES (1, 5), (2, 6)")
        await it.until_same()
        it.execute("ALTER TABLE t DROP CONSTRAINT t_pkey, ADD PRIMARY KEY (x)")
        it.execute("UPDATE t SET id = 9 WHERE x = 5")
        await it.until_same()

    play(server, "rekeyed", work)


def test_a_locked_new_table_does_not_delay_the_feed(server: PostgresServer) -> None:
    """The table is captured once the lock is released."""

    async def work(it: Captured) -> None:
        it.execute("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)")
        await it.until_same()
        before = it.began_again
        with closing(psycopg2.connect(it.dsn)) as other:
            other.autocommit = True
            cursor = other.cursor()
            cursor.execute("CREATE TABLE u (id int PRIMARY KEY); INSERT INTO u VALUES (1)")
            # VACUUM takes the same lock.
            cursor.execute("BEGIN; LOCK TABLE u IN SHARE UPDATE EXCLUSIVE MODE")
            for number in range(2, 12):
                it.execute(f"INSERT INTO t VALUES ({number})")
                await it.until(lambda n=number: len(it.changes) == n, "it goes on")  # type: ignore[misc]
            cursor.execute("COMMIT")
        await it.until_same()
        it.execute("DROP SCHEMA IF EXISTS more CASCADE; CREATE SCHEMA more")
        it.execute("CREATE TABLE more.v (id int PRIMARY KEY); INSERT INTO more.v VALUES (1)")
        await it.until(lambda: it.changes[-1].source.table == "v", "a new schema")
        it.execute("DROP SCHEMA more CASCADE")
        await it.until_same()
        assert it.began_again == before

    play(server, "locked", work)


def test_a_table_of_another_owner_is_left_out(
    server: PostgresServer, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    # The connector looks at the tables in every step.
    monkeypatch.setattr("aegis_cluster.cdc.postgres.table_watch.LOOK_S", 0)

    async def work(it: Captured) -> None:
        it.execute("CREATE ROLE app LOGIN REPLICATION; CREATE ROLE other")
        it.execute(f"GRANT CREATE ON DATABASE {it.name} TO app")
        it.execute("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)")
        it.execute("ALTER TABLE t OWNER TO app; GRANT ALL ON SCHEMA public TO app")
        it.execute("CREATE TABLE systems (id int PRIMARY KEY)")  # extensions create such tables
        it.dsn = it.dsn.replace("postgres@", "app@")
        await it.until(lambda: len(it.changes) == 1, "a snapshot")
        it.execute("CREATE TABLE theirs (id int PRIMARY KEY); ALTER TABLE theirs OWNER TO other")
        await it.until(lambda: "theirs of owned is somebody else's" in caplog.text, "a warning")
        for number in range(2, 6):
            it.execute(f"INSERT INTO t VALUES ({number})")
            await it.until(lambda n=number: len(it.changes) == n, "it goes on")  # type: ignore[misc]

    play(server, "owned", work)


def test_changes_read_between_transactions_end_with_a_last_one(server: PostgresServer) -> None:
    """Otherwise a reader of whole transactions would wait for the next transaction."""

    async def work(it: Captured) -> None:
        it.execute("CREATE TABLE t (x int); ALTER TABLE t REPLICA IDENTITY FULL")
        it.execute("INSERT INTO t VALUES (1), (2)")
        await it.until_same()
        assert it.changes[-1].is_last
        source = it.runner.source
        assert source is not None
        await it.until(lambda: source.progress() is None, "the table is let go")
        it.execute("DROP TABLE t; CREATE TABLE u (id int PRIMARY KEY)")
        await it.until_same()
        assert isinstance(it.changes[-1], Truncate)
        assert it.changes[-1].is_last

    play(server, "ended", work)


def test_a_snapshot_request_fails_when_the_connection_is_lost(
    server: PostgresServer,
) -> None:
    async def work(it: Captured) -> None:
        it.execute("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)")
        await it.until_same()
        source = it.runner.source
        assert source is not None
        asking = asyncio.ensure_future(source.snapshot("t"))
        await asyncio.sleep(0)
        await it.runner.die()
        async with asyncio.timeout(5):
            with pytest.raises(SourceUnavailable):
                await asking

    play(server, "asked", work)


def test_a_process_with_more_than_1024_open_files_can_capture(server: PostgresServer) -> None:
    """`select` supports only the first 1,024 file descriptors."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, 4_096), hard))
    held = [os.open(os.devnull, os.O_RDONLY) for _ in range(1_100)]

    async def work(it: Captured) -> None:
        it.execute("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)")
        await it.until_same()

    try:
        play(server, "crowded", work)
    finally:
        for number in held:
            os.close(number)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.mark.parametrize("crash", ["never", "before", "after"])
def test_a_large_row_that_moves_behind_the_snapshots_position_is_captured(
    server: PostgresServer, crash: str
) -> None:
    """The connector may crash before the row moves, or as soon as the feed has the change."""

    async def work(it: Captured) -> None:
        it.execute("CREATE TABLE t (id int PRIMARY KEY, big text)")
        it.execute("ALTER TABLE t ALTER COLUMN big SET STORAGE EXTERNAL")
        it.execute("INSERT INTO t SELECT n, repeat('x', 2500) FROM generate_series(1, 600) n")
        await it.until(lambda: len(it.changes) > 0, "a snapshot has begun")
        if crash == "before":
            await it.runner.die()
        it.execute("UPDATE t SET id = -1 WHERE id = 600")
        if crash == "after":
            await it.until(lambda: any(one.key == {"id": -1} for one in it.changes), "it has moved")
            await it.runner.die()
        await it.until_same()

    play(server, f"moves_{crash}", work)


def test_a_source_closed_while_it_reads_a_table_without_a_key_starts_again(
    server: PostgresServer,
) -> None:
    async def work(it: Captured) -> None:
        it.execute("CREATE TABLE t (x int); ALTER TABLE t REPLICA IDENTITY FULL")
        it.execute("INSERT INTO t SELECT generate_series(1, 500)")
        await it.until(lambda: len(it.changes) > 0, "a snapshot has begun")
        await it.runner.die()
        gc.collect()  # an error that cannot be caught would be reported here
        await it.until_same()

    play(server, "broken", work)


def test_a_page_of_large_rows_without_a_key_is_captured(
    server: PostgresServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One page may refer to more than is read at once."""
    monkeypatch.setattr("aegis_cluster.cdc.postgres.table_reader.LINES_BYTES_MAX", 20_000)

    async def work(it: Captured) -> None:
        it.execute("CREATE TABLE t (x int, big text); ALTER TABLE t REPLICA IDENTITY FULL")
        it.execute("ALTER TABLE t ALTER COLUMN big SET STORAGE EXTERNAL")
        it.execute("INSERT INTO t SELECT n, repeat('x', 3000) FROM generate_series(1, 300) n")
        await it.until_same()

    play(server, "pages", work)


def test_a_deferrable_primary_key_does_not_block_updates(server: PostgresServer) -> None:
    """PostgreSQL refuses updates of a published table that has no other key."""

    async def work(it: Captured) -> None:
        it.execute("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)")
        it.execute("CREATE TABLE late (id int PRIMARY KEY DEFERRABLE); INSERT INTO late VALUES (1)")
        it.execute("CREATE TABLE whole (id int PRIMARY KEY DEFERRABLE, x text)")
        it.execute("ALTER TABLE whole REPLICA IDENTITY FULL")
        it.execute("INSERT INTO whole VALUES (1, 'a'), (2, 'b')")
        await it.until(lambda: len(it.changes) >= 3, "a snapshot")
        it.execute("UPDATE late SET id = 5; DROP TABLE late; UPDATE whole SET id = 3 - id")
        await it.until_same()

    play(server, "late", work)


def test_a_selected_table_that_was_dropped_does_not_stop_the_others(
    server: PostgresServer,
) -> None:
    async def work(it: Captured) -> None:
        it.options["tables"] = ["t", "u"]
        it.execute("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)")
        it.execute("CREATE TABLE u (id int PRIMARY KEY); INSERT INTO u VALUES (2)")
        await it.until_same()
        it.execute("DROP TABLE u")
        await it.runner.die()
        it.execute("INSERT INTO t VALUES (3)")
        await it.until_same()
        it.execute("DROP TABLE t")
        await it.runner.die()
        await it.until_same()
        it.execute("CREATE TABLE u (id int PRIMARY KEY); INSERT INTO u VALUES (4)")
        await it.until_same()

    play(server, "fewer", work)


def test_a_table_removed_from_the_selection_is_left_out_at_once(server: PostgresServer) -> None:
    """Its earlier changes are left out too: one of them may be a row that no feed can hold."""

    async def work(it: Captured) -> None:
        it.execute("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)")
        it.execute("CREATE TABLE u (id int PRIMARY KEY); INSERT INTO u VALUES (2)")
        await it.until_same()
        await it.runner.die()
        it.execute("BEGIN; INSERT INTO t VALUES (3); INSERT INTO u VALUES (4), (5); COMMIT")
        it.execute("TRUNCATE u")
        it.options["tables"] = ["t"]
        await it.until(lambda: it.changes[-1].key == {"id": 3}, "it goes on")
        it.execute("INSERT INTO t VALUES (6)")
        await it.until(lambda: it.changes[-1].key == {"id": 6}, "it goes on")
        assert [change.key for change in it.changes] == [{"id": n} for n in (1, 2, 3, 6)]
        assert it.changes[-2].is_last

    play(server, "unnamed", work)


def test_a_key_can_be_dropped_while_the_feed_has_a_part_of_a_transaction(
    server: PostgresServer,
) -> None:
    """Positions within the transaction must stay the same."""

    async def work(it: Captured) -> None:
        it.execute("CREATE TABLE t (id int PRIMARY KEY); ALTER TABLE t REPLICA IDENTITY FULL")
        it.execute("CREATE TABLE u (id int PRIMARY KEY)")
        it.execute("INSERT INTO t SELECT generate_series(1, 60)")
        await it.until_same()
        database = it.runner.source._opened()  # type: ignore[union-attr]
        await it.until(lambda: database._output.progress.stage == "done", "the first snapshot ends")
        count = len(it.changes)
        it.execute("BEGIN; UPDATE t SET id = id + 100; INSERT INTO u SELECT generate_series(1, 9)")
        it.execute("COMMIT")
        await it.until(lambda: len(it.changes) >= count + 100, "a part of it")
        assert len(it.changes) < count + 120
        await it.runner.die()
        it.execute("ALTER TABLE t DROP CONSTRAINT t_pkey")
        await it.until_same()

    play(server, "middle", work)


def test_a_dropped_publication_counts_as_a_lost_slot(server: PostgresServer) -> None:
    """Changes made without the publication are lost."""

    async def work(it: Captured) -> None:
        it.execute("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)")
        await it.until_same()
        it.execute("DROP PUBLICATION aegis_dropped; INSERT INTO t VALUES (2)")
        with pytest.raises(SourceError, match=r"publication .* on_lost_slot='snapshot'"):
            await it.until(lambda: False, "it is told")
        await it.runner.die()
        it.options["on_lost_slot"] = "snapshot"
        await it.until_same()
        it.execute("DROP PUBLICATION aegis_dropped")  # the table itself does not change this time
        await it.until(lambda: bool(it.execute("SELECT 1 FROM pg_publication")), "made anew")
        it.execute("UPDATE t SET id = 3 WHERE id = 2")
        await it.until_same()

    play(server, "dropped", work)


def test_a_server_that_is_behind_the_feed_is_refused(server: PostgresServer) -> None:
    """Its new changes would be mistaken for changes that the feed already has."""

    async def work(it: Captured) -> None:
        it.execute("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)")
        await it.until_same()
        await it.runner.die()
        await it.runner.feed.append(0, (1 << 60, 0), None, 0.0)
        with pytest.raises(SourceError, match="behind what the feed has"):
            await it.until(lambda: False, "it is told")

    play(server, "older", work)


def test_a_connector_waits_until_a_standby_is_promoted() -> None:
    """During a failover, a slot that the standby lacks is not lost."""
    with postgres() as server:

        async def work(it: Captured) -> None:
            it.execute("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)")
            await it.until_same()
            await it.runner.die()
            it.connection.close()
            signal, slot = server.directory / "standby.signal", server.directory / "pg_replslot"
            server.kill()
            signal.touch()
            away = (slot / "aegis_standby").rename(server.directory / "away")
            server.start()
            before = it.began_again
            await it.until(lambda: it.began_again > before + 2, "it tries again")
            server.kill()
            signal.unlink()
            away.rename(slot / "aegis_standby")
            server.start()
            it.connect()
            it.execute("INSERT INTO t VALUES (2)")
            await it.until_same()

        play(server, "standby", work)


def test_columns_added_to_existing_rows_are_captured(server: PostgresServer) -> None:
    async def work(it: Captured) -> None:
        it.execute(
            "CREATE TABLE t (id int PRIMARY KEY, x int); INSERT INTO t VALUES (1, 1), (2, 2)"
        )
        it.execute("CREATE TABLE u (x int); ALTER TABLE u REPLICA IDENTITY FULL")
        it.execute("INSERT INTO u VALUES (1), (1)")
        await it.until_same()
        source = it.runner.source
        await it.until(lambda: source is not None and source.progress() is None, "u is let go")
        it.execute("ALTER TABLE t ADD COLUMN y text DEFAULT 'y', ADD COLUMN z serial")
        it.execute("ALTER TABLE t ALTER COLUMN y DROP DEFAULT")
        it.execute("ALTER TABLE u ADD COLUMN y text DEFAULT 'y'")
        await it.until_same()
        await it.runner.die()
        it.execute("ALTER TABLE t RENAME COLUMN x TO w")
        await it.until_same()
        count = len(it.changes)
        it.execute("ALTER TABLE t ADD COLUMN v int, DROP COLUMN y")
        it.execute("INSERT INTO t VALUES (3)")
        database = it.runner.source._opened()  # type: ignore[union-attr]
        database._watch.look_at = 0.0
        await it.until(lambda: len(it.changes) > count, "it goes on")
        for _ in range(2):
            await it.step()
        assert len(it.changes) == count + 1  # the feed already has everything else

    play(server, "columns", work)


def test_a_column_that_may_reuse_the_name_of_an_unseen_one_does_not_fit() -> None:
    have = Basis(1, ("id",), ("id",))
    for columns, still_fits in (
        (("id", "y"), True),
        (("id", None), True),
        (("id", None, "y"), False),
    ):
        now = Basis(1, ("id",), columns)
        assert CapturedTable("t", now, frozenset()).still_fits(have) is still_fits


def test_a_column_that_was_never_seen_leaves_no_values_behind(server: PostgresServer) -> None:
    """It was added and dropped while the connector was away, and a new column has its name."""

    async def work(it: Captured) -> None:
        it.execute("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (0)")
        await it.until_same()
        source = it.runner.source
        await it.until(lambda: source is not None and source.progress() is None, "all is read")
        await it.runner.die()
        it.execute("ALTER TABLE t ADD COLUMN y text DEFAULT 'new'")
        it.execute("INSERT INTO t VALUES (1), (2)")
        it.execute("ALTER TABLE t DROP COLUMN y")
        it.execute("ALTER TABLE t ADD COLUMN y text")
        it.execute("INSERT INTO t VALUES (3, 'mine')")
        await it.until_same()

    play(server, "unseen", work)


@pytest.mark.parametrize("had_y", [False, True])
def test_a_temporary_column_name_is_forgotten_after_a_crash(
    server: PostgresServer, monkeypatch: pytest.MonkeyPatch, had_y: bool
) -> None:
    """Only the connector that crashed read the temporary name, in the stream of changes."""
    monkeypatch.setattr("aegis_cluster.cdc.postgres.table_watch.LOOK_S", 1000)

    async def work(it: Captured) -> None:
        it.execute("CREATE TABLE t (id int PRIMARY KEY, y int, x int)")
        if not had_y:
            it.execute("ALTER TABLE t DROP y")
        it.execute("INSERT INTO t VALUES (1, 1)")
        await it.until_same()
        if had_y:
            it.execute("ALTER TABLE t DROP y")
            await it.runner.die()
        await it.until(lambda: it.runner.source is not None, "it goes on")
        database = it.runner.source._opened()  # type: ignore[union-attr]
        await it.until(lambda: database._watch.look_at > 0, "it has looked")
        count = len(it.changes)
        it.execute("ALTER TABLE t RENAME x TO y; INSERT INTO t (id, y) VALUES (2, 2)")
        await it.until(lambda: len(it.changes) > count, "the feed has the row")
        it.execute("ALTER TABLE t RENAME y TO x")
        await it.runner.die()
        await it.until_same({"t": ["id", "x"]})

    play(server, f"renamed_{had_y}".lower(), work)


@pytest.mark.parametrize("dies", [False, True])
def test_a_temporary_table_name_that_is_never_seen_loses_no_rows(
    server: PostgresServer, monkeypatch: pytest.MonkeyPatch, dies: bool
) -> None:
    monkeypatch.setattr("aegis_cluster.cdc.postgres.table_watch.LOOK_S", 1000 if dies else 0.05)

    async def work(it: Captured) -> None:
        it.execute("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)")
        await it.until_same()
        database = it.runner.source._opened()  # type: ignore[union-attr]
        await it.until(lambda: database._watch.look_at > 0, "it has looked")
        count = len(it.changes)
        it.execute("ALTER TABLE t RENAME TO u; INSERT INTO u VALUES (2); ALTER TABLE u RENAME TO t")
        if dies:
            await it.until(lambda: len(it.changes) > count, "the feed has the row")
            await it.runner.die()
        await it.until_same()

    play(server, f"called_{dies}".lower(), work)


@pytest.mark.sampled
@pytest.mark.parametrize("look_s", [0.05, 1000])
@pytest.mark.parametrize("seed", range(3))
def test_columns_may_change_at_any_time_around_a_crashing_connector(
    server: PostgresServer, monkeypatch: pytest.MonkeyPatch, seed: int, look_s: float
) -> None:
    """The connector looks at the tables when it starts and now and then."""
    monkeypatch.setattr("aegis_cluster.cdc.postgres.table_watch.LOOK_S", look_s)
    monkeypatch.setattr("aegis_cluster.cdc.source_thread.IDLE_S", 0.0)
    monkeypatch.setattr("aegis_cluster.cdc.postgres.reader.WAIT_S", 0.002)
    monkeypatch.setattr("chaos.cdc.application.ROWS", 10)
    rng = random.Random(seed)

    async def work(it: Captured) -> None:
        it.execute(application.TABLES[0])
        with it.connection.cursor() as cursor:
            application.fill(cursor, 0)
            await it.until_same()
            for _ in range(40):
                match rng.choice(("alter", "write", "go on", "go on", "die")):
                    case "alter":
                        application.alter(cursor, rng, lambda *_: None)
                    case "write":
                        application.write(cursor, rng)
                    case "go on":
                        for _ in range(rng.randint(1, 20)):
                            await it.step()
                    case "die":
                        await it.runner.die()
            await it.runner.die()
            await it.until_same({"items": application.columns_of(cursor, "items")})

    play(server, f"dies_{seed}_{int(look_s)}", work)


def test_a_feed_can_start_while_its_table_is_vacuumed(server: PostgresServer) -> None:
    """PostgreSQL's autovacuum releases a table when another session has waited a second for it."""

    async def work(it: Captured) -> None:
        it.execute("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)")
        with closing(psycopg2.connect(it.dsn)) as other:
            other.cursor().execute("LOCK TABLE t IN SHARE UPDATE EXCLUSIVE MODE")
            letting_go = threading.Timer(0.4, other.rollback)
            letting_go.start()
            await it.until_same()
            letting_go.join()
        assert not it.began_again

    play(server, "vacuumed", work)


@pytest.mark.parametrize("when", ["before", "later"])
def test_text_that_is_not_utf_8_is_reported(server: PostgresServer, when: str) -> None:
    """A database with the encoding SQL_ASCII accepts any bytes."""

    async def work(it: Captured) -> None:
        it.execute("CREATE TABLE t (id int PRIMARY KEY, x text); INSERT INTO t VALUES (1, 'a')")
        if when == "later":
            await it.until_same()
        it.execute("INSERT INTO t VALUES (2, E'\\xff')")
        told = r'The row {"id":2} of public.t: It has text that is not UTF-8.* skip = '
        with pytest.raises(SourceError, match=told):
            await it.until(lambda: False, "it is told")
        await it.runner.die()
        it.runner.skip = ["public.t:*"]
        it.execute("INSERT INTO t VALUES (3, 'b')")
        await it.until(lambda: {"id": 3} in [change.key for change in it.changes], "it goes on")
        await it.until(lambda: bool(it.runner.skipped), "it is skipped")
        assert [bad.key for bad in it.runner.skipped] == [b'{"id":2}']
        it.execute("UPDATE t SET x = 'c' WHERE id = 2")
        await it.until_same()

    play(server, f"ascii_{when}", work, more="ENCODING 'SQL_ASCII' LOCALE 'C' TEMPLATE template0")


def test_a_new_table_with_uncommitted_rows_is_captured(server: PostgresServer) -> None:
    """A slot lacks what a transaction did before the table was published."""

    async def work(it: Captured) -> None:
        it.execute("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)")
        await it.until_same()
        it.execute("CREATE TABLE u (id int PRIMARY KEY)")
        with closing(psycopg2.connect(it.dsn)) as other:
            other.cursor().execute("INSERT INTO u VALUES (2)")
            published = "SELECT 1 FROM pg_publication_tables WHERE tablename = 'u'"
            await it.until(lambda: bool(it.execute(published)), "it is published")
            for number in range(3, 9):
                it.execute(f"INSERT INTO t VALUES ({number})")
                await it.until(lambda n=number: it.changes[-1].key == {"id": n}, "it goes on")  # type: ignore[misc]
            other.commit()
        await it.until_same()

    play(server, "filling", work)
