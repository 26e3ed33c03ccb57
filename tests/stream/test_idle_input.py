"""`close_after_idle` closes the windows that are due, and only while all input is idle."""

from __future__ import annotations

import asyncio
import time

import pytest

from aegis_cluster import Message
from aegis_cluster.client.message import from_ms
from aegis_cluster.stream import Count, Session, StreamProcessor, Sum
from aegis_cluster.stream.stores.due_times import DueTimeIndex
from aegis_cluster.stream.stores.state import MemoryStore, TaskState
from aegis_cluster.testing import TopologyTestDriver
from tests.stream.deploying import opened_shop
from tests.stream.test_sinks import started

simulated = pytest.mark.simulation


def counts(stream, size="10s"):
    return stream.window(size, grace="1s").aggregate(Count())


def total(stream):
    return counts(stream.key_by(lambda _: "all"))


def chained(stream):
    return counts(stream).key_by(lambda _: "all").window("20s", grace="2s").aggregate(Sum())


def timer(stream):
    def note(_record, state):
        state.value = (state.value or 0) + 1
        state.set_timer("9s")

    def emit(_timer, state):
        count = state.value
        state.value = 0
        return [count]

    return stream.process(note, on_timer=emit)


def unpaired(stream):
    other = stream.processor.source("customers")
    joined = stream.join(other, lambda *_: 1, within="3s", grace=0, how="left")
    return counts(joined)


def enriched(stream):
    return counts(
        stream.join(stream.processor.table("customers"), lambda *_: 1, how="left", wait=0)
    )


STEPS = [counts, total, chained, timer, unpaired, enriched, lambda s: counts(s, Session("9s"))]


def driver_for(steps, **settings):
    app = steps(StreamProcessor(None, "app", **settings).source("orders")).sink("out")
    return TopologyTestDriver(app, partitions=2)


def results(driver):
    return [message.payload for message in driver.read("out")]


@pytest.mark.parametrize("steps", STEPS)
def test_a_window_closes_once_the_clock_has_passed_it(steps):
    driver = driver_for(steps, close_after_idle="2s")
    for second in (1, 2):
        driver.pipe("orders", 0, key="ann", timestamp=second)
        driver.idle("3s")
    assert results(driver) == []
    driver.crash()
    driver.idle("1m")
    assert results(driver) == [2]
    driver.idle("1d")
    driver.pipe("orders", 0, key="ann", timestamp=61)
    assert (results(driver), driver.late) == ([], {})


def test_old_windows_wait_only_for_the_idle_time_and_only_with_the_option():
    for settings, expected in (({}, []), ({"close_after_idle": "30s"}, [2])):
        driver = driver_for(total, **settings)
        for _ in range(2):
            driver.pipe("orders", 0, timestamp=1, now=10**6)
            driver.idle("29s")
        assert results(driver) == []
        driver.idle("1s")
        assert results(driver) == expected


def test_the_last_due_time_is_found_in_the_store():
    state = TaskState(MemoryStore())
    state.numbers = {0: 0}
    agenda = DueTimeIndex(state, 0, b"m")
    assert agenda.bounds() is None
    for due in range(-5, 30_000, 7):
        agenda.put(due, b"key", True)
    agenda.flush()
    assert DueTimeIndex(state, 0, b"m").bounds() == agenda.bounds() == (-5, due)


@pytest.fixture
def shop(tmp_path, quiet):
    with opened_shop(tmp_path, partitions=2) as shop:
        yield shop


def order(shop, *seconds):
    messages = [Message(key, 0, timestamp=from_ms(1_000 * s)) for s in seconds for key in "ad"]
    shop.run(shop.engine.publish_many("orders", messages))


def app_of(shop, steps):
    return steps(shop.app(close_after_idle="2s").source("orders")).sink("out")


@simulated
@pytest.mark.sampled
@pytest.mark.parametrize("workers", [3, 1])
@pytest.mark.parametrize("steps", [chained, counts, total, timer, unpaired, enriched])
def test_workers_close_each_window_once_and_then_write_nothing(shop, steps, workers):
    programs = [started(shop, app_of(shop, steps)) for _ in range(workers)]
    for second in range(4):
        order(shop, second)
        shop.sleep(1)
    assert shop.payloads("out") == []
    shop.until("all windows have closed", lambda: sum(shop.payloads("out")) == 8)
    shop.sleep(3)
    commits = [program.running.stats.commits for program in programs]
    shop.sleep(4)
    assert [program.running.stats.commits for program in programs] == commits
    order(shop, 60)
    shop.until("the next ones have closed", lambda: sum(shop.payloads("out")) == 10)
    assert not any(program.running.totals.late for program in programs)


@simulated
def test_a_restart_reads_what_waits_before_it_closes_a_window(shop):
    order(shop, 1)
    first = started(shop, app_of(shop, total))
    shop.until("it has committed", lambda: first.running.totals.read == 2)
    shop.run(first.running.pause(), first)
    order(shop, 2)
    shop.sleep(5)
    shop.run(first.running.stop(), first)
    started(shop, app_of(shop, total))
    shop.until("the window has closed", lambda: shop.payloads("out"))
    assert shop.payloads("out") == [4]


@simulated
def test_a_window_of_the_present_stays_open_until_its_end(shop):
    async def publish():
        await shop.engine.publish("orders", 0, key="a")
        return time.time()

    shop.start(app_of(shop, total))
    shop.sleep(10 - shop.run(publish()) % 10)  # to the beginning of a window
    for _ in range(2):
        shop.run(publish())
        shop.sleep(4)
    shop.until("both windows have closed", lambda: len(shop.payloads("out")) == 2)
    assert shop.payloads("out") == [1, 2]


@simulated
def test_an_open_transaction_keeps_the_window_open(shop):
    async def write():
        async with shop.engine.producer(transactional_id="x") as other, other.transaction() as tx:
            await (await tx.send("orders", 0, key="a", timestamp=from_ms(0)))
            await asyncio.sleep(8)

    order(shop, 1)
    shop.start(app_of(shop, total))
    shop.run(write())
    shop.until("the window has closed", lambda: shop.payloads("out"))
    assert shop.payloads("out") == [3]


@simulated
def test_an_outage_does_not_count_as_idle_time(shop):
    running = shop.start(total(shop.app(close_after_idle="6s").source("orders")).sink("out"))
    order(shop, 1)
    shop.sleep(2)
    shop.world.nodes[0].pause()
    shop.sleep(7)
    shop.world.nodes[0].resume()
    shop.sleep(3)  # as a producer that backs off
    order(shop, 2)
    shop.until("the window has closed", lambda: shop.payloads("out"))
    assert (shop.payloads("out"), running.totals.late) == ([4], 0)


def test_a_sandbox_skips_the_idle_time(aegis):
    for topic in ("orders", "out"):
        aegis.engine.create_topic(topic)
    aegis.engine.publish("orders", 0)
    app = total(StreamProcessor(None, "app", close_after_idle="1h").source("orders")).sink("out")
    aegis.advance("59m", app)
    assert aegis.engine.history("out", 1) == []
    aegis.advance("2h", app)
    assert [message.payload for message in aegis.engine.history("out", 2)] == [1]
