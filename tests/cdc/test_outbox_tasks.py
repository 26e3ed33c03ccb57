"""Tasks that are enqueued in a database's transaction, through its outbox."""

from __future__ import annotations

import asyncio
import json
import sqlite3
from contextlib import closing
from decimal import Decimal

import pytest

from aegis_cluster import (
    Background,
    ConfigError,
    OutboxTask,
    Refused,
    ResultTimeout,
    TaskQueue,
    UnsupportedPayload,
    Worker,
)
from aegis_cluster.cdc import CDCEngine, OutboxConfig, OutboxRouter, PostgresSource, SQLiteSource
from aegis_cluster.client.tasks.planned import JSON_FIELD, PlannedTask
from aegis_cluster.errors import TransactionAborted
from aegis_cluster.testing.postgres_server import postgres
from tests.cdc.test_downstream import OUTBOX, run
from tests.engine.test_tasks import until_state
from tests.needs import needs_postgres

INSERT = "INSERT INTO outbox (aggregatetype, aggregateid, type, payload) VALUES (?, ?, ?, ?)"


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=needs_postgres())])
def database(request, tmp_path):
    """A connection, its statement that inserts a row, and its source."""
    if request.param == "sqlite":
        with closing(sqlite3.connect(tmp_path / "shop.db", timeout=60)) as db:
            db.execute(OUTBOX)
            yield db, INSERT, SQLiteSource(tmp_path / "shop.db")
        return
    import psycopg2

    with postgres() as server, closing(psycopg2.connect(server.dsn)) as db:
        db.cursor().execute(
            "CREATE TABLE outbox (id serial PRIMARY KEY, aggregatetype text, aggregateid text,"
            " type text, payload jsonb)"
        )
        db.commit()
        yield db, INSERT.replace("?", "%s"), PostgresSource(server.dsn, name="shop")


def test_committed_rows_become_tasks_once_with_their_options(tmp_path, database, monkeypatch):
    db, insert, source = database
    tasks = TaskQueue("reports")
    ran = []

    @tasks.task
    async def note(amount: Decimal) -> Decimal:
        ran.append(amount)
        return amount

    def write(*rows):
        for row in rows:
            db.cursor().execute(insert, row.row)

    send = OutboxRouter._send
    crashes = [TransactionAborted("as if the router had died before its commit")]

    async def send_and_crash(self, tx, prepared):
        is_sent = await send(self, tx, prepared)
        if crashes and prepared[2].key == "last":
            raise crashes.pop()
        return is_sent

    monkeypatch.setattr(OutboxRouter, "_send", send_and_crash)
    write(lost := note.outbox_task(Decimal(0)))
    db.rollback()
    write(before := note.using(unique="u").outbox_task(Decimal("1.0")))
    db.commit()

    async def work(engine):
        cdc = CDCEngine(engine, source)
        async with Background(engine, cdc, router := cdc.outbox()):
            write(
                absorbed := note.using(unique="u").outbox_task(Decimal(2)),
                later := note.using(delay="1h", key="ann").outbox_task(Decimal(3)),
                urgent := note.using(priority="high", id="last").outbox_task(Decimal(4)),
            )
            db.commit()
            assert (await until_state(engine.task(later), "delayed")).key == "ann"
            while router.published < 4:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
            async with Background(engine, tasks):
                results = [await (await note.handle(row)).result() for row in (before, absorbed)]
                assert results == [Decimal("1.0")] * 2
                assert await engine.task(urgent).result() == "4"
                with pytest.raises(ResultTimeout, match="rolled back"):
                    await engine.task(lost).result(0.1)
            assert len(await engine.list_tasks("reports")) == 3

    run(tmp_path, work)
    assert sorted(ran) == [1, 4]
    assert not crashes


@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
def test_a_damaged_task_stops_the_router_or_becomes_a_dead_letter(tmp_path, database):
    db, insert, source = database
    good = OutboxTask("jobs", b"\xff")
    with db:
        db.execute(insert, ("jobs", "a", "t", json.dumps({JSON_FIELD: {"topic": 1}})))
        db.execute(insert, good.row)

    async def work(engine):
        await engine.create_topic("jobs")
        async with CDCEngine(engine, source) as cdc:
            with pytest.raises(Refused, match="damaged"):
                async with cdc.outbox() as router:
                    await router.stopped()
            router = cdc.outbox(OutboxConfig(dead_letter="dead"))
            async with Background(engine, router, Worker("jobs", "a", lambda job: job.payload)):
                assert await engine.task(good).result() == b"\xff"

    run(tmp_path, work)


def test_wrong_tasks_are_refused_before_they_are_inserted():
    with pytest.raises(ConfigError):
        OutboxTask("jobs", priority="urgent")
    with pytest.raises(UnsupportedPayload):
        OutboxTask("jobs", object())


def test_a_task_is_recognized_however_its_column_stores_json():
    task = OutboxTask("jobs", {"a": 1})
    for stored in (task.payload, json.loads(task.payload), json.dumps(task.payload)):
        assert PlannedTask.from_json(stored).id == task.id
    for other in ("text", f"{JSON_FIELD} is text", {JSON_FIELD: 1, "more": 2}, None):
        assert PlannedTask.from_json(other) is None
