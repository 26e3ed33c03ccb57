"""With `LogAppendTime`, the leader's time replaces that of every producer."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest
from confluent_kafka import TIMESTAMP_LOG_APPEND_TIME, Consumer, Producer, TopicPartition

from aegis_cluster.wire.batch import decode_batch, with_append_time
from aegis_cluster.wire.rewrite import with_records
from tests.kafka.requests import batch, create, offset_at, produce, produced
from tests.kafka.wire import Wire

STAMPED = {"message.timestamp.type": "LogAppendTime"}
YEAR_2020_MS = 1_577_836_800_000


def milliseconds(time: datetime) -> int:
    return round(time.timestamp() * 1_000)


@pytest.mark.processes
@pytest.mark.slow
def test_both_kinds_of_clients_get_the_time_that_they_read_and_can_look_up(kafka):
    with Wire(kafka.bootstrap_servers) as wire:
        assert wire.ask(create("stamped", configs=STAMPED)).topics[0].error_code == 0
        wire.ask(create("plain"))
        assert produced(wire.ask(produce("plain", batch(b"1")))).log_append_time_ms == -1

        reported = []
        producer = Producer({**kafka.producer_config, "compression.type": "gzip"})
        for _ in range(3):
            producer.produce(
                "stamped",
                bytes(1_000),
                timestamp=1_000,
                on_delivery=lambda _, message: reported.append(message.timestamp()[1]),
            )
        assert producer.flush(60) == 0
        receipt = kafka.engine.publish("stamped", b"1", timestamp=datetime(2000, 1, 1, tzinfo=UTC))
        reported.append(milliseconds(receipt.timestamp))
        assert min(reported) > YEAR_2020_MS

        (found,) = wire.ask(offset_at("stamped", YEAR_2020_MS)).topics[0].partitions
        assert (found.offset, found.timestamp) == (0, reported[0])
    assert [
        milliseconds(message.timestamp) for message in kafka.engine.history("stamped", 9)
    ] == reported
    consumer = Consumer(
        {"bootstrap.servers": kafka.bootstrap_servers, "group.id": "g", "check.crcs": True}
    )
    consumer.assign([TopicPartition("stamped", 0, 0)])
    read = [message.timestamp() for message in consumer.consume(len(reported), 60)]
    consumer.close()
    assert read == [(TIMESTAMP_LOG_APPEND_TIME, time) for time in reported]


def test_compaction_keeps_the_append_time():
    stamped = with_append_time(batch(b"1", b"2", times=[5, 9]), 7_000)
    (kept,) = decode_batch(with_records(stamped, decode_batch(stamped)[1:]))
    assert (kept.offset, kept.timestamp_ms, kept.value) == (1, 7_000, b"2")
