"""The members, configs and offsets of share groups, and their names beside consumer groups."""

from __future__ import annotations

import asyncio
import time

import pytest

from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages import groups
from aegis_cluster.kafka.messages import share as m
from aegis_cluster.kafka.messages import topics as admin
from aegis_cluster.kafka.share.acknowledging import ACCEPT
from aegis_cluster.kafka.share.settings import START, start_age_ms
from chaos.kafka.share_member import GROUP
from tests.kafka import requests
from tests.kafka.share.members import Member, offsets, prepare, set_configs, write


def move(wire, topic="t", **starts):
    rows = [m.ShareStart(int(name[1:]), offset) for name, offset in starts.items()]
    return wire.ask(m.AlterShareGroupOffsetsRequest("g", [m.ShareStartsOfTopic(topic, rows)]))


def queues(broker):
    return [(queue.topic, queue.name) for queue in broker.engine.list_subscriptions()]


def configs(wire):
    request = admin.DescribeConfigsRequest([admin.DescribeConfigsResource(GROUP, "g", None)])
    (result,) = wire.ask(request).results
    return {row.name: row.value for row in result.configs if row.config_source == 8}


def test_each_member_gets_all_partitions_of_its_topics(broker, wire):
    prepare(wire, 2)
    wire.ask(requests.create("u"))
    a, b = Member(broker, "a"), Member(broker, "b", ["t", "u", "missing"])
    assert a.beat().error_code == 0
    assert a.beat().assignment is None
    assert a.beat(member_epoch=a.epoch + 1).error_code == ErrorCode.FENCED_MEMBER_EPOCH
    assert a.beat(member_id="c").error_code == ErrorCode.UNKNOWN_MEMBER_ID
    assert a.beat([], member_epoch=0).error_code == ErrorCode.INVALID_REQUEST
    assert a.beat(group_id="g" * 256).error_code == ErrorCode.INVALID_GROUP_ID
    (group,) = wire.ask(m.ShareGroupDescribeRequest(["g"])).groups
    assert {
        member.member_id: {t.topic_name: t.partitions for t in member.assignment.topic_partitions}
        for member in group.members
    } == {"a": {"t": [0, 1]}, "b": {"t": [0, 1], "u": [0]}}
    listed = groups.ListGroupsRequest(types_filter=["Share"])
    assert wire.ask(listed).groups == [groups.ListedGroup("g", "share", "Stable", "share")]
    b.leave()
    broker.call(asyncio.sleep, 46)
    assert wire.ask(listed).groups == [groups.ListedGroup("g", "share", "Empty", "share")]


def test_a_name_is_that_of_one_kind_of_group_until_it_is_deleted(broker, wire):
    def join_as_consumer(epoch=0):
        request = groups.ConsumerGroupHeartbeatRequest("g", "c", epoch, None, None, 1, ["t"])
        request.topic_partitions = []
        return wire.ask(request).error_code

    def delete():
        return wire.ask(groups.DeleteGroupsRequest(["g"])).results[0].error_code

    prepare(wire)
    wire.ask(requests.create("other"))
    unrelated = broker.engine.persistent_subscription("other", "g")
    broker.call(unrelated.poll, 1, 0)
    broker.call(unrelated.close)
    a, jobs = Member(broker), broker.engine.persistent_subscription("t", "g")
    assert (a.take(), delete()) == ({}, ErrorCode.NON_EMPTY_GROUP)
    a.leave()
    assert join_as_consumer() == ErrorCode.GROUP_ID_NOT_FOUND
    broker.call(jobs.poll, 1, 0.1)
    assert delete() == ErrorCode.NON_EMPTY_GROUP
    broker.call(jobs.close)
    assert (delete(), queues(broker)) == (0, [("other", "g")])
    assert configs(wire) == {START: "earliest"}
    assert (join_as_consumer(), join_as_consumer(-1)) == (0, 0)
    assert a.beat(["t"]).error_code == move(wire, p0=0).error_code == ErrorCode.GROUP_ID_NOT_FOUND


def test_offsets_move_only_in_the_named_partitions_of_an_empty_group(broker, wire):
    prepare(wire, 2)
    for partition in (0, 1):
        write(wire, b"0", b"1", b"2", partition=partition)
    answer = move(wire, p0=1, p2=0)
    assert [row.error_code for row in answer.responses[0].partitions] == [0, 3]
    assert offsets(wire) == [(1, 2), (0, 3)]
    a = Member(broker)
    assert len(a.records()) == 5
    assert (a.say(ACCEPT, 1, 2), a.say(ACCEPT, 1, partition=1)) == (0, 0)
    forget = m.DeleteShareGroupOffsetsRequest("g", [m.NamedShareTopic(name) for name in "tu"])
    assert move(wire, p0=0).error_code == wire.ask(forget).error_code == ErrorCode.NON_EMPTY_GROUP
    a.leave()
    assert (move(wire, p0=2).error_code, offsets(wire)) == (0, [(2, 1), (0, 2)])
    a = Member(broker)
    broker.call(asyncio.sleep, 0.5)
    assert sorted(a.records()) == [(0, 2, b"0"), (2, 1, b"2"), (2, 2, b"2")]
    a.leave()
    assert [row.error_code for row in wire.ask(forget).responses] == [0, 3]
    assert offsets(wire) == queues(broker) == []


def test_configs_are_checked_reach_the_queues_and_survive_a_restart(broker, wire):
    prepare(wire, auto_offset_reset="by_duration:PT1H")
    now_ms = broker.call(lambda: int(time.time() * 1000))
    write(wire, b"old", b"new", times=[now_ms - 4_000_000, now_ms])
    for wrong in ({"isolation_level": "any"}, {"record_lock_duration_ms": "5"}, {"other": "1"}):
        assert set_configs(wire, **wrong) == ErrorCode.INVALID_CONFIG
    a = Member(broker)
    assert a.records() == [(1, 1, b"new")]
    for value, lock_ms in (("15000", 15_000), (None, 30_000)):
        assert set_configs(wire, record_lock_duration_ms=value) == 0
        assert a.fetch().acquisition_lock_timeout_ms == lock_ms
    (node,) = broker.world.nodes
    node.kill()
    node.start()
    broker.call(asyncio.sleep, 3)
    with broker.wire() as again:
        assert configs(again) == {START: "by_duration:PT1H"}


@pytest.mark.parametrize(
    ("text", "age_ms"), [("P2DT1M", 172_860_000), ("pt0.5s", 500), ("P", None), ("PT-1H", None)]
)
def test_durations(text, age_ms):
    assert start_age_ms({START: f"by_duration:{text}"}) == age_ms
