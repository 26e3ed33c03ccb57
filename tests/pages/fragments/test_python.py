"""The `py` fragments do what their pages say."""

from __future__ import annotations

import asyncio
import contextlib
import sqlite3
from unittest.mock import AsyncMock, Mock

import pytest
from opentelemetry import baggage, context

from aegis_cluster import (
    Background,
    PermanentError,
    SignalTimeout,
    StreamingEngine,
    TaskFailed,
    TaskQueue,
    Worker,
    remove_job_hook,
)
from aegis_cluster.cdc import CDCEngine, SQLiteSource
from aegis_cluster.event import Event, EventStore, Projection, SubjectKeyMissing, SubjectKeys
from aegis_cluster.integrations.opentelemetry import uninstrument
from aegis_cluster.stream import Count, StreamProcessor, Sum, changes
from aegis_cluster.testing import simulated
from aegis_cluster.testing.topology import TopologyTestDriver
from chaos.cdc.databases import run
from tests.needs import needs_postgres
from tests.pages.fragments.running import execute, execute_async, fragment, value_of
from tests.places import Embedded, SimulatedCluster
from tests.stream.views.dialects.judging import answer_of
from tests.waiting import WAIT_MAX_S, wait_until

pytestmark = pytest.mark.slow


def simulate(work, *topics):
    async def with_topics(engine: StreamingEngine):
        for topic in topics:
            await engine.create_topic(topic)
        await work(engine)

    with simulated(nodes=1) as world:
        SimulatedCluster(world).run_with_engine(with_topics)


async def send(job):
    return f"sent to {job.payload['to']}"


# ---- queues and tasks


def test_tasks_return_results(capsys):
    async def work(engine):
        await execute_async(fragment("reference/tasks", "Background("), engine=engine, send=send)
        async with (
            Background(engine, Worker("mails", "senders", send)),
            engine.producer(transactional_id="shop") as producer,
        ):
            code = fragment("reference/tasks", "producer.transaction()")
            await execute_async(code, producer=producer, order=7)

    simulate(work, "mails", "orders")
    assert capsys.readouterr().out == "sent to ann\n" * 2


def test_a_workflow_charges_refunds_and_renames():
    tasks = TaskQueue("orders")
    payments = Mock(charge=AsyncMock(return_value="p-1"))
    refund = AsyncMock(return_value=None)

    @tasks.task
    async def send_receipt(order: int) -> None:
        await payments.charge("receipt")

    code = fragment("guides/workflows", "OutOfStock")
    declaration, _, handling = code.partition("try:")
    error = execute(declaration, PermanentError=PermanentError)["OutOfStock"]

    async def ship(order):
        raise error("sold out")

    names = {"tasks": tasks, "payments": payments, "send_receipt": send_receipt}
    charge = execute(fragment("guides/workflows", "current_step"), **names)["charge"]

    @tasks.workflow
    async def checkout(order: int) -> None:
        known = {"job": tasks.current_job, "order": order, "charge": charge, "ship": ship}
        await execute_async(fragment("guides/workflows", "renamed_from"), **known)
        await execute_async(f"try:{handling}", **known, refund=refund, OutOfStock=error)

    async def work(engine):
        async with Background(engine, tasks), engine.subscribe("payments") as paid:
            with pytest.raises(TaskFailed, match=r"attempt 1: .*OutOfStock"):
                await (await checkout.enqueue(7)).result()
            assert (await anext(paid)).payload == {"order": 7, "payment": "p-1"}
            await asyncio.sleep(5)

    simulate(work, "payments")
    assert (payments.charge.await_count, refund.await_count) == (2, 1)


def test_a_workflow_continues_and_marks_an_edit(aegis):
    tasks = TaskQueue("orders", engine=aegis.engine, result_ttl="1000d")
    charges, fees = [], []

    def charge(*arguments):
        charges.append(arguments)

    names = {"tasks": tasks, "charge": charge, "SignalTimeout": SignalTimeout}
    subscription = execute(fragment("guides/workflows", "continue_with"), **names)["subscription"]

    @tasks.workflow
    async def year() -> None:
        known = {"job": tasks.current_job, "charge": abs, "charge_fee": fees.append}
        await execute_async(fragment("guides/workflows", "job.changed"), **known)

    run = subscription.enqueue_blocking("ann")
    year.enqueue_blocking()
    aegis.advance("40d", tasks)
    run.signal("cancel")
    aegis.advance("40d", tasks)
    assert (run.status().state, charges, fees) == ("succeeded", [("ann", 0), ("ann", 1)], [0, 1])


def test_a_postponed_task_passes_through_a_hook():
    sessions = Mock()

    async def is_paid(order):
        return order == "paid"

    async def work(engine):
        ship = execute(fragment("reference/queues", "Postpone("), is_paid=is_paid)["ship"]
        async with Background(engine, Worker("orders", "shippers", ship)):
            unpaid = await engine.enqueue("orders", "unpaid")
            await (await engine.enqueue("orders", "paid")).result()
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(unpaid.result(), 5)

    code = fragment("reference/queues", "add_job_hook")
    hook = execute(code, contextlib=contextlib, Session=sessions)["database_session"]
    try:
        simulate(work, "orders")
    finally:
        remove_job_hook(hook)
    assert sessions.remove.call_count == 2


def test_failed_tasks_are_retried_dismissed_and_purged():
    async def work(engine):
        async with engine.persistent_subscription("reports", "builders") as queue:
            tasks = [await engine.enqueue("reports", month) for month in (4, 5)]
            for _ in tasks:
                await (await queue.poll(1, timeout=WAIT_MAX_S))[0].nack(retry=False)
        code = fragment("reference/tasks", "failed_id")
        await execute_async(code, engine=engine, failed_id=tasks[0].id, hopeless_id=tasks[1].id)
        assert [(await task.status()).state for task in tasks] == ["cancelled"] * 2

    simulate(work, "reports")


def test_a_limited_worker_and_a_schedule_run():
    async def work(engine):
        worker = value_of(fragment("reference/tasks", "rate_limit="), call=send)
        async with Background(engine, worker, value_of(fragment("reference/tasks", "Schedule("))):
            assert await (await engine.enqueue("calls", {"to": "bob"})).result() == "sent to bob"
            async with engine.subscribe("reports", start="earliest") as ticks:
                assert await ticks.poll(timeout=90)

    simulate(work, "calls", "reports")


def test_tracing_passes_the_context_to_messages():
    async def work(engine):
        context.attach(baggage.set_baggage("shop", "north"))
        await engine.publish("orders", 7)
        assert "baggage" in (await engine.history("orders", 1))[0].headers

    execute(fragment("operations/monitoring", "instrument()"))
    try:
        simulate(work, "orders")
    finally:
        uninstrument()


# ---- streams, tables and views


def test_steps_get_whole_records_and_idle_windows_close():
    code = fragment("reference/streams", "close_after_idle")
    processor = execute(code, engine=None)["processor"]
    orders = processor.source("orders")
    counts = orders.window("1h", grace=0).aggregate(Count())
    mapping, peeking = fragment("reference/streams", "orders.peek").splitlines()
    value_of(mapping, counts=counts).sink("hours")
    execute(peeking, orders=orders)
    driver = TopologyTestDriver(processor)
    driver.pipe("orders", 7, key="ann", timestamp=0)
    driver.idle("2h")
    assert [message.payload["count"] for message in driver.read("hours")] == [1]
    assert [list(message.headers) for message in driver.read("out")] == [["checked"]]


def test_a_sum_is_converted_to_cents():
    async def work(engine):
        old, new = (StreamProcessor(engine, "app") for _ in range(2))
        old.source("orders").aggregate(Sum("euros"), name="totals").sink("out")
        code = fragment("reference/streams", "convert=")
        execute(code, orders=new.source("orders"), Sum=Sum)
        await engine.publish("orders", {"euros": 10}, key="ann")
        await (await old.start()).finish(close_windows=True)
        async with await new.start() as running:
            assert await running.query("ann") == {"totals": 1000}

    simulate(work, "orders", "out")


def test_the_driver_takes_changes_of_a_table():
    processor = StreamProcessor(None, "app")
    processor.table(changes("shop", "users")).sink("out")
    driver = TopologyTestDriver(processor)
    row = execute(fragment("guides/tables", "driver.pipe"), driver=driver)["row"]
    assert [message.payload for message in driver.read("out")] == [row]


def test_a_program_waits_for_a_view(tmp_path):
    code = fragment("reference/views", "revenue.wait", {'"5s"': WAIT_MAX_S})
    processor = StreamProcessor(None, "app")
    processor.sql("SELECT sum(total) AS total FROM shop.orders", name="revenue")

    async def work(engine):
        async with CDCEngine(engine, SQLiteSource("shop.db")), await processor.start(engine):
            database.execute("INSERT INTO orders VALUES (1, 7)")
            await execute_async(code, engine=engine, database=database)
            assert (await engine.sql("FROM revenue")).to_pylist() == [{"total": 7}]

    with contextlib.closing(sqlite3.connect("shop.db", timeout=WAIT_MAX_S)) as database:
        database.execute("CREATE TABLE orders (id INTEGER PRIMARY KEY, total INTEGER)")
        Embedded(tmp_path / "data").run_with_engine(work)


# ---- targets in PostgreSQL


async def until_filled(url, *tables):
    def is_filled(table):
        exists = answer_of(url, f"SELECT 1 WHERE to_regclass('{table}') IS NOT NULL")[0]
        return exists and answer_of(url, f"SELECT 1 FROM {table}")[0]

    await asyncio.to_thread(wait_until, lambda: all(map(is_filled, tables)), f"rows in {tables}")


@needs_postgres()
def test_machines_share_their_keys_through_postgres(server, tmp_path):
    event_id = Event("Registered").event_id
    with contextlib.closing(SubjectKeys(tmp_path / "subjects.sqlite")) as old:
        sealed = old.encrypt("ann", event_id, b"secret")
    places = {
        "postgresql://app@localhost/keys": server.dsn,
        "subjects.sqlite": tmp_path / "subjects.sqlite",
    }
    here = execute(fragment("reference/events", "copy_from", places))["keys"]
    with contextlib.closing(here), contextlib.closing(SubjectKeys(server.dsn)) as there:
        assert there.decrypt("ann", event_id, sealed) == b"secret"
        assert here.decrypt("bob", event_id, there.encrypt("bob", event_id, b"new")) == b"new"
        others = "pg_stat_activity WHERE application_name = 'aegis subject keys'"
        run(server.dsn, f"SELECT pg_terminate_backend(pid, 5000) FROM {others}")
        here.destroy("ann")
        assert there.decrypt("ann", event_id, sealed) is None
        with pytest.raises(SubjectKeyMissing):
            there.decrypt("cyd", event_id, sealed)


@needs_postgres()
def test_all_writers_reach_postgres(server, tmp_path):
    def in_schema(name):
        run(server.dsn, f"CREATE SCHEMA {name}")
        return f"{server.dsn}&options=-csearch_path%3D{name}"

    address, mirror, projection, *sinks = fragment(
        "reference/databases", "cdc.apply_to", {"postgresql://app@db/shop?": f"{server.dsn}&"}
    ).splitlines()
    runner, insert = fragment(
        "reference/events", "ProjectionRunner(", {"postgresql://app@localhost/shop": server.dsn}
    ).splitlines()
    url = execute(address)["url"]
    assert url == in_schema("reports")
    run(
        url, "CREATE TABLE orders (store int, total int)", "CREATE TABLE users (id int PRIMARY KEY)"
    )
    run(url, "CREATE TABLE counts (store text, hour text, count int)")
    run(
        "sqlite:shop.db",
        "CREATE TABLE users (id INTEGER PRIMARY KEY)",
        "INSERT INTO users VALUES (1)",
    )

    class Items(Projection):
        name = "items"

        def create(self, db):
            db.execute("CREATE TABLE items (name text)")

        def apply(self, event, db):
            execute(insert, db=db, item=event.data)

    processor = StreamProcessor(None, "app")
    orders = processor.source("orders")
    revenue = orders.key_by("store").aggregate({"total": Sum("total")})
    execute("\n".join(sinks), url=url, revenue=revenue, orders=orders, row=lambda *_: (1, 7))
    revenue.sink(value_of(fragment("reference/databases", "columns="), url=in_schema("typed")))
    reports = {"postgresql://app@db/reports": in_schema("plain")}
    execute(fragment("reference/streams", "TableSink(", reports), revenue=revenue)
    execute(
        fragment("reference/streams", "DatabaseSink("),
        url=url,
        upsert="INSERT INTO counts VALUES (%s, %s, %s)",
        counts=orders.window("1h", grace=0).aggregate(Count()),
    )

    async def work(engine):
        await engine.create_topic("orders")
        await engine.publish("orders", {"store": 1, "total": 7}, key="1")
        store = EventStore(engine, partitions=1)
        await store.append("cart-1", Event("Added", "tea"))
        for line in (projection, runner):
            async with value_of(line, store=store, Items=Items, url=url) as running:
                await running.catch_up()
        async with (
            CDCEngine(engine, SQLiteSource("shop.db")) as cdc,
            value_of(mirror, cdc=cdc, url=url),
        ):
            await until_filled(url, "users", "items", "public.items")
        async with await processor.start(engine) as running:
            await running.finish(close_windows=True)
        await until_filled(url, "orders", "counts", "revenue", "typed.revenue", "plain.revenue")

    Embedded(tmp_path / "data").run_with_engine(work)
