"""Clients of Kafka always hear of a live broker for what a node leads, whatever the view does."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer

from aegis_cluster import StreamingEngine
from aegis_cluster.errors import NotReady
from aegis_cluster.kafka import brokers
from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages.cluster import (
    ApiVersionsRequest,
    FindCoordinatorRequest,
    MetadataRequest,
    MetadataRequestTopic,
)
from aegis_cluster.kafka.messages.security import SaslAuthenticateRequest, SaslHandshakeRequest
from aegis_cluster.kafka.metadata import SEARCHES_MAX
from aegis_cluster.testing import simulated
from aegis_cluster.testing.simulator.supervisor import SimulatedSupervisor
from tests.kafka.guarded import GuardedBroker
from tests.kafka.test_failures import conversation, create_orders

pytestmark = pytest.mark.usefixtures("quiet")

ALL = {1: "node-1", 2: "node-2", 3: "node-3"}
NOTICED_S = 8


def break_view(monkeypatch):
    """Returns the requests that the view gets from now on."""
    asked = []

    def refuse(_supervisor, exchange, _now_ms):
        asked.append(exchange)
        raise NotReady("The cluster view is down.")

    monkeypatch.setattr(SimulatedSupervisor, "pass_on", refuse)
    return asked


async def advertised_by(host):
    with conversation(host) as talk:
        return await (await talk.dial()).ask("metadata", MetadataRequest(None))


async def brokers_of(host):
    return {broker.node_id: broker.host for broker in (await advertised_by(host)).brokers}


async def leaders_of(host):
    (topic,) = (topic for topic in (await advertised_by(host)).topics if topic.name == "orders")
    return [partition.leader_id for partition in topic.partitions]


def tables(world):
    return [shard.env.metadata for node in world.nodes for shard in node.running()]


def registered(world):
    return {info.listeners for table in tables(world) for info in table.nodes.values()}


def restart(node):
    node.kill("it gets another file")
    node.start()


@pytest.mark.simulation
def test_clients_find_all_brokers_and_follow_a_failover_while_the_view_is_down(monkeypatch):
    async def main():
        await create_orders(world, partitions=3)
        await asyncio.sleep(1)
        options = {"bootstrap_servers": "node-1:9092"}
        async with AIOKafkaProducer(enable_idempotence=True, **options) as producer:
            assert await brokers_of("node-1") == ALL
            assert sorted(await leaders_of("node-1")) == [1, 2, 3]
            for value in b"before", b"after":
                for partition in range(3):
                    await producer.send_and_wait("orders", value, partition=partition)
                if world.nodes[0].up:
                    world.nodes[0].kill("the only broker that the client was given fails")
        options = {"bootstrap_servers": "node-2:9092", "auto_offset_reset": "earliest"}
        async with AIOKafkaConsumer("orders", group_id="billing", **options) as consumer:
            values = [(await consumer.getone()).value for _ in range(6)]
        assert sorted(values) == [b"after"] * 3 + [b"before"] * 3
        await asyncio.sleep(NOTICED_S)
        assert [*await brokers_of("node-2")] == [*await brokers_of("node-3")] == [2, 3]
        world.nodes[0].start()
        await asyncio.sleep(NOTICED_S)
        assert await brokers_of("node-1") == await brokers_of("node-2") == ALL

    asked = break_view(monkeypatch)
    with simulated(1) as world:
        world.run(main())
    assert not asked


def test_a_node_without_a_gateway_has_one_stand_in_until_it_gets_a_gateway():
    async def main():
        await create_orders(world, partitions=3)
        await asyncio.sleep(1)
        third = world.nodes[2]
        listeners, third.listeners = third.listeners, ()
        restart(third)
        await asyncio.sleep(NOTICED_S)
        async with StreamingEngine.connect(world.bootstrap) as engine:
            await engine.delete_topic("orders")
        await create_orders(world, partitions=3, replication_factor=1)
        await asyncio.sleep(1)
        assert [*await brokers_of("node-1")] == [1, 2]
        assert await leaders_of("node-1") == await leaders_of("node-2") == [1, 2, 2]
        third.listeners = listeners
        restart(third)
        await asyncio.sleep(3)
        assert await brokers_of("node-1") == ALL
        assert await leaders_of("node-1") == [1, 2, 3]

    with simulated(1) as world:
        world.run(main())


def test_others_stand_in_for_a_gateway_that_is_paused_beside_its_running_shards(caplog):
    caplog.set_level("WARNING", "aegis_cluster.broker")

    async def main():
        await create_orders(world, partitions=3)
        assert await brokers_of("node-1") == await brokers_of("node-3") == ALL
        await asyncio.sleep(NOTICED_S)
        leaders = await leaders_of("node-1")
        assert sorted(leaders) == [1, 2, 3]
        world.nodes[2].gateways[0].pause()
        await asyncio.sleep(2)
        assert await brokers_of("node-1") == ALL
        await asyncio.sleep(NOTICED_S)
        assert [*await brokers_of("node-1")] == [1, 2]
        assert await leaders_of("node-1") == [min(leader, 2) for leader in leaders]
        assert "Kafka gateway has been silent" in caplog.text
        async with AIOKafkaProducer(bootstrap_servers="node-1:9092") as producer:
            for partition in range(3):
                await producer.send_and_wait("orders", b"x", partition=partition)
        options = {"bootstrap_servers": "node-1:9092", "auto_offset_reset": "earliest"}
        for group in ("a", "b", "c", "d", "e", "f"):  # some have their coordinator on that node
            async with AIOKafkaConsumer("orders", group_id=group, **options) as consumer:
                assert {(await consumer.getone()).partition for _ in range(3)} == {0, 1, 2}
                await consumer.commit()
        world.nodes[2].gateways[0].resume()
        await asyncio.sleep(3)
        assert await brokers_of("node-1") == ALL
        assert await leaders_of("node-1") == leaders

    with simulated(1) as world:
        world.run(main())


def test_a_broker_stays_one_while_its_gateway_starts_again_and_while_it_pauses_briefly():
    async def main():
        assert await brokers_of("node-1") == await brokers_of("node-3") == ALL
        world.nodes[2].kill_gateways()
        world.nodes[2].pause()
        await asyncio.sleep(2)
        assert await brokers_of("node-1") == ALL
        await asyncio.sleep(NOTICED_S)
        assert [*await brokers_of("node-1")] == [1, 2]

    with simulated(1) as world:
        world.run(main())


def test_librdkafka_hears_of_a_cut_off_broker_until_it_has_forgotten_its_coordinators(
    monkeypatch,
):
    async def advertised_to_librdkafka():
        with conversation("node-1") as talk:
            line = await talk.dial()
            await line.ask("versions", ApiVersionsRequest("librdkafka", "2.15.0"))
            reported = await line.ask("metadata", MetadataRequest([]))
        return [broker.node_id for broker in reported.brokers]

    async def main():
        assert await advertised_to_librdkafka() == [1, 2, 3]
        world.network.cut([(1, 3), (2, 3), (3, 1), (3, 2)], break_after_us=1)
        await asyncio.sleep(NOTICED_S)
        assert [*await brokers_of("node-1")] == [1, 2]
        assert await advertised_to_librdkafka() == [1, 2, 3]
        await asyncio.sleep(brokers.REMEMBERED_S)
        assert await advertised_to_librdkafka() == [1, 2]
        world.network.mend()
        await asyncio.sleep(NOTICED_S)
        assert await advertised_to_librdkafka() == [1, 2, 3]

    monkeypatch.setattr(brokers, "REMEMBERED_S", 10)
    with simulated(1) as world:
        world.run(main())


@pytest.mark.parametrize("software", ["librdkafka", "apache-kafka-java", ""])
@pytest.mark.parametrize(
    "question", [MetadataRequest(None), FindCoordinatorRequest(coordinator_keys=["billing"])]
)
def test_a_cut_off_broker_sends_clients_away(question, software):
    """librdkafka must keep its connection: if it loses its last one, its transactions hang.
    So must aiokafka, which names no software, or its producer fails for good."""

    async def named_brokers(line):
        named = set()
        for _ in range(2 * SEARCHES_MAX):
            line.send(question)
            answer = await line.receive_any()
            if isinstance(question, MetadataRequest):
                named |= {row.leader_id for topic in answer.topics for row in topic.partitions}
            else:
                named |= {coordinator.node_id for coordinator in answer.coordinators}
        return named

    async def main():
        await create_orders(world, partitions=3)
        await asyncio.sleep(2)
        with conversation("node-3") as talk:
            line = await talk.dial()
            await line.ask("versions", ApiVersionsRequest(software, "2.15.0"))
            await line.insist("before the cut", question)
            world.network.cut([(1, 3), (2, 3), (3, 1), (3, 2)], break_after_us=1)
            await asyncio.sleep(NOTICED_S)
            if software == "librdkafka":
                assert await named_brokers(line) >= {1, 2}
            elif not software:
                assert -1 in await named_brokers(line)
            else:
                with pytest.raises((ConnectionError, EOFError)):
                    await named_brokers(line)

    with simulated(1) as world:
        world.run(main())


def test_a_cut_off_broker_neither_denies_a_new_topic_nor_calls_itself_the_controller():
    question = MetadataRequest([MetadataRequestTopic(name="orders")], False)

    async def main():
        await asyncio.sleep(2)
        with conversation("node-3") as talk:
            line = await talk.dial()
            await line.ask("before the cut", question, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)
            world.network.block([(1, 3), (2, 3), (3, 1), (3, 2)])
            await asyncio.sleep(NOTICED_S)
            reported = await line.ask("in the cut", question, ErrorCode.LEADER_NOT_AVAILABLE)
            assert reported.controller_id == 1
            with pytest.raises((ConnectionError, EOFError)):
                await line.ask("again", question)
            world.network.mend()
            await asyncio.sleep(NOTICED_S)
            line = await talk.dial()
            for _ in range(2):
                await line.ask("after the cut", question, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)

    with simulated(1) as world:
        world.run(main())


def test_a_cut_off_broker_refuses_no_login_because_its_users_may_be_outdated():
    def is_answered():
        wire = broker.wire(third)
        wire.ask(SaslHandshakeRequest("PLAIN"))
        wire.send(SaslAuthenticateRequest(b"\0ann\0wrong"))
        with suppress(ConnectionError, EOFError):
            return bool(wire.read(4))
        return False

    with simulated(1) as world:
        broker = GuardedBroker(world)
        *_, third = world.kafka.split(",")
        assert is_answered()
        broker.call(world.network.block, [(1, 3), (2, 3), (3, 1), (3, 2)])
        broker.sleep(NOTICED_S)
        assert not is_answered()
        broker.call(world.network.mend)
        broker.sleep(NOTICED_S)
        assert is_answered()


def test_all_brokers_name_the_true_leaders_while_two_nodes_do_not_reach_each_other():
    """The third node takes over their idle partitions, and then hands them back."""

    async def main():
        await create_orders(world, partitions=3)
        await asyncio.sleep(1)
        for host in ALL.values():
            assert await leaders_of(host) == [1, 2, 3]
        await asyncio.sleep(NOTICED_S)
        world.network.block([(1, 2), (2, 1)])
        await asyncio.sleep(2 * NOTICED_S)
        return [await leaders_of(host) for host in ALL.values()]

    with simulated(1) as world:
        assert world.run(main()) == [[1, 2, 3]] * 3


def test_a_copy_of_a_cluster_does_not_name_the_brokers_of_its_original():
    with simulated(1) as world:
        world.run(asyncio.sleep(2))
        (shard,) = world.nodes[0].running()
        assert all(info.listeners for info in shard.metadata.nodes())
        for node, address in shard.env.addresses.items():
            shard.env.addresses[node] = address._replace(host="elsewhere")
        shard.metadata.is_fresh = False
        assert [info.listeners for info in shard.metadata.nodes()] == [(), (), ()]
