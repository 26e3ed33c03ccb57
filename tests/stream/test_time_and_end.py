"""Running workers: whose event time idle partitions take, and runs to the end of their input."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from aegis_cluster import Message
from aegis_cluster.client.message import from_ms
from aegis_cluster.stream import Count, Sum
from tests.stream.deploying import opened_shop

pytestmark = [pytest.mark.simulation, pytest.mark.usefixtures("quiet")]


@pytest.fixture
def shop(tmp_path):
    with opened_shop(tmp_path, partitions=2) as shop:
        yield shop


@pytest.mark.parametrize("other", ["table", "merge"])
def test_the_time_of_another_source_closes_no_window(shop, other):
    app = shop.app(idle_timeout="300ms")
    orders = app.source("orders")
    if other == "table":
        orders = orders.join(app.table("customers"), lambda order, _: order)
    else:
        orders.merge(app.source("customers")).window("10s", grace=0).aggregate(Count()).sink("more")
    shop.run(shop.engine.publish("customers", "today", key="ann"))
    shop.order(1, second=1)
    shop.start(orders.window("10s", grace=0).aggregate(Count()).sink("out"))
    shop.sleep(2)
    assert shop.payloads("more") == ([1] if other == "merge" else [])
    shop.order(1, second=2)
    shop.order(1, second=11)
    shop.until("the window has closed", lambda: shop.payloads("out"))
    assert shop.payloads("out") == [2]


def test_a_partition_behind_an_open_transaction_is_not_idle(shop):
    counts = (
        shop.app(idle_timeout="300ms").source("orders").window("1s", grace=0).aggregate(Count())
    )
    running = shop.start(counts.sink("out"))
    shop.sleep(1)

    async def write():
        async with shop.engine.producer(transactional_id="x") as other, other.transaction() as tx:
            await (await tx.send("orders", 0, key="a", timestamp=from_ms(0)))
            for second, key in enumerate("adad"):
                await shop.engine.publish("orders", 0, key=key, timestamp=from_ms(1_000 * second))
            await asyncio.sleep(1)

    shop.run(write())
    assert shop.run(running.finish(close_windows=True)).late == 0
    assert sum(shop.payloads("out")) == 5


@pytest.mark.parametrize(("workers", "killed_s"), [(2, None), (1, None), (3, 0.2), (2, 0.6)])
def test_workers_run_to_the_end_and_close_each_window_once(shop, workers, killed_s):
    async def work():
        app = shop.app()
        orders = app.source("orders").join(app.table("customers"), lambda *_: 1, how="left")
        counts = orders.window("10s", grace="1h").aggregate(Count()).key_by(lambda _: "all")
        counts.window("20s", grace=0).aggregate(Sum()).sink("out")
        async with type(shop.engine).connect(shop.bootstrap) as engine:
            return await (await app.start(engine)).finish(close_windows=True)

    orders = [Message("abcde"[n % 5], n, timestamp=from_ms(1_000 * n)) for n in range(50)]
    shop.run(shop.engine.publish_many("orders", orders))
    programs = [shop.world.program("admin") for _ in range(workers)]
    runs = [program.start(work()) for program in programs]
    if killed_s:
        shop.sleep(killed_s)
        programs[0].kill()
        del runs[0]
    shop.until("all have finished", lambda: all(run.done() for run in runs))
    assert not any(run.result().late for run in runs)
    assert shop.payloads("out") == [20, 20, 10]


def test_a_new_process_is_filled_with_headers_and_keeps_its_timers(shop):
    def note(record, state):
        state.value = dict(Counter(state.value) + Counter([record.headers["from"]]))
        state.set_timer("1h")

    def version_2():
        app = shop.totals()
        orders = app.source("orders").key_by("total")
        return orders.process(note, on_timer=lambda _, s: [s.value], name="seen").sink("more")

    shop.run(shop.engine.publish("orders", {"total": 1}, key="ann", headers={"from": "web"}))
    shop.process(shop.totals())
    assert shop.process(version_2())["seen"] == {1: {"web": 1}}
    assert shop.payloads("more") == []
    shop.run(shop.start(version_2()).finish(close_windows=True))
    assert (shop.payloads("more"), shop.payloads("out")) == ([{"web": 1}], [1])
