"""Wrong requests get Kafka's codes, those at a limit are served, and an outage is never final."""

from __future__ import annotations

import re
from contextlib import suppress

import pytest
from kafka import errors
from msgspec.structs import replace

from aegis_cluster import limits
from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages import cluster as c
from aegis_cluster.kafka.messages import groups as g
from aegis_cluster.kafka.messages import moves as m
from aegis_cluster.kafka.messages import records as r
from aegis_cluster.kafka.messages import security as s
from aegis_cluster.kafka.messages import share as q
from aegis_cluster.kafka.messages import topics as t
from aegis_cluster.kafka.messages import transactions as x
from aegis_cluster.kafka.offsets_topic import OFFSETS_TOPIC
from chaos.kafka.answers import plain
from chaos.kafka.pair import Broker
from chaos.kafka.rights.samples import SAMPLES, Stage
from tests.kafka.requests import batch, create, fetch, metadata, offset_at, produce
from tests.kafka.wire import await_coordinators

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet")]

LONGEST = "x" * limits.KAFKA_NAME_BYTES_MAX
NO_SUCH_ID = (99).to_bytes(16)
JOIN = g.JoinGroupRequest("j", 30_000, 30_000, "", None, "any", [g.JoinGroupRequestProtocol("a")])
BEAT = g.ConsumerGroupHeartbeatRequest("c", "m", 0, None, None, 0, ["t"], topic_partitions=[])
SHARE = q.ShareGroupHeartbeatRequest("s", "m", 0, None, ["t"])
RATE = s.OpData("producer_byte_rate", 1e6)
QUOTA = s.AlterEntryData([s.EntityData("user", "ann")], [RATE])
MOST_TOPICS = ["t"] * limits.KAFKA_GROUP_TOPICS_MAX


def codes_in(response):
    return set(re.findall(r"error_code': '(\w+)", str(plain(response)))) - {"NONE"}


def quotas(*components):
    return s.DescribeClientQuotasRequest([s.ComponentData(*each) for each in components])


def alter(kind, name, *steps):
    listed = [t.IncrementalAlterableConfig(*step) for step in steps]
    return t.IncrementalAlterConfigsRequest([t.IncrementalAlterConfigsResource(kind, name, listed)])


def end_of_epoch(topic):
    return r.OffsetForLeaderEpochRequest(
        -1, [r.OffsetForLeaderTopic(topic, [r.OffsetForLeaderPartition(0)])]
    )


def added(count):
    return x.AddPartitionsToTxnRequest("x", 0, 0, [x.AddPartitionsToTxnTopic("t", range(count))])


def share_start(partition, offset):
    return q.AlterShareGroupOffsetsRequest(
        "q", [q.ShareStartsOfTopic("t", [q.ShareStart(partition, offset)])]
    )


def commit(group, note="", partition=0):
    rows = [g.OffsetCommitRequestPartition(partition, 0, -1, note)]
    return g.OffsetCommitRequest(group, topics=[g.OffsetCommitRequestTopic("t", rows)])


ANSWERS = {
    "NONE": [
        metadata("_schemas", OFFSETS_TOPIC, creates=True),
        fetch(OFFSETS_TOPIC, 0),
        offset_at(OFFSETS_TOPIC, -1),
        end_of_epoch(OFFSETS_TOPIC),
        x.DescribeProducersRequest([x.TopicRequest(OFFSETS_TOPIC, [0])]),
        alter(2, OFFSETS_TOPIC, ("leader.replication.throttled.replicas", 0, "*")),
        t.DescribeConfigsRequest(
            [t.DescribeConfigsResource(4, ""), t.DescribeConfigsResource(8, "1")]
        ),
        replace(BEAT, rack_id=LONGEST, subscribed_topic_names=MOST_TOPICS),
        g.OffsetFetchRequest(groups=[g.OffsetFetchRequestGroup("c", "m", 1)]),
        replace(SHARE, subscribed_topic_names=MOST_TOPICS),
        share_start(0, 0),
        commit("g", "x" * limits.KAFKA_OFFSET_NOTE_BYTES_MAX),
        quotas(("ip", 2, None)),
        quotas(("user", 1, None), ("client-id", 0, "a")),
        x.InitProducerIdRequest("x", 1),
        x.InitProducerIdRequest("x", limits.TRANSACTION_TIMEOUT_MS_MAX),
    ],
    "INVALID_REQUEST": [
        c.DescribeClusterRequest(endpoint_type=2),
        c.FindCoordinatorRequest("", 9, ["a"]),
        m.ElectLeadersRequest(2),
        t.CreateTopicsRequest(
            [t.CreatableTopic("u", 1, -1, [t.CreatableReplicaAssignment(0, [1])])]
        ),
        alter(4, "1"),
        replace(JOIN, protocol_type=LONGEST + "x"),
        g.LeaveGroupRequest("j", members=[g.MemberIdentity()] * (limits.GROUP_MEMBERS_MAX + 1)),
        *(
            replace(beat, **wrong)
            for beat in (BEAT, SHARE)
            for wrong in (
                {"member_id": ""},
                {"rack_id": LONGEST + "x"},
                {"member_epoch": -2},
                {"member_epoch": -3},
                {"subscribed_topic_names": None},
                {"subscribed_topic_names": [*MOST_TOPICS, "t"]},
            )
        ),
        replace(BEAT, instance_id="another"),
        replace(BEAT, topic_partitions=[g.HeartbeatPartitions()]),
        *(q.ShareFetchRequest(*names) for names in (("", "m"), ("s", ""), ("s", LONGEST + "x"))),
        share_start(0, -1),
        quotas(("user", 1, None), ("user", 1, None)),
        quotas(("user", 1, None), ("ip", 1, None)),
        *map(quotas, [("", 1, None), ("user", 3, None), ("user", 0, None), ("user", 1, "ann")]),
        s.AlterClientQuotasRequest([QUOTA, QUOTA]),
        s.AlterClientQuotasRequest([replace(QUOTA, ops=[RATE, RATE])]),
        s.DeleteAclsRequest([s.DeleteAclsFilter(0, None, 0, None, None, 0, 0)]),
        x.DescribeTransactionsRequest([""]),
        x.EndTxnRequest(""),
        x.InitProducerIdRequest("x", 1, 0, -1),
        x.InitProducerIdRequest("x", 1, -1, 0),
        added(limits.TRANSACTION_PARTICIPANTS_MAX + 1),
    ],
    "INVALID_TOPIC_EXCEPTION": [
        produce(OFFSETS_TOPIC, batch(b"a")),
        alter(2, OFFSETS_TOPIC, ("retention.ms", 0, "1")),
        alter(2, "_schemas", ("cleanup.policy", 0, "delete"), ("retention.ms", 0, "1")),
        metadata("no name"),
    ],
    "POLICY_VIOLATION": [
        r.DeleteRecordsRequest([r.DeleteRecordsTopic(OFFSETS_TOPIC, [r.DeleteRecordsPartition()])]),
    ],
    "INVALID_CONFIG": [
        alter(32, "s", ("share.auto.offset.reset", 2, "latest")),
        alter(32, "s", ("share.auto.offset.reset", 0, "latest".ljust(5_000))),
    ],
    "UNKNOWN_TOPIC_OR_PARTITION": [
        fetch(OFFSETS_TOPIC, 0, first=999),
        end_of_epoch("missing"),
        metadata("__transaction_state"),
        *(share_start(number, 0) for number in (-1, 1)),
        *(commit("g", partition=number) for number in (-1, 1)),
    ],
    "UNKNOWN_TOPIC_ID": [
        c.MetadataRequest([c.MetadataRequestTopic(NO_SUCH_ID, None)]),
        r.FetchRequest(topics_by_id=[r.FetchById(NO_SUCH_ID, [r.FetchPartition()])]),
        t.DeleteTopicsRequest([t.DeleteTopicState(None, NO_SUCH_ID)]),
    ],
    "OFFSET_OUT_OF_RANGE": [fetch(OFFSETS_TOPIC, 1), fetch("t", -1), fetch("t", 1)],
    "OFFSET_METADATA_TOO_LARGE": [commit("g", "x" * (limits.KAFKA_OFFSET_NOTE_BYTES_MAX + 1))],
    "MEMBER_ID_REQUIRED": [
        replace(JOIN, session_timeout_ms=limits.SESSION_TIMEOUT_MS_MIN),
        replace(JOIN, session_timeout_ms=limits.SESSION_TIMEOUT_MS_MAX),
    ],
    "INVALID_SESSION_TIMEOUT": [
        replace(JOIN, session_timeout_ms=limits.SESSION_TIMEOUT_MS_MIN - 1),
        replace(JOIN, session_timeout_ms=limits.SESSION_TIMEOUT_MS_MAX + 1),
    ],
    "INCONSISTENT_GROUP_PROTOCOL": [replace(JOIN, protocols=[]), replace(JOIN, protocol_type="")],
    "INVALID_REGULAR_EXPRESSION": [
        replace(BEAT, subscribed_topic_regex="a" * (limits.TOPIC_PATTERN_CHARS_MAX + 1))
    ],
    "GROUP_ID_NOT_FOUND": [replace(commit("s"), member_id="m", generation_id_or_member_epoch=1)],
    "INVALID_TRANSACTION_TIMEOUT": [x.InitProducerIdRequest("x", 0)],
    "INVALID_PRODUCER_ID_MAPPING": [
        x.EndTxnRequest("x", -1),
        x.AddOffsetsToTxnRequest("x", 2**40, 0, "g"),
    ],
    "PRODUCER_FENCED": [x.EndTxnRequest("x", 0, -1)],
    "UNSUPPORTED_VERSION": [quotas(("planet", 1, None))],
    "DUPLICATE_RESOURCE": [s.DescribeUserScramCredentialsRequest([s.UserName("ann")] * 2)],
    "RESOURCE_NOT_FOUND": [s.DescribeUserScramCredentialsRequest([s.UserName("ann")])],
    "ILLEGAL_SASL_STATE": [s.SaslHandshakeRequest("PLAIN"), s.SaslAuthenticateRequest()],
}
"""They are sent in this order, so the served ones make the groups and ids for the others."""


def test_each_request_gets_its_code(broker, wire):
    wire.ask(create("t"))
    await_coordinators(broker.bootstrap_servers, broker.wire)
    wrong = [
        f"{request!s:.150} gets {codes}, not {code}"
        for code, requests in ANSWERS.items()
        for request in requests
        if (codes := codes_in(wire.ask(request))) != {code} - {"NONE"}
    ]
    assert not wrong, "\n".join(wrong)


def test_a_gateway_without_its_cluster_lets_every_client_try_again(broker):
    stage = Stage(Broker(broker.bootstrap_servers, broker.wire))
    stage.shown = lambda request, _: request
    asked = [
        (
            sample,
            sample.make(stage),
            max(set(sample.request.api.versions) & set(sample.versions)),
            broker.wire(),
        )
        for sample in SAMPLES
    ]
    (node,) = broker.world.nodes
    node.pause()
    node.gateways[0].resume()
    for _, request, version, wire in asked:
        wire.send(request, version)
    final = set()
    for sample, request, version, wire in asked:
        with suppress(ConnectionError):
            codes = codes_in(wire.receive(request, version))
            if {errors.for_code(ErrorCode[code]).retriable for code in codes} != {True}:
                final.add(f"{sample} {version}")
    assert final == {
        "DescribeLogDirs 2",  # it has no field for a code; the others need no node
        "DescribeCluster 1",
        "AlterConfigs of a group 2",
        "AlterConfigs of a cluster 2",
        "IncrementalAlterConfigs of a group 1",
        "IncrementalAlterConfigs of a cluster 1",
    }
