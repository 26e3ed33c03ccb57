"""`__consumer_offsets` is listed and described as in Kafka, is empty, and cannot be changed."""

from __future__ import annotations

from contextlib import closing

import pytest
from confluent_kafka import Consumer, TopicPartition

from aegis_cluster.kafka.admin.configs import SET
from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages import records, topics, transactions
from aegis_cluster.kafka.messages.cluster import MetadataRequest, MetadataRequestTopic
from tests.kafka.requests import (
    batch,
    create,
    fetch,
    fetched,
    metadata,
    offset_at,
    produce,
    produced,
    values_in,
)
from tests.kafka.test_topics import alter, described
from tests.kafka.wire import Wire
from tests.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.slow]

NAME = "__consumer_offsets"


@pytest.fixture
def wire(kafka_module):
    with Wire(kafka_module.bootstrap_servers) as wire:
        wait_until(lambda: wire.ask(metadata(NAME, creates=True)).topics[0].partitions, "it exists")
        yield wire


def test_it_is_found_by_name_by_id_and_among_all(wire):
    (named,) = wire.ask(metadata(NAME)).topics
    (by_id,) = wire.ask(MetadataRequest([MetadataRequestTopic(named.topic_id, None)])).topics
    (listed,) = [topic for topic in wire.ask(MetadataRequest(None)).topics if topic.is_internal]
    for topic in (named, by_id, listed):
        assert (topic.error_code, topic.name, topic.is_internal) == (0, NAME, True)
        assert len(topic.partitions) == 8
    assert described(wire, NAME)["cleanup.policy"].value == "compact"
    assert wire.ask(metadata("__groups")).topics[0].error_code == 3


def test_it_is_empty_beside_a_topic_that_is_not(wire):
    wire.ask(create("beside"))
    assert produced(wire.ask(produce("beside", batch(b"1")))).error_code == 0
    both = fetch(NAME, 0, 5, 0, first=6)
    both.topics = [*both.topics, *fetch("beside", 0).topics]
    empty, beyond, unknown, beside = fetched(wire.ask(both))
    assert values_in(beside.records) == [b"1"]
    assert (empty.error_code, empty.high_watermark, bytes(empty.records)) == (0, 0, b"")
    assert (beyond.error_code, unknown.error_code) == (ErrorCode.OFFSET_OUT_OF_RANGE, 3)
    found = [wire.ask(offset_at(NAME, time)).topics[0].partitions[0] for time in (-2, -1, 0)]
    assert [(partition.error_code, partition.offset) for partition in found] == [
        (0, 0),
        (0, 0),
        (0, -1),
    ]
    asked = transactions.DescribeProducersRequest([transactions.TopicRequest(NAME, [0])])
    assert wire.ask(asked).topics[0].partitions[0].error_code == 0


def test_every_change_is_refused(wire):
    by_id = topics.DeleteTopicState(None, wire.ask(metadata(NAME)).topics[0].topic_id)
    deletion = topics.DeleteTopicsRequest([by_id], [NAME])
    more = topics.CreatePartitionsRequest([topics.CreatePartitionsTopic(NAME, 50, None)])
    assert {
        produced(wire.ask(produce(NAME, batch(b"1", key=b"k")))).error_code,
        wire.ask(create(NAME)).topics[0].error_code,
        wire.ask(deletion).responses[0].error_code,
        wire.ask(deletion, 1).responses[0].error_code,
        wire.ask(more).results[0].error_code,
        alter(wire, NAME, ("retention.ms", SET, "1")),
    } == {ErrorCode.INVALID_TOPIC_EXCEPTION}
    cut = records.DeleteRecordsTopic(NAME, [records.DeleteRecordsPartition(0, -1)])
    (topic,) = wire.ask(records.DeleteRecordsRequest([cut])).topics
    assert topic.partitions[0].error_code == ErrorCode.POLICY_VIOLATION


@pytest.mark.usefixtures("wire")
def test_a_pattern_of_a_group_matches_it_and_its_reader_can_commit(kafka_module):
    settings = {"bootstrap.servers": kafka_module.bootstrap_servers, "group.id": "watchers"}
    with closing(Consumer({**settings, "group.protocol": "consumer"})) as consumer:
        consumer.subscribe(["^__.*"])
        wait_until(lambda: consumer.poll(0.05) or consumer.assignment(), "it has partitions")
        assert {partition.topic for partition in consumer.assignment()} == {NAME}
        (done,) = consumer.commit(offsets=[TopicPartition(NAME, 0, 0)], asynchronous=False)
        assert done.error is None
