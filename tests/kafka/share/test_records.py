"""Members of a share group get each record until one settles it."""

from __future__ import annotations

import asyncio
import contextlib

import pytest

from aegis_cluster import PersistentConfig
from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages import records
from aegis_cluster.kafka.messages import share as m
from aegis_cluster.kafka.messages import topics as admin
from aegis_cluster.kafka.share import sessions
from aegis_cluster.kafka.share.acknowledging import ACCEPT, REJECT, RELEASE, RENEW
from chaos.kafka.share_member import configure
from tests.kafka.share.members import Member, offsets, prepare, rows_of, set_configs, write

NOT_HELD = ErrorCode.INVALID_RECORD_STATE
EXACTLY = {"share_acquire_mode": 1}


def test_each_record_goes_to_one_member_until_it_is_accepted_or_rejected(broker, wire):
    prepare(wire)
    write(wire, *b"0 1 2 3 4 5".split(), compression="zstd")
    write(wire, b"6")
    write(wire, b"7")
    a, b = Member(broker, "a"), Member(broker, "b")
    assert a.records(max_records=2, **EXACTLY) == [(0, 1, b"0"), (1, 1, b"1")]
    assert list(b.take(1)) == [2, 3, 4, 5]  # the rest of the batch
    assert list(b.take(1)) == [6]
    assert (b.say(ACCEPT, 1, 2), b.say(ACCEPT, 7), b.say(ACCEPT, 2)) == (NOT_HELD, NOT_HELD, 0)
    assert (a.say(REJECT, 0), a.say(RELEASE, 1), b.say(RELEASE, 4)) == (0, 0, 0)
    assert offsets(wire) == [(1, 6)]
    assert a.take() == {1: 2, 4: 2, 7: 1}
    assert a.records({a.partitions[0]: dict.fromkeys((1, 4, 7), ACCEPT)}) == []
    assert a.say(ACCEPT, 0, 1) == 0  # a repeat
    b.wire.close()
    assert a.take(max_wait_ms=5_000) == {3: 2, 5: 2, 6: 2}
    assert a.say(ACCEPT, 3, share_session_epoch=-1) == 0
    assert a.take() == {5: 3, 6: 3}


def test_a_group_can_keep_its_rejected_records(broker, wire):
    prepare(wire)
    assert wire.ask(configure("g", {"aegis.share.rejected": "keep"})).responses[0].error_code == 0
    write(wire, b"good", b"bad")
    member = Member(broker)
    assert list(member.take()) == [0, 1]
    assert (member.say(ACCEPT, 0), member.say(REJECT, 1)) == (0, 0)
    assert member.take() == {}
    queue = broker.engine.persistent_subscription("t", "g")
    (parked,) = broker.call(queue.parked)
    assert (parked.offset, parked.message.payload) == (1, b"bad")
    assert "rejected" in parked.reason
    broker.call(queue.replay_parked)
    assert list(member.take(max_wait_ms=5_000)) == [1]


def test_a_lock_ends_unless_it_is_renewed_and_the_last_delivery_is_alone(broker, wire):
    prepare(wire, record_lock_duration_ms="2000", delivery_count_limit="3")
    write(wire, b"0", b"1", b"2")
    a, b = Member(broker, "a"), Member(broker, "b")
    assert a.fetch().acquisition_lock_timeout_ms == 2_000
    broker.call(asyncio.sleep, 1.5)
    assert (a.say(RENEW, 0), a.say(RENEW, 0, is_renew_ack=True)) == (ErrorCode.INVALID_REQUEST, 0)
    assert b.take(max_wait_ms=1_500) == {1: 2, 2: 2}
    assert (a.say(ACCEPT, 1), a.say(ACCEPT, 0), b.say(RELEASE, 1, 2)) == (NOT_HELD, 0, 0)
    assert (b.take(), b.take(), b.say(RELEASE, 1), b.say(ACCEPT, 2)) == ({1: 3}, {2: 3}, 0, 0)
    assert (b.take(), offsets(wire)) == ({}, [(3, 0)])
    assert broker.call(broker.engine.persistent_subscription("t", "g").replay_parked) == 1
    assert list(b.take()) == [1]


def test_a_new_record_ends_the_wait_of_one_member(broker, wire):
    prepare(wire, 2, auto_offset_reset=None)
    write(wire, b"before")
    members = [Member(broker, name) for name in "abc"]
    request = m.ShareFetchRequest("g", "", 1, max_wait_ms=3_000, max_records=10)
    for member in members:
        assert member.take() == {}
        request.member_id = member.name
        member.wire.send(request)
    broker.call(asyncio.sleep, 0.1)
    began = broker.world.now
    write(wire, b"new", partition=1)
    assert [len(row.acquired_records) for row in rows_of(members[0].wire.receive(request))] == [1]
    assert broker.world.now - began < 0.2
    assert [rows_of(member.wire.receive(request)) for member in members[1:]] == [[], []]


def test_a_fetch_keeps_to_its_bytes_and_the_rest_loses_no_try(broker, wire):
    prepare(wire)
    for _ in range(4):
        write(wire, bytes(10_000))
    a = Member(broker)
    assert [a.take(max_bytes=size) for size in (1, 25_000, 25_000)] == [
        {0: 1},
        {1: 1, 2: 1},
        {3: 1},
    ]


def test_a_batch_may_be_larger_than_an_offer(broker, wire):
    prepare(wire)
    write(wire, *[b""] * 4_200)
    a = Member(broker)
    assert [*a.take(1), *a.take(1)] == list(range(4_200))


@pytest.mark.parametrize(
    ("before", "after", "values"),
    [
        ("read_uncommitted", "read_committed", [b"good"]),
        ("read_committed", "read_uncommitted", [b"aborted", b"good"]),
    ],
)
def test_a_changed_isolation_level_holds_once_it_is_acknowledged(
    broker, wire, monkeypatch, before, after, values
):
    async def transact():
        async with broker.engine._inner.producer(transactional_id="id") as producer:
            with contextlib.suppress(KeyError):
                async with producer.transaction() as transaction:
                    await transaction.send("t", b"aborted")
                    await asyncio.sleep(0.5)
                    raise KeyError
            async with producer.transaction() as transaction:
                await transaction.send("t", b"good")
        await asyncio.sleep(0.5)

    monkeypatch.setattr(sessions, "CONFIGS_S", 1_000)
    prepare(wire, isolation_level=before)
    a = Member(broker)
    assert a.records() == a.records() == []
    assert set_configs(wire, isolation_level=after) == 0
    broker.call(transact)
    assert [value for *_, value in a.records() + a.records()] == values


@pytest.mark.parametrize(
    ("level", "is_ours", "values"),
    [(None, False, "aborted good open"), ("read_committed", False, "good"), (None, True, "good")],
)
def test_markers_are_never_delivered_and_aborted_records_by_the_level(
    broker, wire, level, is_ours, values
):
    prepare(wire, isolation_level=level)
    engine = broker.engine._inner

    async def transact():
        if is_ours:
            async with engine.persistent_subscription("t", "g"):
                pass
        producer = await engine.producer(transactional_id="id").__aenter__()
        with contextlib.suppress(KeyError):
            async with producer.transaction() as transaction:
                await transaction.send("t", b"aborted")
                await asyncio.sleep(0.5)
                raise KeyError
        async with producer.transaction() as transaction:
            await transaction.send("t", b"good")
        await (await producer.transaction().__aenter__()).send("t", b"open")
        await asyncio.sleep(0.5)

    broker.call(transact)
    a = Member(broker)
    got = a.records()
    assert [value for *_, value in got] == values.encode().split()
    assert a.say(ACCEPT, *(offset for offset, *_ in got)) == 0
    assert offsets(wire) == [(5, 0) if "open" in values else (4, 1)]


def test_what_retention_has_removed_is_skipped_and_counted(broker, wire):
    prepare(wire)
    for number in range(6):
        write(wire, b"%d" % number)
    a = Member(broker)
    assert (list(a.take(2)), a.say(RELEASE, 0)) == ([0, 1], 0)
    write(wire, b"6")
    write(wire, b"7", b"8", b"9")
    gone = records.DeleteRecordsTopic("t", [records.DeleteRecordsPartition(0, 8)])
    wire.ask(records.DeleteRecordsRequest([gone], 5_000))
    assert (a.take(max_wait_ms=2_000), a.say(ACCEPT, 1, 8, 9)) == ({8: 1, 9: 1}, 0)
    described = broker.call(broker.engine.persistent_subscription("t", "g").describe)
    assert (described.skipped, offsets(wire)) == (7, [(10, 0)])


def test_new_partitions_are_read_from_their_start_and_a_new_topic_anew(broker, wire):
    prepare(wire, auto_offset_reset=None)
    a = Member(broker)
    assert a.take() == {}
    wire.ask(admin.CreatePartitionsRequest([admin.CreatePartitionsTopic("t", 2, None)], 5_000))
    write(wire, b"added", partition=1)
    broker.wait_until(lambda: a.beat() and len(a.partitions) == 2, "it has the new partition")
    assert a.records() == [(0, 1, b"added")]
    broker.engine.delete_topic("t")
    prepare(wire)
    write(wire, b"anew")
    assert {row.error_code for row in rows_of(a.fetch())} == {ErrorCode.UNKNOWN_TOPIC_ID}
    assert a.say(ACCEPT, 0, partition=1) == ErrorCode.UNKNOWN_TOPIC_ID
    gone = [m.ForgottenShareTopic(a.partitions[0][0], [0, 1])]
    broker.wait_until(lambda: a.beat() and len(a.partitions) == 1, "it has the new topic")
    a.fetch(forgotten_topics_data=gone, max_records=0)
    broker.call(asyncio.sleep, 3)
    broker.wait_until(lambda: rows_of(a.fetch()) and offsets(wire) == [(0, 1)], "it is read")


def test_our_consumers_and_kafkas_work_off_one_queue(broker, wire):
    prepare(wire, 2)
    for number in range(10):
        write(wire, b"%d" % number, partition=number % 2)
    a, jobs = Member(broker), broker.engine.persistent_subscription("t", "g")
    first = a.records(max_records=3)
    ours = broker.call(jobs.poll, 100, 5)
    assert sorted([value for *_, value in first] + [job.payload for job in ours]) == [
        b"%d" % number for number in range(10)
    ]
    broker.call(jobs.ack, ours[1:])
    assert len(broker.call(jobs.describe).consumers) == 2
    broker.call(jobs.close)
    assert a.records() == [(ours[0].offset, 2, ours[0].payload)]


def test_an_ordered_queue_is_refused_with_the_reason(broker, wire):
    prepare(wire)
    jobs = broker.engine.persistent_subscription("t", "g", PersistentConfig(ordered=True))
    broker.call(jobs.poll, 1, 0)
    (row,) = rows_of(Member(broker).fetch())
    assert (row.error_code, "ordered" in row.error_message) == (ErrorCode.INVALID_REQUEST, True)
    broker.call(jobs.close)


def test_a_session_refuses_what_is_out_of_order_or_makes_no_sense(broker, wire):
    prepare(wire)
    write(wire, b"0", b"1")
    a = Member(broker)
    assert a.fetch(share_session_epoch=1).error_code == ErrorCode.SHARE_SESSION_NOT_FOUND
    assert a.fetch({a.partitions[0]: {0: ACCEPT}}).error_code == ErrorCode.INVALID_REQUEST
    assert a.fetch(member_id=None).error_code == ErrorCode.INVALID_REQUEST
    assert len(a.take()) == 2
    assert a.fetch(share_session_epoch=5).error_code == ErrorCode.INVALID_SHARE_SESSION_EPOCH
    assert a.fetch(is_renew_ack=True).error_code == ErrorCode.INVALID_REQUEST
    for batches, code in (
        ([(1, 0, [1])], ErrorCode.INVALID_REQUEST),
        ([(0, 1, [1]), (1, 1, [1])], ErrorCode.INVALID_REQUEST),
        ([(0, 1, [1, 1, 1])], ErrorCode.INVALID_REQUEST),
        ([(0, 1, [9])], ErrorCode.INVALID_REQUEST),
        ([(0, 2**63 - 1, [1])], NOT_HELD),
    ):
        row = m.SharePartition(0, [m.AcknowledgementBatch(*batch) for batch in batches])
        answer = a.acknowledge(topics=[m.ShareTopic(a.partitions[0][0], [row])])
        assert rows_of(answer)[0].error_code == code
    assert set_configs(wire, renew_acknowledge_enable="false") == 0
    broker.wait_until(lambda: a.fetch() and a.say(RENEW, 0, is_renew_ack=True), "it is refused")
    assert (a.take(share_session_epoch=0), a.say(ACCEPT, 0, 1)) == ({}, 0)  # it still holds them


def test_a_member_that_works_on_records_is_shown_until_their_locks_end(broker, wire):
    prepare(wire)
    write(wire, b"0", b"1")
    a, jobs = Member(broker), broker.engine.persistent_subscription("t", "g")
    assert a.take() == {0: 1, 1: 1}
    broker.call(asyncio.sleep, 25)
    assert [consumer.holds for consumer in broker.call(jobs.describe).consumers] == [2]
    assert a.say(ACCEPT, 0) == 0
    broker.call(asyncio.sleep, 20)
    assert not broker.call(jobs.describe).consumers
    assert a.take() == {1: 2}
