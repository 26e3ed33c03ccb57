"""Clients that need more memory together than the gateway has wait, and keep their connections."""

from __future__ import annotations

import asyncio
import random
from contextlib import ExitStack

import pytest

from aegis_cluster import limits
from aegis_cluster.kafka.server import GREETING_S
from tests.kafka.requests import batch, create, fetch, fetched, produce, produced
from tests.kafka.wire import framed

TOTAL = 2 * limits.MIB
VALUE = random.Random(1).randbytes(200_000)


@pytest.fixture(autouse=True)
def _little_memory(monkeypatch):
    monkeypatch.setattr(limits, "READ_AHEAD_BYTES_TOTAL_MAX", TOTAL)


@pytest.fixture
def connect(broker):
    """Opens so many connections, which are closed after the test."""
    with ExitStack() as opened:
        yield lambda count: [opened.enter_context(broker.wire()) for _ in range(count)]


def backlog(wire):
    """Return a fetch that asks for more than half of the memory."""
    wire.ask(create("t", 6))
    for partition in range(6):
        wire.ask(produce("t", batch(VALUE), partition))
    return fetch("t", *[0] * 6, max_wait_ms=500, min_bytes=1)


def slow_consumers(broker, request, consumers):
    for consumer in consumers:
        consumer.pause()
        consumer.send(request)
    broker.call(asyncio.sleep, 3)
    return consumers


def size_of(response):
    return sum(len(partition.records) for partition in fetched(response))


def test_slow_consumers_get_smaller_responses_and_at_last_empty_ones(broker, wire, connect):
    request = backlog(wire)
    consumers = slow_consumers(broker, request, connect(25))
    sizes = [size_of(consumer.receive(request)) for consumer in consumers]
    assert min(sizes) == 0 < max(sizes) < 2 * len(VALUE)
    assert all(size_of(consumer.ask(request)) for consumer in consumers)


def test_consumers_that_read_nothing_do_not_keep_the_others_out(broker, wire, connect):
    request = backlog(wire)
    slow_consumers(broker, request, connect(25))
    assert not size_of(wire.ask(request))
    broker.call(asyncio.sleep, 2 * GREETING_S)
    assert size_of(wire.ask(request))


def test_producers_whose_requests_arrive_slowly_are_read_in_turn(broker, wire, connect):
    wire.ask(create("t"))
    request = produce("t", batch(VALUE))
    data, producers = framed(request), connect(20)
    for start in range(0, len(data), 10_000):
        for producer in producers:
            producer.write(data[start : start + 10_000])
        broker.call(asyncio.sleep, 0.01)
    offsets = [produced(producer.receive(request)).base_offset for producer in producers]
    assert sorted(offsets) == list(range(20))
