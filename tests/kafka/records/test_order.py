"""Success is answered only for what is stored, and no batch is stored behind a failed one."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster.broker.records.repeats import is_same
from aegis_cluster.broker.replica.partition import Partition
from aegis_cluster.errors import DiskFull
from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages.cluster import ApiVersionsRequest
from aegis_cluster.kafka.messages.records import PartitionProduceData
from aegis_cluster.kafka.records import plain_batches
from aegis_cluster.wire.batch import batch_header, with_header
from tests.kafka import batches
from tests.kafka.requests import batch, create, produce, produced
from tests.kafka.wire import framed

pytestmark = pytest.mark.usefixtures("quiet")

AGAIN = ErrorCode.NOT_LEADER_OR_FOLLOWER
GAP = ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER


def numbered(sequence, value=None, **options):
    value = value or b"%d" % sequence
    return batch(value, producer_id=7, producer_epoch=0, base_sequence=sequence, **options)


def codes(wire, *written):
    """Send all batches without waiting."""
    for sent in written:
        wire.send(produce("t", sent))
    return [produced(wire.receive(produce("t", sent))).error_code for sent in written]


def fail_once(broker, wire, data):
    """Have a batch refused because the link to its shard is down."""
    (node,) = broker.world.nodes
    node.pause_shard(0)
    broker.call(asyncio.sleep, 2)
    assert codes(wire, data) == [AGAIN]
    node.resume()
    broker.call(asyncio.sleep, 2)


def restart(broker):
    (node,) = broker.world.nodes
    node.kill()
    node.start()
    broker.call(asyncio.sleep, 2)
    return broker.wire()


@pytest.fixture(autouse=True)
def _topic(wire):
    wire.ask(create("t", 2))
    assert produced(wire.ask(produce("t", batch(b"warm"), 1))).error_code == 0
    assert codes(wire, batch(b"first")) == [0]


def values(broker):
    return [
        message.payload for message in broker.engine.history("t", 100) if message.partition == 0
    ][1:]


@pytest.mark.parametrize("before", [0, 2])
def test_successors_of_a_batch_that_met_no_link_fail_like_it(broker, wire, before):
    assert not any(codes(wire, *map(numbered, range(before))))
    fail_once(broker, wire, numbered(before))
    assert codes(wire, numbered(before + 1), numbered(before + 2)) == [AGAIN] * 2
    assert codes(wire, *map(numbered, range(before, before + 3))) == [0] * 3
    assert values(broker) == [b"%d" % number for number in range(before + 3)]


def test_a_producer_that_has_given_up_a_batch_learns_of_the_gap(broker, wire):
    assert codes(wire, numbered(0)) == [0]
    fail_once(broker, wire, numbered(1))
    assert codes(wire, numbered(2)) + codes(wire, numbered(2)) == [AGAIN, GAP]


@pytest.mark.parametrize("before", [1, 2])
def test_librdkafka_may_skip_a_batch_when_it_changes_brokers(broker, wire, before):
    assert codes(wire, numbered(0)) == [0]
    wire = broker.wire()
    wire.ask(ApiVersionsRequest("librdkafka", "2.15.0"))
    sent = [*range(1, before), before + 1, before + 2]
    assert codes(wire, *map(numbered, sent)) == [0] * (before - 1) + [AGAIN] * 2
    assert codes(wire, *map(numbered, range(before, before + 3))) == [0] * 3
    assert values(broker) == [b"%d" % number for number in range(before + 3)]


def test_librdkafka_learns_of_gaps_that_its_retry_leaves_open(broker, wire):
    wire.ask(ApiVersionsRequest("librdkafka", "2.15.0"))
    assert codes(wire, numbered(0), numbered(2), numbered(4)) == [0, AGAIN, AGAIN]
    assert codes(wire, numbered(2), numbered(4)) == [GAP, GAP]
    assert values(broker) == [b"0"]


def test_a_later_leader_waits_for_the_oldest_batch_of_an_unknown_producer(broker):
    wire = restart(broker)
    assert codes(wire, numbered(2), numbered(3)) == [AGAIN] * 2
    assert codes(wire, *map(numbered, range(4))) == [0] * 4
    assert values(broker) == [b"0", b"1", b"2", b"3"]


def test_a_forgotten_producer_goes_on_while_its_other_partition_is_busy(broker):
    def both(sequence):
        request = produce("t", numbered(50))
        request.topic_data[0].partition_data.append(PartitionProduceData(1, numbered(sequence)))
        return request

    wire, answers = restart(broker), []
    for sequence in 0, 2, 4:
        wire.send(produce("t", numbered(sequence), 1))
        wire.send(both(sequence + 1))
        wire.receive(both(0))
        answers += [
            row.error_code for row in wire.receive(both(0)).responses[0].partition_responses
        ]
    assert answers == [AGAIN, 0, AGAIN, 0, 0, 0]


@pytest.mark.parametrize("restarts", [False, True])
def test_only_the_same_records_count_as_a_repeat(broker, wire, restarts):
    long = b"a" * 200
    assert codes(wire, numbered(0, long), numbered(1)) == [0, 0]
    wire = restart(broker) if restarts else wire
    assert codes(wire, numbered(0, b"b" * 200)) == [GAP]
    assert codes(wire, numbered(0, long, key=b"other")) == [GAP]
    for options in {}, {"times": [2_000]}, {"compression": "gzip"}:
        assert produced(wire.ask(produce("t", numbered(0, long, **options)))).base_offset == 1
    assert values(broker) == [long, b"1"]


def test_a_repeat_is_compared_with_what_compaction_has_left():
    left = batches.around(batches.record(1, b"kept"))
    left = with_header(left, batch_header(left)._replace(base_offset=40, last_offset_delta=1))
    assert is_same(batch(b"gone", b"kept"), left)
    assert not is_same(batch(b"kept", b"gone"), left)
    assert not is_same(batches.around(b"\x7f" * 30, 2), left)


def test_without_idempotence_a_successor_ends_the_connection(broker, wire):
    fail_once(broker, wire, batch(b"0"))
    with pytest.raises(ConnectionError):
        codes(wire, batch(b"1"), batch(b"2"))
    assert values(broker) == []


def test_without_idempotence_a_shard_refuses_what_is_behind_a_refused_batch(
    broker, wire, monkeypatch
):
    def refuse_once(_partition, _frees_space):
        monkeypatch.undo()
        raise DiskFull("There is room again at once.")

    monkeypatch.setattr(Partition, "_check_capacity", refuse_once)
    requests = [produce("t", batch(value)) for value in (b"0", b"1", b"2")]
    wire.write(b"".join(map(framed, requests)))
    answers = [produced(wire.receive(request)).error_code for request in requests]
    assert answers == [ErrorCode.NOT_ENOUGH_REPLICAS, AGAIN, AGAIN]
    assert values(broker) == []


def test_without_idempotence_a_client_that_repeats_its_batch_stays(broker, wire):
    fail_once(broker, wire, batch(b"0"))
    assert codes(wire, batch(b"0"), batch(b"1")) == [0, 0]
    assert values(broker) == [b"0", b"1"]


def test_without_idempotence_a_failure_is_forgotten_at_last(broker, wire):
    fail_once(broker, wire, batch(b"0"))
    broker.call(asyncio.sleep, plain_batches.HELD_S)
    assert codes(wire, batch(b"1")) == [0]
