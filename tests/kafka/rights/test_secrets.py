"""A user with rights on one topic learns nothing of another, and a withdrawn right ends reads."""

from __future__ import annotations

import json

import msgspec
import pytest

from aegis_cluster.ids import AUDIT_TOPIC, CDC_TOPIC
from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.groups import consumer_format
from aegis_cluster.kafka.messages import (
    cluster,
    groups,
    moves,
    security,
    share,
    topics,
    transactions,
)
from aegis_cluster.kafka.messages.records import FetchById, FetchPartition, FetchRequest
from aegis_cluster.security.acl.model import Effect, Mode
from chaos.kafka.share_member import ShareMember, acquired_in
from tests.kafka.guarded import rule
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
from tests.kafka.share.members import rows_of, set_configs

REFUSED = ErrorCode.TOPIC_AUTHORIZATION_FAILED


@pytest.fixture
def ids(guarded):
    """The ids of two topics, which have one record each."""
    topic_ids = {
        name: guarded.admin.ask(create(name)).topics[0].topic_id for name in ("own", "secret")
    }
    for name in topic_ids:
        guarded.admin.ask(produce(name, batch(b"first")))
    return topic_ids


def join(member, names=(), regex=None):
    return groups.ConsumerGroupHeartbeatRequest(
        "g", member, 0, None, None, 60_000, list(names), regex, topic_partitions=[]
    )


def only(fetch_response):
    (topic,) = (*fetch_response.responses, *fetch_response.responses_by_id)
    return topic.partitions[0]


def received(response) -> str:
    return str(msgspec.to_builtins(response, builtin_types=(bytes,)))


def topics_of(wire):
    return {t.name for t in wire.ask(cluster.MetadataRequest(None)).topics if not t.is_internal}


def assigned(answer):
    return {row.topic_id for row in answer.assignment.topic_partitions}


def test_no_answer_names_another_topic(guarded, ids):
    admin, both = guarded.admin, ["own", "secret"]
    commits = [
        groups.OffsetCommitRequestTopic(n, [groups.OffsetCommitRequestPartition()]) for n in both
    ]
    admin.ask(groups.OffsetCommitRequest("g", topics=commits))
    admin.ask(join("first", both))
    protocols = [groups.JoinGroupRequestProtocol("range", consumer_format.subscription_of(both))]
    joined = admin.ask(
        groups.JoinGroupRequest("c", 30_000, 30_000, "", None, "consumer", protocols), 3
    )
    given = consumer_format.assignment_of(dict.fromkeys(both, (0,)))
    assignments = [groups.SyncGroupRequestAssignment(joined.member_id, given)]
    admin.ask(groups.SyncGroupRequest("c", 1, joined.member_id, assignments=assignments))
    begun = admin.ask(transactions.InitProducerIdRequest("x", 60_000))
    added = [transactions.AddPartitionsToTxnTopic(name, [0]) for name in both]
    admin.ask(
        transactions.AddPartitionsToTxnRequest("x", begun.producer_id, begun.producer_epoch, added)
    )
    ann = guarded.user(
        "ann", "read topic own", "all group *", "all transactional_id *", "describe cluster"
    )
    for request in (
        cluster.MetadataRequest(None),
        cluster.MetadataRequest([cluster.MetadataRequestTopic(ids["secret"], None)]),
        groups.OffsetFetchRequest(groups=[groups.OffsetFetchRequestGroup("g", topics=None)]),
        groups.DescribeGroupsRequest(["g"]),
        groups.DescribeGroupsRequest(["c"]),
        groups.ConsumerGroupDescribeRequest(["g"]),
        transactions.DescribeTransactionsRequest(["x"]),
        topics.DescribeLogDirsRequest(None),
        topics.DeleteTopicsRequest([topics.DeleteTopicState(None, ids["secret"])]),
    ):
        assert "secret" not in str(ann.ask(request)), request
        assert "secret" in str(admin.ask(request)), request


def test_a_refusal_does_not_reveal_whether_a_topic_exists(guarded, ids):
    ann = guarded.user("ann", "all topic own", "all group g", "all transactional_id x")
    begun = ann.ask(transactions.InitProducerIdRequest("x", 60_000))
    for make in (
        metadata,
        lambda name: metadata(name, creates=True),
        create,
        lambda name: produce(name, batch(b"x")),
        lambda name: produce(name, b"no batch", partition=7),
        lambda name: fetch(name, -5, 0),
        lambda name: offset_at(name, -1),
        lambda name: topics.DeleteTopicsRequest([topics.DeleteTopicState(name)]),
        lambda name: topics.DescribeConfigsRequest([topics.DescribeConfigsResource(2, name)]),
        lambda name: moves.ElectLeadersRequest(0, [moves.TopicPartitions(name, [0])]),
        lambda name: transactions.AddPartitionsToTxnRequest(
            "x", begun.producer_id, 0, [transactions.AddPartitionsToTxnTopic(name, [0])]
        ),
    ):
        answers = {received(ann.ask(make(name))).replace(name, "") for name in ("secret", "absent")}
        assert len(answers) == 1, answers
    assert topics_of(guarded.admin) == {*ids}
    assert values_in(fetched(guarded.admin.ask(fetch("secret", 0)))[0].records) == [b"first"]


def test_the_allowed_part_of_a_request_is_served(guarded, ids):
    ann = guarded.user("ann", "all topic own")
    write, read = produce("secret", batch(b"x")), fetch("secret", 0)
    write.topic_data += produce("own", batch(b"second")).topic_data
    read.topics += fetch("own", 0).topics
    assert [t.partition_responses[0].error_code for t in ann.ask(write).responses] == [REFUSED, 0]
    rows = [(row.error_code, values_in(row.records)) for row in fetched(ann.ask(read))]
    assert rows == [(REFUSED, []), (0, [b"first", b"second"])]


def test_the_clusters_own_topics_cannot_be_read_with_all_rights(guarded):
    for name in ("__cluster", "__groups", "__transactions"):
        (row,) = fetched(guarded.admin.ask(fetch(name, 0)))
        assert (row.error_code, row.records) == (ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, b"")


def sharer(wire, name, names):
    member = ShareMember(wire.ask, "g", name)
    wire.wait_until(lambda: not member.beat(names).error_code, "it has joined")
    return member


def test_a_share_group_reveals_nothing_of_the_topics_of_its_other_members(guarded, ids):
    guarded.wait_until(lambda: not set_configs(guarded.admin, auto_offset_reset="earliest"), "set")
    other = sharer(guarded.admin, "other", list(ids))
    assert len([acquired for row in rows_of(other.fetch()) for acquired in acquired_in(row)]) == 2
    guarded.admin.ask(produce("secret", batch(b"second")))
    ann = guarded.user("ann", "all topic own", "all group g")
    for request in (
        share.ShareGroupDescribeRequest(["g"]),
        share.DescribeShareGroupOffsetsRequest([share.AskedShareGroup("g")]),
    ):
        assert "secret" not in str(ann.ask(request)), request
        assert "secret" in str(guarded.admin.ask(request)), request
    member = sharer(ann, "ann", ["own"])
    member.partitions = [(ids["secret"], 0)]
    other.ask = ann.ask  # it goes on with the session of another user
    for answer in (member.fetch(), other.fetch()):
        rows = [(row.error_code, bytes(row.records)) for row in rows_of(answer)]
        assert (rows, "secret" in str(answer)) == ([(REFUSED, b"")], False)


def test_a_rule_for_all_topics_opens_none_of_the_clusters_own(guarded):
    guarded.engine.create_topic(CDC_TOPIC)
    ann = guarded.user("ann", "all topic *", "all topic aegis*", "all group *")
    assert topics_of(ann) == set()
    for name in (CDC_TOPIC, AUDIT_TOPIC):
        member = ShareMember(ann.ask, "g", name)
        assert member.beat([name]).error_code == REFUSED
        (known,) = guarded.admin.ask(metadata(name)).topics
        member.partitions = [(known.topic_id, 0)]
        rows = [*rows_of(member.fetch()), *fetched(ann.ask(fetch(name, 0)))]
        assert [row.error_code for row in rows] == [REFUSED, REFUSED]


def test_naming_a_topic_creates_it_only_with_the_right(guarded):
    ann = guarded.user("ann", "write topic *", "create topic own*")
    answer = ann.ask(metadata("own.1", "other", creates=True))
    assert {topic.name: topic.error_code for topic in answer.topics} == {
        "own.1": 0,
        "other": REFUSED,
    }
    assert topics_of(ann) == {"own.1"}


def test_an_expression_finds_only_the_topics_of_its_own_user(guarded, ids):
    ann = guarded.user("ann", "read topic own", "read group g")
    first = ann.ask(join("ann", regex="own|secret"))
    assert assigned(first) == {ids["own"]}
    assert assigned(guarded.admin.ask(join("admin", regex="own|secret"))) == {ids["secret"]}

    guarded.admin.ask(groups.ConsumerGroupHeartbeatRequest("g", "admin", -1))
    beat = groups.ConsumerGroupHeartbeatRequest("g", "ann", first.member_epoch)
    second = ann.ask(beat)
    assert assigned(second) == {ids["own"]}
    guarded.change([rule("ann read topic secret")])
    beat.member_epoch = second.member_epoch
    assert assigned(ann.ask(beat)) == set(ids.values())


def test_the_next_host_gives_an_unheard_member_no_new_topics(guarded, ids):
    ann = guarded.user("ann", "read topic own", "read group g")
    ann.ask(join("ann", regex="own|secret"))
    guarded.world.nodes[0].gateways[0].end()
    admin = guarded.login("admin")
    admin.ask(join("admin", ["own"]))
    assert "secret" not in str(
        [
            m.target_assignment
            for m in admin.ask(groups.ConsumerGroupDescribeRequest(["g"])).groups[0].members
        ]
    )


@pytest.mark.parametrize("by_id", [False, True])
def test_a_withdrawn_right_ends_a_waiting_fetch_of_a_session(guarded, ids, by_id):
    ann, request = guarded.user("ann", "read topic own"), fetch("own", 1, session_epoch=0)
    if by_id:
        asked = FetchPartition(fetch_offset=1, partition_max_bytes=1_000)
        request = FetchRequest(session_epoch=0, topics_by_id=[FetchById(ids["own"], [asked])])
    version, session = request.newest_version, ann.ask(request).session_id
    waiting = FetchRequest(-1, 30_000, 1, session_id=session, session_epoch=1)
    ann.send(waiting, version)
    began = guarded.world.now
    guarded.change(removed=[rule("ann read topic own")])
    assert only(ann.receive(waiting, version)).error_code == REFUSED
    assert guarded.world.now - began < 2

    guarded.admin.ask(produce("own", batch(b"second")))
    waiting.session_epoch += 1
    assert only(ann.ask(waiting, version)).records == b""
    guarded.change([rule("ann read topic own")])
    waiting.session_epoch += 1
    assert values_in(only(ann.ask(waiting, version)).records) == [b"second"]


def test_a_withdrawn_right_ends_writes(guarded, ids):
    ann = guarded.user("ann", "write topic own")
    assert produced(ann.ask(produce("own", batch(b"x")))).error_code == 0
    guarded.change([rule("* write topic o*", Effect.DENY)])
    assert produced(ann.ask(produce("own", batch(b"x")))).error_code == REFUSED


def test_a_removed_user_loses_its_waiting_fetch(guarded, ids):
    ann, waiting = (
        guarded.user("ann", "read topic own"),
        fetch("own", 1, max_wait_ms=30_000, min_bytes=1),
    )
    ann.send(waiting)
    began = guarded.world.now
    guarded.admin.ask(
        security.AlterUserScramCredentialsRequest([security.ScramCredentialDeletion("ann", 1)])
    )
    with pytest.raises(ConnectionError):
        ann.receive(waiting)
    assert guarded.world.now - began < 3


def test_a_rule_for_a_host_counts_only_for_it(guarded, ids):
    ann = guarded.user("ann")
    guarded.admin.ask(join("admin", ["own"]))
    (group,) = guarded.admin.ask(groups.DescribeGroupsRequest(["g"])).groups
    for host, code in ("192.0.2.1", REFUSED), (group.members[0].client_host[1:], 0):
        guarded.change([rule("ann read topic own", host=host)])
        assert fetched(ann.ask(fetch("own", 0)))[0].error_code == code


def test_auditing_refuses_and_hides_nothing(guarded, ids):
    ann = guarded.user("ann")
    guarded.set_mode(Mode.AUDIT)
    assert produced(ann.ask(produce("secret", batch(b"x")))).error_code == 0
    assert topics_of(ann) == {*ids}
    guarded.set_mode(Mode.ENFORCE)
    assert produced(ann.ask(produce("secret", batch(b"x")))).error_code == REFUSED


@pytest.mark.parametrize(
    ("mode", "kind"), [(Mode.AUDIT, "would_refuse"), (Mode.ENFORCE, "refused")]
)
def test_refusals_and_acts_reach_the_audit_topic_with_their_user(guarded, ids, mode, kind):
    ann = guarded.user("ann", "create topic new")
    guarded.set_mode(mode)
    for request in (fetch("secret", 0), create("new"), cluster.MetadataRequest(None)):
        ann.ask(request)
    with pytest.raises((PermissionError, ConnectionError)):
        guarded.login("bob")
    guarded.sleep(3)
    events = [json.loads(message.payload) for message in guarded.engine.history(AUDIT_TOPIC, 100)]
    rows = [
        (e["user"], e["kind"], e["request"], e.get("name") or "")
        for e in events
        if e["door"] == "kafka"
    ]
    assert sorted(row for row in rows if row[0] != "admin") == sorted(
        [
            ("ann", kind, "Fetch", "secret"),
            ("ann", "act", "CreateTopics", "new"),
            ("bob", "refused", "login", ""),
        ]
    )
