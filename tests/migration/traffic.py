"""Writes and reads a Kafka cluster with confluent-kafka, as its applications would."""

import json
from contextlib import closing

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from tests.waiting import wait_until

CODECS = ("none", "gzip", "snappy", "lz4", "zstd")
AVRO = json.dumps(
    {"type": "record", "name": "Order", "fields": [{"name": "number", "type": "long"}]}
)
SCHEMA_ID = 41
COMPACTED = {"cleanup.policy": "compact", "segment.ms": "100", "min.cleanable.dirty.ratio": "0.01"}
TOPICS = {
    "plain": {"retention.ms": "-1"},
    "compacted": COMPACTED,
    "trimmed": {},
    "emptied": {},
    "transactional": {},
    "stamped": {"message.timestamp.type": "LogAppendTime"},
    "avro": {},
}


def create(at, topics, partitions=2, replicas=3):
    admin = AdminClient(at)
    wanted = [NewTopic(name, partitions, replicas, config=dict(c)) for name, c in topics.items()]
    for future in admin.create_topics(wanted).values():
        future.result()

    def have_leaders():
        known = admin.list_topics(timeout=30).topics
        return all(n in known and known[n].partitions and not known[n].error for n in topics)

    wait_until(have_leaders, "the topics exist")


def fill(at, replicas=3):
    """Create `TOPICS`, with records and gaps of all kinds, and a registry's topic."""
    create(at, TOPICS, replicas=replicas)
    create(at, {"_schemas": {"cleanup.policy": "compact"}}, 1, replicas)
    for codec in CODECS:
        producer = Producer(at | {"compression.type": codec, "enable.idempotence": True})
        for number in range(200):
            for topic in ("plain", "compacted", "trimmed", "emptied", "stamped"):
                producer.produce(topic, f"{codec} {number}" * 5, f"key-{number % 20}")
        producer.flush()
    producer.produce("plain", None, b"", partition=0, headers=[("a", None), ("a", b""), ("", b"x")])
    producer.produce("plain", b"", None, partition=0, timestamp=1)
    producer.produce("plain", bytes(900_000), partition=1)
    producer.produce("compacted", None, "key-3")
    key = {"keytype": "SCHEMA", "subject": "avro-value", "version": 3, "magic": 1}
    value = {"subject": "avro-value", "version": 3, "id": SCHEMA_ID, "schema": AVRO}
    producer.produce("_schemas", json.dumps(value | {"deleted": False}), json.dumps(key))
    producer.produce("avro", b"\0" + SCHEMA_ID.to_bytes(4) + b"\x0e", partition=0)
    assert producer.flush() == 0
    trims = [TopicPartition("trimmed", 0, 123), *(TopicPartition("emptied", n, -1) for n in (0, 1))]
    admin = AdminClient(at)
    for future in admin.delete_records(trims).values():
        future.result()
    transact(at, "transactional")


def transact(at, topic):
    producer = Producer(at | {"transactional.id": topic})
    producer.init_transactions()
    for number in range(6):
        producer.begin_transaction()
        for partition in (0, 1):
            producer.produce(topic, "aborted" if number % 2 else "committed", partition=partition)
        producer.flush()
        (producer.abort_transaction if number % 2 else producer.commit_transaction)()


def contents(at, topic):
    """Return each partition's bounds, and its committed records by offset."""
    settings = {"group.id": "reader", "enable.partition.eof": True, "enable.auto.commit": False}
    with closing(Consumer(at | settings)) as consumer:
        numbers = set(consumer.list_topics(topic, 30).topics[topic].partitions)
        partitions = [TopicPartition(topic, number, OFFSET_BEGINNING) for number in sorted(numbers)]
        bounds = [consumer.get_watermark_offsets(partition, 30) for partition in partitions]
        consumer.assign(partitions)
        records = {}

        def has_all():
            for message in consumer.consume(10_000, 0.05):
                if message.error() is None:
                    fields = message.timestamp(), message.key(), message.value(), message.headers()
                    records[message.partition(), message.offset()] = fields
                elif message.error().code() == KafkaError._PARTITION_EOF:
                    numbers.discard(message.partition())
            return not numbers

        wait_until(has_all, f"{topic} is read")
    return bounds, records


def newest_values(records):
    values = {key: value for _, (_, key, value, _) in sorted(records.items())}
    return {key: value for key, value in values.items() if value is not None}
