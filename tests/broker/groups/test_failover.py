"""Groups survive coordinator failovers, closed connections and pauses."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster.broker.network.transport import Listener
from aegis_cluster.limits import REBALANCE_TIMEOUT_MS
from aegis_cluster.wire.partitioner import partition_for
from aegis_cluster.wire.protocol import Api
from tests.broker.harness import Client, Cluster, Host

if TYPE_CHECKING:
    from collections.abc import Sequence

    from aegis_cluster.ids import LogId

TIMEOUT_MS = 5_000
TICK_MS = 50


class Group:
    """One member of a group, and its requests to the coordinator."""

    def __init__(self, cluster: Cluster, name: str = "m") -> None:
        self.cluster = cluster
        self.name = name
        self.static = False
        self.version = 0
        self.epoch = 0
        self.places: dict[str, list[int]] = {}
        self.topics = ["t"]

    @property
    def log_id(self) -> LogId:
        info = self.cluster.elect().alive.table.topics["__groups"]
        return info.partitions[partition_for(b"g", len(info.partitions))].log_id

    @property
    def coordinator(self) -> Host:
        return self.cluster.elect(self.log_id)

    def client(self) -> Client:
        return Client(self.cluster, self.coordinator, listener=Listener.CONTROL)

    def beat(
        self, client: Client | None = None, *, wait_ms: int = 0, more: Sequence[Any] = ()
    ) -> None:
        """`more` holds fields that older clients do not send."""
        fields: list[Any] = [
            *("g", self.name, "session", self.static, self.topics, TIMEOUT_MS, "here"),
            *(self.version, self.places, *more),
        ]
        client = client or self.client()
        number = client.send(Api.GROUP_BEAT, fields, ms_left=max(100, 2 * wait_ms))
        self.cluster.until(lambda: client.reply(number) is not None, "a heartbeat's answer")
        reply = client.reply(number)
        assert reply is not None
        assert reply.code == 0, reply.fields
        self.epoch, self.version, self.places, _ = reply.fields

    def members(self) -> list[Any]:
        reply = self.client().ask(Api.GROUP_DESCRIBE, ["g"])
        assert reply.code == 0, reply.fields
        return list(reply.fields[3])

    def last_left(self) -> list[Any]:
        reply = self.client().ask(Api.GROUP_DESCRIBE, ["g"])
        assert reply.code == 0, reply.fields
        return list(reply.fields[4])

    def commit(self, topic: str, log: int, offset: int) -> None:
        """Commits an offset for the topic's first partition as an administrator."""
        reply = self.client().ask(Api.GROUP_COMMIT, ["g", "", "", 0, 0, [[topic, 0, log, offset]]])
        assert reply.code == 0, reply.fields

    def position(self, topic: str) -> int:
        """Return the committed offset of the topic's first partition."""
        reply = self.client().ask(Api.GROUP_OFFSETS, ["g", [[topic, 0]]])
        assert reply.code == 0, reply.fields
        ((_, _, offset, _),) = reply.fields[0]
        return int(offset)


@pytest.fixture
def cluster() -> Cluster:
    return ready(Cluster(3))


def ready(found: Cluster) -> Cluster:
    """Creates a topic with four partitions and the internal topic of groups."""
    found.registered()
    assert Client(found, found.elect()).ask(Api.INTERNAL_TOPIC, ["__groups"]).code == 0
    found.topic("t", partitions=4, replicas=found.nodes)
    found.settle()
    return found


def test_a_coordinator_failover_changes_no_assignment(cluster: Cluster) -> None:
    group = Group(cluster)
    group.beat()
    before = (group.epoch, group.version, group.places)
    assert sum(map(len, group.places.values())) == 4
    cluster.kill(group.coordinator)
    cluster.elect(group.log_id)
    group.beat()
    assert (group.epoch, group.version, group.places) == before


def test_a_silent_member_is_removed_when_its_session_expires_and_not_before(
    cluster: Cluster,
) -> None:
    group = Group(cluster)
    group.beat()
    cluster.tick(TIMEOUT_MS // TICK_MS - 10)
    assert len(group.members()) == 1
    cluster.tick(20)
    assert group.members() == []


def test_a_new_coordinator_gives_every_member_a_full_session(cluster: Cluster) -> None:
    group = Group(cluster)
    group.beat()
    cluster.tick(TIMEOUT_MS // TICK_MS // 2)
    cluster.kill(group.coordinator)
    cluster.elect(group.log_id)
    cluster.tick(TIMEOUT_MS // TICK_MS // 2 + 20)
    assert len(group.members()) == 1
    cluster.tick(TIMEOUT_MS // TICK_MS)
    assert group.members() == []


def test_an_embedded_node_starts_without_the_members_of_an_earlier_run(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Members run in the node's process, so they have ended with it."""
    context = Host.context
    monkeypatch.setattr(Host, "context", lambda host: replace(context(host), embedded=True))
    cluster = ready(Cluster(1))
    group = Group(cluster, "before")
    group.beat()
    host = group.coordinator
    cluster.kill(host)
    host.start()
    two = Group(cluster, "after")
    two.beat()
    cluster.tick(5)
    two.beat()
    assert [row[0] for row in two.members()] == ["after"]
    assert sum(map(len, two.places.values())) == 4


def test_a_member_that_dies_during_a_failed_leadership_transfer_is_removed(
    cluster: Cluster,
) -> None:
    """Nothing is appended during the transfer; afterwards the same leader continues."""
    group = Group(cluster)
    client = group.client()
    group.beat(client)
    coordinator = group.coordinator
    partition = coordinator.partition(group.log_id)
    term = partition.replica.term
    away = cluster.followers(group.log_id)[0]
    cluster.cut.add(frozenset((coordinator.key.node, away.key.node)))
    partition.step_aside(cluster.member(away.key.node))
    coordinator.alive.client_gone(Listener.CONTROL, client.origin)
    cluster.until(lambda: not partition.replica.transferring, "the end of the attempt")
    cluster.heal()
    cluster.tick(TIMEOUT_MS // TICK_MS + 20)
    assert group.members() == []
    assert partition.replica.term == term


def test_a_coordinator_that_does_not_know_a_topic_keeps_its_positions(
    cluster: Cluster,
) -> None:
    """A node that is cut off from the controller alone leads `__groups` with old metadata."""
    group = Group(cluster)
    controller = cluster.elect()
    near, far = (host for host in cluster.alive if host is not controller)
    cluster.hand_over(group.log_id, near)
    cluster.cut.add(frozenset((controller.key.node, far.key.node)))
    (placed,) = cluster.topic("late").partitions
    group.commit("late", placed.log_id, 5)
    cluster.hand_over(group.log_id, far)
    assert "late" not in far.alive.table.topics
    assert group.position("late") == 5
    group.commit("late", placed.log_id, 6)
    assert group.position("late") == 6
    cluster.heal()
    cluster.until(lambda: "late" in far.alive.table.topics, "news of the topic")
    deleted = Client(cluster, cluster.elect()).ask(Api.DELETE_TOPIC, ["late"])
    assert deleted.code == 0
    cluster.until(lambda: "late" not in far.alive.table.topics, "news of its end")
    assert group.position("late") == -1


def test_a_coordinator_that_does_not_know_a_topic_leaves_it_assigned(
    cluster: Cluster,
) -> None:
    group = Group(cluster)
    group.topics = ["t", "late"]
    controller = cluster.elect()
    near, far = (host for host in cluster.alive if host is not controller)
    cluster.hand_over(group.log_id, near)
    cluster.cut.add(frozenset((controller.key.node, far.key.node)))
    cluster.topic("late")
    cluster.until(lambda: "late" in near.alive.table.topics, "news of the topic")
    group.beat()
    before = (group.epoch, group.version, group.places)
    assert group.places["late"] == [0]
    cluster.hand_over(group.log_id, far)
    assert "late" not in far.alive.table.topics
    group.beat()
    assert (group.epoch, group.version, group.places) == before


@pytest.mark.parametrize("says_goodbye", [True, False])
def test_a_member_that_left_without_acknowledging_anything_is_remembered(
    cluster: Cluster, says_goodbye: bool
) -> None:
    """It is forgotten when another member leaves that has acknowledged something or, like older
    clients, reports no count."""
    group = Group(cluster, "a")
    group.beat()
    client = group.client()
    group.beat(client, more=[20])
    assert [row[11] for row in group.members()] == [20]
    assert group.last_left() == []
    if says_goodbye:
        assert client.ask(Api.GROUP_LEAVE, ["g", "a", "session", 21]).code == 0
    else:
        group.coordinator.alive.client_gone(Listener.CONTROL, client.origin)
        cluster.tick(20)
    assert group.last_left() == ["a", "here", 21 if says_goodbye else 20]
    two = Group(cluster, "b")
    two.beat()
    assert two.client().ask(Api.GROUP_LEAVE, ["g", "b", "session"]).code == 0
    assert two.last_left() == []


def test_a_pattern_that_would_take_minutes_to_match_is_refused(cluster: Cluster) -> None:
    group = Group(cluster)
    fields = ["g", "m", "session", False, ["[" * 60_000], TIMEOUT_MS, "here", 0, {}]
    assert "`topics" in str(group.client().refusal(Api.GROUP_BEAT, fields))


def test_a_member_with_a_closed_connection_is_removed_before_its_session_expires(
    cluster: Cluster,
) -> None:
    group = Group(cluster)
    client = group.client()
    group.beat(client)
    group.coordinator.alive.client_gone(Listener.CONTROL, client.origin)
    cluster.tick(20)
    assert group.members() == []


@pytest.mark.parametrize("reason", ["was_silent", "static"])
def test_a_silent_or_static_member_keeps_its_session_after_a_disconnect(
    cluster: Cluster, reason: str
) -> None:
    """A broken network also closes connections, and a static member may restart."""
    group = Group(cluster)
    group.static = reason == "static"
    client = group.client()
    group.beat(client)
    coordinator = group.coordinator.alive
    coordinator.client_gone(Listener.CONTROL, client.origin, reason == "was_silent")
    cluster.tick(TIMEOUT_MS // TICK_MS // 2)
    assert [row[9] for row in group.members()] == [False], "the member is shown as disconnected"
    cluster.tick(TIMEOUT_MS // TICK_MS)
    assert group.members() == []


def test_a_member_that_reconnects_stays(cluster: Cluster) -> None:
    group = Group(cluster)
    client = group.client()
    group.beat(client)
    group.coordinator.alive.client_gone(Listener.CONTROL, client.origin)
    group.beat(group.client())
    cluster.tick(20)
    assert len(group.members()) == 1


def test_a_coordinator_that_was_paused_removes_no_member() -> None:
    """Neither sessions nor rebalance timeouts expire during the pause."""
    cluster = ready(Cluster(1))
    first, second = Group(cluster, "a"), Group(cluster, "b")
    first.beat()
    second.beat()
    first.beat()
    cluster.tick(5)
    revoking = [row[6] for row in first.members()]
    assert revoking == [{"t": [2, 3]}, {}]
    cluster.now_ms += 2 * REBALANCE_TIMEOUT_MS
    cluster.tick(5)
    assert [row[6] for row in first.members()] == revoking


def test_two_members_share_and_a_waiting_heartbeat_is_answered_when_one_dies(
    cluster: Cluster,
) -> None:
    first, second = Group(cluster, "a"), Group(cluster, "b")
    first.beat()
    second.beat()
    for _ in range(4):
        first.beat()
        second.beat()
    assert len(first.places["t"]) == len(second.places["t"]) == 2
    client = second.client()
    number = client.send(
        Api.GROUP_BEAT,
        ["g", "b", "session", False, ["t"], TIMEOUT_MS, "here", second.version, second.places],
        ms_left=60_000,
    )
    # Member "a" falls silent; the coordinator then answers the waiting heartbeat of "b".
    cluster.until(
        lambda: client.reply(number) is not None, "news", ticks=TIMEOUT_MS // TICK_MS + 40
    )
