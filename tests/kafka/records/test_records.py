"""Records are written and read by Kafka's requests, and our own client sees the same ones."""

from __future__ import annotations

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from aegis_cluster import limits
from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages.records import (
    FetchRequest,
    ListOffsetsRequest,
    OffsetForLeaderEpochRequest,
    OffsetForLeaderPartition,
    OffsetForLeaderTopic,
    ProduceRequest,
)
from aegis_cluster.wire.batch import encode_batch, with_producer
from tests.kafka.requests import (
    batch,
    create,
    fetch,
    fetched,
    offset_at,
    produce,
    produced,
    values_in,
)
from tests.kafka.wire import Wire, framed

FOR_EVER = {"max_wait_ms": 30_000}


@pytest.fixture
def topic(wire):
    """An empty topic with two partitions."""
    name = "numbers"
    assert wire.ask(create(name, 2)).topics[0].error_code == 0
    return name


def read(wire, topic, offset=0, **options):
    (answer,) = fetched(wire.ask(fetch(topic, offset, **options)))
    assert answer.error_code == 0
    return values_in(answer.records)


def test_every_version_writes_and_reads(wire, topic):
    values = [b"%d" % version for version in range(3, 10)]
    for offset, value in enumerate(values):
        answer = produced(wire.ask(produce(topic, batch(value)), int(value)))
        assert (answer.error_code, answer.base_offset) == (0, offset)
    for version in FetchRequest.api.versions[:-1]:  # the last one names topics by id
        first, second = fetched(wire.ask(fetch(topic, 0, 0), version))
        assert (values_in(first.records), first.high_watermark) == (values, 7)
        assert (second.error_code, bytes(second.records)) == (0, b"")
    for version in ListOffsetsRequest.api.versions:
        assert wire.ask(offset_at(topic, -1), version).topics[0].partitions[0].offset == 7


def test_writes_that_overlap_are_stored_in_their_order(wire, topic):
    values = [b"%d" % number for number in range(100)]
    for value in values:
        wire.send(produce(topic, batch(value)))
    assert [produced(wire.receive(ProduceRequest())).base_offset for _ in values] == [*range(100)]
    first = read(wire, topic)  # a read from a file ends where that does
    assert first + read(wire, topic, len(first)) == values


def test_refused_writes_keep_their_places_among_the_others(wire, topic):
    good, short = produce(topic, batch(b"1")), produce(topic, b"short")
    requests = [good, produce("nowhere", batch(b"1")), good, *[short] * 500, good]
    wire.write(b"".join(map(framed, requests)))
    offsets = [produced(wire.receive(request)).base_offset for request in requests]
    assert offsets == [0, -1, 1, *[-1] * 500, 2]


def test_writes_without_acknowledgements_are_stored_although_the_client_has_gone(
    broker, wire, topic
):
    with broker.wire() as hasty:
        for number in range(50):
            hasty.send(produce(topic, batch(b"%d" % number), acks=0))
    found = []
    while len(found) < 50:
        more = read(wire, topic, len(found), min_bytes=1, **FOR_EVER)
        assert more
        found += more
    assert found == [b"%d" % number for number in range(50)]


def test_a_failed_write_without_acknowledgement_closes_the_connection(wire):
    with pytest.raises(ConnectionError):
        wire.ask(produce("nowhere", batch(b"1"), acks=0))


def test_a_bad_batch_is_refused_with_its_code_and_not_stored(wire, topic):
    good = batch(b"value")
    odd = with_producer(good, producer_id=-1, producer_epoch=0, base_sequence=0)
    cases = [
        (produce(topic, good, partition=2), 9, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION),
        (produce(topic, good, partition=-1), 9, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION),
        (produce("__groups", good), 9, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION),
        (produce(topic, good, acks=2), 9, ErrorCode.INVALID_REQUIRED_ACKS),
        (produce(topic, good), 2, ErrorCode.UNSUPPORTED_VERSION),
        (produce(topic, good[:-1] + b"!"), 9, ErrorCode.CORRUPT_MESSAGE),
        (produce(topic, odd[:-1] + b"!"), 9, ErrorCode.CORRUPT_MESSAGE),
        (produce(topic, good[:30]), 9, ErrorCode.INVALID_RECORD),
        (produce(topic, None), 9, ErrorCode.INVALID_RECORD),
        (produce(topic, good + good), 9, ErrorCode.INVALID_RECORD),
        (produce(topic, batch(bytes(2 * limits.MIB))), 9, ErrorCode.MESSAGE_TOO_LARGE),
        (produce(topic, bytes(limits.BATCH_BYTES_MAX + 1)), 9, ErrorCode.MESSAGE_TOO_LARGE),
    ]
    found = [produced(wire.ask(request, version)).error_code for request, version, _ in cases]
    assert found == [code for *_, code in cases]
    assert produced(wire.ask(produce(topic, odd))).base_offset == 0
    assert read(wire, topic) == [b"value"]


def test_a_compacted_topic_takes_only_records_with_keys(wire):
    wire.ask(create("table", configs={"cleanup.policy": "compact"}))
    assert produced(wire.ask(produce("table", batch(b"1")))).error_code == ErrorCode.INVALID_RECORD
    mixed = encode_batch([(1_000, key, b"1", []) for key in (b"k", None, b"k", None)])
    named = produced(wire.ask(produce("table", mixed))).record_errors
    assert [error.batch_index for error in named] == [1, 3]
    assert produced(wire.ask(produce("table", batch(b"1", key=b"k")))).base_offset == 0


def test_a_fetch_keeps_its_limits_but_always_gets_the_first_batch(wire, topic):
    large = bytes(1_000)
    for partition in (0, 0, 1):
        wire.ask(produce(topic, batch(large, large), partition))

    def counts(**options):
        return [
            len(values_in(partition.records))
            for partition in fetched(wire.ask(fetch(topic, 1, 0, **options)))
        ]

    assert counts() == [4, 2]
    assert counts(partition_bytes=3_000) == [2, 2]
    assert counts(partition_bytes=0) == [2, 0]
    assert counts(max_bytes=1) == [2, 0]
    assert counts(max_bytes=5_000) == [4, 0]


def test_a_fetch_outside_the_log_is_answered_at_once(broker, wire, topic):
    began = broker.world.now
    for offsets, codes in (((1, 0), [1, 0]), ((0, -5), [0, 1]), ((0, 0, 0), [0, 0, 3])):
        answer = wire.ask(fetch(topic, *offsets, min_bytes=1, **FOR_EVER))
        assert [partition.error_code for partition in fetched(answer)] == codes
    unknown = wire.ask(fetch(topic, 0, session_id=5, session_epoch=1))
    assert unknown.error_code == ErrorCode.FETCH_SESSION_ID_NOT_FOUND
    assert broker.world.now - began < 1


def test_a_fetch_that_names_a_partition_twice_closes_the_connection(wire, topic):
    with pytest.raises(ConnectionError):
        wire.ask(FetchRequest(topics=fetch(topic, 0).topics * 2))


def test_a_fetch_waits_for_as_many_bytes_as_it_wants(broker, wire, topic):
    began = broker.world.now
    assert read(wire, topic, min_bytes=1, max_wait_ms=2_000) == []
    assert 1.9 < broker.world.now - began < 2.5
    wire.send(fetch(topic, 0, min_bytes=1_000, **FOR_EVER))
    with broker.wire() as writer:
        for value in (b"small", bytes(1_000)):
            writer.ask(produce(topic, batch(value)))
    assert len(values_in(fetched(wire.receive(FetchRequest()))[0].records)) == 2
    assert broker.world.now - began < 3


def test_the_offset_of_a_time_is_that_of_its_first_record(wire, topic):
    def at(time_ms, partition=0):
        answer = wire.ask(offset_at(topic, time_ms, partition)).topics[0].partitions[0]
        return answer.error_code, answer.timestamp, answer.offset

    for times in ([10, 20, 30], [25, 90, 40], [90, 50]):
        wire.ask(produce(topic, batch(*[b"v"] * len(times), times=times, compression="gzip")))
    assert [at(time_ms) for time_ms in (0, 15, 31, 91)] == [
        (0, 10, 0), (0, 20, 1), (0, 90, 4), (0, -1, -1)
    ]  # fmt: skip
    assert [at(-1), at(-2), at(-3)] == [(0, -1, 8), (0, -1, 0), (0, 90, 4)]
    assert [at(-3, partition=1), at(0, partition=2)] == [(0, -1, -1), (3, -1, -1)]


def test_no_leader_lacks_what_a_consumer_has_read(wire, topic):
    wire.ask(produce(topic, batch(b"1", b"2")))
    asked = [OffsetForLeaderTopic(topic, [OffsetForLeaderPartition(0, -1, 1)])]
    answer = wire.ask(OffsetForLeaderEpochRequest(topics=asked)).topics[0].partitions[0]
    assert (answer.error_code, answer.leader_epoch, answer.end_offset) == (0, 1, 2)


@pytest.mark.processes
@pytest.mark.parametrize("codec", ["none", "gzip", "snappy", "lz4", "zstd"])
def test_both_kinds_of_clients_read_what_the_other_has_written(kafka_module, codec):
    topic = f"both-{codec}"
    with Wire(kafka_module.bootstrap_servers) as wire:
        assert wire.ask(create(topic, 2)).topics[0].error_code == 0
    engine, value = kafka_module.engine, b"kafka " * 100
    producer = Producer({**kafka_module.producer_config, "compression.type": codec})
    producer.produce(topic, value, "key", headers={"h": b"1"}, timestamp=1_700_000_000_000)
    assert producer.flush(60) == 0
    with engine.producer(compression=codec) as ours:
        receipt = ours.send(topic, {"text": "ours " * 100}, key="key").result()
    assert receipt.offset == 1, "the key has gone to the same partition"

    with engine.subscribe(topic, start="earliest") as subscriber:
        message = next(iter(subscriber))
    assert (message.key, message.payload, dict(message.headers)) == ("key", value, {"h": "1"})
    consumer = Consumer({"bootstrap.servers": kafka_module.bootstrap_servers, "group.id": topic})
    consumer.assign([TopicPartition(topic, receipt.partition, 0)])
    first, second = consumer.consume(2, 60)
    consumer.close()
    assert (first.value(), first.timestamp()[1]) == (value, 1_700_000_000_000)
    assert (second.key(), second.value()) == (b"key", b'{"text":"' + b"ours " * 100 + b'"}')
