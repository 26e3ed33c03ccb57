"""What Kafka's clients meet when nodes fail, return or are many; on simulated clusters."""

from __future__ import annotations

import asyncio
import itertools
import random
from contextlib import closing
from types import SimpleNamespace

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from aiokafka.errors import MessageSizeTooLargeError

from aegis_cluster import StreamingEngine
from aegis_cluster.errors import NotLeader, TopicNotFound
from aegis_cluster.ids import TopicPartition as Place
from aegis_cluster.kafka.assembly import assemble
from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.groups.topics import Topics
from aegis_cluster.kafka.leaders import LeaderCache, Route
from aegis_cluster.kafka.messages.cluster import MetadataRequest
from aegis_cluster.kafka.messages.records import (
    DeleteRecordsPartition,
    DeleteRecordsRequest,
    DeleteRecordsTopic,
)
from aegis_cluster.kafka.records.offsets import EARLIEST
from aegis_cluster.network.gateway_arguments import GatewayArguments
from aegis_cluster.testing import simulated
from chaos.gateways.kafka.requests.conversation import Conversation, batch

pytestmark = pytest.mark.usefixtures("quiet")


def conversation(host):
    workload = SimpleNamespace(rng=random.Random(1), some_host=lambda: host)
    return closing(Conversation(workload, "orders"))


async def create_orders(world, **config):
    async with StreamingEngine.connect(world.bootstrap) as engine:
        await engine.create_topic("orders", **config)


def test_a_client_finds_the_controller_through_a_node_that_does_not_know_it():
    async def main():
        await asyncio.sleep(2)
        assert [shard.env.controller for shard in world.nodes[5].running()] == [None]
        async with StreamingEngine.connect(world.bootstrap.split(",")[5]) as engine:
            await engine.create_topic("orders", timeout=3)
            return await engine.list_topics()

    with simulated(1, nodes=6) as world:
        assert world.run(main()) == ["orders"]


def test_aiokafka_does_not_take_a_missing_coordinator_for_a_group_without_offsets():
    """It reads only the partitions' errors, and would go to the beginning or the end."""

    async def main():
        await create_orders(world)
        place = TopicPartition("orders", 0)
        options = {"group_id": "orders", "enable_auto_commit": False}
        async with AIOKafkaConsumer(bootstrap_servers=world.kafka, **options) as consumer:
            consumer.assign([place])
            await consumer.commit({place: 5})
            world.network.cut(list(itertools.permutations((1, 2, 3), 2)), break_after_us=1)
            asyncio.get_running_loop().call_later(7, world.network.mend)
            return await consumer.committed(place)

    with simulated(1) as world:
        assert world.run(main()) == 5


def test_deleted_records_are_gone_once_that_is_answered_also_if_the_leaders_disk_is_the_last():
    async def main():
        await create_orders(world, partitions=4)
        with conversation("node-1") as talk:
            host, (partition, *_) = await talk.leader()
            line = await talk.dial(host)
            await line.ask("a write", talk.write({partition: batch(1, 2, 3)}))
            (leader,) = [node for node in world.nodes if node.name == host]
            leader.traits.sync_us = 100_000
            topic = DeleteRecordsTopic("orders", [DeleteRecordsPartition(partition, 2)])
            await line.ask("a deletion", DeleteRecordsRequest([topic], 3_000))
            return await talk.offset_at(line, partition, EARLIEST)

    with simulated(1) as world:
        assert world.run(main()) == 2


def test_a_commit_is_taken_after_a_fetch_that_went_to_the_wrong_node():
    async def main():
        await create_orders(world, partitions=4)
        with conversation("node-1") as talk:
            host, (leader, led) = await talk.coordinator(), await talk.leader()
            elsewhere = led[0] if leader != host else min({0, 1, 2, 3} - set(led))
            line = await talk.dial(host)
            await line.ask("a commit", talk.commit(1))
            await line.ask("a fetch", talk.read({elsewhere: 0}), ErrorCode.NOT_LEADER_OR_FOLLOWER)
            line.send(talk.commit(2))
            return (await line.receive_any()).topics[0].partitions[0].error_code

    with simulated(1) as world:
        assert world.run(main()) == ErrorCode.NONE


@pytest.mark.parametrize("by_client", [False, True])
def test_a_topic_that_is_doubted_while_a_request_waits_is_not_denied(by_client):
    """by_client: a change of the topic has made the gateway's client drop its description."""

    async def main():
        await create_orders(world, partitions=1)
        nodes = tuple(world.bootstrap.split(","))
        gateway = assemble(GatewayArguments(node=1, nodes=nodes)).gateway
        leaders, topics = gateway.state(LeaderCache), gateway.state(Topics)
        await topics.renew(gateway.cluster.deadline_in(5))
        (route,) = await leaders.routes([place])
        waiting = asyncio.create_task(leaders.routes([place, ("other", 0)]))
        await asyncio.sleep(0)
        if by_client:
            gateway.cluster.metadata.invalidate("orders")
        else:
            leaders.invalidate(route, NotLeader("It has moved."))
        found = await waiting
        await topics.renew(gateway.cluster.deadline_in(5), now=True)
        assert topics.log_of(place) == route.log
        assert await leaders.routes([place]) == [route]
        await gateway.cluster.close()
        return list(map(type, found))

    place = Place("orders", 0)
    with simulated(1, nodes=1) as world:
        assert world.run(main()) == [NotLeader if by_client else Route, TopicNotFound]


def test_an_idempotent_producer_goes_on_after_its_first_record_was_too_large():
    async def main():
        await create_orders(world, max_message_size=1_000)
        producer = AIOKafkaProducer(bootstrap_servers=world.kafka, enable_idempotence=True)
        async with producer:
            with pytest.raises(MessageSizeTooLargeError):
                await producer.send_and_wait("orders", bytes(100_000))
            return (await producer.send_and_wait("orders", b"small")).offset

    with simulated(1, nodes=1) as world:
        assert world.run(main(), timeout=10) == 0


def test_a_gateway_that_starts_cut_off_names_the_other_brokers():
    async def main():
        await asyncio.sleep(2)
        world.network.cut([(2, 1), (3, 1)], break_after_us=None)
        with conversation("node-1") as talk:
            found = await (await talk.dial()).ask("metadata", MetadataRequest([]))
        return [broker.node_id for broker in found.brokers]

    with simulated(1) as world:
        assert world.run(main()) == [1, 2, 3]
