"""Clients are as quick as their present quotas allow, and are told of what they still owe."""

from __future__ import annotations

import asyncio
import random

import pytest

from aegis_cluster.kafka.messages import security
from tests.kafka.requests import batch, create, fetch, fetched, produce, produced, values_in
from tests.kafka.share.members import Member, prepare

WRITE, READ = "producer_byte_rate", "consumer_byte_rate"


def set_quota(broker, wire, key, rate, client="wire"):
    step = security.OpData(key, rate or 0, rate is None)
    entry = security.AlterEntryData([security.EntityData("client-id", client)], [step])
    assert not wire.ask(security.AlterClientQuotasRequest([entry])).entries[0].error_code
    broker.call(asyncio.sleep, 1.1)


def timed(broker, wire, request):
    began = broker.world.now
    return wire.ask(request), broker.world.now - began


@pytest.mark.slow
def test_each_request_takes_as_long_as_its_present_quota_says(broker, wire):
    chance, rates, size = random.Random(0), {}, 30_000
    requests = {WRITE: produce("t", batch(bytes(size))), READ: fetch("t", 0, partition_bytes=1)}
    changes = [(key, rate, "wire") for key in requests for rate in (None, 8_000, 15_000)]
    changes.append((WRITE, 1, "other"))
    wire.ask(create("t"))
    for key, rate, client in chance.sample(changes * 2, 2 * len(changes)):
        set_quota(broker, wire, key, rate, client)
        rates[key, client] = rate
        for direction, request in requests.items():
            response, seconds = timed(broker, wire, request)
            if present := rates.get((direction, "wire")):
                assert size / present - 1.2 < seconds < size / present + 0.2
                assert 0 < response.throttle_time_ms <= 500
            else:
                assert (seconds < 0.1, response.throttle_time_ms) == (True, 0)


@pytest.mark.parametrize(("timeout_ms", "held_s"), [(30_000, 5), (4_000, 2), (0, 0.5)])
def test_a_debt_delays_the_next_write_and_no_client_times_out(broker, wire, timeout_ms, held_s):
    wire.ask(create("t"))
    set_quota(broker, wire, WRITE, 100)
    request, refused = produce("t", batch(bytes(9_000))), produce("t", bytes(9_000))
    request.timeout_ms = timeout_ms
    assert timed(broker, wire, refused)[1] < 0.1
    response, seconds = timed(broker, wire, request)
    assert (produced(response).error_code, response.throttle_time_ms) == (0, 15_000)
    assert seconds == pytest.approx(held_s, abs=0.1)
    assert timed(broker, wire, refused)[1] == pytest.approx(15, abs=0.1)


def test_writes_without_acknowledgements_are_paced_too(broker, wire):
    wire.ask(create("t"))
    set_quota(broker, wire, WRITE, 1_000)
    wire.send(produce("t", batch(bytes(3_000)), acks=0))
    assert 2 < timed(broker, wire, fetch("t", 0))[1] < 3.3


def test_a_fetch_gets_the_bytes_of_a_quarter_of_a_second(broker, wire):
    prepare(wire)
    for _ in range(5):
        wire.ask(produce("t", batch(bytes(900))))
    set_quota(broker, wire, READ, 9_000)
    assert len(values_in(fetched(wire.ask(fetch("t", 0)))[0].records)) == 2
    assert len(Member(broker).take()) == 2
