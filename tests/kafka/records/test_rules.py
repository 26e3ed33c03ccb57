"""What a topic asks of writes holds at once, and what was stored without checks can be read."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime

import pytest

from aegis_cluster import limits
from aegis_cluster.kafka.admin.configs import SET
from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages.records import FetchById, FetchPartition, FetchRequest
from aegis_cluster.kafka.records import produce as writes
from aegis_cluster.kafka.records.batch_checks import Checked
from aegis_cluster.kafka.records.offsets import NEWEST_TIME, Search
from aegis_cluster.kafka.topic_ids import SUCCESSOR_S
from aegis_cluster.wire.batch import decode_batch
from aegis_cluster.wire.layout import batch_header
from tests.kafka.batches import around, record
from tests.kafka.requests import batch, create, metadata, offset_at, produce, produced, values_in
from tests.kafka.test_topics import alter
from tests.tiers import does_not_apply


def code_of(wire, records):
    return produced(wire.ask(produce("t", records))).error_code


def at(wire, time_ms):
    answer = wire.ask(offset_at("t", time_ms)).topics[0].partitions[0]
    return answer.error_code, answer.timestamp, answer.offset


def test_a_changed_setting_reaches_a_producer_that_asks_for_no_metadata(broker, wire):
    wire.ask(create("t"))
    assert code_of(wire, batch(b"1")) == 0
    broker.engine.alter_topic("t", cleanup="compact")
    assert code_of(wire, batch(b"1")) == ErrorCode.INVALID_RECORD
    broker.call(asyncio.sleep, 100)
    broker.engine.alter_topic("t", cleanup="delete", max_message_size=100)
    assert [code_of(wire, batch(bytes(size))) for size in (1, 99)] == [0, 10]
    alter(wire, "t", ("message.timestamp.type", SET, "LogAppendTime"))
    assert produced(wire.ask(produce("t", batch(b"1")))).log_append_time_ms > 0


def test_a_refusal_names_the_records_with_wrong_times(wire):
    wire.ask(create("t"))
    refused = produced(wire.ask(produce("t", batch(b"1", b"2", b"3", times=[5, 2**51, 7]))))
    assert refused.error_code == ErrorCode.INVALID_TIMESTAMP
    assert [error.batch_index for error in refused.record_errors] == [1]


@pytest.mark.parametrize("first", [batch(bytes(500)), batch(b"1", times=[2**51])], ids=len)
def test_nothing_waits_for_a_first_batch_that_was_refused_for_good(wire, first):
    def sent(records, sequence):
        rows = decode_batch(records)[0]
        producer = {"producer_id": 7, "producer_epoch": 0, "base_sequence": sequence}
        return code_of(wire, batch(rows.value, times=[rows.timestamp_ms], **producer))

    wire.ask(create("t", configs={"max.message.bytes": "200"}))
    assert sent(first, 0) != 0
    assert sent(batch(b"2"), 1) == 0


def test_batches_that_are_checked_in_several_turns_keep_their_order(wire):
    wire.ask(create("t"))
    large = bytes(writes.CHECKED_BYTES_MAX // 2 + 1)
    requests = [produce("t", batch(value, compression="zstd")) for value in (large, large, b"1")]
    requests.insert(1, produce("t", around(b"?")))
    for request in requests:
        wire.send(request)
    assert [produced(wire.receive(request)).base_offset for request in requests] == [0, -1, 1, 2]


def test_times_are_found_although_the_producer_names_no_largest_one(wire):
    wire.ask(create("t"))
    for time_ms in (10, 30, 20):
        assert code_of(wire, around(record(0), first_ms=time_ms, max_ms=-1)) == 0
    assert [at(wire, 15), at(wire, NEWEST_TIME)] == [(0, 30, 1)] * 2


@pytest.mark.parametrize(
    ("times", "newest", "steps_max"),
    [([5, 2**40], 1, 2), ([7, 9, 9], 1, 2), ([1, 2**40, 2**40 - 9, 3], 1, 8), ([0], 0, 2)],
)
def test_the_newest_record_is_found_in_a_few_steps(wire, monkeypatch, times, newest, steps_max):
    steps, search = [], Search.at
    monkeypatch.setattr(Search, "at", lambda *given: steps.append(1) or search(*given))
    wire.ask(create("t"))
    for time_ms in times:
        code_of(wire, batch(b"v", times=[time_ms]))
    assert at(wire, NEWEST_TIME) == (0, times[newest], newest)
    assert len(steps) <= steps_max


def test_what_was_stored_without_checks_is_read_by_our_client(broker, wire, monkeypatch):
    if not hasattr(writes.ProduceWriter.write, "__code__"):
        does_not_apply("compiled code cannot be edited")
    monkeypatch.setattr(writes, "check", lambda given, *_: Checked(given, batch_header(given), 0))
    wire.ask(create("t"))
    large = bytes(5 * limits.BATCH_BYTES_MAX)
    for stored in (
        around(record(0, b"microseconds"), first_ms=2**51, max_ms=5),
        around(record(0, b"name", headers=[(b"a\xff", b"1")])),
        around(record(0, b"same") + record(0, b"offset"), 2),
        around(record(0, large), codec="zstd"),
    ):
        assert code_of(wire, stored) == 0
    read = sorted(broker.engine.history("t", 10), key=lambda message: message.offset)
    assert [message.payload for message in read] == [
        b"microseconds",
        b"name",
        b"same",
        b"offset",
        large,
    ]
    assert [message.offset for message in read] == [0, 1, 2, 3, 4]
    assert read[0].timestamp == datetime.max.replace(tzinfo=UTC)
    assert read[1].headers == {"a\ufffd": "1"}
    assert code_of(wire, around(b"\xff" * 30, first_ms=2**52, max_ms=2**52)) == 0
    assert at(wire, 2**52) == (0, 2**52, 5)


def test_a_fetch_by_id_never_gets_records_of_a_topic_that_was_created_again(broker, wire):
    def read(*ids):
        rows = [FetchPartition(0, partition_max_bytes=1_000)]
        request = FetchRequest(topics_by_id=[FetchById(topic_id, rows) for topic_id in ids])
        answers = {
            response.topic_id: response.partitions[0]
            for response in wire.ask(request).responses_by_id
        }
        return [
            answers[topic_id].error_code or values_in(answers[topic_id].records) for topic_id in ids
        ]

    old = wire.ask(create("t")).topics[0].topic_id
    code_of(wire, batch(b"old"))
    assert read(old) == [[b"old"]]
    broker.engine.delete_topic("t")
    broker.engine.create_topic("t")
    broker.engine.publish("t", b"new")
    assert read(old)[0] in (ErrorCode.NOT_LEADER_OR_FOLLOWER, ErrorCode.UNKNOWN_TOPIC_ID)
    new = wire.ask(metadata("t")).topics[0].topic_id
    assert read(new) == [ErrorCode.UNKNOWN_TOPIC_ID]
    broker.call(asyncio.sleep, SUCCESSOR_S)
    assert read(old, new, bytes(16)) == [ErrorCode.UNKNOWN_TOPIC_ID, [b"new"], 100]
