"""The short cut for writes of one batch gives what the codec gives."""

from __future__ import annotations

from random import Random

import pytest

from aegis_cluster.errors import PeerViolation
from aegis_cluster.kafka import codec
from aegis_cluster.kafka.messages.records import (
    PartitionProduceData,
    PartitionProduceResponse,
    ProduceRequest,
    ProduceResponse,
    TopicProduceData,
    TopicProduceResponse,
)
from aegis_cluster.kafka.records import single_batch
from chaos.decoders.kafka_messages import random_message

every_version = pytest.mark.parametrize("version", ProduceRequest.api.versions)
with_batches = pytest.mark.parametrize("version", ProduceRequest.api.versions[3:])


def written(message, version) -> bytes:
    tags = codec.NO_TAGS if message.api.is_flexible(version) else b""
    return tags + b"".join(codec.encode(message, version).chunks())


def usual(transactional_id=None, size=200) -> ProduceRequest:
    topic = TopicProduceData("örders", [PartitionProduceData(7, b"x" * size)])
    return ProduceRequest(transactional_id, -1, 30_000, [topic])


def check_same(data, version):
    try:
        found = single_batch.decode(version, memoryview(data), 0)
    except PeerViolation:
        with pytest.raises(PeerViolation):
            codec.decode(ProduceRequest, version, data, tags=version >= 9)
    else:
        assert found is None or found == codec.decode(
            ProduceRequest, version, data, tags=version >= 9
        )


@with_batches
@pytest.mark.parametrize("request_", [usual(), usual("", 0), usual("mine", 100_000)])
def test_a_write_of_one_batch_takes_the_short_cut_and_is_not_copied(version, request_):
    data = b"header" + written(request_, version)
    found = single_batch.decode(version, memoryview(data), len(b"header"))
    assert found == request_
    assert found.topic_data[0].partition_data[0].records.obj is data


@every_version
def test_any_bytes_are_read_as_the_codec_reads_them_or_are_left_to_it(version):
    random = Random(version)
    for _ in range(100):
        check_same(written(random_message(ProduceRequest, version, random), version), version)
    for data in (written(usual(size=3), version), written(usual("mine"), version)):
        for at in range(len(data)):
            check_same(data[:at], version)
            for byte in (0, 1, 2, 3, 127, 128, 254, 255):
                check_same(data[:at] + bytes([byte]) + data[at + 1 :], version)


@every_version
def test_a_response_is_written_as_the_codec_writes_it_or_is_left_to_it(version):
    def stored(*rows):
        return ProduceResponse([TopicProduceResponse("örders", rows)])

    for index, offset in ((0, 0), (7, 1), (7, 2**63 - 1)):
        response = stored(PartitionProduceResponse(index, 0, offset))
        assert single_batch.encode(response, version) == written(response, version)
    good, refused = PartitionProduceResponse(), PartitionProduceResponse(error_code=6)
    for response in (ProduceResponse(), stored(), stored(refused), stored(good, good)):
        assert single_batch.encode(response, version) is None
