"""Real clients share partitions, go on at their offsets, and see the same groups as our own."""

from __future__ import annotations

import asyncio

import pytest
from aiokafka import AIOKafkaConsumer
from confluent_kafka import ConsumerGroupState, ConsumerGroupType, KafkaError, TopicPartition
from confluent_kafka.admin import AdminClient

from aegis_cluster.errors import GroupNotEmpty, MemberInUse
from tests.kafka.groups.readers import PARTITIONS, PROTOCOLS, Readers, produce

pytestmark = pytest.mark.processes


def filled(kafka, topic: str) -> str:
    kafka.engine.create_topic(topic, partitions=PARTITIONS)
    produce(kafka.bootstrap_servers, topic, range(20))
    return topic


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_members_share_partitions_and_go_on_at_the_committed_offsets(kafka_module, protocol):
    servers, topic = kafka_module.bootstrap_servers, filled(kafka_module, f"shared-{protocol}")
    with Readers(servers, topic, protocol) as group:
        first = group.add(topic)
        group.read(range(20))
        first.commit(asynchronous=False)
        group.add(topic)
        group.share(2, 2)
        assert group.revoked == (4 if protocol == "eager" else 2)
        group.remove(first)
        group.share(4)
        produce(servers, topic, range(20, 40))
        group.read(range(40))
        assert sorted(group.values) == list(range(40))
    with Readers(servers, topic, protocol) as group:
        group.add(topic)
        group.read(range(20, 40))
        assert sorted(group.values) == list(range(20, 40))


@pytest.mark.parametrize("protocol", ["eager", "consumer"])
def test_a_static_member_comes_back_without_a_rebalance(kafka_module, protocol):
    servers, topic = kafka_module.bootstrap_servers, filled(kafka_module, f"static-{protocol}")
    with Readers(servers, topic, protocol) as group:
        leader = group.add(topic, **{"group.instance.id": "a"})
        group.share(4)
        group.add(topic, **{"group.instance.id": "b"})
        group.share(2, 2)
        owned, epoch = group.owned[leader].copy(), kafka_module.engine.group(topic).describe().epoch
        group.remove(leader)
        again = group.add(topic, **{"group.instance.id": "a"})
        group.share(2, 2)
        assert group.owned[again] == owned
        assert kafka_module.engine.group(topic).describe().epoch == epoch


def test_a_regular_expression_follows_topics_as_they_come_and_go(kafka_module):
    engine = kafka_module.engine
    engine.create_topic("logs-1", partitions=1)
    engine.create_topic("no-logs-1", partitions=1)
    with Readers(kafka_module.bootstrap_servers, "regex", "consumer") as group:
        member = group.add(r"^logs-\d+")
        group.share(1)
        engine.create_topic("logs-2", partitions=2)
        group.share(3)
        engine.delete_topic("logs-1")
        group.deleted.add("logs-1")
        group.share(2)
        assert group.owned[member] == {("logs-2", 0), ("logs-2", 1)}


@pytest.mark.parametrize("protocol", ["eager", "consumer"])
def test_both_kinds_of_tools_see_one_group(kafka_module, protocol):
    servers, topic = kafka_module.bootstrap_servers, filled(kafka_module, f"seen-{protocol}")
    engine, admin = kafka_module.engine, AdminClient({"bootstrap.servers": servers})
    kind = ConsumerGroupType.CLASSIC if protocol == "eager" else ConsumerGroupType.CONSUMER
    with Readers(servers, topic, protocol) as group:
        member = group.add(topic, **{"client.id": "billing"})
        group.read(range(20))
        member.commit(offsets=[TopicPartition(topic, 1, 3, "nöte")], asynchronous=False)
        assert member.committed([TopicPartition(topic, 1)])[0].metadata == "nöte"

        ours = engine.group(topic).describe()
        assert (ours.state, ours.positions) == ("stable", {(topic, 1): 3})
        assert [(member.client, len(member.assigned)) for member in ours.members] == [
            ("billing@127.0.0.1", 4)
        ]
        assert [group.members for group in engine.list_groups() if group.name == topic] == [1]
        theirs = admin.describe_consumer_groups([topic])[topic].result()
        assert (theirs.state, theirs.type) == (ConsumerGroupState.STABLE, kind)
        assert [len(member.assignment.topic_partitions) for member in theirs.members] == [4]
        assert topic in [
            group.group_id for group in admin.list_consumer_groups(types={kind}).result().valid
        ]

        joining = engine.subscribe(topic, group=topic)
        with pytest.raises(MemberInUse, match="Kafka clients are members"), joining:
            pass
        with pytest.raises(GroupNotEmpty):
            engine.group(topic).reset("earliest")
        refused = admin.delete_consumer_groups([topic])[topic].exception()
        assert refused.args[0].code() == KafkaError.NON_EMPTY_GROUP
    admin.delete_consumer_groups([topic])[topic].result()
    assert topic not in [group.name for group in engine.list_groups()]


def test_aiokafka_shares_partitions_and_goes_on_at_the_committed_offsets(kafka_module):
    servers, topic = kafka_module.bootstrap_servers, filled(kafka_module, "aio")

    def member() -> AIOKafkaConsumer:
        return AIOKafkaConsumer(
            topic,
            bootstrap_servers=servers,
            group_id=topic,
            auto_offset_reset="earliest",
            heartbeat_interval_ms=100,
            fetch_max_wait_ms=50,
        )

    async def read(consumer: AIOKafkaConsumer, count: int) -> list[int]:
        return [int((await consumer.getone()).value) for _ in range(count)]

    async def run() -> None:
        async with member() as first:
            assert sorted(await read(first, 20)) == list(range(20))
            async with member() as second:
                produce(servers, topic, range(20, 40))
                assert sorted(await read(first, 10) + await read(second, 10)) == list(range(20, 40))
        produce(servers, topic, range(40, 44))
        async with member() as third:
            assert sorted(await read(third, 4)) == list(range(40, 44))

    asyncio.run(asyncio.wait_for(run(), 120))
