"""A topic from which compaction has removed records, transactions, tombstones and segments."""

from __future__ import annotations

import itertools
import time
from contextlib import closing

from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from tests.waiting import wait_until

CONFIGS = {
    "cleanup.policy": "compact",
    "segment.ms": "1000",
    "min.cleanable.dirty.ratio": "0.001",
    "delete.retention.ms": "0",
}
BATCHES = 30


def compacted_topic(address: str, topic: str) -> dict[str, str]:
    """Create the topic with one partition, and return the value of each key that is left.

    Every record has a header `origin`. Some batches have lost their last records, and others all.
    """
    settings = {"bootstrap.servers": address}
    admin = AdminClient(settings)
    admin.create_topics([NewTopic(topic, 1, config=CONFIGS)])[topic].result()
    plain, teller = Producer(settings), Producer({**settings, "transactional.id": topic})
    table = {}

    def write(producer, rows):
        for key, value in rows.items():
            producer.produce(topic, value, key, headers={"origin": "table"})
        assert producer.flush(100) == 0
        table.update(rows)

    teller.init_transactions(100)
    for number in range(BATCHES):
        stays = {f"stays-{number}": "first"} if number % 10 == 5 else {}
        write(plain, {**stays, "price": str(number), "gone": "soon"})
        if number % 5 == 0:
            teller.begin_transaction()
            write(teller, {"account": "aborted" if number % 2 == 0 else str(number)})
            (teller.commit_transaction if number % 2 else teller.abort_transaction)(100)
    write(plain, {"gone": None})
    del table["gone"]
    ticks = itertools.count()

    def has_shrunk() -> bool:
        """Write a key for each second, because only a write ends a segment."""
        if f"tick-{(second := int(time.monotonic()))}" not in table:
            write(plain, {f"tick-{second}": str(next(ticks))})
        return sorted(read_table(address, topic)) == sorted(table.items())

    wait_until(has_shrunk, "only the last value of each key is left")
    return table


def read_table(address: str, topic: str) -> list[tuple[str, str]]:
    """Read the topic to its end with confluent-kafka. An error fails the test."""
    settings = {"bootstrap.servers": address, "group.id": "table", "enable.partition.eof": True}
    rows = []
    with closing(Consumer({**settings, "enable.auto.commit": False})) as consumer:
        consumer.assign([TopicPartition(topic, 0, 0)])
        while (message := consumer.poll(100)).error() is None:
            rows.append((message.key().decode(), (message.value() or b"").decode()))
        assert message.error().name() == "_PARTITION_EOF"
    return rows
