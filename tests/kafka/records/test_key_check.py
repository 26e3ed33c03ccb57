"""Kafka's clients are refused if they place keys otherwise than the topic's native writers."""

import pytest
from confluent_kafka import KafkaError, Producer

pytestmark = pytest.mark.processes

KEYS = [f"item-{number}" for number in range(60)]
IN_LIBRDKAFKA = {"murmur2": "murmur2_random", "crc32": "consistent_random", "fnv1a": "fnv1a_random"}


def produce(kafka, topic, partitioner, keys=KEYS, **settings):
    """Return the errors."""
    errors = []
    settings |= {"partitioner": IN_LIBRDKAFKA[partitioner]}
    producer = Producer({"bootstrap.servers": kafka.bootstrap_servers, **settings})
    for key in keys:
        producer.produce(topic, b"v", key, on_delivery=lambda error, _: errors.append(error))
    assert producer.flush(60) == 0
    return [error for error in errors if error]


def split_keys(engine, topic):
    messages = engine.history(topic, 10_000)
    return len({(it.key, it.partition) for it in messages}) - len({it.key for it in messages})


@pytest.mark.parametrize("first", IN_LIBRDKAFKA)
def test_the_writers_of_a_topic_agree_or_are_refused(kafka_module, first):
    engine = kafka_module.engine
    engine.create_topic(first, partitions=3)
    assert produce(kafka_module, first, first, **{"compression.type": "lz4"}) == []
    engine.publish_many(first, [b"v"] * len(KEYS), KEYS)
    engine.alter_topic(first, retention="1d")  # returns when all shards know the partitioner
    for other in IN_LIBRDKAFKA.keys() - {first}:
        errors = produce(kafka_module, first, other, **{"enable.idempotence": True})
        assert KafkaError.INVALID_RECORD in {error.code() for error in errors}
    assert produce(kafka_module, first, first) == []
    assert split_keys(engine, first) == 0
    assert produce(kafka_module, first, first, [None, ""] * 20) == []


def test_a_topic_that_only_kafkas_clients_write_is_never_checked(kafka_module):
    engine = kafka_module.engine
    engine.create_topic("theirs", partitions=2)
    assert produce(kafka_module, "theirs", "crc32") == []
    engine.alter_topic("theirs", partitions=5)
    engine.publish("theirs", "without a key")
    for partitioner in IN_LIBRDKAFKA:
        assert produce(kafka_module, "theirs", partitioner) == []


def test_the_check_can_be_turned_off(kafka_module):
    engine = kafka_module.engine
    engine.create_topic("given", partitions=2, partitioner="murmur2")
    assert produce(kafka_module, "given", "crc32")
    engine.alter_topic("given", key_check="off")
    assert produce(kafka_module, "given", "crc32") == []
