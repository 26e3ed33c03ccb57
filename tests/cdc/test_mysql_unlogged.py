"""What a real server does not log row by row is read again, or the connector says why not."""

from __future__ import annotations

import asyncio
import itertools
import os
import socket
import threading
from contextlib import closing
from typing import TYPE_CHECKING, Any

import msgspec
import pytest

from aegis_cluster.cdc import Truncate
from aegis_cluster.cdc.mysql import binlog, system_catalog
from aegis_cluster.cdc.mysql.connection import Address, connect
from aegis_cluster.cdc.mysql.snapshots import Snapshots
from aegis_cluster.cdc.mysql.stream import ChangeStream
from aegis_cluster.errors import SourceError, SourceUnavailable
from chaos.servers.mariadb_server import MariaDBServer, mariadb
from tests.cdc.mysql_feed import Feed, kinds_and_keys, without_waste  # noqa: F401 - a fixture
from tests.cdc.mysql_servers import SAMPLED_SERVERS, forget
from tests.needs import needs_mariadb
from tests.tiers import does_not_apply
from tests.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator

    from chaos.servers.mysql_server import MySQLServer

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(240)]


@pytest.fixture(autouse=True)
def _without_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("aegis_cluster.cdc.mysql.snapshots.REST_S", 0.0)
    monkeypatch.setattr("aegis_cluster.cdc.mysql.reader.WATCH_S", 0.1)


@pytest.fixture(scope="module", params=SAMPLED_SERVERS)
def whole_module(request: pytest.FixtureRequest) -> Iterator[MySQLServer]:
    with request.param() as server:
        yield server


@pytest.fixture
def server(whole_module: MySQLServer) -> MySQLServer:
    """The database `shop` has a table `t` with two rows, and `other` is empty."""
    for *_, name in whole_module.run("XA RECOVER"):  # those of a failed test would keep their locks
        whole_module.run(f"XA ROLLBACK '{os.fsdecode(name)}'")
    whole_module.run(
        "SET foreign_key_checks = 0", "DROP DATABASE IF EXISTS other", "DROP DATABASE shop",
        "CREATE DATABASE shop", "CREATE DATABASE other", "USE shop", *table("t"),
        "DROP USER IF EXISTS cdc, narrow",
    )  # fmt: skip
    return whole_module


def table(
    name: str, columns: str = "id INT PRIMARY KEY, v VARCHAR(20)", end: str = ""
) -> list[str]:
    return [f"CREATE TABLE {name} ({columns}) {end}", f"INSERT INTO {name} VALUES (1, 1), (2, 2)"]


def child(name: str, parent: str, action: str) -> list[str]:
    return table(
        name, f"id INT PRIMARY KEY, v INT, FOREIGN KEY (v) REFERENCES {parent} (id) {action}"
    )


def xa(name: str, *statements: str) -> list[str]:
    return [f"XA START '{name}'", *statements, f"XA END '{name}'"]


def truncated(changes: list) -> set[str]:
    return {change.source.table for change in changes if isinstance(change, Truncate)}


@pytest.mark.release
def test_xa_transactions_arrive_however_they_began_and_end(server: MySQLServer) -> None:
    async def play() -> None:
        server.run(*table("other.o"), *xa("o", "DELETE FROM other.o"), "XA PREPARE 'o'")
        server.run(*xa("t", "DELETE FROM t WHERE id = 1"), "XA PREPARE 't'")
        server.run("FLUSH BINARY LOGS", *table("u"))
        async with Feed(server, tables="u") as only_u, Feed(server, tables="u") as second:
            await only_u.news()
            await only_u.crash()
            await second.news()
            second.options["tables"] = None
            await second.crash()
            server.run("XA COMMIT 'o'", "XA COMMIT 't'")
            server.run(*xa("x", "INSERT INTO u VALUES (3, 3)"), "XA COMMIT 'x' ONE PHASE")
            assert kinds_and_keys(await only_u.news()) == [("Insert", (3,))]
            await only_u.crash()
            await second.news()
            assert not second.differences("t", "u")

    asyncio.run(play())


def test_children_of_cascading_keys_get_their_changes_without_a_truncate(
    server: MySQLServer,
) -> None:
    async def play() -> None:
        server.run(
            *table("other.p"), *child("a", "other.p", "ON DELETE CASCADE"),
            *child("b", "a", "ON DELETE SET NULL"), *child("c", "t", "ON UPDATE CASCADE"),
        )  # fmt: skip
        async with Feed(server, partitions=2) as feed:
            await feed.news()
            server.run("UPDATE t SET v = 'x'")
            assert len(await feed.news()) == 2
            server.run("DELETE FROM other.p WHERE id = 1", "UPDATE t SET id = 7 WHERE id = 2")
            changes = [(c.source.table, *kinds_and_keys([c])[0]) for c in await feed.news()]
            assert sorted(change for change in changes if change[0] != "t") == [
                ("a", "Delete", (1,)), ("b", "Update", (1,)), ("c", "Update", (2,))
            ]  # fmt: skip
            await feed.crash()
            await feed.news()
            reader = feed.runner.source._opened()
            learnt = reader._snapshots._sent  # in the background, unless the server logs cascades
            while "c" in reader._schema.children and not (
                "c" in learnt and learnt["c"].is_complete
            ):
                await feed.news()
            server.run("UPDATE t SET id = 8 WHERE id = 7")
            assert not truncated(await feed.news())
            await feed.crash()
            # The next connector never sees this key.
            server.run("DELETE FROM other.p", "ALTER TABLE a DROP FOREIGN KEY a_ibfk_1")
            await feed.news()
            assert not feed.differences("t", "a", "b", "c")

    asyncio.run(play())


@pytest.mark.parametrize("step", ["_read", "_arrive"])
@pytest.mark.parametrize("chunk", [1, 2])
def test_a_cascade_arrives_while_the_rows_of_its_child_are_still_being_learnt(
    server: MySQLServer, monkeypatch: pytest.MonkeyPatch, step: str, chunk: int
) -> None:
    """The cascade commits before a chunk is read, or between the reading and the use of a chunk."""
    monkeypatch.setattr("aegis_cluster.cdc.mysql.snapshots.ROWS_AT_FIRST", 1)
    original = getattr(Snapshots, step)
    chunks = itertools.count(1)
    has_cascaded = threading.Event()

    def after_a_cascade(*arguments: Any) -> Any:
        if next(chunks) == chunk:
            server.run("DELETE FROM t WHERE id = 1", "UPDATE t SET id = 7 WHERE id = 2")
            has_cascaded.set()
        return original(*arguments)

    async def play() -> None:
        server.run(*child("c", "t", "ON DELETE CASCADE ON UPDATE CASCADE"))
        async with Feed(server) as feed:
            await feed.news()
            if "c" not in feed.runner.source._opened()._schema.children:
                does_not_apply("this server logs cascades")
            await feed.crash()
            monkeypatch.setattr(Snapshots, step, after_a_cascade)
            while not has_cascaded.is_set():
                await feed.news()
            await feed.news()
            assert not feed.differences("t", "c")

    asyncio.run(play())


def test_merge_tables_and_their_parts_follow_each_other(server: MySQLServer) -> None:
    async def play() -> None:
        server.run(
            *table("part", end="ENGINE = MyISAM"),
            table("whole", end="ENGINE = MERGE UNION = (part) INSERT_METHOD = LAST")[0],
        )
        async with Feed(server) as feed:
            for sql in ("DO 0", "INSERT INTO whole VALUES (3, 3)", "DELETE FROM part WHERE id = 1"):
                server.run(sql)
                await feed.news()
                assert not feed.differences("t", "part", "whole")

    asyncio.run(play())


def test_heartbeats_that_piled_up_before_a_change_are_no_sign_of_a_new_log(server, monkeypatch):
    async def play() -> None:
        async with Feed(server) as feed:
            await feed.news()
            reader = feed.runner.source._opened()
            dump = reader._dump._sock
            wait_until(
                lambda: len(socket.socket.recv(dump, 500, socket.MSG_PEEK)) == 500, "heartbeats"
            )
            server.run("INSERT INTO t VALUES (3, 3)")
            monkeypatch.setattr("aegis_cluster.cdc.mysql.reader.WATCH_S", 1_000)
            for _ in range(3):
                reader._watched_at -= 1_000  # so each heartbeat leads to a check
                await feed.runner.source._run(reader._step)
            assert kinds_and_keys(await feed.news()) == [("Insert", (3,))]

    asyncio.run(play())


def test_a_mark_names_the_file_that_it_points_into(
    server: MySQLServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A prepared transaction keeps the mark in an older file, which began at another time."""
    take = ChangeStream.take

    def take_with_other_times(stream, event):
        is_first = event.type == binlog.FORMAT
        take(stream, event._replace(seconds=stream.at.file) if is_first else event)

    monkeypatch.setattr(ChangeStream, "take", take_with_other_times)
    monkeypatch.setattr("aegis_cluster.cdc.mysql.reader.QUIET_S", 0.0)

    async def play() -> None:
        async with Feed(server) as feed:
            await feed.news()
            with closing(server.connect()) as session:
                for sql in (*xa("x", "INSERT INTO t VALUES (3, 3)"), "XA PREPARE 'x'"):
                    session.query(sql)
                server.run("FLUSH BINARY LOGS", *table("u"))
                await feed.news()
                await feed.crash()
                session.query("XA COMMIT 'x'")
            await feed.news()
            assert not feed.differences("t", "u")

    asyncio.run(play())


@pytest.mark.parametrize("is_new", [False, True])
def test_a_dropped_foreign_key_is_followed_across_crashes(
    server: MySQLServer, is_new: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The connector dies after a mark between the cascade and the end of its key."""
    monkeypatch.setattr("aegis_cluster.cdc.mysql.reader.QUIET_S", 0.0)
    add = "ALTER TABLE c ADD CONSTRAINT f FOREIGN KEY (v) REFERENCES t (id) ON DELETE CASCADE"

    async def play() -> None:
        server.run(*table("c", "id INT PRIMARY KEY, v INT"), "DO 0" if is_new else add)
        async with Feed(server) as feed:
            await feed.news()
            await feed.crash()
            server.run(
                add if is_new else "DO 0", "DELETE FROM t WHERE id = 1", "CREATE TABLE u (id INT)",
                "ALTER TABLE c DROP FOREIGN KEY f",
            )  # fmt: skip
            while len(feed.rows("t")) == 2:
                await feed.runner.step()
            while not (await feed.runner.step()).mark:
                pass
            await feed.crash()
            await feed.news()
            assert not feed.differences("t", "c")

    asyncio.run(play())


def test_a_new_sequence_has_no_rows_in_the_feed(server: MySQLServer) -> None:
    if not isinstance(server, MariaDBServer):
        does_not_apply("MySQL has no sequences")

    async def play() -> None:
        async with Feed(server) as feed:
            await feed.news()
            server.run("CREATE SEQUENCE s CACHE 2", "DO NEXTVAL(s), NEXTVAL(s), NEXTVAL(s)")
            assert await feed.news() == []

    asyncio.run(play())


def test_parts_are_read_again_if_their_merge_table_is_gone(server: MySQLServer) -> None:
    async def play() -> None:
        server.run(*table("part", end="ENGINE = MyISAM"))
        async with Feed(server) as feed:
            await feed.news()
            await feed.crash()
            server.run(
                table("whole", end="ENGINE = MERGE UNION = (part) INSERT_METHOD = LAST")[0],
                "INSERT INTO whole VALUES (3, 3)", "DROP TABLE whole",
            )  # fmt: skip
            await feed.news()
            assert not feed.differences("t", "part")

    asyncio.run(play())


@pytest.mark.parametrize("how", ["with its database", "in a lost log", "without the log"])
def test_a_table_that_vanishes_while_no_connector_runs_is_emptied(
    server: MySQLServer, how: str
) -> None:
    async def play() -> None:
        async with Feed(server, on_lost_slot="snapshot") as feed:
            await feed.news()
            server.run(*table("gone"))
            await feed.news()
            await feed.crash()
            server.run(*{
                "with its database":
                    ["DROP DATABASE shop", "CREATE DATABASE shop", "USE shop", *table("t")],
                "in a lost log": ["DROP TABLE gone", forget(server)],
                "without the log": ["SET sql_log_bin = 0", "DROP TABLE gone"],
            }[how])  # fmt: skip
            await feed.news()
            assert not feed.differences("t")

    asyncio.run(play())


def test_a_table_that_is_altered_between_the_queries_of_a_look_is_read(
    server: MySQLServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    ask, alterations = system_catalog.fetch_rows, ["ALTER TABLE t RENAME COLUMN id TO number"]

    def alter_first(connection, sql):
        if "STATISTICS" in sql and alterations:
            server.run(alterations.pop())
        return ask(connection, sql)

    monkeypatch.setattr(system_catalog, "fetch_rows", alter_first)
    with closing(connect(Address.parse(server.url))) as connection:
        read = system_catalog.tables_of(connection, "shop")["t"]
    assert (read.names, read.key) == (("number", "v"), ("number",))


@pytest.mark.parametrize("is_away", [False, True])
def test_the_key_is_the_one_that_the_server_takes(server: MySQLServer, is_away: bool) -> None:
    async def play() -> None:
        server.run(
            *table("u", "a INT NOT NULL, b INT NOT NULL, UNIQUE z (b, a), UNIQUE y (a, b)"),
            *table("w", "a INT NOT NULL, b INT NOT NULL"),
            *table("x", "a INT, b INT, INDEX i (a)"),
        )
        if isinstance(server, MariaDBServer):
            server.run(*table("h", "a INT, b TEXT NOT NULL UNIQUE"))
        else:
            server.run(*table("h", "a INT, b INT, INDEX ((a + b))"))
        async with Feed(server) as feed:
            await feed.news()
            for steps in (
                ["UPDATE h SET a = 5", "DELETE FROM u WHERE a = 1",
                 "CREATE UNIQUE INDEX i ON w (a)"],
                ["UPDATE w SET b = 9", "DROP INDEX i ON w", "INSERT INTO w VALUES (1, 1)",
                 "DELETE FROM w WHERE b = 1", "ALTER TABLE w ADD UNIQUE i (a)"],
            ):  # fmt: skip
                if is_away:
                    await feed.crash()
                server.run(*steps)
                assert truncated(await feed.news()) == {"w"}
                assert not feed.differences("t", "u", "w", "x", "h")

    asyncio.run(play())


def test_a_feed_of_release_2_has_its_wrong_keys_mended_once(
    server: MySQLServer, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "aegis_cluster.cdc")

    async def play() -> None:
        server.run(*table("u", "id INT NOT NULL UNIQUE, v INT"))
        async with Feed(server) as feed:
            await feed.news()
            await feed.crash()
            (partition,) = feed.runner.feed.tables
            mark = msgspec.msgpack.decode(partition.committed.mark)
            mark[8] = []
            first, second = partition.committed.position
            await feed.runner.feed.append(
                0, (first, second + 1), None, 0, mark=msgspec.msgpack.encode(mark)
            )
            assert kinds_and_keys(await feed.news()) == [
                ("Truncate", None),
                ("Insert", (1,)),
                ("Insert", (2,)),
            ]
            assert "The table u is read again once" in caplog.text
            await feed.crash()
            assert not await feed.news()

    asyncio.run(play())


def test_statements_are_understood_however_they_are_written(server: MySQLServer) -> None:
    parts = "PARTITION BY RANGE (id) (PARTITION p0 VALUES LESS THAN (9))"
    steps = {
        "a": ["--\n-- again\n--\nTRUNCATE TABLE`a`"],
        "b": ["ALTER TABLE -- why\n b DROP COLUMN v"],
        "c": ["SET sql_mode = 'ANSI_QUOTES,NO_BACKSLASH_ESCAPES'",
              "ALTER TABLE \"c\" COMMENT '\\', DROP v"],
        "d": ["/*!99999 ALTER TABLE d COMMENT '' */ /*!40000 TRUNCATE d */"],
        "e": ["ALTER TABLE p EXCHANGE PARTITION p0 WITH TABLE e"],
        "é": ["SET NAMES latin1", "TRUNCATE é".encode("latin1")],
        "f": ["SET sql_mode = ''", "ALTER TABLE f MODIFY v VARCHAR(0)",
              "ALTER TABLE f MODIFY v VARCHAR(20)"],
    }  # fmt: skip

    async def play() -> None:
        server.run(*(sql for name in steps for sql in table(name)), table("p", end=parts)[0])
        async with Feed(server) as feed:
            await feed.news()
            for statements in steps.values():
                server.run(*statements)
            await feed.news()
            assert not feed.differences("t", "p", *steps)

    asyncio.run(play())


def test_definitions_that_change_no_row_leave_the_feed_alone(server: MySQLServer) -> None:
    async def play() -> None:
        async with Feed(server) as feed:
            await feed.news()
            for is_away in (False, True):
                if is_away:
                    await feed.crash()
                server.run(
                    "ALTER TABLE t COMMENT = 'drop', AUTO_INCREMENT = 9", "CREATE INDEX i ON t (v)",
                    "ALTER TABLE t ADD UNIQUE u (v), ALTER v SET DEFAULT 'x', ALGORITHM = COPY",
                    "ALTER TABLE t DROP INDEX i, RENAME INDEX u TO w", "DROP INDEX w ON t",
                    "ALTER TABLE t ENGINE = InnoDB", "OPTIMIZE TABLE t", "ANALYZE TABLE t",
                    "ALTER TABLE t PARTITION BY HASH (id) PARTITIONS 2",
                    "ALTER TABLE t REMOVE PARTITIONING", "CREATE VIEW s AS SELECT * FROM t",
                    "DROP VIEW s", "CREATE TRIGGER g BEFORE DELETE ON t FOR EACH ROW SET @a = 1",
                    "DROP TRIGGER g", "FLUSH TABLES", "GRANT SELECT ON other.* TO cdc",
                )  # fmt: skip
                assert not await feed.news()
            server.run("ALTER TABLE t MODIFY v VARCHAR(99) NOT NULL COMMENT 'a', MODIFY id BIGINT")
            assert not await feed.news()

    asyncio.run(play())


def test_a_definition_that_was_not_logged_is_noticed(server: MySQLServer) -> None:
    async def play() -> None:
        async with Feed(server) as feed:
            await feed.news()
            server.run("SET sql_log_bin = 0", "ALTER TABLE t ADD w INT DEFAULT 3")
            server.run("UPDATE t SET v = 'x' WHERE id = 1")
            await feed.news()
            assert not feed.differences("t")
            await feed.crash()
            server.run("SET sql_log_bin = 0", *table("u"))
            await feed.news()
            assert not feed.differences("t", "u")

    asyncio.run(play())


def test_tables_that_cannot_be_captured_are_named(server: MySQLServer) -> None:
    async def play() -> None:
        if isinstance(server, MariaDBServer):
            server.run(*table("odd", end="WITH SYSTEM VERSIONING"), "CREATE SEQUENCE s")
        else:
            server.run(
                *table("odd", end="ENGINE = BLACKHOLE"),
                "CREATE FUNCTION nextval(s INT) RETURNS INT DETERMINISTIC RETURN 1",
            )
        async with Feed(server) as feed:
            await feed.news()
            server.run("INSERT INTO odd VALUES (3, 3)", "SELECT NEXTVAL(s) FROM (SELECT 1 s) x")
            assert not await feed.news()
            assert "odd is not captured" in feed.warnings
        async with Feed(server, tables=["odd"]) as feed:
            with pytest.raises(SourceError, match="The table odd has"):
                await feed.news()

    asyncio.run(play())


def test_tables_and_columns_that_the_user_may_not_read_are_left_out(server: MySQLServer) -> None:
    async def play() -> None:
        server.run(
            *table("unseen"), *table("partly"), "CREATE USER narrow", "GRANT SELECT ON t TO narrow",
            "GRANT SELECT (id) ON partly TO narrow",
            "GRANT REPLICATION SLAVE, REPLICATION CLIENT ON *.* TO narrow",
        )  # fmt: skip
        async with Feed(server, url=server.url.replace("root", "narrow")) as feed:
            await feed.news()
            server.run("UPDATE unseen SET v = 5", "UPDATE partly SET v = 5")
            assert not await feed.news()
            assert "may not read all tables" in feed.warnings
            assert "partly is not captured" in feed.warnings
            server.run("GRANT SELECT ON unseen TO narrow")
            await feed.news()
            assert not feed.differences("t", "unseen")
            server.run("REVOKE SELECT ON unseen FROM narrow")
            with pytest.raises(SourceError, match="GRANT SELECT"):
                await feed.news()

    asyncio.run(play())


@pytest.mark.parametrize(
    ("sql", "stops"),
    [
        ("REPLACE INTO other.sums SELECT 1, BIT_XOR(CRC32(v)) FROM t", False),
        ("CREATE TABLE u (PRIMARY KEY (id)) SELECT * FROM t", False),
        ("SELECT other.f()", True),
        ("INSERT INTO other.sums VALUES (9, other.f())", True),
        ("DELETE FROM other.triggering", True),
        ("UPDATE other.seen SET v = 'x'", True),
    ],
)
def test_a_write_in_statement_format_stops_the_feed_if_it_can_reach_a_table(
    server: MySQLServer, sql: str, stops: bool
) -> None:
    if "CREATE" in sql and server.run("SHOW VARIABLES LIKE 'gtid_mode'") == [("gtid_mode", "ON")]:
        does_not_apply("this server refuses the statement")

    async def play() -> None:
        server.run(
            *table("other.sums"), *table("other.triggering"),
            "CREATE VIEW other.seen AS SELECT * FROM t",
            "CREATE FUNCTION other.f() RETURNS INT DETERMINISTIC BEGIN UPDATE shop.t SET v = 'f';"
            " RETURN 1; END",
            "CREATE TRIGGER other.g AFTER DELETE ON other.triggering FOR EACH ROW SET @a = f()",
        )  # fmt: skip
        async with Feed(server, url=server.url) as feed:
            await feed.news()
            server.run("SET binlog_format = STATEMENT", sql)
            if stops:
                with pytest.raises(SourceError, match="binlog_format other than ROW"):
                    await feed.news()
            else:
                await feed.news()
                assert not feed.differences(*(name for (name,) in server.run("SHOW TABLES")))

    asyncio.run(play())


def test_what_the_user_cannot_see_behind_a_statement_is_said(server: MySQLServer) -> None:
    async def play() -> None:
        server.run(
            *table("other.sums"), "CREATE FUNCTION other.f() RETURNS INT DETERMINISTIC RETURN 1"
        )
        async with Feed(server) as feed:
            await feed.news()
            as_text = "SET binlog_format = STATEMENT"
            server.run(as_text, "REPLACE INTO other.sums (id, v) SELECT 1, COUNT(*) FROM t")
            assert not await feed.news()
            assert not await feed.news()  # the reader shows a warning in its next step
            assert "Sessions write to other.sums" in feed.warnings
            server.run(as_text, "UPDATE other.sums SET v = other.f()")
            with pytest.raises(SourceError, match="binlog_format other than ROW"):
                await feed.news()

    asyncio.run(play())


def test_a_snapshot_has_all_rows_whatever_the_server_gives_its_sessions(
    server: MySQLServer,
) -> None:
    async def play() -> None:
        numbers = "WITH RECURSIVE s (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < 90)"
        server.run(
            "CREATE TABLE l (k TEXT CHARSET latin1, PRIMARY KEY (k(1200)))",
            f"INSERT INTO l {numbers} SELECT CONCAT(REPEAT('x', 1100), SHA2(i, 256)) FROM s",
            "CREATE TABLE j (k VARCHAR(9) CHARSET cp932 COLLATE cp932_bin PRIMARY KEY, i INT)",
            f"INSERT INTO j {numbers} SELECT CONCAT(UNHEX('ED40'), i), i FROM s",
            "SET GLOBAL sql_select_limit = 1, max_join_size = 5, autocommit = 0",
        )
        try:
            async with Feed(server) as feed:
                await feed.news()
        finally:
            server.run(
                "SET GLOBAL sql_select_limit = DEFAULT, max_join_size = DEFAULT",
                "SET GLOBAL autocommit = 1",
            )
        assert not feed.differences("t", "l", "j")

    asyncio.run(play())


def test_rows_that_cannot_be_read_have_only_their_table_read_again(server: MySQLServer) -> None:
    async def play() -> None:
        server.run(*table("u"))
        async with Feed(server, on_lost_slot="snapshot") as feed:
            await feed.news()
            await feed.crash()
            server.run("SET GLOBAL binlog_row_metadata = MINIMAL", "DELETE FROM t WHERE id = 1",
                       "SET GLOBAL binlog_row_metadata = FULL")  # fmt: skip
            assert truncated(await feed.news()) == {"t"}
            assert not feed.differences("t", "u")

    asyncio.run(play())


def test_rolled_back_rows_are_never_delivered(
    server: MySQLServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aegis_cluster.cdc.mysql.held.MEMORY_BYTES", 30)

    async def play() -> None:
        async with Feed(server) as feed:
            await feed.news()
            keep = "CREATE TEMPORARY TABLE IF NOT EXISTS work{} (i INT)".format
            server.run(
                "BEGIN", "INSERT INTO t VALUES (3, 3)", "SAVEPOINT `S x`", keep(1),
                "INSERT INTO t VALUES (4, 4)", "SAVEPOINT b", "INSERT INTO t VALUES (5, 5)",
                "ROLLBACK TO `s X`", "INSERT INTO t VALUES (6, 6)", "COMMIT",
                "BEGIN", "INSERT INTO t VALUES (7, 7)", keep(2), "ROLLBACK",
            )  # fmt: skip
            assert kinds_and_keys(await feed.news()) == [("Insert", (3,)), ("Insert", (6,))]

    asyncio.run(play())


def test_two_resets_in_a_row_are_distinguished(server: MySQLServer) -> None:
    async def play() -> None:
        server.run(forget(server), "INSERT INTO t VALUES (3, 3)")
        async with Feed(server) as feed:
            await feed.runner.step()
            await feed.runner.step()
            await feed.crash()
            server.run(forget(server), *(f"INSERT INTO t VALUES ({n}, {n})" for n in (4, 5)))
            with pytest.raises(SourceError, match="has started a new one"):
                await feed.news()

    asyncio.run(play())


def test_a_reset_log_is_noticed_in_its_first_file(server: MySQLServer) -> None:
    async def read_on(feed: Feed) -> None:
        while True:
            try:
                await feed.news()
            except SourceUnavailable:
                await feed.crash()

    async def play() -> None:
        server.run(forget(server), "CREATE TABLE big SELECT REPEAT('x', 50000) x")
        async with Feed(server) as feed:
            await feed.news()
            server.run(forget(server), "INSERT INTO t VALUES (3, 3)")
            with pytest.raises(SourceError, match="has started a new one"):
                await asyncio.wait_for(read_on(feed), 60)

    asyncio.run(play())


def test_a_mistyped_database_is_a_warning(server: MySQLServer) -> None:
    async def play() -> None:
        async with Feed(server, url=server.url, databases=["other", "ohter"]) as feed:
            await feed.news()
            assert "no database 'ohter'" in feed.warnings
            assert "'other'" not in feed.warnings

    asyncio.run(play())


def test_one_feed_has_several_databases(server: MySQLServer) -> None:
    async def play() -> None:
        server.run(*table("other.t"), *table("other.tmp"))
        async with Feed(server, url=server.url, databases=[], exclude="other.tmp*") as feed:
            assert {change.source.full_name for change in await feed.news()} == {"shop.t"}
            await feed.crash()
            feed.options["databases"] = ["other"]
            assert {change.source.full_name for change in await feed.news()} == {"other.t"}
            server.run("DELETE FROM other.t WHERE id = 1", "RENAME TABLE t TO other.u")
            assert [(c.source.full_name, type(c).__name__) for c in await feed.news()] == [
                ("other.t", "Delete"), ("shop.t", "Truncate"), ("other.u", "Truncate"),
                ("other.u", "Insert"), ("other.u", "Insert"),
            ]  # fmt: skip
            await feed.crash()
            del feed.options["databases"]
            with pytest.raises(SourceError, match="began with `databases`"):
                await feed.news()

    asyncio.run(play())


@needs_mariadb
def test_names_and_filters_are_those_of_the_server() -> None:
    async def play(server: MySQLServer) -> None:
        server.run(*table("Orders"), "CREATE DATABASE quiet", *table("quiet.t"))
        async with Feed(server, url=server.url.replace("shop", "Shop"), tables="ORDERS") as feed:
            await feed.news()
            server.run("TRUNCATE SHOP.Orders", "INSERT INTO Orders VALUES (3, 3)")
            assert kinds_and_keys(await feed.news()) == [("Truncate", None), ("Insert", (3,))]
            assert "binlog_ignore_db" in feed.warnings
        async with Feed(server, url=server.url.replace("shop", "quiet")) as feed:
            with pytest.raises(SourceError, match="does not log the database quiet"):
                await feed.news()
        server.run("CHANGE MASTER TO MASTER_HOST = '127.0.0.1', MASTER_PORT ="
                   f" {server.port}", "START SLAVE SQL_THREAD")  # fmt: skip
        async with Feed(server) as feed:
            with pytest.raises(SourceError, match="log_slave_updates"):
                await feed.news()

    with mariadb(lower_case_table_names="1", binlog_ignore_db="quiet") as server:
        asyncio.run(play(server))
