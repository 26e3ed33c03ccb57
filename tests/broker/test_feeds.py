"""Positions of a change feed only rise, under any leader, and only for the newest fence."""

from __future__ import annotations

from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster.broker.feeds.table import FeedPoint, FeedTable
from aegis_cluster.broker.replica.state import PartitionState
from aegis_cluster.errors import (
    AegisError,
    FeedFenced,
    InvalidTopic,
    NotLeader,
    OutcomeUnknown,
    PeerViolation,
    StalePosition,
)
from aegis_cluster.wire.codes import error_from_reply
from aegis_cluster.wire.descriptions import TopicSettings
from aegis_cluster.wire.protocol import Api
from tests.broker.harness import Client, Cluster, batch

if TYPE_CHECKING:
    from aegis_cluster.ids import LogId
    from tests.broker.harness import Host

OLD, NEW = (7, "old"), (8, "new")


class Feed:
    """One partition of a feed. Requests go to its current leader."""

    def __init__(self, nodes: int = 3, replicas: int = 3) -> None:
        self.cluster = Cluster(nodes=nodes)
        info = self.cluster.topic("feed", replicas=replicas, settings=TopicSettings(kind="cdc"))
        self.log_id: LogId = info.partitions[0].log_id

    @property
    def leader(self) -> Host:
        return self.cluster.elect(self.log_id)

    def ask(self, api: Api, *fields: Any, data: bytes | None = None) -> list[Any] | AegisError:
        parts = [] if data is None else [data]
        reply = Client(self.cluster, self.leader).ask(api, [self.log_id, *fields], parts)
        return reply.fields if reply.code == 0 else error_from_reply(reply.code, reply.fields)

    def fence(self, holder: tuple[int, str]) -> list[Any] | AegisError:
        return self.ask(Api.FEED_FENCE, *holder)

    def append(
        self,
        holder: tuple[int, str],
        position: tuple[int, int],
        value: bytes | None = None,
        mark: bytes | None = None,
    ) -> list[Any] | AegisError:
        data = None if value is None else batch(value)
        return self.ask(Api.FEED_APPEND, *holder, *position, mark, data=data)

    def point(self) -> list[Any] | AegisError:
        return self.ask(Api.FEED_READ)

    def values(self) -> list[bytes | None]:
        return Client(self.cluster, self.leader).read(self.log_id)


def test_positions_rise_and_only_the_newest_fence_moves_them() -> None:
    feed = Feed()
    assert isinstance(feed.append(OLD, (1, 0), b"unfenced"), FeedFenced)
    assert feed.fence(OLD) == [*OLD, 0, 0, b"", True]
    assert feed.fence(OLD) == [*OLD, 0, 0, b"", True]
    assert isinstance(feed.append(OLD, (5, 1), b"a"), list)
    assert isinstance(feed.append(OLD, (5, 1), b"a again"), StalePosition)
    assert isinstance(feed.append(OLD, (4, 9), b"before"), StalePosition)
    assert isinstance(feed.append(OLD, (5, 2), b"b", b"mark"), list)
    assert isinstance(feed.append(OLD, (6, 0)), list)  # no record

    assert isinstance(feed.fence((OLD[0], "a twin")), FeedFenced)
    assert feed.fence(NEW) == [*NEW, 6, 0, b"mark", False]
    assert isinstance(feed.append(OLD, (7, 0), b"too late"), FeedFenced)
    assert isinstance(feed.fence(OLD), FeedFenced)
    assert isinstance(feed.append(NEW, (7, 0), b"c"), list)
    assert feed.values() == [b"a", b"b", b"c"]


def test_a_new_leader_and_a_restarted_node_know_the_position() -> None:
    feed = Feed()
    feed.fence(OLD)
    feed.append(OLD, (3, 3), b"a", b"mark")
    first = feed.leader
    feed.cluster.kill(first)
    assert isinstance(feed.append(OLD, (3, 3), b"a"), StalePosition)
    assert isinstance(feed.append(OLD, (3, 4), b"b"), list)
    first.start()
    for host in [host for host in feed.cluster.alive if host is not first]:
        feed.cluster.kill(host)
        host.start()
    assert feed.point() == [*OLD, 3, 4, b"mark"]
    assert feed.values() == [b"a", b"b"]


def test_a_repeat_of_an_uncommitted_append_waits_and_is_refused_if_it_is_lost() -> None:
    feed = Feed()
    feed.fence(OLD)
    leader = feed.leader
    client = Client(feed.cluster, leader)
    feed.cluster.isolate(leader.key.node)
    fields = [feed.log_id, *OLD, 9, 0, None]
    append = client.send(Api.FEED_APPEND, fields, [batch(b"a")], ms_left=60_000)
    repeat = client.send(Api.FEED_APPEND, fields, [batch(b"a")], ms_left=60_000)
    assert client.reply(append) is None
    assert client.reply(repeat) is None
    feed.cluster.until(lambda: client.reply(repeat) is not None, "the old leader has given up")
    errors = []
    for number in (append, repeat):
        reply = client.reply(number)
        assert reply is not None
        errors.append(error_from_reply(reply.code, reply.fields))
    assert isinstance(errors[0], OutcomeUnknown)
    assert isinstance(errors[1], NotLeader)


def test_only_feed_requests_write_to_a_feed_and_to_nothing_else() -> None:
    feed = Feed(nodes=1, replicas=1)
    client = Client(feed.cluster, feed.leader)
    number = client.produce(feed.log_id, batch(b"x"))
    feed.cluster.until(lambda: client.reply(number) is not None, "an answer")
    assert isinstance(client.outcome(number), InvalidTopic)
    plain = feed.cluster.topic("plain", replicas=1).partitions[0].log_id
    assert isinstance(client.refusal(Api.FEED_FENCE, [plain, *OLD]), InvalidTopic)
    assert isinstance(client.refusal(Api.FEED_FENCE, [feed.log_id, -1, "w"]), PeerViolation)


@pytest.mark.parametrize("point", [FeedPoint(), FeedPoint(3, "w", 2, 1, b"m")])
def test_a_snapshot_holds_the_feed_position(point: FeedPoint) -> None:
    state, copy = (PartitionState(noted={"feed": FeedTable()}) for _ in range(2))
    if point.epoch:
        state.of(FeedTable).apply(
            SimpleNamespace(index=4, term=1), None, memoryview(point.encode())
        )
    loader = copy.loader()
    for chunk in state.slices():
        loader.add(chunk)
    loader.finish()
    assert copy.of(FeedTable).committed == point


def test_a_feed_ignores_the_annotations_of_other_state_machines() -> None:
    table = FeedTable()
    table.apply(SimpleNamespace(index=1), None, memoryview(b"\x81\xa1x\x01"))  # {"x": 1}
    assert table.committed == FeedPoint()
