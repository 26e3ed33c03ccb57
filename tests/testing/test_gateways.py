"""Each simulated node has a gateway that shares its fate, and aiokafka runs on it unchanged."""

from __future__ import annotations

import asyncio
import gc
import weakref

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from aiokafka.admin import AIOKafkaAdminClient, NewTopic

from aegis_cluster.kafka.messages.cluster import ApiVersionsRequest, MetadataRequest
from aegis_cluster.testing import simulated
from aegis_cluster.testing.simulator.aiokafka_parts import OrderedSet
from aegis_cluster.testing.simulator.scheduler import EVENTS_PER_SECOND_MAX, START_MS
from tests.kafka.wire import framed, response_in

pytestmark = pytest.mark.usefixtures("quiet")


async def ask(connection, request):
    reader, writer = connection
    writer.write(framed(request))
    size = int.from_bytes(await reader.readexactly(4), "big")
    return response_in(await reader.readexactly(size), request)


async def greeted(host="node-1"):
    connection = await asyncio.open_connection(host, 9092)
    await ask(connection, ApiVersionsRequest())
    return connection


def test_a_gateway_has_no_process_until_somebody_dials_it():
    with simulated(1) as world:
        world.run(asyncio.sleep(1))
        assert not any(gateway.program for node in world.nodes for gateway in node.gateways)


def test_what_cleans_up_after_the_end_of_the_world_gets_no_real_loop():
    loops = []

    async def main():
        loops.append(asyncio.get_running_loop())
        try:
            await asyncio.Event().wait()
        finally:
            loops.append(asyncio.get_event_loop())  # as aiokafka does

    with simulated(nodes=0) as world:
        world.start(main())
        world.run(asyncio.sleep(1))
    assert loops == [loops[0]] * 2


@pytest.mark.parametrize("nodes", [1, 3])
def test_the_first_call_of_a_program_finds_all_nodes(nodes):
    async def main():
        admin = AIOKafkaAdminClient(bootstrap_servers=world.kafka)
        await admin.start()
        answer = await admin.create_topics([NewTopic("orders", 3, nodes)])
        await admin.close()
        return answer

    for seed in range(3):
        with simulated(seed, nodes=nodes) as world:
            assert world.run(main()).topic_errors == [("orders", 0, None)]


@pytest.mark.parametrize("end", ["kill", "lose_power"])
def test_a_gateway_dies_and_returns_with_its_node(end):
    async def main():
        reader, writer = await greeted()
        getattr(world.nodes[0], end)()
        with pytest.raises(ConnectionResetError):
            await reader.read()
        with pytest.raises(ConnectionRefusedError):
            await greeted()
        world.nodes[0].start()
        (await greeted())[1].close()
        writer.close()

    with simulated(1) as world:
        world.run(main())


@pytest.mark.parametrize("fault", ["pause", "hide"])
def test_a_gateway_is_silent_while_its_node_is(fault):
    async def main():
        connection = await greeted()
        world.nodes[0].pause() if fault == "pause" else world.network.hidden.add(1)
        asking = asyncio.create_task(ask(connection, ApiVersionsRequest()))
        dialling = asyncio.create_task(greeted())
        done, _ = await asyncio.wait([asking, dialling], timeout=5)
        assert not done
        world.nodes[0].resume()
        world.network.mend()
        assert not (await asking).error_code
        (await dialling)[1].close()
        connection[1].close()

    with simulated(1) as world:
        world.run(main())


def test_a_gateway_names_the_others_until_they_have_been_gone_for_a_while():
    async def main():
        connection, found = await greeted(), []
        for wait_s in (2, 2, 8):
            await asyncio.sleep(wait_s)
            answer = await ask(connection, MetadataRequest([]))
            found.append([broker.host for broker in answer.brokers])
            world.nodes[2].kill()
        connection[1].close()
        return found

    everybody = ["node-1", "node-2", "node-3"]
    with simulated(1) as world:
        assert world.run(main()) == [everybody, everybody, everybody[:2]]


def test_consumers_that_know_no_leader_and_reach_no_node_are_no_runaway():
    async def main():
        partition = TopicPartition("orders", 0)
        consumers = [AIOKafkaConsumer(bootstrap_servers=world.kafka) for _ in range(4)]
        for consumer in consumers:
            await consumer.start()
        world.nodes[0].kill()
        for consumer in consumers:
            consumer.assign([partition])
        before = world.scheduler.events
        await asyncio.sleep(2)
        for consumer in consumers:
            await consumer.stop()
        return (world.scheduler.events - before) / 2

    with simulated(1, nodes=1) as world:
        assert world.run(main()) < EVENTS_PER_SECOND_MAX / 10


def test_aiokafka_creates_a_topic_and_commits_a_transaction_at_the_simulated_time():
    async def main():
        servers = {"bootstrap_servers": world.kafka}
        admin = AIOKafkaAdminClient(**servers)
        await admin.start()
        await admin.create_topics([NewTopic("orders", 2, 3)])
        await admin.close()
        producer = AIOKafkaProducer(transactional_id="t", **servers)
        async with producer, producer.transaction():
            await producer.send("orders", b"1", partition=1)
        async with AIOKafkaConsumer(isolation_level="read_committed", **servers) as consumer:
            consumer.assign([place := TopicPartition("orders", 1)])
            consumer.seek(place, 0)
            return await consumer.getone()

    with simulated(1) as world:
        record = world.run(main())
        assert record.value == b"1"
        assert START_MS < record.timestamp < START_MS + world.now * 1_000


def test_a_killed_program_is_not_warned_of_its_open_clients():
    async def forever():
        producer = AIOKafkaProducer(bootstrap_servers=world.kafka)
        references.append(weakref.ref(producer))
        await producer.start()
        await producer.send_and_wait("orders", b"1")
        await asyncio.Event().wait()

    references = []
    with simulated(1, nodes=1) as world:
        world.start(forever())
        world.run(asyncio.sleep(3))
    world = None
    gc.collect()  # a warning in a finalizer fails the test
    assert [reference() for reference in references] == [None]


def test_an_ordered_set_keeps_the_order_of_what_is_left():
    items = OrderedSet("kafz")
    items.discard("a")
    items -= {"z"}
    items.add("b")
    assert (list(items), items) == (["k", "f", "b"], {"b", "f", "k"})
