"""A user who guesses the id of another's producer cannot disturb it."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster.broker.groups.table import GroupStateMachine
from aegis_cluster.client.connection.cluster import ClusterClient
from aegis_cluster.client.connection.coordinators import ask_coordinator, commit_positions
from aegis_cluster.errors import Forbidden, ProducerFenced
from aegis_cluster.ids import DELAYED_TOPIC, GROUPS_TOPIC, TopicPartition
from aegis_cluster.wire.messages.subscription_admin import ReplayLetters, WrittenLetter
from aegis_cluster.wire.messages.subscriptions import SettleDeadLetters
from aegis_cluster.wire.partitioner import partition_for
from tests.security.acl.cluster import allow, keyed

KINDS = ("topic", "group", "queue", "transactional_id")
RULES = [
    rule
    for user in ("ann", "bob")
    for kind in KINDS
    for rule in allow(user, "all", kind, f"{user}*")
]


def partitions_of(cluster, topic):
    return cluster.shards[0].table.topics[topic].partitions


def neighbour(cluster, topic, name):
    """Return a name of bob's that is kept in the same partition of one of the cluster's topics."""
    count = len(partitions_of(cluster, topic))
    place = partition_for(name.encode(), count)
    names = (f"bob-{number}" for number in range(1000))
    return next(name for name in names if partition_for(name.encode(), count) == place)


@pytest.fixture
def pending():
    """A cluster in which ann has offsets pending, her task, and her producer with its epoch."""
    with keyed(nodes=3) as cluster:
        cluster.topics("ann", "bob", partitions=1)
        cluster.enforce(RULES)
        may_end = []

        async def process(engine):
            await engine.publish("ann", "x")
            options = {"group": "ann", "start": "earliest", "delivery_mode": "exactly_once"}
            async with (
                engine.producer(transactional_id="ann-secret") as producer,
                engine.subscribe("ann", **options) as reader,
            ):
                assert await reader.poll(1, timeout=20)
                async with producer.transaction() as transaction:
                    await transaction.send_offsets(reader)
                    while not may_end:  # noqa: ASYNC110 - the test is another process
                        await asyncio.sleep(0.1)
            return await engine.group("ann").positions()

        def found():
            state_machines = (
                partition.state.of(GroupStateMachine)
                for shard in cluster.shards
                for partition in shard.env.partitions.values()
                if partition.name.topic == GROUPS_TOPIC
            )
            return {
                (who, pending.epoch)
                for state_machine in state_machines
                for who, pending in state_machine.table.pending.items()
            }

        def finish():
            may_end.append(True)
            return cluster.finish(task)

        task = cluster.start("ann", process)
        while not found():
            assert not task.done(), task.result()
            cluster.sleep(0.2)
        (identity,) = found()
        yield cluster, finish, identity


def commit_as(cluster, producer, epoch):
    place, group = TopicPartition("bob", 0), neighbour(cluster, GROUPS_TOPIC, "ann")
    logs = {place: partitions_of(cluster, "bob")[0].log_id}
    return lambda engine: commit_positions(
        engine.cluster, group, {place: 0}, logs, engine.deadline(None), producer=(producer, epoch)
    )


def test_offsets_cannot_displace_those_of_another_users_transaction(pending):
    cluster, finish, (producer, epoch) = pending
    with pytest.raises(Forbidden) as refusal:
        cluster.run("bob", commit_as(cluster, producer, epoch + 1))
    assert "secret" not in f"{refusal.value} {refusal.value.details}"
    with pytest.raises(ProducerFenced):
        cluster.run("bob", commit_as(cluster, producer + 1, 0))
    assert finish() == {TopicPartition("ann", 0): 1}


def test_dead_letters_cannot_enter_another_users_transaction(pending):
    cluster, _, identity = pending
    log = partitions_of(cluster, "bob")[0].log_id
    letters = (WrittenLetter(0, 0, None, 1, None),)
    for request in (
        SettleDeadLetters("bob", "bob", "", "one", *identity, ()),
        ReplayLetters("bob", "bob", "one", 1, log, 0, letters, *identity),
    ):
        with pytest.raises(Forbidden):
            cluster.run("bob", lambda e, r=request: ask_coordinator(e.cluster, r, e.deadline(None)))


def test_two_users_with_one_producer_id_keep_their_messages_for_later(monkeypatch):
    """Otherwise the second message counts as a repeat of the first, and is dropped."""

    async def the_same(*_):
        return 7

    async def count(engine):
        return sum(row.messages for row in await engine.count_delayed())

    with keyed(nodes=1) as cluster:
        cluster.topics("ann", partitions=1)
        cluster.run("admin", lambda engine: engine.publish("ann", "x", delay="1h"))
        other = neighbour(cluster, DELAYED_TOPIC, "ann")
        cluster.topics(other, partitions=1)
        cluster.enforce(RULES)
        monkeypatch.setattr(ClusterClient, "new_producer_id", the_same)
        cluster.run("bob", lambda engine: engine.publish(other, "x", delay="1h"))
        cluster.run("ann", lambda engine: engine.publish("ann", "x", delay="1h"))
        assert cluster.run("admin", count) == 3
