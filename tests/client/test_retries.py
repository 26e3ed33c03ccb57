"""Every kind of request waits as long as a node asks for, and none is sent after its deadline."""

from __future__ import annotations

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.client.connection.leaders import ask_leader
from aegis_cluster.client.leases import Leases
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.errors import RequestTimeout, Throttled
from aegis_cluster.wire.codes import error_to_reply
from aegis_cluster.wire.messages.records import LeaseState, ListOffsets
from aegis_cluster.wire.protocol import Api
from tests.client.fake_node import fake_node, run, run_on_sockets, topic_info
from tests.waiting import WAIT_MAX_S

BUSY = Throttled("Busy.", retry_after_ms=2_000)


def refuse(_):
    raise BUSY


def refuse_the_partition(_):
    code, fields = error_to_reply(BUSY)
    return [[[code, *fields]]], [b""]


async def read(engine):
    await engine.publish("t", 1)
    async with engine.subscribe("t", start="earliest") as subscriber:
        await anext(subscriber)


def of_the_leader(engine, seconds=10):
    cluster, deadline = engine.cluster, engine.deadline(seconds)
    return ask_leader(
        cluster,
        lambda: cluster.topic("t", deadline),
        0,
        lambda leader, log, until: cluster.ask(leader.endpoint, ListOffsets([log]), until),
        deadline,
        try_s=1,
    )


@pytest.mark.parametrize(
    ("api", "refusal", "call"),
    [
        (Api.PRODUCE, refuse, lambda engine: engine.publish("t", 1)),
        (Api.PRODUCE, refuse_the_partition, lambda engine: engine.publish("t", 1)),
        (Api.FETCH, refuse, read),
        (Api.FETCH, refuse_the_partition, read),
        (Api.INIT_PRODUCER, refuse, lambda engine: engine.publish("t", 1)),
        (Api.DELETE_TOPIC, refuse, lambda engine: engine.delete_topic("t")),
        (Api.LIST_OFFSETS, refuse, of_the_leader),
        (Api.LIST_OFFSETS, refuse, lambda e: list_offsets(e.cluster, "t", e.deadline(10))),
    ],
)
def test_the_next_try_comes_after_the_delay_that_the_node_asks_for(api, refusal, call):
    async def test():
        async with (
            fake_node(topic_info()) as node,
            StreamingEngine.connect(node.endpoint) as engine,
        ):
            usual, times = node.answers[api], []

            def answer(request):
                times.append(engine.cluster.now())
                return (refusal if len(times) == 1 else usual)(request)

            node.answers[api] = answer
            await call(engine)
            assert 2 <= times[1] - times[0] < 2.6

    run(test())


def test_a_lease_is_asked_for_again_after_the_delay():
    """The simulator has leases of its own, so this takes real time."""

    async def test():
        async with fake_node() as node, StreamingEngine.connect(node.endpoint) as engine:
            times = []

            def answer(_):
                times.append(engine.cluster.now())
                if len(times) == 1:
                    raise Throttled("Busy.", retry_after_ms=200)
                return list(LeaseState("granted", 1))

            node.answers[Api.LEASE] = answer
            await Leases(engine.cluster).acquire("job", timeout=WAIT_MAX_S)
            assert times[1] - times[0] >= 0.19

    run_on_sockets(test())


def test_a_delay_beyond_the_deadline_ends_with_a_certain_refusal():
    async def test():
        async with (
            fake_node(topic_info()) as node,
            StreamingEngine.connect(node.endpoint) as engine,
        ):
            node.answers[Api.LIST_OFFSETS] = refuse
            began = engine.cluster.now()
            with pytest.raises(
                RequestTimeout, match="rejected the request until the deadline: Busy"
            ):
                await of_the_leader(engine, seconds=1)
            assert engine.cluster.now() - began == pytest.approx(1, abs=0.01)
            assert node.count(Api.LIST_OFFSETS) == 1

    run(test())


def test_a_changed_request_timeout_holds_for_later_calls():
    async def test():
        async with (
            fake_node(topic_info()) as node,
            StreamingEngine.connect(node.endpoint) as engine,
        ):
            node.answers[Api.LIST_OFFSETS] = refuse
            engine.request_timeout, began = 7, engine.cluster.now()
            with pytest.raises(RequestTimeout):
                await engine.offsets("t")
            assert engine.cluster.now() - began == pytest.approx(7, abs=0.01)

    run(test())
