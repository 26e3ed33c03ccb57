"""Transactions with confluent-kafka and aiokafka, beside our own readers."""

from __future__ import annotations

import asyncio
from contextlib import closing

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from aiokafka import TopicPartition as AioPartition
from aiokafka.errors import ProducerFenced
from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    KafkaError,
    KafkaException,
    Producer,
    TopicPartition,
)

pytestmark = pytest.mark.processes
WAIT_S = 60


@pytest.fixture
def kafka(kafka_module):
    return kafka_module


@pytest.fixture
def topic(kafka, request):
    name = request.node.name
    kafka.engine.create_topic(name, partitions=1)
    return name


def producer_of(kafka, name, **settings):
    producer = Producer({**kafka.producer_config, "transactional.id": name, **settings})
    producer.list_topics(name, WAIT_S)
    producer.init_transactions(WAIT_S)
    return producer


def consumer_of(kafka, group, **settings):
    defaults = {"group.id": group, "enable.auto.commit": False, "auto.offset.reset": "earliest"}
    return closing(Consumer({"bootstrap.servers": kafka.bootstrap_servers, **defaults, **settings}))


def write(producer, topic, value):
    producer.begin_transaction()
    producer.produce(topic, value)
    assert producer.flush(WAIT_S) == 0


def read(kafka, topic, isolation="read_committed"):
    """Return the values up to the end that such a reader sees."""
    settings = {"isolation.level": isolation, "enable.partition.eof": True, "fetch.wait.max.ms": 10}
    with consumer_of(kafka, "reader", **settings) as consumer:
        consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING)])
        found = []
        while not (message := consumer.poll(WAIT_S)).error():
            found.append(message.value())
        assert message.error().code() == KafkaError._PARTITION_EOF
        return found


def test_readers_of_both_kinds_see_what_is_committed(kafka, topic):
    producer = producer_of(kafka, topic)
    for value in (b"a", b"no", b"b"):
        write(producer, topic, value)
        (producer.abort_transaction if value == b"no" else producer.commit_transaction)(WAIT_S)
    write(producer, topic, b"open")
    assert read(kafka, topic) == [b"a", b"b"]
    assert read(kafka, topic, "read_uncommitted") == [b"a", b"no", b"b", b"open"]
    assert [message.offset for message in kafka.engine.history(topic, 10)] == [0, 4]
    producer.commit_transaction(WAIT_S)
    assert read(kafka, topic) == [b"a", b"b", b"open"]


def test_a_second_producer_fences_the_first(kafka, topic):
    first = producer_of(kafka, topic)
    write(first, topic, b"no")
    second = producer_of(kafka, topic)
    write(second, topic, b"a")
    with pytest.raises(KafkaException) as caught:
        first.commit_transaction(WAIT_S)
    assert caught.value.args[0].code() == KafkaError._FENCED
    second.commit_transaction(WAIT_S)
    assert read(kafka, topic) == [b"a"]


def test_a_transaction_that_times_out_lets_readers_go_on(kafka, topic):
    slow = producer_of(kafka, topic, **{"transaction.timeout.ms": 1_000})
    slow.begin_transaction()
    slow.produce(topic, b"no")
    slow.flush(WAIT_S)
    kafka.engine.publish(topic, b"a")
    with consumer_of(kafka, "reader") as consumer:
        consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING)])
        assert consumer.poll(WAIT_S).value() == b"a"
    with pytest.raises(KafkaException):
        slow.commit_transaction(WAIT_S)


def test_offsets_are_committed_with_the_output(kafka, topic):
    output = f"{topic}-out"
    kafka.engine.create_topic(output, partitions=1)
    for value in (b"a", b"b", b"c"):
        kafka.engine.publish(topic, value)
    producer = producer_of(kafka, output)
    with consumer_of(kafka, topic) as consumer:
        consumer.subscribe([topic])
        for committed, offset in ((True, 1), (True, 2), (False, 2)):
            message = consumer.poll(WAIT_S)
            write(producer, output, message.value().upper())
            done = [TopicPartition(topic, 0, message.offset() + 1)]
            producer.send_offsets_to_transaction(done, consumer.consumer_group_metadata(), WAIT_S)
            (producer.commit_transaction if committed else producer.abort_transaction)(WAIT_S)
            assert consumer.committed([TopicPartition(topic, 0)], WAIT_S)[0].offset == offset
    assert read(kafka, output) == [b"A", b"B"]


def test_aiokafka_commits_aborts_and_is_fenced(kafka, topic):
    settings = {"bootstrap_servers": kafka.bootstrap_servers}
    place = AioPartition(topic, 0)

    async def run():
        async with AIOKafkaProducer(transactional_id=topic, **settings) as first:
            for value, offset in ((b"a", 1), (b"no", 2)):
                await first.begin_transaction()
                await first.send_and_wait(topic, value)
                await first.send_offsets_to_transaction({place: offset}, topic)
                await (first.abort_transaction if value == b"no" else first.commit_transaction)()
            await first.begin_transaction()
            await first.send_and_wait(topic, b"no")
            second = AIOKafkaProducer(transactional_id=topic, **settings)
            async with second, second.transaction():
                await second.send_and_wait(topic, b"b")
            with pytest.raises(ProducerFenced):
                await first.commit_transaction()
        async with AIOKafkaConsumer(
            group_id=topic, isolation_level="read_committed", enable_auto_commit=False, **settings
        ) as consumer:
            consumer.assign([place])
            assert await consumer.committed(place) == 1
            consumer.seek(place, 0)
            assert [(await consumer.getone()).value for _ in range(2)] == [b"a", b"b"]

    asyncio.run(asyncio.wait_for(run(), WAIT_S))
