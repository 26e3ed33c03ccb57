"""Topics in Debezium's form have each change of a real database once and in order."""

from __future__ import annotations

import asyncio
import json
import random
import time
from contextlib import AsyncExitStack, closing
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster import Background, Offset, StreamingEngine, SubscribeConfig, TopicConfig, sync
from aegis_cluster.basics.concurrency.backoff import Backoff
from aegis_cluster.cdc import (
    CDCEngine,
    DebeziumConfig,
    DebeziumPublisher,
    MySQLSource,
    PostgresSource,
    SQLiteSource,
)
from aegis_cluster.cli.programs.connector import Follower
from aegis_cluster.errors import ConfigError, OutcomeUnknown, TransactionAborted
from aegis_cluster.testing.postgres_server import postgres
from chaos.servers import mariadb_server
from tests.cdc.test_debezium_types import fits
from tests.needs import needs_mariadb, needs_postgres
from tests.waiting import WAIT_MAX_S, wait_until

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Awaitable, Callable
    from pathlib import Path

    from aegis_cluster.client.message import ReceivedMessage


def run(path: Path, work: Callable[[StreamingEngine], Awaitable[Any]]) -> Any:
    async def opened() -> Any:
        async with asyncio.timeout(WAIT_MAX_S), StreamingEngine.open(path / "data") as engine:
            return await work(engine)

    return asyncio.run(opened())


async def records(engine: StreamingEngine, topic: str, count: int) -> list[ReceivedMessage]:
    """Return the first `count` records of a topic, and check that it has no more."""
    found: list[ReceivedMessage] = []
    while topic not in await engine.list_topics():  # noqa: ASYNC110 - it has no event for that
        await asyncio.sleep(0.01)
    async with engine.subscribe(topic, SubscribeConfig(start=Offset.EARLIEST)) as subscriber:
        while len(found) < count:
            found += await subscriber.poll(timeout=5)
        assert not await subscriber.poll(timeout=0.05)
    return found


@pytest.mark.slow
def test_sqlite_changes_are_published_in_debeziums_format(
    tmp_path: Path, shop: Path, connection: sqlite3.Connection
) -> None:
    async def work(engine: StreamingEngine) -> None:
        async with (
            CDCEngine(engine, SQLiteSource(shop)) as cdc,
            cdc.debezium(DebeziumConfig(prefix="sqlite")),
        ):
            await records(engine, "sqlite.users", 2)
            connection.execute("UPDATE users SET name = 'Anne' WHERE id = 1")
            connection.execute("DELETE FROM users WHERE id = 2")
            connection.execute("INSERT INTO orders VALUES (1004, 1, 2)")
            found = await records(engine, "sqlite.users", 5)
            (order,) = await records(engine, "sqlite.orders", 1)
        assert [message.key for message in found] == [
            '{"id":1}',
            '{"id":2}',
            '{"id":1}',
            *['{"id":2}'] * 2,
        ]
        assert [message.payload and message.payload["op"] for message in found] == [
            "r",
            "r",
            "u",
            "d",
            None,
        ]
        assert [message.payload["source"]["snapshot"] for message in found[:3]] == [
            "true",
            "true",
            "false",
        ]
        update, delete = found[2].payload, found[3].payload
        assert update["before"] == {"id": 1, "name": "Ann", "mail": "ann@x"}
        assert update["after"] == {"id": 1, "name": "Anne", "mail": "ann@x"}
        assert (delete["before"]["name"], delete["after"]) == ("Bob", None)
        payload = order.payload
        ts_ms, source_ms = payload["ts_ms"], payload["source"]["ts_ms"]
        assert payload == {
            "before": None, "after": {"id": 1004, "user": 1, "amount": 2.0}, "op": "c",
            "source": {
                "version": "1", "connector": "sqlite", "name": "sqlite", "ts_ms": source_ms,
                "ts_us": source_ms * 1000, "ts_ns": source_ms * 1_000_000, "snapshot": "false",
                "db": "shop", "sequence": None, "table": "orders",
                "change_id": payload["source"]["change_id"],
            },
            "ts_ms": ts_ms, "ts_us": ts_ms * 1000, "ts_ns": ts_ms * 1_000_000, "transaction": None,
        }  # fmt: skip
        assert update["source"]["change_id"] < delete["source"]["change_id"]

    run(tmp_path, work)


@pytest.mark.slow
@pytest.mark.parametrize("partitions", [1, 3])
def test_each_change_is_published_once_and_in_order_after_failures(
    tmp_path: Path,
    shop: Path,
    connection: sqlite3.Connection,
    monkeypatch: pytest.MonkeyPatch,
    partitions: int,
) -> None:
    monkeypatch.setattr("aegis_cluster.cdc.feed_follower.RESTARTS", Backoff(0.01, 0.01))
    monkeypatch.setattr("aegis_cluster.cdc.publisher.POLL_RECORDS", 7)
    chance, disturbed = random.Random(partitions), []
    users, rounds = range(1, 6), 12

    class Disturbed(DebeziumPublisher):
        async def _send(self, *arguments: Any) -> bool:
            sent = await super()._send(*arguments)
            if chance.random() < 0.03:
                disturbed.append(chance.choice([TransactionAborted, OutcomeUnknown]))
                raise disturbed[-1]("It took too long.")
            return sent

    async def work(engine: StreamingEngine) -> None:
        source, topic = SQLiteSource(shop), TopicConfig(partitions=partitions)
        async with CDCEngine(engine, source, topic=topic) as cdc:
            connection.execute("DELETE FROM users")
            connection.executemany(
                "INSERT INTO users VALUES (?, 0, '')", [(user,) for user in users]
            )
            for number in range(1, rounds):
                connection.execute("UPDATE users SET name = ?", (number,))
            async with AsyncExitStack() as publishers:
                # The first publisher stops before everything is published.
                for is_last in (False, True):
                    publisher = Disturbed(engine, cdc.feed, source, DebeziumConfig())
                    await publishers.enter_async_context(publisher)
                    while not publisher.published:  # noqa: ASYNC110 - it has no event for that
                        await asyncio.sleep(0.001)
                    if not is_last:
                        await publisher.close()
                count = 2 + 2 * 2 + len(users) * rounds
                found = await records(engine, "shop.users", count)
        assert disturbed
        assert len({message.partition for message in found}) == partitions
        for user in users:
            mine = [
                message.payload for message in found if json.loads(message.key or "")["id"] == user
            ]
            names = [change["after"]["name"] for change in mine if change and change["op"] in "cu"]
            assert names == [str(number) for number in range(rounds)]

    run(tmp_path, work)


@pytest.mark.slow
def test_debezium_schemas_and_truncates_include_tables_without_a_key(
    tmp_path: Path, shop: Path, connection: sqlite3.Connection
) -> None:
    connection.execute("CREATE TABLE notes (x)")
    connection.execute("INSERT INTO notes VALUES ('a')")
    config = DebeziumConfig(schemas=True, tombstones=False, truncates=True)

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic("shop.notes", TopicConfig(partitions=2))
        async with CDCEngine(engine, SQLiteSource(shop)) as cdc, cdc.debezium(config):
            await records(engine, "shop.users", 2)
            connection.execute("DELETE FROM users WHERE id = 1")
            connection.execute("DROP TABLE notes")
            found = await records(engine, "shop.users", 3)
            notes = await records(engine, "shop.notes", 3)
        assert json.loads(found[0].key or "") == {
            "schema": {
                "type": "struct", "name": "shop.users.Key", "optional": False,
                "fields": [{"field": "id", "type": "int64", "optional": False}],
            },
            "payload": {"id": 1},
        }  # fmt: skip
        for change in (*found, *notes):
            assert fits(change.payload["payload"], change.payload["schema"])
        schema, payload = found[0].payload["schema"], found[0].payload["payload"]
        assert [field["field"] for field in schema["fields"]] == list(payload)
        assert [field["field"] for field in schema["fields"][2]["fields"]] == list(
            payload["source"]
        )
        assert schema["name"] == "shop.users.Envelope"
        assert schema["fields"][1]["name"] == "shop.users.Value"
        assert schema["fields"][1]["fields"][:2] == [
            {"field": "id", "type": "int64", "optional": False},
            {"field": "name", "type": "string", "optional": True},
        ]
        assert found[2].payload["payload"]["op"] == "d"
        assert {message.key for message in notes} == {None}
        assert sorted((note.partition, note.payload["payload"]["op"]) for note in notes) == [
            (0, "r"), (0, "t"), (1, "t"),
        ]  # fmt: skip

    run(tmp_path, work)


@pytest.mark.slow
def test_the_blocking_api_works_without_asyncio(tmp_path: Path, shop: Path) -> None:
    with (
        sync.StreamingEngine.open(tmp_path / "data", request_timeout=WAIT_MAX_S) as engine,
        sync.CDCEngine(engine, SQLiteSource(shop)) as capture,
        capture.debezium(DebeziumConfig(prefix="s")) as publisher,
    ):
        while publisher.published < 2:
            time.sleep(0.01)
        assert [message.payload["op"] for message in engine.history("s.users", 5)] == ["r", "r"]


@pytest.mark.slow
def test_tables_that_would_share_a_topic_are_refused(
    tmp_path: Path,
    shop: Path,
    connection: sqlite3.Connection,
    capsys: pytest.CaptureFixture[str],
) -> None:
    connection.execute('CREATE TABLE "a b" (id INTEGER PRIMARY KEY)')
    connection.execute("CREATE TABLE a_b (id INTEGER PRIMARY KEY)")
    connection.execute('INSERT INTO "a b" VALUES (1)')
    connection.execute("INSERT INTO a_b VALUES (1)")

    async def work(engine: StreamingEngine) -> None:
        async with CDCEngine(engine, SQLiteSource(shop, tables=["a b", "a_b"])) as cdc:
            async with cdc.debezium() as publisher:
                with pytest.raises(ConfigError, match=r"one topic, shop\.a_b"):
                    await publisher.stopped()
            assert "one topic" in str(cdc.state.warning)
            # `aegis cdc run` reports the error and continues.
            async with Background(
                engine, Follower(cdc, "publishing", cdc.debezium), restart=True
            ) as retrying:
                await asyncio.to_thread(
                    wait_until, lambda: "publishing has" in str(cdc.state.warning), "a warning"
                )
                retrying._group.supervisors[0].failure.dismiss()
            assert "feed shop: publishing has stopped: " in capsys.readouterr().err

    run(tmp_path, work)
    with pytest.raises(ConfigError, match="'precise', 'string', 'double'"):
        DebeziumConfig(decimals="exact")


@needs_postgres()
@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.timeout(60)
def test_postgres_changes_are_published_in_debeziums_format(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def work(engine: StreamingEngine, dsn: str, execute: Callable[[str], None]) -> None:
        async with (
            CDCEngine(engine, PostgresSource(dsn, name="shop")) as cdc,
            cdc.debezium(DebeziumConfig(prefix="PostgreSQL_server")),
        ):
            topic = "PostgreSQL_server.inventory.items"
            await records(engine, topic, 1)
            execute("UPDATE inventory.items SET at = at + interval '1 s'")
            execute("UPDATE inventory.items SET id = 2")
            execute("BEGIN; INSERT INTO inventory.items (id, price) VALUES (3, 1), (4, 1); COMMIT")
            found = await records(engine, topic, 7)
            read, update, delete, tombstone, moved, first, second = [
                message.payload for message in found
            ]
            assert read["after"] == {
                "id": 1, "price": "MDk=", "any": {"scale": 1, "value": "Dw=="},
                "at": 1529507596945104, "at_ms": 1529507596945,
                "zoned": "2018-06-20T13:13:16.500000Z", "day": 1, "of_day": 3723000000,
                "raw": "AP8=", "doc": '{"a": [1]}',
                "mood": "happy", "small": "eA==", "list": [1, None], "flag": True,
            }  # fmt: skip
            assert [message.key for message in found] == [
                f'{{"id":{n}}}' for n in (1, 1, 1, 1, 2, 3, 4)
            ]
            assert (update["op"], update["before"]) == ("u", None)
            assert update["after"]["at"] == 1529507597945104
            assert (delete["op"], tombstone) == ("d", None)
            assert delete["before"] == dict.fromkeys(read["after"]) | {"id": 1}
            assert moved["op"] == "c"
            assert first["after"]["price"] == "ZA=="
            source = first["source"]
            assert source | {"ts_ms": 0, "ts_us": 0, "ts_ns": 0, "txId": 0, "lsn": 0} == {
                "version": "1", "connector": "postgresql", "name": "PostgreSQL_server", "ts_ms": 0,
                "snapshot": "false", "db": "postgres", "sequence": source["sequence"], "ts_us": 0,
                "ts_ns": 0, "schema": "inventory", "table": "items", "txId": 0, "lsn": 0,
                "xmin": None,
            }  # fmt: skip
            assert type(source["txId"]) is type(source["lsn"]) is int
            assert source["txId"] == second["source"]["txId"] > moved["source"]["txId"]
            places = [
                [int(place) for place in json.loads(change["source"]["sequence"])]
                for change in (update, delete, moved, first, second)
            ]
            assert places == sorted(places)
            assert len({tuple(place) for place in places}) == 5
            execute("INSERT INTO inventory.items (id, price) VALUES (5, 'NaN')")
            assert (await records(engine, topic, 8))[-1].payload["after"]["price"] is None
            assert "null for a value of price: NaN has no place among exact" in caplog.text
            execute(
                "INSERT INTO inventory.items (id, price, at_ms) VALUES (6, 1, '1970-01-02');"
                " DROP TABLE inventory.items"
            )
            dropped = (await records(engine, topic, 9))[-1].payload["after"]
            assert (dropped["price"], dropped["at_ms"]) == ("ZA==", 86_400_000)

    with postgres() as server, closing(server.connect()) as connection:

        def execute(sql: str) -> None:
            connection.cursor().execute(sql)

        execute("SET timezone = 'UTC'")
        execute("CREATE SCHEMA inventory; CREATE TYPE mood AS ENUM ('sad', 'happy')")
        execute("CREATE DOMAIN small AS numeric(4,1)")
        execute(
            "CREATE TABLE inventory.items (id int PRIMARY KEY, price numeric(10,2), any_ numeric,"
            " at timestamp, at_ms timestamp(3), zoned timestamptz, day date, of_day time,"
            " raw bytea, doc jsonb, mood mood, small small, list int[], flag boolean)"
        )
        execute('ALTER TABLE inventory.items RENAME any_ TO "any"')
        execute(
            "INSERT INTO inventory.items VALUES (1, 123.45, 1.50, '2018-06-20 15:13:16.945104',"
            " '2018-06-20 15:13:16.945', '2018-06-20 13:13:16.5', '1970-01-02', '01:02:03',"
            " '\\x00ff', '{\"a\": [1]}', 'happy', 12, '{1,NULL}', true)"
        )
        run(tmp_path, lambda engine: work(engine, server.dsn, execute))


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.timeout(60)
@needs_mariadb
def test_mysql_changes_are_published_in_debeziums_format(tmp_path: Path) -> None:
    async def work(engine: StreamingEngine, server: mariadb_server.MariaDBServer) -> None:
        async with (
            CDCEngine(engine, MySQLSource(server.url, name="feed")) as cdc,
            cdc.debezium(DebeziumConfig(prefix="mysql-server-1")),
        ):
            topic = "mysql-server-1.shop.customers"
            await records(engine, topic, 1)
            server.run("UPDATE customers SET id = 2, born = NULL")
            server.run("INSERT INTO customers (id, price) VALUES (3, 1), (4, 1)")
            found = await records(engine, topic, 6)
            read, delete, tombstone, moved, first, second = [message.payload for message in found]
            assert read["after"] == {
                "id": 1, "price": "MDk=", "at": 1529476623000, "zoned": "2018-06-20T06:37:03.50Z",
                "born": None, "kind": "b", "raw": "AP8=",
            }  # fmt: skip
            assert (delete["op"], delete["before"], tombstone) == ("d", read["after"], None)
            assert moved["op"] == "c"
            source = first["source"]
            assert source | {"ts_ms": 0, "ts_us": 0, "ts_ns": 0, "gtid": "", "pos": 0} == {
                "version": "1", "connector": "mysql", "name": "mysql-server-1", "ts_ms": 0,
                "snapshot": "false", "db": "shop", "sequence": None, "ts_us": 0, "ts_ns": 0,
                "table": "customers", "server_id": 1, "gtid": "", "file": "binlog.000001",
                "pos": 0, "row": 0, "thread": None, "query": None,
            }  # fmt: skip
            places = [
                (change["source"]["pos"], change["source"]["row"])
                for change in (read, delete, moved, first, second)
            ]
            assert places == sorted(set(places))

    with mariadb_server.mariadb() as server:
        server.run(
            "CREATE TABLE customers (id int PRIMARY KEY, price decimal(10,2), at datetime,"
            " zoned timestamp(2) NULL, born date, kind enum('a','b'), raw varbinary(9))",
            "SET time_zone = '+00:00'",
            "SET sql_mode = ''",
            "INSERT INTO customers VALUES (1, 123.45, '2018-06-20 06:37:03',"
            " '2018-06-20 06:37:03.5', '0000-00-00', 'b', x'00ff')",
        )
        run(tmp_path, lambda engine: work(engine, server))
