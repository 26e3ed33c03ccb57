"""Real MariaDB and MySQL servers are captured while others write, with every type, altered tables
and restarts."""

from __future__ import annotations

import asyncio
import json
import sqlite3
import threading
from contextlib import closing
from dataclasses import replace
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import TYPE_CHECKING, Any
from uuid import UUID

import pytest

from aegis_cluster import Offset, StreamingEngine, SubscribeConfig, TopicConfig
from aegis_cluster.cdc import CDCConfig, CDCEngine, Insert, MySQLSource, SQLiteTarget
from aegis_cluster.errors import ConfigError, SourceError, SourceUnavailable
from chaos.servers.mariadb_server import MariaDBServer
from tests.cdc.model import exactly, replayed_tables, sent
from tests.cdc.mysql_feed import Feed, kinds_and_keys, rows_of, without_waste  # noqa: F401 - a fixture
from tests.cdc.mysql_servers import SERVERS, catch_up, forget, replicate, with_gtids
from tests.tiers import does_not_apply
from tests.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from aegis_cluster.cdc import ChangeEvent
    from chaos.servers.mysql_server import MySQLServer

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(240)]


@pytest.fixture(scope="module", params=SERVERS)
def whole_module(request: pytest.FixtureRequest) -> Iterator[MySQLServer]:
    with request.param() as server:
        yield server


@pytest.fixture
def shared(whole_module: MySQLServer) -> MySQLServer:
    """Several tests share this server, each with an empty database."""
    whole_module.run("DROP DATABASE shop", "CREATE DATABASE shop")
    return whole_module


def writing(server: MySQLServer, stop: threading.Event) -> None:
    """Write all the time, in transactions of two statements."""
    connection = server.connect()
    with connection.cursor() as cursor:
        number = 0
        while not stop.wait(0.001):  # a pace that a connector can follow
            number += 1
            cursor.execute("BEGIN")
            cursor.execute(
                "INSERT INTO users VALUES (%s, 'w', 1) ON DUPLICATE KEY UPDATE balance ="
                " balance + 1", (number % 700,),
            )  # fmt: skip
            cursor.execute("DELETE FROM users WHERE id = %s", ((number * 7) % 900,))
            cursor.execute("ROLLBACK" if number % 5 == 0 else "COMMIT")
    connection.close()


async def changes_until(cdc: CDCEngine, last: dict[str, Any]) -> list[ChangeEvent]:
    """Return all changes up to the one with this key."""
    found = []
    async with cdc.subscribe("*") as subscription:
        async for change in subscription:
            found.append(change)
            if change.key == last:
                return found
    raise AssertionError("the subscription ended")


def test_a_database_is_captured_without_gap_or_repeat(tmp_path: Path, shared: MySQLServer) -> None:
    shared.run(
        "CREATE TABLE users (id INT PRIMARY KEY, name TEXT, balance DECIMAL(10, 2))",
        "INSERT INTO users WITH RECURSIVE n (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM n WHERE"
        " n < 900) SELECT n, 'first', n FROM n",
    )

    async def play() -> None:
        stop = threading.Event()
        writer = threading.Thread(target=writing, args=(shared, stop))
        async with StreamingEngine.open(tmp_path / "data") as engine:
            writer.start()
            try:
                async with CDCEngine(engine, MySQLSource(shared.url), topic=TopicConfig()) as cdc:
                    await sent(cdc, 1_000)  # more than the snapshot has
                async with CDCEngine(engine, MySQLSource(shared.url)) as cdc:
                    await sent(cdc, 100)
            finally:
                stop.set()
                writer.join()
            shared.kill()
            shared.start()
            async with CDCEngine(engine, MySQLSource(shared.url)) as cdc:
                shared.run("INSERT INTO users VALUES (5000, 'last', 0.10)")
                changes = await changes_until(cdc, {"id": 5000})
        assert replayed_tables(changes)["users"] == rows_of(shared, "users")
        assert any(change.is_snapshot for change in changes)

    asyncio.run(asyncio.wait_for(play(), 60))


COLUMNS = """id BIGINT UNSIGNED PRIMARY KEY, tiny TINYINT UNSIGNED, small SMALLINT,
 medium MEDIUMINT, medium_un MEDIUMINT UNSIGNED, y YEAR, n DECIMAL(30, 12),
 parts DECIMAL(5, 5), f FLOAT, g DOUBLE,
 flag BIT(1), bits BIT(9), b64 BIT(64), d DATE, dt DATETIME, dt3 DATETIME(3), ts TIMESTAMP NULL,
 ts1 TIMESTAMP(1) NULL, t TIME, t1 TIME(1), t6 TIME(6), c CHAR(5), wide CHAR(200), la VARCHAR(20)
 CHARACTER SET latin1, cy VARCHAR(300) CHARACTER SET cp1251, ja VARCHAR(20) CHARACTER SET sjis,
 bin BINARY(4), varbin VARBINARY(9), txt TEXT, raw BLOB, e ENUM('a', 'é') CHARACTER SET latin1,
 s SET('x', 'ü', 'z') CHARACTER SET latin1, virt INT AS (tiny + 1) VIRTUAL,
 kept INT AS (tiny + 2) STORED, unseen INT INVISIBLE DEFAULT 8"""
FULL = """18446744073709551615, 255, -32768, -8388608, 16777215, 2024,
 -123456789012345678.000000000012, -0.00012, 0.1, 1e-300, 1, 257, 18446744073709551615,
 '2024-02-29', '9999-12-31 23:59:59', '2024-01-01 00:00:00.005', '2024-06-01 12:00:00',
 '2024-06-01 12:00:00.5', '-838:59:59', '-00:00:00.5', '-01:02:03.000001', 'ab', 'ü€',
 CONCAT('é', _latin1 X'81'), 'Привет', '日本', X'00FF', X'00FF00', 'a\\0b', '\\0', 'é', 'x,ü'"""
ZEROS = """0, 0, 0, 0, 0, 0, 0, 0, 16777216, 0, 0, 0, 0, '0000-00-00', '0000-00-00',
 '2024-00-01 00:00:00.005', '0000-00-00', '0000-00-00', 0, 0, 0, '', '', '', '', '', '', '', '',
 '', '', ''"""
VALUES: dict[str, Any] = {
    "id": 2**64 - 1, "tiny": 255, "small": -32768, "medium": -8388608, "medium_un": 16777215,
    "y": 2024, "n": Decimal("-123456789012345678.000000000012"), "parts": Decimal("-0.00012"),
    "f": 0.1, "g": 1e-300, "flag": 1, "bits": 257, "b64": 2**64 - 1, "d": date(2024, 2, 29),
    "dt": datetime.fromisoformat("9999-12-31T23:59:59"),
    "dt3": datetime.fromisoformat("2024-01-01T00:00:00.005"),
    "ts": datetime(2024, 6, 1, 12, tzinfo=UTC),
    "ts1": datetime(2024, 6, 1, 12, 0, 0, 500_000, tzinfo=UTC), "t": "-838:59:59",
    "t1": "-00:00:00.5", "t6": "-01:02:03.000001", "c": "ab", "wide": "ü€", "la": "é\x81",
    "cy": "Привет", "ja": "日本", "bin": b"\0\xff\0\0", "varbin": b"\0\xff\0", "txt": "a\0b",
    "raw": b"\0", "e": "é", "s": "x,ü", "virt": 256, "kept": 257,
    "unseen": 8,
}  # fmt: skip


def test_every_mysql_type_has_equal_values_in_snapshot_and_log(shared: MySQLServer) -> None:
    async def play() -> None:
        await equal(
            shared, COLUMNS, VALUES, f"{FULL}, DEFAULT, DEFAULT", f"{ZEROS}, DEFAULT, DEFAULT"
        )

    asyncio.run(play())


async def equal(server: MySQLServer, columns: str, wanted: dict[str, Any], *rows: str) -> None:
    """Check that the snapshot and the log give equal rows, and that one of them is `wanted`."""
    insert = [
        "SET sql_mode = 'NO_AUTO_VALUE_ON_ZERO', time_zone = '+00:00'",
        *(f"INSERT INTO kinds VALUES ({row})" for row in rows),
        "INSERT INTO kinds (id) VALUES (1)",
    ]
    server.run(f"CREATE TABLE kinds ({columns})", *insert)
    async with Feed(server) as feed:
        await feed.news()
        read = feed.rows("kinds")
        assert exactly(wanted) in read
        server.run("DELETE FROM kinds")
        await feed.news()
        assert not feed.rows("kinds")
        server.run(*insert)
        assert not any(change.is_snapshot for change in await feed.news())
        assert feed.rows("kinds") == read


MARIADB = """id BIGINT PRIMARY KEY, u UUID, ip INET6, packed TEXT COMPRESSED, j JSON"""
MYSQL = """id BIGINT PRIMARY KEY, j JSON"""
DOCUMENT = """JSON_OBJECT('d', CAST('2024-02-29' AS DATE), 'at', CAST('2024-02-29 23:59:58.5' AS
 DATETIME(6)), 't', CAST('-10:02:03' AS TIME), 'n', CAST(-1.50 AS DECIMAL(9, 2)), 'x', 1e300, 'y',
 0.1e0, 'z', -1e-7, 'w', 1e15, 'big', 18446744073709551615, 'é"', 'ü\\n\t\u0001/', 'raw', X'00FF',
 'deep', JSON_ARRAY(NULL, TRUE, FALSE, JSON_OBJECT(), JSON_ARRAY(), 1, -70000, 5000000000))"""


def test_types_that_only_mariadb_or_only_mysql_has_are_captured(shared: MySQLServer) -> None:
    async def play() -> None:
        if isinstance(shared, MariaDBServer):
            text = '{"a": [1, 2.50]}'
            first_row = {"u": UUID("6ba7b810-9dad-11d1-80b4-00c04fd430c8"), "ip": "::1", "j": text}
            row = f"5, '{first_row['u']}', '::1', REPEAT('é', 300), '{text}'"
            wanted = {"id": 5, "packed": "é" * 300, **first_row}
            await equal(shared, MARIADB, wanted, row, "6, NULL, NULL, '', 'null'")
        else:
            ((text,),) = shared.run(f"SELECT CAST({DOCUMENT} AS CHAR)")
            await equal(
                shared, MYSQL, {"id": 5, "j": json.loads(text)}, f"5, {DOCUMENT}", "6, '[]'"
            )

    asyncio.run(play())


# The log lists every character set, or a default and the exceptions.
@pytest.mark.parametrize("others", [0, 4])
def test_columns_after_a_spatial_column_keep_their_character_sets(
    shared: MySQLServer, others: int
) -> None:
    more = [f"u{number}" for number in range(others)]
    columns = "id INT PRIMARY KEY, shape POINT, raw BINARY(1), la CHAR(1) CHARACTER SET latin1"
    columns += "".join(f", {name} CHAR(1) CHARACTER SET utf8mb4" for name in more)
    wanted = {"id": 5, "shape": None, "raw": b"\xe9", "la": "é", **dict.fromkeys(more, "ü")}
    row = "5, NULL, X'E9', 'é'" + ", 'ü'" * others
    asyncio.run(equal(shared, columns, wanted, row))


def test_changed_tables_and_prepared_transactions_are_captured(shared: MySQLServer) -> None:
    """Tables are truncated, altered, renamed and dropped, and XA transactions are prepared."""

    async def play() -> None:
        shared.run("CREATE TABLE t (id INT PRIMARY KEY, x INT)", "INSERT INTO t VALUES (1, 1)")
        async with Feed(shared) as feed:
            assert kinds_and_keys(await feed.news()) == [("Insert", (1,))]
            shared.run("/* why */ TRUNCATE TABLE `t`", "INSERT INTO t VALUES (2, 2)")
            assert kinds_and_keys(await feed.news()) == [("Truncate", None), ("Insert", (2,))]
            shared.run("ALTER TABLE t ADD COLUMN more INT DEFAULT 7")
            (read,) = await feed.news()
            assert isinstance(read, Insert)
            assert read.new_row == {"id": 2, "x": 2, "more": 7}
            shared.run("ALTER TABLE t DROP PRIMARY KEY, ADD PRIMARY KEY (x)")
            assert kinds_and_keys(await feed.news()) == [("Truncate", None), ("Insert", (2,))]
            shared.run("RENAME TABLE t TO other")
            gone, _, read = await feed.news()
            assert (gone.source.table, read.source.table) == ("t", "other")
            shared.run("XA START 'a'", "INSERT INTO other VALUES (3, 3, 3)", "XA END 'a'",
                       "XA PREPARE 'a'")  # fmt: skip
            assert not await feed.news()
            await feed.crash()
            shared.run("INSERT INTO other VALUES (4, 4, 4)", "XA COMMIT 'a'")
            assert kinds_and_keys(await feed.news()) == [("Insert", (4,)), ("Insert", (3,))]
            shared.run("DROP TABLE other")
            assert kinds_and_keys(await feed.news()) == [("Truncate", None)]
            assert not feed.rows("other")

    asyncio.run(play())


def test_transactions_are_whole_and_in_order(shared: MySQLServer) -> None:
    async def play() -> None:
        shared.run("CREATE TABLE t (id INT PRIMARY KEY, x INT)")
        async with Feed(shared) as feed:
            await feed.news()
            shared.run("BEGIN", "INSERT INTO t VALUES (1, 1), (2, 1)", "SAVEPOINT s",
                       "INSERT INTO t VALUES (9, 9)", "ROLLBACK TO s", "UPDATE t SET id = 5 WHERE"
                       " id = 2", "COMMIT", "BEGIN", "DELETE FROM t", "ROLLBACK")  # fmt: skip
            found = await feed.news()
            assert kinds_and_keys(found) == [
                ("Insert", (1,)), ("Insert", (2,)), ("Delete", (2,)), ("Insert", (5,))
            ]  # fmt: skip
            assert [change.is_last for change in found] == [False, False, False, True]
            assert len({change.transaction_id for change in found}) == 1

    asyncio.run(play())


def test_rolled_back_changes_are_left_out_next_to_a_table_without_transactions(
    shared: MySQLServer,
) -> None:
    """The log then has the rolled-back changes too, followed by a rollback."""
    if dict(shared.run("SHOW VARIABLES LIKE 'gtid_mode'")).get("gtid_mode") == "ON":
        does_not_apply("this server refuses such transactions")

    async def play() -> None:
        shared.run("CREATE TABLE t (id INT PRIMARY KEY)",
                   "CREATE TABLE u (id INT PRIMARY KEY) ENGINE = MyISAM")  # fmt: skip
        async with Feed(shared) as feed:
            await feed.news()
            shared.run("BEGIN", "INSERT INTO t VALUES (1)", "SAVEPOINT s", "INSERT INTO t VALUES"
                       " (2)", "INSERT INTO u VALUES (2)", "ROLLBACK TO s", "COMMIT")  # fmt: skip
            await feed.news()
            shared.run("BEGIN", "INSERT INTO t VALUES (3)", "INSERT INTO u VALUES (3)", "ROLLBACK")
            await feed.news()
            assert feed.rows("t") == rows_of(shared, "t") != []
            assert feed.rows("u") == rows_of(shared, "u") != []

    asyncio.run(play())


@pytest.mark.parametrize(
    ("statement", "back"),
    [
        ("SET GLOBAL binlog_format = MIXED", "SET GLOBAL binlog_format = ROW"),
        ("SET GLOBAL binlog_row_image = MINIMAL", "SET GLOBAL binlog_row_image = FULL"),
        ("SET GLOBAL binlog_row_metadata = MINIMAL", "SET GLOBAL binlog_row_metadata = FULL"),
    ],
)
def test_a_binary_log_without_complete_rows_is_refused(
    shared: MySQLServer, statement: str, back: str
) -> None:
    async def play() -> None:
        shared.run("CREATE TABLE t (id INT PRIMARY KEY)", statement)
        try:
            async with Feed(shared) as feed:
                with pytest.raises(SourceError, match=back):
                    await feed.news()
        finally:
            shared.run(back)

    asyncio.run(play())


@pytest.mark.parametrize(
    "setting", ["binlog_format = STATEMENT", "binlog_row_image = MINIMAL", "purged"]
)
def test_changes_missing_from_the_log_stop_the_feed_or_cause_a_snapshot(
    shared: MySQLServer, setting: str
) -> None:
    """A session may have settings of its own, and the server may delete a log that was not read."""

    async def play() -> None:
        shared.run("CREATE TABLE t (id INT PRIMARY KEY, x INT, y INT)",
                   "INSERT INTO t VALUES (1, 1, 1), (2, 2, 2)")  # fmt: skip
        async with Feed(shared) as stops, Feed(shared, on_lost_slot="snapshot") as goes_on:
            for feed in (stops, goes_on):
                await feed.news()
                await feed.crash()
            if setting == "purged":
                shared.run("UPDATE t SET x = 5", "FLUSH BINARY LOGS")
                last = shared.run("SHOW BINARY LOGS")[-1][0]
                purge = (f"PURGE BINARY LOGS TO '{last}'", "SHOW BINARY LOGS")
                # The server may not know yet that the connector no longer reads the log.
                wait_until(lambda: len(shared.run(*purge)) == 1, "the log is not deleted")
            else:
                shared.run(f"SET SESSION {setting}", "UPDATE t SET x = 5 WHERE id = 1")
            shared.run("DELETE FROM t WHERE id = 2")
            with pytest.raises(SourceError, match="on_lost_slot='snapshot'"):
                await stops.news()
            await goes_on.news()
            assert goes_on.rows("t") == rows_of(shared, "t")
            shared.run("INSERT INTO t VALUES (3, 3, 3)")
            assert kinds_and_keys(await goes_on.news()) == [("Insert", (3,))]

    asyncio.run(play())


def test_invalid_mysql_addresses_and_table_names_are_refused(shared: MySQLServer) -> None:
    for url in ("mysql://host", "mysql://host:x/shop", "http://host/shop", "mysql://h/a?b=1"):
        with pytest.raises(ConfigError, match="MySQL"):
            MySQLSource(url)
    with pytest.raises(ConfigError, match="'stop', 'snapshot'"):
        MySQLSource(shared.url, on_lost_slot="go")

    async def play() -> None:
        shared.run("CREATE TABLE users (id INT PRIMARY KEY)")
        async with Feed(shared, tables="user") as feed:
            with pytest.raises(SourceError, match="did you mean 'users'"):
                await feed.news()

    asyncio.run(play())


def test_a_new_connector_ends_the_previous_one(shared: MySQLServer) -> None:
    async def play() -> None:
        shared.run("CREATE TABLE t (id INT PRIMARY KEY)", "INSERT INTO t VALUES (1)")
        first, second = MySQLSource(shared.url), MySQLSource(shared.url)
        feed = Feed(shared)
        await feed.news()
        await feed.crash()
        points = feed.points
        await first.open("cluster/shop", points, 50)
        await second.open("cluster/shop", points, 50)

        async def read_on() -> None:
            while True:
                await first.read()

        with pytest.raises(SourceUnavailable):
            await asyncio.wait_for(read_on(), 10)
        shared.run("INSERT INTO t VALUES (2)")
        while not (batch := await second.read()).changes:
            pass
        assert [change.key for change in batch.changes] == [{"id": 2}]
        await first.close()
        await second.close()

    asyncio.run(play())


@pytest.mark.release
@pytest.mark.parametrize("kind", SERVERS)
def test_a_mysql_feed_continues_on_a_replica(kind: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("MARK_S", "QUIET_S"):
        monkeypatch.setattr(f"aegis_cluster.cdc.mysql.reader.{name}", 1e6)

    async def play(server: MySQLServer, replica: MySQLServer) -> None:
        server.run("CREATE TABLE t (id INT PRIMARY KEY)", "INSERT INTO t VALUES (1), (2)",
                   "FLUSH BINARY LOGS", "INSERT INTO t VALUES (3)")  # fmt: skip
        replicate(server, replica)
        async with Feed(server, partitions=3) as feed:
            assert len(await feed.news()) == 3
            # The server is busy to the end, and the feed's last batch reaches only one partition.
            for number in range(100, 110):
                server.run(f"INSERT INTO t VALUES ({number})")
                while not (await feed.runner.step()).changes:
                    pass
            server.run("INSERT INTO t VALUES (110), (111), (112), (113), (114), (115)")
            while not (batch := await feed.runner.source.read()).changes:
                pass
            await feed.runner._sender.send(replace(batch, only=frozenset({0})))
            catch_up(server, replica)
            server.kill()
            feed.server = replica
            await feed.crash()
            replica.run("INSERT INTO t VALUES (4)")
            assert {type(change) for change in await feed.news()} == {Insert}
            assert len(feed.runner.feed.changes()) == 3 + 16 + 1
            await feed.crash()
            replica.run("INSERT INTO t VALUES (5)")
            assert kinds_and_keys(await feed.news()) == [("Insert", (5,))]
            assert feed.rows("t") == rows_of(replica, "t")
            await feed.crash()
            # The replica gives GTIDs that the feed has already seen to other transactions.
            replica.run(forget(replica), *(f"INSERT INTO t VALUES ({n})" for n in range(10, 40)))
            with pytest.raises(SourceError, match="has started a new"):
                await feed.news()

    with with_gtids(kind, 1) as server, with_gtids(kind, 2) as replica:
        asyncio.run(play(server, replica))


def test_a_mysql_feed_has_whole_transactions_and_can_be_mirrored(
    tmp_path: Path, shared: MySQLServer
) -> None:
    async def play() -> None:
        shared.run("CREATE TABLE t (id INT PRIMARY KEY, x VARCHAR(9), n DECIMAL(9, 2))",
                   "INSERT INTO t VALUES (1, 'a', 1.10), (2, 'b', 2)")  # fmt: skip
        copy = tmp_path / "copy.db"
        async with (
            StreamingEngine.open(tmp_path / "data") as engine,
            CDCEngine(engine, MySQLSource(shared.url)) as cdc,
        ):
            shared.run("BEGIN", "UPDATE t SET id = 3 WHERE id = 1", "DELETE FROM t WHERE id = 2",
                       "INSERT INTO t VALUES (4, 'd', 4)", "COMMIT")  # fmt: skip
            async with cdc.subscribe("t", CDCConfig(snapshot=False)) as changes:
                found = await anext(changes.transactions())
                assert kinds_and_keys(list(found)) == [
                    ("Delete", (1,)), ("Insert", (3,)), ("Delete", (2,)), ("Insert", (4,))
                ]  # fmt: skip
            async with cdc.apply_to(SQLiteTarget(copy)) as mirror:
                await mirror.caught_up()
        with closing(sqlite3.connect(copy)) as connection:
            rows = connection.execute("SELECT id, x, n FROM t ORDER BY id").fetchall()
        assert [(key, x, Decimal(str(n))) for key, x, n in rows] == [
            (3, "a", Decimal("1.10")), (4, "d", Decimal(4))
        ]  # fmt: skip

    asyncio.run(asyncio.wait_for(play(), 60))


@pytest.mark.parametrize(
    "alter", ["ALTER TABLE users CHANGE mail post TEXT", "RENAME TABLE users TO people"]
)
def test_masked_values_stay_hidden_after_a_rename(
    tmp_path: Path, shared: MySQLServer, alter: str
) -> None:
    async def play() -> None:
        shared.run("CREATE TABLE users (id INT PRIMARY KEY, mail TEXT)",
                   "INSERT INTO users VALUES (1, 'secret')")  # fmt: skip
        masks = {"users": CDCConfig(masks={"mail": "***"})}
        async with StreamingEngine.open(tmp_path / "data") as engine:
            async with CDCEngine(engine, MySQLSource(shared.url), tables=masks) as cdc:
                ((table,),) = shared.run(alter, "SHOW TABLES")
                shared.run(f"INSERT INTO {table} VALUES (2, 'secret')")
                with pytest.raises(ConfigError, match="new name"):
                    await asyncio.wait_for(cdc.stopped(), 20)
            with pytest.raises(ConfigError):
                async with CDCEngine(engine, MySQLSource(shared.url), tables=masks) as cdc:
                    await asyncio.wait_for(cdc.stopped(), 20)
            async with engine.subscribe("shop", SubscribeConfig(start=Offset.EARLIEST)) as feed:
                found = await feed.poll(1_000, timeout=1)
        assert found
        assert "secret" not in repr(found)

    asyncio.run(asyncio.wait_for(play(), 60))


def test_a_table_added_to_the_selection_gets_a_snapshot(shared: MySQLServer) -> None:
    async def play() -> None:
        for table in "ab":
            shared.run(
                f"CREATE TABLE {table} (id INT PRIMARY KEY)", f"INSERT INTO {table} VALUES (1)"
            )
        async with Feed(shared, tables=["a"]) as feed:
            assert kinds_and_keys(await feed.news()) == [("Insert", (1,))]
            await feed.crash()
            feed.options["tables"] = None
            assert kinds_and_keys(await feed.news()) == [("Truncate", None), ("Insert", (1,))]
            await feed.crash()
            assert not await feed.news()
            assert feed.rows("a") == feed.rows("b") == rows_of(shared, "b")

    asyncio.run(play())


STEPS = (
    "JSON_SET(j, '$.a[1]', 5, '$.\"b c\"', 7.25, '$.new', JSON_OBJECT('x', 1e300))",
    "JSON_REMOVE(j, '$.a[0]', '$.deep.list[1]')",
    "JSON_REPLACE(j, '$.deep.é', 'ü', '$.deep.list', JSON_ARRAY(1, 2, 3))",
    "JSON_ARRAY_INSERT(j, '$.a[0]', 'first')",
    "JSON_ARRAY_APPEND(j, '$.a', NULL)",
    "JSON_SET(j, '$.a[99]', TRUE)",
    "JSON_SET(j, '$', JSON_ARRAY())",
)


def test_compressed_transactions_partial_json_and_tagged_gtids_are_read(
    shared: MySQLServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    if isinstance(shared, MariaDBServer):
        does_not_apply("MariaDB has none of these")
    monkeypatch.setattr("aegis_cluster.cdc.mysql.binlog.PACKED_BYTES", 10_000)
    document = '{"a": [1, 2, {"b": 3}], "b c": 1.5, "deep": {"é": "e", "list": [1, [2], 3]}}'

    async def play() -> None:
        shared.run("CREATE TABLE t (id INT PRIMARY KEY, j JSON, plain TEXT, k JSON)",
                   f"INSERT INTO t VALUES (1, '{document}', 'x', '[1, 2, 3]')")  # fmt: skip
        async with Feed(shared) as feed:
            await feed.news()
            for number, step in enumerate(STEPS):
                packed = "ON" if number % 2 else "OFF"
                shared.run(
                    "SET binlog_row_value_options = 'PARTIAL_JSON'",
                    f"SET binlog_transaction_compression = {packed}",
                    f"UPDATE t SET j = {step}, k = JSON_SET(k, '$[1]', {number})",
                )
                (update,) = await feed.news()
                ((j, k),) = shared.run("SELECT j, k FROM t")
                assert update.new_row == {
                    "id": 1, "j": json.loads(j), "plain": "x", "k": json.loads(k)
                }, step  # fmt: skip
            shared.run("SET binlog_transaction_compression = ON", "BEGIN", *(
                f"INSERT INTO t VALUES ({n}, '{n}', REPEAT('{n}', 900), NULL)" for n in range(2, 99)
            ), "DELETE FROM t WHERE id = 50", "COMMIT")  # fmt: skip
            found = await feed.news()
            assert [len(found), found[-1].is_last, found[-2].is_last] == [98, True, False]
            shared.run("INSERT INTO t VALUES (200, NULL, NULL, NULL)")
            assert kinds_and_keys(await feed.news()) == [("Insert", (200,))]
            if shared.run("SELECT VERSION()")[0][0].startswith("9"):
                shared.run("SET gtid_next = 'AUTOMATIC:mine'", "DELETE FROM t WHERE id = 200")
                (delete,) = await feed.news()
                ((known,),) = shared.run("SELECT @@server_uuid")
                assert delete.transaction_id == f"{known}:mine:1"
                await feed.crash()
                assert not await feed.news()

    asyncio.run(play())
