"""What the table of public calls does not show of the way in which they take arguments and call
functions."""

import asyncio
import inspect
import sqlite3
from contextlib import closing
from itertools import tee

import pytest

from aegis_cluster import Message, PartlyPublished, StreamingEngine, UnsupportedPayload
from aegis_cluster.client.user_functions import call, call_sync, discard_result
from aegis_cluster.errors import Misuse
from aegis_cluster.stream import ProcessingFailed, StreamProcessor
from aegis_cluster.testing import TopologyTestDriver


async def double(number):
    await asyncio.sleep(0.001)
    return 2 * number


def piped(build, *values, **settings):
    app = StreamProcessor(None, "app", **settings)
    build(app.source("in")).sink("out")
    driver = TopologyTestDriver(app)
    driver.pipe_many("in", [Message(payload=value) for value in values])
    return [message.payload for message in driver.read("out")]


def test_flat_map_takes_async_generators_and_awaits_coroutines_among_its_results():
    async def lines(order):
        for number in order.pop("numbers"):
            order["number"] = await double(number)
            yield order

    assert piped(lambda s: s.flat_map(lines), {"numbers": [1, 2]}) == [{"number": 2}, {"number": 4}]
    assert piped(lambda s: s.flat_map(lambda n: [double(n), n]), 1, 5) == [2, 1, 10, 5]


def test_a_generator_that_the_next_step_iterates_over_is_no_error():
    assert piped(lambda s: s.map(lambda n: (m for m in range(n))).flat_map(iter), 2) == [0, 1]


@pytest.mark.parametrize("lazy", [lambda n: map(print, [n]), lambda n: [double(n)]])
def test_work_that_nothing_would_do_stops_the_processor(lazy):
    with pytest.raises(ProcessingFailed, match="work was not done"):
        piped(lambda s: s.peek(lazy), 1)


def test_the_cursor_of_a_database_is_finished_work():
    with closing(sqlite3.connect(":memory:")) as db:
        assert call_sync(discard_result, db.execute, "SELECT 1") is None


@pytest.mark.filterwarnings("ignore:coroutine 'double' was never awaited")
def test_a_missing_await_fails_only_its_record():
    async def forgetful(number):
        if number == 2:
            double(number)
        return number

    assert piped(lambda s: s.map(forgetful), 1, 2, 3, on_error="skip") == [1, 3]
    with pytest.raises(Misuse, match=r"forgetful called double\(\) without `await`"):
        asyncio.run(call(discard_result, forgetful, 2))


def test_the_driver_awaits_within_a_running_loop():
    async def test():
        return piped(lambda s: s.map(lambda n: double(n) if n > 1 else n), 1, 2, 1)

    assert asyncio.run(test()) == [1, 4, 1]


@pytest.mark.processes
def test_a_function_in_other_processes_may_be_async():
    assert piped(lambda s: s.map(double, processes=1), 1, 2) == [2, 4]


def test_calls_that_fix_their_arguments_are_still_async_functions(tmp_path):
    async def test():
        async with StreamingEngine.open(tmp_path) as engine:
            assert inspect.iscoroutinefunction(engine.publish)
            await engine.create_topic("orders", partitions=1)
            order = {}
            calls = [
                order.update(id=number) or engine.publish(topic="orders", message=order)
                for number in (1, float("nan"), 3)
            ]
            outcomes = await asyncio.gather(*calls, return_exceptions=True)
            assert isinstance(outcomes[1], UnsupportedPayload)

            orders, again = tee(order.update(id=number) or order for number in (4, {5}, 6))
            with pytest.raises(PartlyPublished) as raised:
                await engine.publish_many("orders", orders, (str(row["id"]) for row in again))
            assert raised.value.details["failed"] == [1]
            return {
                (message.key, message.payload["id"])
                for message in await engine.history("orders", 9)
            }

    assert asyncio.run(test()) == {(None, 1), (None, 3), ("4", 4), ("6", 6)}
