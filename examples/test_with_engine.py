"""Tests your own code with a real engine, which runs inside the test process.

    pip install pytest
    pytest test_with_engine.py

Use it for code that publishes and reads messages. There is no server to start, and the calls behave
as on a cluster. An engine needs up to a second to open and 36 MB of disk, so all tests share one,
and each test has its own topic. `aegis_cluster.testing.simulated` is for tests in which nodes die.
"""

from __future__ import annotations

import asyncio
import uuid

import pytest

from aegis_cluster import StreamingEngine

# ---- conftest.py


@pytest.fixture(scope="session")
def run():
    """Runs a coroutine. An engine belongs to one event loop, so all tests have the same one."""
    with asyncio.Runner() as runner:
        yield runner.run


@pytest.fixture(scope="session")
def engine(run, tmp_path_factory):
    directory = tmp_path_factory.mktemp("log")
    engine = run(StreamingEngine.open(directory, durability="memory").start())
    yield engine
    run(engine.close())


@pytest.fixture
def orders(run, engine):
    """A topic for one test, which nobody else writes to."""
    channel = engine.channel(f"orders-{uuid.uuid4().hex}")
    run(engine.create_topic(channel.topic))
    yield channel
    run(channel.delete())


# ---- the code, and its tests


async def bill(orders) -> int:
    """Sum up the orders that are new since the last call."""
    async with orders.subscribe(group="billing") as new:
        return sum(order.payload["amount"] for order in await new.poll(timeout=1))


def test_all_orders_are_on_the_bill(run, orders):
    run(orders.publish_many([{"amount": 5}, {"amount": 7}]))
    assert run(bill(orders)) == 12


def test_no_order_is_billed_twice(run, orders):
    run(orders.publish({"amount": 5}))
    assert run(bill(orders)) == 5
    assert run(bill(orders)) == 0
