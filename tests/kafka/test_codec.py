"""Kafka's messages are read as they were written, and bad bytes raise one error."""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from contextlib import suppress
from random import Random

import pytest

from aegis_cluster.errors import PeerViolation
from aegis_cluster.kafka.codec import NO_TAGS, decode, encode
from aegis_cluster.kafka.messages.base import Api, MessagePart
from aegis_cluster.kafka.messages.cluster import ApiVersionsRequest, MetadataRequest
from aegis_cluster.kafka.messages.groups import (
    ConsumerGroupHeartbeatResponse,
    ConsumerProtocolSubscription,
    HeartbeatAssignment,
    HeartbeatPartitions,
)
from aegis_cluster.kafka.messages.records import (
    FetchableTopicResponse,
    FetchResponse,
    PartitionData,
    PartitionProduceData,
    ProduceRequest,
    TopicProduceData,
)
from chaos.age.memory import held_bytes
from chaos.decoders.kafka_messages import REQUESTS, random_message
from tests.kafka.encodings import ENCODINGS

MESSAGES = [kind for request in REQUESTS for kind in (request, request.response())]
every_message = pytest.mark.parametrize("kind", MESSAGES, ids=lambda kind: kind.__name__)


def written(message, version) -> bytes:
    return b"".join(encode(message, version).chunks())


def samples(kind):
    """Some messages of each version."""
    for version in kind.api.versions:
        for seed in range(3):
            yield version, random_message(kind, version, Random(seed))


@every_message
def test_a_message_is_read_as_it_was_written(kind):
    for version, message in samples(kind):
        assert decode(kind, version, written(message, version)) == message


@every_message
def test_the_encoding_is_that_of_kafka(kind):
    """The checksums were taken when kafka-python read the same values from the same bytes;
    for share groups, Apache Kafka."""
    whole = b"".join(written(message, version) for version, message in samples(kind))
    assert zlib.crc32(whole) == ENCODINGS[kind.__name__]


@every_message
def test_a_message_that_is_cut_off_is_refused(kind):
    for version, message in samples(kind):
        data = written(message, version)
        for size in {*range(min(40, len(data))), len(data) // 2, len(data) - 1} - {-1, len(data)}:
            with pytest.raises(PeerViolation):
                decode(kind, version, data[:size])


@every_message
def test_changed_bytes_are_read_or_refused(kind):
    random = Random(kind.__name__)
    for version, message in samples(kind):
        data = bytearray(written(message, version))
        for _ in range(30 if data else 0):
            changed = data[:]
            for _ in range(random.randrange(1, 4)):
                changed[random.randrange(len(changed))] = random.choice((0, 1, 127, 128, 255))
            with suppress(PeerViolation):
                decode(kind, version, changed)


def test_old_and_compact_encoding():
    request = MetadataRequest(topics=None, allow_auto_topic_creation=False)
    assert written(request, 4) == b"\xff\xff\xff\xff\0"
    assert written(request, 9) == b"\0\0\0\0" + NO_TAGS
    subscription = ConsumerProtocolSubscription(topics=["ab"], owned_partitions=[])
    assert written(subscription, 1) == b"\0\0\0\1\0\2ab\xff\xff\xff\xff\0\0\0\0"


@pytest.mark.parametrize(
    ("version", "count"), [(4, b"\x7f\xff\xff\xff"), (9, b"\xff\xff\xff\xff\x07")]
)
def test_a_length_takes_no_memory_that_its_bytes_do_not_pay_for(version, count):
    with pytest.raises(PeerViolation, match="1000 are left") as refused:  # before the first item
        decode(MetadataRequest, version, count + bytes(1_000))
    assert held_bytes(*(dict(frame.locals) for frame in refused.traceback[1:])) < 50_000


class Empty(MessagePart):
    """A row that takes no bytes."""


class ManyEmpty(MessagePart):
    items: Sequence[Empty] = ()


def test_items_without_bytes_do_not_multiply():
    with pytest.raises(PeerViolation, match="left"):
        decode(ManyEmpty, 0, b"\0\1\0\0" + bytes(100))


def test_optional_fields_are_skipped():
    tags = b"\2" + b"\0\3abc" + b"\x81\1\0"
    assert decode(ApiVersionsRequest, 3, b"\2x\2y" + tags) == ApiVersionsRequest("x", "y")
    with pytest.raises(PeerViolation):
        decode(ApiVersionsRequest, 3, b"\2x\2y" + b"\1\0\4abc")


def test_a_row_can_be_null():
    rows = [HeartbeatPartitions(b"i" * 16, [1, 2])]
    for assignment in (None, HeartbeatAssignment(), HeartbeatAssignment(rows)):
        response = ConsumerGroupHeartbeatResponse(assignment=assignment)
        found = decode(ConsumerGroupHeartbeatResponse, 0, written(response, 0)).assignment
        assert (found is None) == (assignment is None)
        assert found is None or len(found.topic_partitions) == len(assignment.topic_partitions)


def test_records_are_not_copied():
    batch = b"batch" * 1_000
    request = ProduceRequest(topic_data=[TopicProduceData("t", [PartitionProduceData(1, batch)])])
    data = written(request, 9)
    (topic,) = decode(ProduceRequest, 9, data).topic_data
    assert topic.partition_data[0].records.obj is data
    assert topic.partition_data[0].records == batch

    more = memoryview(b"more")
    partitions = [PartitionData(1, records=[batch, more]), PartitionData(2, records=batch)]
    response = FetchResponse(responses=[FetchableTopicResponse("t", partitions)])
    out = encode(response, 12)
    chunks = out.chunks()
    assert [chunk for chunk in chunks if chunk is batch or chunk is more] == [batch, more, batch]
    assert out.size == sum(map(len, chunks))


def test_kafkas_notation_of_versions():
    api = Api(1, "2-4", flexible="3+")
    assert [version for version in range(9) if version in api.versions] == [2, 3, 4]
    assert [version for version in range(5) if api.is_flexible(version)] == [3, 4]
