"""Requests of every kind, about one topic, group and transactional id."""

from __future__ import annotations

import itertools
import time
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.kafka.messages import cluster as c
from aegis_cluster.kafka.messages import groups as g
from aegis_cluster.kafka.messages import moves as m
from aegis_cluster.kafka.messages import records as r
from aegis_cluster.kafka.messages import security as s
from aegis_cluster.kafka.messages import share as q
from aegis_cluster.kafka.messages import topics as t
from aegis_cluster.kafka.messages import transactions as x
from aegis_cluster.kafka.security.acls import creation_of
from aegis_cluster.security.acl.model import Effect, Kind, Operation, Rule
from chaos.kafka import batches
from chaos.kafka.pair import WAIT_MAX_S, repeated
from chaos.kafka.rights.login import upsertion

if TYPE_CHECKING:
    from collections.abc import Callable

    from aegis_cluster.kafka.messages.base import KafkaRequest
    from chaos.kafka.pair import Broker

PREFIX: Final = "own."
"""All names begin with it."""
TOPIC, GROUP, ID = f"{PREFIX}topic", f"{PREFIX}group", f"{PREFIX}id"
MEMBERS: Final = f"{PREFIX}members"
"""A group of KIP-848, whose member has the topic."""
SHARERS, QUEUE = f"{PREFIX}sharers", f"{PREFIX}queue"
_STARTS: Final = [q.ShareStartsOfTopic(TOPIC, [q.ShareStart(0, 0)])]
_RECORDS: Final = [batches.Record(int(time.time() * 1_000), None, b"value")]
_ACL: Final = creation_of(Rule("User:other", Effect.ALLOW, Operation.READ, Kind.TOPIC, "other"))
_COMMITTED: Final = [g.OffsetCommitRequestTopic(TOPIC, [g.OffsetCommitRequestPartition(0, 1)])]
_PARTITIONS: Final = [x.AddPartitionsToTxnTopic(TOPIC, [0])]
_FROM_START: Final = [r.FetchPartition(0, partition_max_bytes=1)]


class Stage:
    """Prepares what the requests are about, as an administrator."""

    def __init__(self, admin: Broker) -> None:
        self.admin = admin
        self._numbers = itertools.count()
        self.topic_id = self.created(TOPIC)[1]
        admin.ask(_produce(None, batches.built(_RECORDS)))
        admin.ask(c.FindCoordinatorRequest(coordinator_keys=[GROUP]))
        admin.ask(c.FindCoordinatorRequest(key_type=1, coordinator_keys=[ID]))

    def new_name(self) -> str:
        return f"{PREFIX}{next(self._numbers)}"

    def created(self, name: str = "") -> tuple[str, bytes]:
        """Create a topic, and return its name and id."""
        name = name or self.new_name()
        (topic,) = self.admin.ask(t.CreateTopicsRequest([t.CreatableTopic(name, 1, 1)])).topics
        asked = c.MetadataRequest([c.MetadataRequestTopic(name=name)], False)
        repeated(lambda: self.admin.ask(asked), lambda got: got.topics[0].partitions, WAIT_MAX_S)
        return name, topic.topic_id

    def group(self) -> str:
        """Return a group that has an offset."""
        self.admin.ask(g.OffsetCommitRequest(GROUP, topics=_COMMITTED))
        return GROUP

    def members(self) -> str:
        joined = self.admin.ask(_join(MEMBERS))
        beat = g.ConsumerGroupHeartbeatRequest(MEMBERS, "member", joined.member_epoch)
        if not (joined.assignment and joined.assignment.topic_partitions):
            repeated(lambda: self.admin.ask(beat), lambda got: got.assignment, WAIT_MAX_S)
        return MEMBERS

    def sharers(self) -> str:
        """Return a share group whose member has the topic."""
        beat = q.ShareGroupHeartbeatRequest(SHARERS, "member", 0, None, [TOPIC])
        repeated(
            lambda: self.admin.ask(beat),
            lambda got: got.assignment and got.assignment.topic_partitions,
            WAIT_MAX_S,
        )
        return SHARERS

    def queue(self) -> str:
        """Return a share group without members, which has a position in the topic."""
        self.admin.ask(q.AlterShareGroupOffsetsRequest(QUEUE, _STARTS))
        return QUEUE

    def share_fetch(self) -> q.ShareFetchRequest:
        """Return the first request of a session. Kafka leaves out a partition while it loads it."""
        topics = [q.ShareTopic(self.topic_id, [q.SharePartition(0)])]
        request = q.ShareFetchRequest(self.sharers(), "member", 0, 0, 0, 1, 1, 1, topics=topics)
        repeated(lambda: self.admin.ask(request), lambda got: got.responses, WAIT_MAX_S)
        return request

    def share_acknowledge(self) -> q.ShareAcknowledgeRequest:
        self.share_fetch()
        rows = [q.SharePartition(0, [q.AcknowledgementBatch(1_000, 1_000, [1])])]
        return q.ShareAcknowledgeRequest(
            SHARERS, "member", 1, False, [q.ShareTopic(self.topic_id, rows)]
        )

    def shown(
        self, request: KafkaRequest[Any], is_there: Callable[[Any], object]
    ) -> KafkaRequest[Any]:
        """Return a request once it finds what was changed before: Kafka acknowledges earlier."""
        repeated(lambda: self.admin.ask(request), is_there, WAIT_MAX_S)
        return request

    def producer(self) -> tuple[str, int, int]:
        """Return a transactional id with its producer's id and epoch."""
        begun = self.admin.ask(x.InitProducerIdRequest(ID, 60_000))
        return ID, begun.producer_id, begun.producer_epoch

    def transaction(self) -> tuple[str, int, int]:
        """As `producer`, with an open transaction that has the topic and the group."""
        producer = self.producer()
        self.admin.ask(x.AddPartitionsToTxnRequest(*producer, _PARTITIONS))
        self.admin.ask(x.AddOffsetsToTxnRequest(*producer, GROUP))
        return producer


class Sample(NamedTuple):
    """kinds: of the resources that it names. make: prepares and returns it. lists: the name that
    its response leaves out in the place of a refusal."""

    request: type[KafkaRequest[Any]]
    kinds: tuple[Kind, ...]
    make: Callable[[Stage], KafkaRequest[Any]]
    about: str = ""
    versions: range = range(1_000)
    lists: str = ""

    def __str__(self) -> str:
        return f"{self.request.__name__.removesuffix('Request')} {self.about}".strip()


def _produce(name: str | None, batch: bytes) -> r.ProduceRequest:
    data = [r.TopicProduceData(TOPIC, [r.PartitionProduceData(0, memoryview(batch))])]
    return r.ProduceRequest(name, -1, 30_000, data)


def _produce_within(stage: Stage) -> r.ProduceRequest:
    _, producer, epoch = stage.transaction()
    return _produce(ID, batches.built(_RECORDS, writer=batches.Writer(producer, epoch, 0, True)))


def _commit_within(stage: Stage) -> x.TxnOffsetCommitRequest:
    _, producer, epoch = stage.transaction()
    topics = [x.TxnOffsetCommitRequestTopic(TOPIC, [x.TxnOffsetCommitRequestPartition(0, 1)])]
    return x.TxnOffsetCommitRequest(ID, GROUP, producer, epoch, topics=topics)


def _join(group: str) -> g.ConsumerGroupHeartbeatRequest:
    return g.ConsumerGroupHeartbeatRequest(
        group, "member", 0, None, None, 60_000, [TOPIC], topic_partitions=[]
    )


def _offsets(group: str, topics: list[g.OffsetFetchRequestTopic] | None) -> g.OffsetFetchRequest:
    return g.OffsetFetchRequest(group, topics, [g.OffsetFetchRequestGroup(group, topics=topics)])


def _delete(name: str) -> t.DeleteTopicsRequest:
    return t.DeleteTopicsRequest([t.DeleteTopicState(name)], [name], 30_000)


def _after(_prepared: object, request: KafkaRequest[Any]) -> KafkaRequest[Any]:
    return request


def _fixed(
    kinds: tuple[Kind, ...], request: KafkaRequest[Any], about: str = "", **more: Any
) -> Sample:
    return Sample(type(request), kinds, lambda _: request, about, **more)


def _configs(
    kinds: tuple[Kind, ...], number: int, name: str, config: str, value: str
) -> list[Sample]:
    described = t.DescribeConfigsResource(number, name, [config])
    replaced = t.AlterConfigsResource(number, name, [t.AlterableConfig(config, value)])
    step = t.IncrementalAlterableConfig(config, 0, value)
    changed = t.IncrementalAlterConfigsResource(number, name, [step])
    about = f"of a {kinds[0]}"
    return [
        _fixed(kinds, t.DescribeConfigsRequest([described]), about),
        _fixed(kinds, t.AlterConfigsRequest([replaced], True), about),
        _fixed(kinds, t.IncrementalAlterConfigsRequest([changed], True), about),
    ]


_T, _G, _X, _C = (Kind.TOPIC,), (Kind.GROUP,), (Kind.TRANSACTIONAL_ID,), (Kind.CLUSTER,)
_QUOTA: Final = s.AlterEntryData(
    [s.EntityData("user", "other")], [s.OpData("producer_byte_rate", 1e6)]
)

# fmt: off
SAMPLES: Final = (
    _fixed((), c.DescribeClusterRequest(True)),
    _fixed(_T, c.MetadataRequest([c.MetadataRequestTopic(name=TOPIC)], False, True, True)),
    _fixed(_T, c.MetadataRequest(None, False), "of all", versions=range(1, 99), lists=TOPIC),
    Sample(c.MetadataRequest, _T, lambda stage: c.MetadataRequest(
        [c.MetadataRequestTopic(stage.topic_id, None)]), "by id", range(12, 99)),
    _fixed(_G, c.FindCoordinatorRequest(GROUP, 0, [GROUP]), "of a group"),
    _fixed(_X, c.FindCoordinatorRequest(ID, 1, [ID]), "of an id", versions=range(1, 99)),
    # Records
    _fixed(_T, _produce(None, batches.built(_RECORDS)), versions=range(3, 99)),
    _fixed(_T, r.FetchRequest(topics=[r.FetchTopic(TOPIC, _FROM_START)]), versions=range(13)),
    Sample(r.FetchRequest, _T, lambda stage: r.FetchRequest(
        topics_by_id=[r.FetchById(stage.topic_id, _FROM_START)]), "by id", range(13, 99)),
    _fixed(_T, r.ListOffsetsRequest(-1, 0, [
        r.ListOffsetsTopic(TOPIC, [r.ListOffsetsPartition(0, timestamp=-2)])])),
    _fixed(_T, r.OffsetForLeaderEpochRequest(-1, [
        r.OffsetForLeaderTopic(TOPIC, [r.OffsetForLeaderPartition(0)])])),
    _fixed(_T, r.DeleteRecordsRequest([
        r.DeleteRecordsTopic(TOPIC, [r.DeleteRecordsPartition(0, 0)])], 30_000)),
    _fixed(_T, x.DescribeProducersRequest([x.TopicRequest(TOPIC, [0])])),
    # Topics
    Sample(t.CreateTopicsRequest, _T, lambda stage: t.CreateTopicsRequest(
        [t.CreatableTopic(stage.new_name(), 1, 1)])),
    Sample(t.DeleteTopicsRequest, _T, lambda stage: _delete(stage.created()[0])),
    Sample(t.DeleteTopicsRequest, _T, lambda stage: t.DeleteTopicsRequest(
        [t.DeleteTopicState(None, stage.created()[1])], (), 30_000), "by id", range(6, 99)),
    _fixed(_T, t.CreatePartitionsRequest([t.CreatePartitionsTopic(TOPIC, 2, None)], 30_000, True)),
    *_configs(_T, 2, TOPIC, "retention.ms", "604800000"),
    *_configs(_G, 32, GROUP, "share.record.lock.duration.ms", "30000"),
    *_configs(_C, 4, "1", "delete.topic.enable", "true"),
    _fixed(_C, t.DescribeLogDirsRequest([]), versions=range(3, 99)),
    _fixed(_C, t.DescribeLogDirsRequest([]), versions=range(3), lists="log_dir"),
    _fixed(_C, m.AlterPartitionReassignmentsRequest(topics=[
        m.ReassignableTopic(TOPIC, [m.ReassignablePartition(0)])])),
    _fixed(_C, m.ListPartitionReassignmentsRequest()),
    _fixed(_C, m.ElectLeadersRequest(0, [m.TopicPartitions(TOPIC, [0])])),
    # Groups
    Sample(g.JoinGroupRequest, _G, lambda stage: g.JoinGroupRequest(
        stage.group(), 30_000, 30_000, "stranger", None, "any", [g.JoinGroupRequestProtocol("a")])),
    _fixed(_G, g.SyncGroupRequest(GROUP, 1, "stranger", None, "any", "a")),
    _fixed(_G, g.HeartbeatRequest(GROUP, 1, "stranger")),
    _fixed(_G, g.LeaveGroupRequest(GROUP, "stranger", [g.MemberIdentity("stranger")])),
    Sample(g.ConsumerGroupHeartbeatRequest, _G + _T, lambda stage: _join(stage.new_name())),
    Sample(g.ConsumerGroupDescribeRequest, _G + _T, lambda stage: g.ConsumerGroupDescribeRequest(
        [stage.members()], True)),
    _fixed(_G + _T, g.OffsetCommitRequest(GROUP, topics=_COMMITTED)),
    _fixed(_G + _T, _offsets(GROUP, [g.OffsetFetchRequestTopic(TOPIC, [0])])),
    _fixed(_G + _T, _offsets(GROUP, None), "of all", versions=range(2, 99), lists=TOPIC),
    _fixed(_G, g.ListGroupsRequest(), lists=GROUP),
    _fixed(_G, g.DescribeGroupsRequest([GROUP], True)),
    Sample(g.OffsetDeleteRequest, _G + _T, lambda stage: g.OffsetDeleteRequest(stage.group(), [
        g.OffsetDeleteRequestTopic(TOPIC, [g.OffsetDeleteRequestPartition(0)])])),
    Sample(g.DeleteGroupsRequest, _G, lambda stage: g.DeleteGroupsRequest([stage.group()])),
    # Share groups
    Sample(q.ShareGroupHeartbeatRequest, _G + _T, lambda stage: q.ShareGroupHeartbeatRequest(
        stage.sharers(), "member", 0, None, [TOPIC])),
    Sample(q.ShareGroupDescribeRequest, _G + _T, lambda stage: q.ShareGroupDescribeRequest(
        [stage.sharers()], True)),
    Sample(q.ShareFetchRequest, _G + _T, Stage.share_fetch),
    Sample(q.ShareAcknowledgeRequest, _G + _T, Stage.share_acknowledge),
    Sample(q.AlterShareGroupOffsetsRequest, _G + _T, lambda stage: q.AlterShareGroupOffsetsRequest(
        stage.queue(), _STARTS)),
    _fixed(_G + _T, q.DescribeShareGroupOffsetsRequest([
        q.AskedShareGroup(QUEUE, [q.AskedShareTopic(TOPIC, [0])])])),
    _fixed(_G + _T, q.DescribeShareGroupOffsetsRequest([q.AskedShareGroup(QUEUE)]), "of all",
        lists=TOPIC),
    Sample(q.DeleteShareGroupOffsetsRequest, _G + _T, lambda stage: (
        q.DeleteShareGroupOffsetsRequest(stage.queue(), [q.NamedShareTopic(TOPIC)]))),
    # Producers and transactions
    _fixed(_X, x.InitProducerIdRequest(ID, 60_000)),
    _fixed(_C, x.InitProducerIdRequest(None), "without an id"),
    Sample(x.AddPartitionsToTxnRequest, _X + _T, lambda stage: x.AddPartitionsToTxnRequest(
        *stage.producer(), _PARTITIONS)),
    Sample(x.AddOffsetsToTxnRequest, _X + _G, lambda stage: x.AddOffsetsToTxnRequest(
        *stage.producer(), GROUP)),
    Sample(r.ProduceRequest, _X + _T, _produce_within, "in a transaction", range(3, 99)),
    Sample(x.TxnOffsetCommitRequest, _X + _G + _T, _commit_within),
    Sample(x.EndTxnRequest, _X, lambda stage: x.EndTxnRequest(*stage.transaction(), False)),
    Sample(x.DescribeTransactionsRequest, _X, lambda stage: x.DescribeTransactionsRequest(
        [stage.transaction()[0]])),
    _fixed(_X, x.ListTransactionsRequest(), lists=ID),
    # Rules, quotas and users
    _fixed(_C, s.CreateAclsRequest([_ACL])),
    Sample(s.DescribeAclsRequest, _C, lambda stage: stage.shown(
        s.DescribeAclsRequest(1, None, 1, _ACL.principal, None, 1, 1), lambda got: got.resources)),
    Sample(s.DeleteAclsRequest, _C, lambda stage: _after(
        stage.admin.ask(s.CreateAclsRequest([_ACL])),
        s.DeleteAclsRequest([s.DeleteAclsFilter(1, None, 1, _ACL.principal, None, 1, 1)]))),
    _fixed(_C, s.AlterClientQuotasRequest([_QUOTA])),
    Sample(s.DescribeClientQuotasRequest, _C, lambda stage: stage.shown(
        s.DescribeClientQuotasRequest([s.ComponentData("user", 0, "other")]),
        lambda got: got.entries)),
    _fixed(_C, s.AlterUserScramCredentialsRequest((), [upsertion("other")])),
    Sample(s.DescribeUserScramCredentialsRequest, _C, lambda stage: stage.shown(
        s.DescribeUserScramCredentialsRequest([s.UserName("other")]),
        lambda got: not got.results[0].error_code)),
)
# fmt: on
