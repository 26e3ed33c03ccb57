"""Consumers of confluent-kafka that note what they own and read."""

from __future__ import annotations

from confluent_kafka import Consumer, KafkaError, Producer

from tests.waiting import wait_until

PARTITIONS = 4
GONE = {
    KafkaError.UNKNOWN_TOPIC_OR_PART,
    KafkaError.UNKNOWN_TOPIC_ID,
    KafkaError._UNKNOWN_TOPIC,
    KafkaError._UNKNOWN_PARTITION,
}
PROTOCOLS = {
    "eager": {"partition.assignment.strategy": "range", "heartbeat.interval.ms": 100},
    "cooperative": {
        "partition.assignment.strategy": "cooperative-sticky",
        "heartbeat.interval.ms": 100,
    },
    "consumer": {"group.protocol": "consumer"},
}


def produce(servers: str, topic: str, values: range) -> None:
    """Writes each number to the partition of its remainder."""
    producer = Producer({"bootstrap.servers": servers, "enable.idempotence": True})
    for value in values:
        producer.produce(topic, str(value), partition=value % PARTITIONS)
    assert producer.flush(60) == 0


class Readers:
    """The members of one group. No partition may ever belong to two of them."""

    def __init__(self, servers: str, group: str, protocol: str) -> None:
        self.settings = {
            "bootstrap.servers": servers,
            "group.id": group,
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
            "fetch.wait.max.ms": 50,
            **PROTOCOLS[protocol],
        }
        self.owned: dict[Consumer, set[tuple[str, int]]] = {}
        self.values: list[int] = []
        self.revoked = 0
        self.deleted: set[str] = set()
        """The topics that a member may report as gone, before it has lost their partitions."""

    def add(self, topic: str, **settings) -> Consumer:
        consumer = Consumer(self.settings | settings)
        self.owned[consumer] = set()
        consumer.subscribe([topic], on_assign=self._assigned, on_revoke=self._revoked)
        return consumer

    def _assigned(self, consumer, partitions) -> None:
        places = {(assigned.topic, assigned.partition) for assigned in partitions}
        assert not any(places & owned for owned in self.owned.values())
        self.owned[consumer] |= places

    def _revoked(self, consumer, partitions) -> None:
        self.revoked += len(partitions)
        self.owned[consumer] -= {(assigned.topic, assigned.partition) for assigned in partitions}

    def poll_until(self, condition, what: str) -> None:
        def polled() -> bool:
            for consumer in self.owned:
                for message in consumer.consume(100, 0):
                    if (error := message.error()) is None:
                        self.values.append(int(message.value()))
                    else:
                        assert message.topic() in self.deleted, error
                        assert error.code() in GONE, error
            return condition()

        wait_until(polled, what)

    def share(self, *counts: int) -> None:
        """Polls until the members own so many partitions."""
        self.poll_until(lambda: tuple(map(len, self.owned.values())) == counts, f"{counts} owned")

    def read(self, values: range) -> None:
        self.poll_until(lambda: set(self.values) >= set(values), f"{values} is read")

    def remove(self, consumer: Consumer) -> None:
        consumer.close()
        del self.owned[consumer]

    def __enter__(self) -> Readers:
        return self

    def __exit__(self, *_) -> None:
        for consumer in list(self.owned):
            self.remove(consumer)
