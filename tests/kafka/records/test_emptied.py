"""No answer to a fetch has a batch that compaction has emptied, and readers reach the end."""

from __future__ import annotations

import pytest

from aegis_cluster.kafka.records import reading
from aegis_cluster.kafka.records.empty_batches import aborted_among
from aegis_cluster.wire.batch import decode_batch, encode_batch
from aegis_cluster.wire.frame import decode_header, frame_payload, rewrite_frame
from aegis_cluster.wire.layout import TRANSACTIONAL_BIT, batch_header
from aegis_cluster.wire.rewrite import with_records
from tests.kafka.requests import batch, create, fetch, fetched, produce

TOPIC = "table"


@pytest.fixture
def keep(broker, wire):
    """Writes batches of three records, of which only some stay, as release 0.2 leaves them."""

    def write(batches: int, offsets: set[int]) -> None:
        wire.ask(create(TOPIC))
        (node,) = broker.world.nodes
        (partition,) = [
            partition for _, partition in node.partitions() if partition.name.topic == TOPIC
        ]
        partition.log._cache._bytes_max = 2**20  # all reads come from the frames in memory
        for _ in range(batches):
            wire.ask(produce(TOPIC, batch(b"a", b"b", b"c")))
        frames = partition.log._tail._frames
        for slot, frame in list(enumerate(frames))[-batches:]:
            stored = bytes(frame_payload(frame, decode_header(frame)))
            kept = [record for record in decode_batch(stored) if record.offset in offsets]
            frames[slot] = rewrite_frame(partition.log_id, frame, with_records(stored, kept))

    return write


def answers(wire, end: int, **options) -> list[list[int | str]]:
    """Reads as KafkaJS does, which goes on after the last record that it has got."""
    found, position = [], 0
    while position < end:
        (result,) = fetched(wire.ask(fetch(TOPIC, position, **options)))
        data, answer, first = memoryview(result.records), [], position
        while data:
            header = batch_header(data)
            offsets = [record.offset for record in decode_batch(data[: header.size])]
            assert offsets
            assert offsets[-1] >= first
            answer += [f"marker {offsets[0]}"] if header.is_control else offsets
            data, position = data[header.size :], offsets[-1] + 1
        assert answer
        found.append(answer)
    return found


@pytest.mark.parametrize("isolation", [0, 1])
def test_the_gateway_reads_on_to_the_next_record(wire, keep, monkeypatch, isolation):
    monkeypatch.setattr(reading, "READ_ON_BYTES", 300)
    keep(20, {30, 46, 59})
    assert answers(wire, 60, isolation_level=isolation) == [[30, 46, 59]]
    assert answers(wire, 60, isolation_level=isolation, partition_bytes=1) == [[30], [46], [59]]


@pytest.mark.parametrize("last", [4, 9])
def test_a_marker_leads_to_an_end_without_a_record(wire, keep, last):
    keep(4, {last})
    assert answers(wire, 12) == [[last], ["marker 11"]]


def test_a_marker_saves_the_progress_of_a_read_that_takes_too_long(wire, keep, monkeypatch):
    monkeypatch.setattr(reading, "READ_ON_S", 0)
    keep(3, {8})
    assert answers(wire, 9, partition_bytes=1) == [["marker 2"], ["marker 5"], [8]]


def test_an_aborted_range_without_records_is_not_listed():
    options = {"producer_id": 7, "producer_epoch": 0, "base_sequence": 0}
    stays = encode_batch([(1, b"key", b"value", [])], attributes=TRANSACTIONAL_BIT, **options)
    aborted = [(7, 0, 3), (8, 0, 4), (7, 5, 6)]
    assert aborted_among([memoryview(stays)], aborted) == ((7, 0, 3),)
