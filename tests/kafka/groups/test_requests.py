"""Each request about groups gets Kafka's answer, in each of its versions."""

from __future__ import annotations

import asyncio
from contextlib import closing

import pytest
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition

from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.groups import consumer_format, host, offsets
from aegis_cluster.kafka.messages import groups as m
from aegis_cluster.kafka.messages import transactions as t
from tests.kafka.groups.members import Member
from tests.kafka.groups.readers import Readers, produce
from tests.kafka.wire import await_coordinators


@pytest.fixture
def engine(broker):
    for topic in ("orders", "refunds"):
        broker.engine.create_topic(topic, partitions=4)
    await_coordinators(broker.bootstrap_servers, broker.wire)
    return broker.engine


@pytest.fixture
def member(broker, engine):
    """Makes members of one group."""
    members = []

    def make(version: int = 9, **fields) -> Member:
        members.append(Member(broker.bootstrap_servers, "g", version, broker.wire, **fields))
        return members[-1]

    yield make
    for joiner in members:
        joiner.wire.close()


def joined(joiner: Member) -> Member:
    assert joiner.join().error_code == 0
    assert joiner.sync({joiner.name: b"all"}).assignment == b"all"
    return joiner


def beat(joiner: Member, epoch: int = 0, version: int = 1, **fields):
    """Sends a heartbeat of KIP-848."""
    if epoch == 0:
        first = {"subscribed_topic_names": ["orders"], "topic_partitions": []}
        fields = {"rebalance_timeout_ms": 60_000} | first | fields
    request = m.ConsumerGroupHeartbeatRequest(joiner.group, joiner.name, epoch, **fields)
    answer = joiner.wire.ask(request, version)
    if not answer.error_code:
        joiner.name, joiner.generation = answer.member_id, answer.member_epoch
    return answer


@pytest.mark.parametrize("version", range(10))
def test_a_rebalance_with_opaque_data_ends_the_old_generation(member, version):
    first, second = joined(member(version)), member(version)
    assert first.commit("orders", 5, "nöte") == 0
    second.begin_join()
    first.wire.wait_until(
        lambda: first.heartbeat() == ErrorCode.REBALANCE_IN_PROGRESS, "a rebalance"
    )
    assert first.commit("orders", 6, "nöte") == 0  # it still owns its partitions
    old, led, followed = first.generation, first.join(), second.end_join()
    assert (led.generation_id, led.leader, led.protocol_name) == (old + 1, first.name, "sessioned")
    assert [described.metadata for described in led.members] == [b"\xff\0data"] * 2
    assert (followed.generation_id, followed.leader, followed.members) == (old + 1, first.name, [])
    assert first.commit("orders", 7) == ErrorCode.REBALANCE_IN_PROGRESS
    assert first.describe().group_state == "CompletingRebalance"
    assert first.sync({second.name: b"\1"}).assignment == b""
    assert second.sync().assignment == b"\1"

    found = first.describe()
    assert (found.group_state, found.protocol_type) == ("Stable", "connect")
    assert {described.member_id: described.member_assignment for described in found.members}[
        second.name
    ] == b"\1"
    first.generation = old
    assert first.commit("orders", 7) == first.heartbeat() == ErrorCode.ILLEGAL_GENERATION
    assert first.leave().error_code == second.leave().error_code == 0
    assert second.commit("orders", 7) == second.heartbeat() == ErrorCode.UNKNOWN_MEMBER_ID
    kept = first.fetch("orders")
    assert (kept.committed_offset, kept.metadata) == (6, "nöte")
    assert kept.committed_leader_epoch == (7 if version >= 6 else -1)
    assert first.describe().group_state == "Empty"


def test_a_silent_member_is_removed_and_cannot_commit(broker, member):
    joiner = joined(member(session_timeout_ms=3_000))
    began = broker.world.now
    broker.wait_until(lambda: joiner.describe().group_state == "Empty", "the session ends")
    assert 2.9 < broker.world.now - began < 4
    assert joiner.commit("orders", 1) == ErrorCode.UNKNOWN_MEMBER_ID


def test_a_join_that_cannot_work_is_refused_and_disturbs_nobody(member, monkeypatch):
    monkeypatch.setattr(host, "KAFKA_GROUP_BYTES_MAX", 10_000)
    first = joined(member(3))
    big = [m.JoinGroupRequestProtocol("sessioned", bytes(9_990))]
    for fields, code in [
        ({"session_timeout_ms": 1}, ErrorCode.INVALID_SESSION_TIMEOUT),
        ({"protocol_type": "other"}, ErrorCode.INCONSISTENT_GROUP_PROTOCOL),
        ({"protocols": []}, ErrorCode.INCONSISTENT_GROUP_PROTOCOL),
        ({"protocols": [m.JoinGroupRequestProtocol("x")]}, ErrorCode.INCONSISTENT_GROUP_PROTOCOL),
        ({"protocols": big}, ErrorCode.GROUP_MAX_SIZE_REACHED),
    ]:
        assert member(3, **fields).join().error_code == code
    stranger = member()
    stranger.name = "made-up"
    assert stranger.join().error_code == ErrorCode.UNKNOWN_MEMBER_ID
    assert beat(stranger, version=0).error_code == ErrorCode.GROUP_ID_NOT_FOUND
    for name in ("", "ü" * 16_384):
        nameless = member(group_instance_id="static")
        nameless.group = name
        assert nameless.join().error_code == ErrorCode.INVALID_GROUP_ID
    assert first.heartbeat() == 0


@pytest.mark.parametrize("name", ["g" * 256, "ü" * 16_383 + "g"], ids=["256", "longest"])
def test_names_are_as_long_as_the_protocol_allows(member, engine, name):
    joiner = member(group_instance_id=name)
    joiner.group = name
    assert joined(joiner).commit("orders", 5) == 0
    assert joiner.describe().members[0].group_instance_id == name
    assert [group.group_id for group in joiner.wire.ask(m.ListGroupsRequest(), 0).groups] == [name]
    begun = joiner.ask(t.InitProducerIdRequest(name, 60_000))
    identity = begun.producer_id, begun.producer_epoch
    assert joiner.ask(t.AddOffsetsToTxnRequest(name, *identity, name)).error_code == 0
    topics = [t.TxnOffsetCommitRequestTopic("orders", [t.TxnOffsetCommitRequestPartition(0, 6)])]
    joiner.ask(t.TxnOffsetCommitRequest(name, name, *identity, topics=topics))
    assert joiner.ask(t.EndTxnRequest(name, *identity, True)).error_code == 0
    assert joiner.fetch("orders").committed_offset == 6
    assert name in [listed.transactional_id for listed in engine.list_transactions()]
    assert [listed.name for listed in engine.list_groups()] == [name]
    assert joiner.leave().error_code == 0
    assert joiner.ask(m.DeleteGroupsRequest([name])).results[0].error_code == 0


def test_a_tool_moves_and_deletes_offsets_only_where_nobody_reads(broker, member, engine):
    tool = member()
    assert tool.describe().group_state == "Dead"
    assert tool.fetch("orders").committed_offset == tool.fetch("none").committed_offset == -1
    assert tool.commit("orders", 3) == tool.commit("refunds", 4, "x" * 4_096) == 0
    assert tool.commit("orders", 9, "x" * 4_097) == ErrorCode.OFFSET_METADATA_TOO_LARGE
    assert tool.commit("none", 9) == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    assert tool.commit("orders", 9, partition=4) == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    subscription = m.JoinGroupRequestProtocol("range", consumer_format.subscription_of(["orders"]))
    joined(member(protocol_type="consumer", protocols=[subscription]))
    assert tool.commit("orders", 9) == ErrorCode.UNKNOWN_MEMBER_ID

    first = [m.OffsetDeleteRequestPartition(0)]
    topics = [m.OffsetDeleteRequestTopic(name, first) for name in ("orders", "refunds", "none")]
    done = tool.ask(m.OffsetDeleteRequest(tool.group, topics))
    assert [topic.partitions[0].error_code for topic in done.topics] == [86, 0, 3]
    assert broker.call(engine.group(tool.group).positions) == {("orders", 0): 3}
    everything = tool.wire.ask(m.OffsetFetchRequest(tool.group, None), 7)
    assert [topic.name for topic in everything.topics] == ["orders"]
    assert tool.ask(m.OffsetDeleteRequest("none", topics)).error_code == 69
    deleted = tool.ask(m.DeleteGroupsRequest([tool.group, "none"]))
    assert [result.error_code for result in deleted.results] == [68, 69]


def test_a_client_with_a_name_and_no_epoch_commits_like_a_tool(member):
    outsider = member()
    outsider.name = "made-by-the-client"
    assert outsider.commit("orders", 3) == 0
    joined(member())
    assert outsider.commit("orders", 4) == ErrorCode.UNKNOWN_MEMBER_ID
    assert outsider.fetch("orders").committed_offset == 3


def test_a_commit_may_be_larger_than_a_request_within_the_cluster(member, engine):
    engine.create_topic("wide", partitions=300)
    tool, numbers = member(), range(300)
    rows = [m.OffsetCommitRequestPartition(at, at, -1, f"{at:4096}") for at in numbers]
    done = tool.ask(
        m.OffsetCommitRequest(tool.group, topics=[m.OffsetCommitRequestTopic("wide", rows)])
    )
    assert {partition.error_code for partition in done.topics[0].partitions} == {0}
    (found,) = tool.wire.ask(m.OffsetFetchRequest(tool.group, None), 7).topics
    assert [int(partition.metadata) for partition in found.partitions] == list(numbers)
    engine.delete_topic("wide")
    engine.create_topic("wide", partitions=1)
    assert tool.fetch("wide").committed_offset == -1
    assert tool.commit("wide", 1) == 0
    assert tool.fetch("wide").committed_offset == 1


def test_our_own_members_keep_others_out_and_leave_their_offsets(broker, member, engine):
    other = member(3)
    engine.create_topic("ours", partitions=1)
    engine.publish("ours", b"one")
    ours = engine.subscribe("ours", group=other.group, start="earliest")
    (message,) = broker.call(ours.poll)
    broker.call(message.ack)
    assert other.join().error_code == ErrorCode.INCONSISTENT_GROUP_PROTOCOL
    assert beat(member(), version=0).error_code == ErrorCode.GROUP_ID_NOT_FOUND
    assert other.commit("ours", 0) == ErrorCode.UNKNOWN_MEMBER_ID
    (seen,) = other.describe().members
    assert consumer_format.partitions_in(seen.member_assignment) == {"ours": (0,)}
    broker.call(ours.close)
    assert joined(other).fetch("ours").committed_offset == 1


def test_a_commit_whose_epoch_ends_on_its_way_is_decided_again(member, monkeypatch):
    first, second, beating = member(), member(), member()
    first.name, second.name, beating.name = "a", "b", "a"
    (given,) = beat(first).assignment.topic_partitions
    goes_on, commit, epochs = asyncio.Event(), offsets._commit, []

    async def slowly(gateway, sender, *more):
        epochs.append(sender.epoch)
        await goes_on.wait()
        return await commit(gateway, sender, *more)

    monkeypatch.setattr(offsets, "_commit", slowly)
    topics = [m.OffsetCommitRequestTopic("orders", [m.OffsetCommitRequestPartition(0, 5)])]
    first.wire.send(request := m.OffsetCommitRequest("g", 1, "a", topics=topics))
    first.wire.wait_until(lambda: epochs, "the commit is admitted")
    beat(second, subscribed_topic_names=["refunds"])
    assert beat(beating, 1, topic_partitions=[given]).member_epoch == 2
    goes_on.set()
    assert first.wire.receive(request).topics[0].partitions[0].error_code == 0
    assert (epochs, first.fetch("orders").committed_offset) == ([1, 2], 5)


@pytest.mark.parametrize("version", [0, 1])
def test_a_member_of_kip_848_commits_at_an_earlier_epoch_only_what_it_has_kept(member, version):
    first, second = member(), member()
    first.name, second.name = ("a", "b") if version else ("", "")
    (given,) = beat(first, version=version).assignment.topic_partitions
    assert (given.partitions, first.commit("orders", 1)) == ([0, 1, 2, 3], 0)
    assert beat(second, version=version).assignment.topic_partitions == []
    kept = beat(first, 1, version, topic_partitions=[given]).assignment.topic_partitions
    assert beat(second, 2, version).assignment is None
    assert beat(first, 1, version, topic_partitions=kept).member_epoch == 2
    assert len(beat(second, 2, version).assignment.topic_partitions[0].partitions) == 2

    first.generation = 1
    assert [first.commit("orders", 2, partition=number) for number in range(4)] == [
        0 if number in kept[0].partitions else ErrorCode.STALE_MEMBER_EPOCH for number in range(4)
    ]
    first.generation = 3
    assert first.commit("orders", 2) == ErrorCode.STALE_MEMBER_EPOCH
    stale = m.OffsetFetchRequest(groups=[m.OffsetFetchRequestGroup(first.group, first.name, 1)])
    assert first.ask(stale).groups[0].error_code == ErrorCode.STALE_MEMBER_EPOCH
    assert beat(first, 7, version).error_code == ErrorCode.FENCED_MEMBER_EPOCH
    assert member(3).join().error_code == ErrorCode.INCONSISTENT_GROUP_PROTOCOL

    found, none = first.wire.ask(
        m.ConsumerGroupDescribeRequest([first.group, "no"]), version
    ).groups
    assert (found.group_state, found.group_epoch, len(found.members)) == ("Stable", 2, 2)
    assert none.error_code == ErrorCode.GROUP_ID_NOT_FOUND
    for states, kinds, count in [
        (["stable"], ["Consumer"], 1),
        (["Empty"], [], 0),
        ([], ["classic"], 0),
    ]:
        listed = first.ask(m.ListGroupsRequest(states, kinds)).groups
        assert [group.group_id for group in listed].count(first.group) == count
    assert beat(first, -1, version).member_epoch == beat(second, -1, version).member_epoch == -1
    assert joined(member()).generation > 2  # an empty group takes either protocol


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ({"topic_partitions": None}, ErrorCode.INVALID_REQUEST),
        ({"subscribed_topic_names": None}, ErrorCode.INVALID_REQUEST),
        ({"server_assignor": "best"}, ErrorCode.UNSUPPORTED_ASSIGNOR),
        ({"subscribed_topic_regex": "["}, ErrorCode.INVALID_REGULAR_EXPRESSION),
    ],
)
def test_a_heartbeat_that_cannot_work_is_refused_with_a_reason(member, fields, code):
    joiner = member()
    joiner.name = "a"
    refused = beat(joiner, **fields)
    assert (refused.error_code, refused.error_message[-1]) == (code, ".")


@pytest.mark.parametrize("version", range(4))
def test_the_offsets_of_a_transaction_count_from_its_commit_on(member, version):
    joiner = joined(member())
    name = f"writer-{version}"
    given = joiner.ask(t.InitProducerIdRequest(name, 60_000))
    producer = given.producer_id, given.producer_epoch

    def send(offset: int, generation: int = joiner.generation) -> int:
        rows = [t.TxnOffsetCommitRequestPartition(0, offset, -1, "kept")]
        topics = [t.TxnOffsetCommitRequestTopic("orders", rows)]
        sender = name, joiner.group, *producer, generation, joiner.name, None
        done = joiner.wire.ask(t.TxnOffsetCommitRequest(*sender, topics), version)
        return done.topics[0].partitions[0].error_code

    assert send(1) == ErrorCode.INVALID_TXN_STATE
    for offset, commits, before, after in [(2, True, -1, 2), (3, False, 2, 2), (4, True, 2, 4)]:
        add = t.AddOffsetsToTxnRequest(name, *producer, joiner.group)
        joiner.wire.wait_until(
            lambda add=add: joiner.ask(add).error_code == 0, "the last one has ended"
        )
        assert send(offset) == 0
        if version >= 3:
            assert send(9, joiner.generation + 1) == ErrorCode.ILLEGAL_GENERATION
        assert joiner.fetch("orders").committed_offset == before
        assert joiner.fetch("orders", stable=True).error_code == ErrorCode.UNSTABLE_OFFSET_COMMIT
        assert joiner.wire.ask(t.EndTxnRequest(name, *producer, commits), 4).error_code == 0
        joiner.wire.wait_until(
            lambda: joiner.fetch("orders", stable=True).error_code == 0, "it has ended"
        )
        assert (joiner.fetch("orders").committed_offset, joiner.fetch("orders").metadata) == (
            after,
            "kept",
        )
    joiner.ask(t.InitProducerIdRequest(name, 60_000))
    assert send(5) == ErrorCode.INVALID_PRODUCER_EPOCH


# ---- librdkafka, which needs a real gateway


@pytest.fixture(scope="module")
def real_engine(kafka_module):
    kafka_module.engine.create_topic("orders", partitions=4)
    await_coordinators(kafka_module.bootstrap_servers)
    return kafka_module.engine


@pytest.mark.processes
def test_a_consumer_of_kip_848_that_never_joins_commits_also_in_a_transaction(real_engine):
    servers, place = {"bootstrap.servers": real_engine.kafka_address}, ("orders", 0)
    producer = Producer({**servers, "transactional.id": "alone"})
    producer.init_transactions(60)
    with closing(
        Consumer({**servers, "group.id": "alone", "group.protocol": "consumer"})
    ) as consumer:
        consumer.commit(offsets=[TopicPartition(*place, 1)], asynchronous=False)
        assert real_engine.group("alone").positions() == {place: 1}
        producer.begin_transaction()
        group = consumer.consumer_group_metadata()
        producer.send_offsets_to_transaction([TopicPartition(*place, 2)], group, 60)
        producer.commit_transaction(60)
        assert consumer.committed([TopicPartition(*place)], 60)[0].offset == 2


@pytest.mark.parametrize("protocol", ["eager", "consumer"])
@pytest.mark.processes
def test_a_real_producer_commits_for_a_member_only_in_its_generation(real_engine, protocol):
    servers, topic = real_engine.kafka_address, f"copied-{protocol}"
    real_engine.create_topic(topic, partitions=4)
    produce(servers, topic, range(4))
    producer = Producer({"bootstrap.servers": servers, "transactional.id": topic})
    producer.init_transactions(60)
    with Readers(servers, topic, protocol) as group:
        first = group.add(topic)
        group.read(range(4))
        generation = first.consumer_group_metadata()
        producer.begin_transaction()
        producer.send_offsets_to_transaction([TopicPartition(topic, 0, 1)], generation, 60)
        producer.commit_transaction(60)
        group.add(topic)
        group.share(2, 2)
        producer.begin_transaction()
        lost = min({0, 1, 2, 3} - {owned.partition for owned in first.assignment()})
        with pytest.raises(KafkaException) as refused:
            producer.send_offsets_to_transaction([TopicPartition(topic, lost, 0)], generation, 60)
        assert refused.value.args[0].code() == KafkaError.ILLEGAL_GENERATION
        producer.abort_transaction(60)
    assert real_engine.group(topic).positions() == {(topic, 0): 1}


def test_offsets_in_a_deleted_topic_are_not_committed_for_its_successor(member, engine):
    joiner = member()
    joiner.name = "a"
    (old,) = beat(joiner).assignment.topic_partitions
    engine.delete_topic("orders")
    engine.create_topic("orders", partitions=4)
    assert joiner.commit("orders", 5) == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    assert beat(joiner, 1, topic_partitions=[old]).assignment.topic_partitions == []
    assert [joiner.commit(topic, 5) for topic in ("orders", "refunds")] == [3, 0]
    assert beat(joiner, 1, topic_partitions=[]).assignment.topic_partitions
    assert joiner.commit("orders", 1) == 0
