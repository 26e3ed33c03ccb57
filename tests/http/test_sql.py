"""SQL at the door of a real node, where queries run in other processes."""

from __future__ import annotations

import asyncio
import io
import json
from contextlib import asynccontextmanager, closing
from dataclasses import make_dataclass

import psutil
import pytest
from pyarrow import parquet

from aegis_cluster import StreamingEngine
from aegis_cluster.errors import QueryFailed
from aegis_cluster.http.access import AccessControl, GatewayListener
from aegis_cluster.http.app import application, routes
from aegis_cluster.http.data.engines import Engines
from aegis_cluster.http.data.routes import DataRoutes
from aegis_cluster.http.sql import process, protocol, reading, route, worker
from aegis_cluster.stream import MaterializedView, StreamProcessor
from tests.http.listening import listening
from tests.http.users import GatewayCluster
from tests.waiting import WAIT_MAX_S

pytestmark = [pytest.mark.processes, pytest.mark.timeout(900)]

ENDLESS = {"query": "SELECT sum(hash(range)) FROM range(1000000000000000)"}


@asynccontextmanager
async def door(path):
    async with StreamingEngine.open(path, durability="memory") as engine:
        await engine.create_topic("t", partitions=2)
        await engine.publish_many("t", [{"n": n, "=text": "=1+1"} for n in range(100)])
        gate, engines = (
            AccessControl(engine.session),
            Engines(lambda _: engine._node.another_client()),
        )
        table = routes(engine.session, None, None) + DataRoutes(engines).routes()
        app = application(table, GatewayListener(gate, has_users=True), host="127.0.0.1")
        async with listening(app) as address:
            yield GatewayCluster(engine, address)
        await engines.close()
        await gate.close()


def at_a_door(test):
    def run(tmp_path, monkeypatch):
        monkeypatch.setattr(
            protocol, "QUERY_S", 600
        )  # queries yield to all other work on the machine

        async def main():
            async with door(tmp_path) as site:
                await test(site, await site.user("ann", "read topic t"), monkeypatch)

        asyncio.run(main())

    return run


def workers():
    children = psutil.Process().children()
    return [c for c in children if c.status() != "zombie" and "sql.worker" in " ".join(c.cmdline())]


async def until(condition):
    async with asyncio.timeout(WAIT_MAX_S):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


@at_a_door
async def test_a_view_is_read_by_its_name_by_those_who_may_read_its_topic(site, ann, monkeypatch):
    app = StreamProcessor(None, "app")
    app.sql("SELECT n % 2 AS odd, count(*) AS n FROM t GROUP BY 1", name="counts")
    async with await app.start(site.engine):
        await MaterializedView(site.engine, "counts").wait(timeout=WAIT_MAX_S)
    query = {"query": "FROM counts ORDER BY odd"}
    bob = await site.user("bob", "read topic app.counts.view")
    await site.enforce()
    assert (await bob("POST /sql", query)).json["rows"] == [[0, 50], [1, 50]]
    assert "rows" not in (await ann("POST /sql", query)).json


@at_a_door
async def test_results_come_as_json_csv_and_parquet(site, ann, monkeypatch):
    monkeypatch.setattr(reading, "SCANS_MAX", 1)
    query = "SELECT count(*) AS n, max(a.n) AS n FROM t a JOIN t b USING (n) WHERE a.n >= ?"
    assert (await ann("POST /sql", {"query": query, "parameters": [90]})).json == {
        "columns": [{"name": "n", "type": "BIGINT"}, {"name": "n_2", "type": "BIGINT"}],
        "rows": [[10, 99]],
        "truncated": False,
    }
    typed = (await ann("POST /sql", {"query": "SELECT uuid() AS id, [uuid()], ['a']"})).json
    assert [column["type"] for column in typed["columns"]] == ["UUID", "UUID[]", "VARCHAR[]"]
    many = (await ann("POST /sql", {"query": "FROM range(1000000000000)"})).json
    assert (len(many["rows"]), many["truncated"]) == (protocol.JSON_ROWS_MAX, True)
    one_row = {"query": 'SELECT "=text" FROM t LIMIT 1'}
    assert (await ann("POST /sql?format=csv", one_row)).text == "'=text\r\n'=1+1\r\n"
    reader, writer = await ann.send("POST /sql?format=parquet", one_row)
    with closing(writer):
        file = (await reader.read()).partition(b"\r\n\r\n")[2]
    assert parquet.read_table(io.BytesIO(file)).to_pylist() == [{"=text": "=1+1"}]
    assert len(workers()) <= 1


@at_a_door
async def test_a_worker_serves_only_its_users_next_queries(site, ann, monkeypatch):
    monkeypatch.setattr(process, "IDLE_S", 600)
    await site.enforce()
    bob = await site.user("bob", "read topic other")
    count = {"query": "SELECT count(*) FROM t"}
    assert (await ann("POST /sql", {"query": "FROM t LIMIT 1"})).status == 200
    first = workers()
    await site.engine.publish("t", {"n": 100})
    assert (await ann("POST /sql", count)).json["rows"] == [[101]]
    assert workers() == first != []
    assert (await bob("POST /sql", {"query": "SELECT 1"})).json["rows"] == [[1]]
    (second,) = workers()
    assert [second] != first
    assert (await bob("POST /sql", count)).status == 404
    assert not workers()


@at_a_door
async def test_a_worker_ends_when_it_is_large_or_has_waited(site, ann, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(process, "IDLE_MEMORY_SHARE", 0)
        assert (await ann("POST /sql", {"query": "SELECT 1"})).status == 200
    assert not workers()
    monkeypatch.setattr(process, "IDLE_S", 0)
    assert (await ann("POST /sql", {"query": "SELECT 1"})).status == 200
    await until(lambda: not workers())


@at_a_door
async def test_a_worker_that_has_died_while_it_waited_is_replaced(site, ann, monkeypatch):
    assert (await ann("POST /sql", {"query": "SELECT 1"})).status == 200
    (idle,) = workers()
    idle.kill()
    await until(lambda: not idle.is_running())
    assert (await ann("POST /sql", {"query": "SELECT 2"})).json["rows"] == [[2]]


def test_a_query_that_has_ended_asks_its_gateway_nothing():
    gateway = worker.Gateway(io.BytesIO(), io.BytesIO())
    gateway.end_with(protocol.Done(memoryview(b""), []))
    with pytest.raises(QueryFailed, match="has ended"):
        gateway.names()


@at_a_door
async def test_a_hidden_topic_is_like_none_and_a_seen_one_needs_read(site, ann, monkeypatch):
    await site.enforce()
    await site.allow("ann", "describe topic seen")
    for name in ("hidden", "seen"):
        await site.engine.create_topic(name, partitions=1)
    names = ("hidden", "absent", "seen")
    hidden, absent, seen = [await ann("POST /sql", {"query": f"FROM {name}"}) for name in names]
    assert (hidden.status, hidden.text) == (404, absent.text.replace("absent", "hidden"))
    assert seen.status == 403
    assert (await ann("POST /sql", {"query": "SHOW TABLES"})).json["rows"] == [["seen"], ["t"]]


@at_a_door
async def test_messages_are_decoded_for_who_may_read_their_subject(site, ann, monkeypatch):
    schema_id = await site.engine.register_schema("t", make_dataclass("Number", [("n", int)]))
    await site.engine.publish("t", schema_id.to_bytes(5) + b'{"n": 777}')
    await site.enforce()
    bob = await site.user("bob", "read topic t", "read subject t-value")
    query = {"query": "SELECT max(n) FROM t"}
    answer = (await ann("POST /sql", query | {"types": {"n": "DECIMAL(4,1)"}})).json
    assert answer["rows"] == [["99.0"]]
    assert "1 message of t could not be decoded" in answer["remarks"][0]
    assert (await bob("POST /sql", query)).json["rows"] == [[777]]


@at_a_door
async def test_a_query_ends_with_its_client_and_others_wait_their_turn(site, ann, monkeypatch):
    monkeypatch.setenv("A_SECRET", "1")
    monkeypatch.setattr(route, "QUERIES_OF_A_USER_MAX", 1)
    monkeypatch.setattr(route, "WAIT_S", 0.01)
    _, writer = await ann.send("POST /sql", ENDLESS)
    await until(workers)
    assert "A_SECRET" not in workers()[0].environ()
    assert (await ann("POST /sql", ENDLESS)).status == 429
    monkeypatch.setattr(route, "WAIT_S", WAIT_MAX_S)
    waiting = asyncio.create_task(ann("POST /sql", {"query": "SELECT 1"}))
    assert (await ann("GET /topics")).status == 200
    (endless,) = workers()
    writer.close()
    assert (await waiting).json["rows"] == [[1]]
    assert not endless.is_running()


@at_a_door
async def test_each_limit_ends_a_query_with_a_sentence(site, ann, monkeypatch):
    large = {"query": "SELECT repeat('x', 1000000) FROM range(70)"}
    assert "may have 64 MB" in (await ann("POST /sql?format=csv", large)).text
    assert (await ann("POST /sql", {"query": " " * route.BODY_BYTES_MAX})).status == 413
    for name, limit, words in (
        ("MEMORY_BYTES_MAX", 0, "0 MB of memory"),
        ("QUERY_S", 0.01, "0.01 s"),
    ):
        with monkeypatch.context() as patch:
            patch.setattr(protocol, name, limit)
            answer = await ann("POST /sql", ENDLESS)
        assert answer.status == 400
        assert words in json.loads(answer.text)["message"]
    assert not workers()
