"""Kafka's fetch sessions (KIP-227), and the short answers for librdkafka, which has none."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster import limits
from aegis_cluster.client.connection.link import Link
from aegis_cluster.kafka import codec
from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages.cluster import ApiVersionsRequest
from aegis_cluster.kafka.messages.records import FetchById, FetchRequest, ForgottenTopic
from aegis_cluster.kafka.messages.topics import DeleteTopicsRequest
from aegis_cluster.kafka.records import fetch_sessions
from aegis_cluster.kafka.records.fetch import ALL_ROWS_S
from aegis_cluster.wire.protocol import Api
from tests.kafka.requests import batch, create, fetch, fetched, metadata, produce, values_in


@pytest.fixture(autouse=True)
def _topic(wire):
    wire.ask(create("t", 4))


@pytest.fixture
def named(monkeypatch):
    """The number of partitions in each fetch that a shard gets from now on."""
    counts, send = [], Link.send

    def counting(link, api, fields, *parts, **options):
        if api is Api.FETCH:
            counts.append(len(fields.items))
        return send(link, api, fields, *parts, **options)

    monkeypatch.setattr(Link, "send", counting)
    return counts


class Consumer:
    def __init__(self, wire, request, version=12):
        self.wire, self.version, self.epoch = wire, version, 0
        request.session_epoch = 0
        self.first = wire.ask(request, version)
        self.id = self.first.session_id

    def ask(self, request=None):
        request, self.epoch = request or FetchRequest(), self.epoch + 1
        request.session_id, request.session_epoch = self.id, self.epoch
        return self.wire.ask(request, self.version)


def received(response):
    topics = [*response.responses, *response.responses_by_id]
    rows = [row for topic in topics for row in topic.partitions]
    return {row.partition_index: row.error_code or values_in(row.records) for row in rows}


@pytest.mark.parametrize("version", [7, 11, 12])
def test_a_session_gets_only_what_has_changed(wire, version):
    consumer = Consumer(wire, fetch("t", 0, 0, 0), version)
    assert consumer.id > 0
    assert received(consumer.first) == {0: [], 1: [], 2: []}
    assert received(consumer.ask()) == {}
    wire.ask(produce("t", batch(b"a"), 1))
    assert received(consumer.ask()) == {1: [b"a"]}
    assert received(consumer.ask()) == {1: [b"a"]}  # until the consumer has moved on
    assert received(consumer.ask(fetch("t", 1, first=1))) == {}
    assert received(consumer.ask(fetch("t", 0, 0, first=3))) == {3: [], 4: 3}
    assert received(consumer.ask()) == {4: ErrorCode.UNKNOWN_TOPIC_OR_PARTITION}


def test_a_repeated_error_is_delayed_but_not_beyond_the_wait(broker, wire, monkeypatch):
    monkeypatch.setattr("aegis_cluster.kafka.records.fetch.REPEATED_ERROR_S", 3_600)
    request = fetch("t", 0, first=4, min_bytes=1, max_wait_ms=300)
    for seconds in (0, 0.3):
        begun = broker.world.now
        assert received(wire.ask(request, 11)) == {4: ErrorCode.UNKNOWN_TOPIC_OR_PARTITION}
        assert broker.world.now - begun == pytest.approx(seconds, abs=0.05)


def test_forgotten_partitions_are_not_read_and_the_last_ends_the_session(wire):
    def forget(*numbers):
        return FetchRequest(forgotten_topics_data=[ForgottenTopic("t", partitions=numbers)])

    consumer = Consumer(wire, fetch("t", 0, 0))
    for partition in (0, 1):
        wire.ask(produce("t", batch(b"a"), partition))
    assert received(consumer.ask(forget(0, 3))) == {1: [b"a"]}
    assert consumer.ask(forget(1)).session_id == 0
    assert consumer.ask().error_code == ErrorCode.FETCH_SESSION_ID_NOT_FOUND


def test_a_request_out_of_turn_is_refused_and_changes_nothing(wire):
    consumer = Consumer(wire, fetch("t", 0))
    for epoch in (2, -2):
        answer = wire.ask(fetch("t", 5, session_id=consumer.id, session_epoch=epoch))
        assert (answer.error_code, answer.session_id) == (ErrorCode.INVALID_FETCH_SESSION_EPOCH, 0)
    by_id = wire.ask(FetchRequest(session_id=consumer.id, session_epoch=1), 13)
    assert by_id.error_code == ErrorCode.FETCH_SESSION_TOPIC_ID_ERROR
    answer = consumer.ask()
    assert (answer.error_code, answer.session_id, received(answer)) == (0, consumer.id, {})


@pytest.mark.parametrize("epoch", [0, -1])
def test_a_full_request_ends_its_session(broker, wire, epoch):
    consumer = Consumer(wire, fetch("t", 0))
    with broker.wire() as other:
        answer = other.ask(fetch("t", 0, 0, session_id=consumer.id, session_epoch=epoch))
    assert (bool(answer.session_id), received(answer)) == (epoch == 0, {0: [], 1: []})
    assert consumer.ask().error_code == ErrorCode.FETCH_SESSION_ID_NOT_FOUND


def test_the_oldest_sessions_give_way_and_idle_ones_end(broker, wire, monkeypatch):
    size = fetch_sessions.OWN_PARTITIONS + 1
    monkeypatch.setattr(limits, "KAFKA_FETCH_PARTITIONS_MAX", 2 * size)
    first, second = Consumer(wire, fetch("t", 0)), Consumer(wire, fetch("t", 0))
    first.ask()
    third = Consumer(wire, fetch("t", 0))
    assert [bool(each.ask().error_code) for each in (first, second, third)] == [False, True, False]
    assert Consumer(wire, fetch("t", *[0] * 2 * size)).id == 0
    monkeypatch.setattr(fetch_sessions, "IDLE_S", 1.0)
    broker.call(asyncio.sleep, 1.5)
    assert [bool(each.ask().error_code) for each in (third, first)] == [False, True]


def test_partitions_take_turns_if_not_all_records_fit(wire):
    for partition in (0, 0, 0, 1, 1, 2):
        wire.ask(produce("t", batch(b"a"), partition))
    consumer, offsets = Consumer(wire, fetch("t", 0, 0, 0, max_bytes=1)), [0, 0, 0]
    answer, order = consumer.first, []
    for _ in range(6):
        (partition,) = [number for number, values in received(answer).items() if values]
        order.append(partition)
        offsets[partition] += 1
        answer = consumer.ask(fetch("t", offsets[partition], first=partition, max_bytes=1))
    assert order == [0, 1, 2, 0, 1, 0]


def test_a_session_by_ids_does_not_read_a_later_topic_of_the_name(wire):
    topic_id = wire.ask(metadata("t")).topics[0].topic_id
    rows = fetch("t", 0, 0).topics[0].partitions
    consumer = Consumer(wire, FetchRequest(topics_by_id=[FetchById(topic_id, rows)]), 13)
    wire.ask(produce("t", batch(b"a"), 1))
    assert received(consumer.ask()) == {1: [b"a"]}
    forgotten = [ForgottenTopic(topic_id=topic_id, partitions=[1])]
    assert received(consumer.ask(FetchRequest(forgotten_topics_data=forgotten))) == {}
    wire.ask(DeleteTopicsRequest(topic_names=["t"], timeout_ms=5_000), 5)
    wire.ask(create("t", 4))
    wire.ask(produce("t", batch(b"later")))
    assert received(consumer.ask()) == {0: ErrorCode.UNKNOWN_TOPIC_ID}


def test_another_isolation_level_applies_at_once(wire):
    consumer = Consumer(wire, fetch("t", 0))
    assert fetched(consumer.first)[0].aborted_transactions is None
    wire.ask(produce("t", batch(b"a")))
    assert fetched(consumer.ask(FetchRequest(isolation_level=1)))[0].aborted_transactions == []


def test_librdkafka_gets_the_changes_and_everything_now_and_then(broker, wire, monkeypatch):
    def ask(*offsets):
        request = fetch("t", *offsets)
        rows = request.topics[0].partitions
        turns.append(len(turns) % len(rows))
        request.topics[0].partitions = rows[turns[-1] :] + rows[: turns[-1]]
        return received(wire.ask(request, 12))

    def decode(kind, *arguments, **options):
        decoded.append(kind)
        return right(kind, *arguments, **options)

    turns, decoded, right = [], [], codec.decode
    monkeypatch.setattr(codec, "decode", decode)
    wire.ask(ApiVersionsRequest("confluent-kafka-python", "2.6.0-rdkafka-2.6.0"))
    assert ask(0, 0, 0) == {0: [], 1: [], 2: []}
    assert ask(0, 0, 0) == {}
    wire.ask(produce("t", batch(b"a"), 2))
    assert ask(0, 0, 0) == {2: [b"a"]}
    assert ask(0, 0, 1) == {2: []}  # by which it knows that it is at the end
    broker.call(asyncio.sleep, ALL_ROWS_S)
    assert ask(0, 0, 1) == {0: [], 1: [], 2: []}
    assert decoded.count(FetchRequest) == 1
    assert ask(0, 0, 0, 0) == {2: [b"a"], 3: []}


def test_shards_hear_only_of_changes_even_without_a_session(wire, named):
    assert len(fetched(wire.ask(fetch("t", 0, 0, 0, 0)))) == 4
    wire.ask(produce("t", batch(b"a"), 2))
    assert received(wire.ask(fetch("t", 0, 0, 0, 0))) == {0: [], 1: [], 2: [b"a"], 3: []}
    assert received(wire.ask(fetch("t", 0, 0, 1, 0))) == {0: [], 1: [], 2: [], 3: []}
    assert named == [4, 0, 1]


def test_a_fetch_that_waits_for_more_bytes_reads_each_batch_once(broker, wire, named):
    wire.ask(produce("t", batch(b"a")))
    wire.send(request := fetch("t", 0, min_bytes=10_000, max_wait_ms=5_000))
    broker.call(asyncio.sleep, 2)
    with broker.wire() as writer:
        writer.ask(produce("t", batch(b"b")))
    assert received(wire.receive(request)) == {0: [b"a", b"b"]}
    assert sum(named) == 3
    assert len(named) <= 4
