"""The views of a cluster stay consistent when nodes crash, pause, restart or differ."""

from __future__ import annotations

import itertools
import re
import socket
import time
from typing import TYPE_CHECKING, Any

import msgpack
import pytest
import zmq

from aegis_cluster import limits
from aegis_cluster.errors import ConfigError, MessageTooLarge, NotReady
from aegis_cluster.node.view import frames
from aegis_cluster.node.view.frames import Frame
from aegis_cluster.node.view.leases import GRANTED, HELD, LOST, TOKEN_EPOCH_BITS
from aegis_cluster.node.view.replica import APPEND_S, ELECTION_S_MAX, ELECTION_S_MIN, ViewReplica
from aegis_cluster.node.view.view import FAILURES_MAX
from tests.cluster.view.harness import CLUSTER_ID, TIME, Views

if TYPE_CHECKING:
    from collections.abc import Iterator

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

names = (f"job {number}" for number in itertools.count())


@pytest.fixture(scope="module")
def shared() -> Iterator[Views]:
    """Start three voters and a reader."""
    views = Views(4)
    yield views
    views.close()


@pytest.fixture
def views(shared: Views) -> Views:
    shared.make_whole()
    return shared


def test_every_node_sees_every_node(views: Views) -> None:
    for found in views.described().values():
        assert found["state"] == "up"
        assert [(each["node"], each["name"]) for each in found["nodes"]] == [
            (1, "node-1"), (2, "node-2"), (3, "node-3"), (4, "node-4"),
        ]  # fmt: skip
    roles = sorted(found["role"] for found in views.described().values())
    assert roles == ["follower", "follower", "leader", "reader"]


def test_a_view_that_waits_as_long_as_it_may_starts_no_election(views: Views) -> None:
    """Only the leader's deadline is exact. A follower's wait must not look like a pause."""
    leader = views.leader()
    for node, view in views.views.items():
        assert 0 < view.wait_s < ELECTION_S_MIN / 2
        assert (view.wait_s <= APPEND_S) == (node == leader)
    term = views.replica(leader).raftCurrentTerm
    due = dict.fromkeys(views.views, 0.0)
    end = TIME.monotonic() + 2 * ELECTION_S_MAX
    while (now := TIME.monotonic()) < end:
        views.paused = {node for node in due if due[node] > now}
        views.turn()
        for node in due.keys() - views.paused:
            due[node] = now + views.views[node].wait_s
    views.paused.clear()
    assert {views.replica(node).raftCurrentTerm for node in views.voters} == {term}
    assert views.replica(leader).leads


def test_all_nodes_report_a_wrong_clock(views: Views) -> None:
    views.make_whole()
    for node, view in views.views.items():
        ahead_ms = -172_800_000 if node == 2 else 0
        view.announcement = {**view.announcement, "wall_ms": time.time_ns() // 1_000_000 + ahead_ms}
    views.until(
        lambda: any(re.search("is (2 d|47 h) behind", said) for said in views.logged), "it says so"
    )
    for view in views.views.values():
        nodes = {each["node"]: each for each in view.described()["nodes"]}
        assert nodes[2]["clock_ahead_ms"] < -172_000_000
        assert abs(nodes[1]["clock_ahead_ms"]) < 60_000


def test_any_node_grants_leases_and_all_agree(views: Views) -> None:
    job = next(names)
    granted = views.acquire(4, job, "a")
    assert granted.kind == GRANTED
    held = views.ask(1, "acquire", job, "b", 0, 5_000)
    assert not isinstance(held, Exception)
    assert (held.kind, held.holder) == (HELD, "a")
    renewed = views.ask(2, "renew", job, "a", granted.token, 5_000)
    assert not isinstance(renewed, Exception)
    assert (renewed.kind, renewed.token) == (GRANTED, granted.token)
    released = views.ask(3, "release", job, "a", granted.token, 5_000)
    assert not isinstance(released, Exception)
    later = views.acquire(1, job, "b")
    assert later.kind == GRANTED
    assert later.token > granted.token


def test_a_lease_with_too_short_a_lifetime_is_refused(views: Views) -> None:
    assert isinstance(views.ask(1, "acquire", "job", "a", 0, 10), ConfigError)


def test_a_command_that_is_too_large_is_refused(views: Views) -> None:
    command = ("node", 1, {"name": "x" * limits.VIEW_OP_BYTES_MAX})
    with pytest.raises(MessageTooLarge):
        views.replica(1).propose(command, lambda _: None)


def test_leases_survive_the_death_of_the_leader(views: Views) -> None:
    leader, job = views.leader(), next(names)
    granted = views.acquire(1 if leader != 1 else 2, job, "a", 60_000)
    views.crash(leader)
    views.until(lambda: views.leader() not in (0, leader), "another one leads")
    other = views.leader()
    found = views.described()[other]
    assert [lease[:3] for lease in found["leases"] if lease[0] == job] == [
        [job, "a", granted.token]
    ]
    views.start(leader)
    views.until(views.is_whole, "it is back")
    assert views.leader() == other  # the returning node does not depose the leader
    assert views.acquire(leader, job, "b").kind == HELD


def test_a_paused_leader_is_replaced_and_follows_when_it_resumes(views: Views) -> None:
    leader = views.leader()
    epoch = views.described()[leader]["reign"]
    views.paused.add(leader)
    views.until(lambda: views.leader() not in (0, leader), "another one leads")
    other = views.leader()
    assert views.acquire(other, next(names), "a").token >> TOKEN_EPOCH_BITS > epoch
    views.paused.clear()
    views.until(views.is_whole, "it has woken up")
    assert views.leader() == other


def test_a_paused_follower_does_not_depose_the_leader_when_it_resumes(views: Views) -> None:
    leader = views.leader()
    term = views.replica(leader).raftCurrentTerm
    views.paused.add(next(node for node in (1, 2, 3) if node != leader))
    views.turn_for(2 * ELECTION_S_MAX)
    views.paused.clear()
    views.turn_for(2 * ELECTION_S_MAX)
    assert views.leader() == leader
    assert views.replica(leader).raftCurrentTerm == term


def test_leases_survive_a_restart_of_two_of_three_voters(views: Views) -> None:
    """The leader and a follower restart without their state, and could outvote the third voter."""
    leader, job = views.leader(), next(names)
    survivor, other = (node for node in (1, 2, 3) if node != leader)
    granted = views.acquire(survivor, job, "a", 60_000)
    rebuilds = views.views[survivor].rebuilds
    views.crash(leader, other)
    views.start(leader)
    views.start(other)
    views.until(views.is_whole, "all are back")
    assert views.views[survivor].rebuilds == rebuilds
    for found in views.described().values():
        assert [job, "a", granted.token] in [lease[:3] for lease in found["leases"]]


def test_lease_tokens_rise_even_after_a_restart_of_all_nodes(views: Views) -> None:
    job = next(names)
    before = views.acquire(1, job, "a", 60_000)
    views.crash(*views.nodes)
    views.make_whole()
    assert [name for name, *_ in views.described()[1]["leases"]] == []
    after = views.acquire(1, job, "b")
    assert after.kind == GRANTED
    assert after.token > before.token  # so logs can refuse writes with the old token
    assert views.ask(1, "renew", job, "a", before.token, 5_000) != before
    answer = views.ask(1, "renew", job, "a", before.token, 5_000)
    assert not isinstance(answer, Exception)
    assert answer.kind == LOST


def test_a_node_rebuilds_a_table_that_differs_from_the_others(views: Views) -> None:
    leader = views.leader()
    follower = next(node for node in (1, 2, 3) if node != leader)
    rebuilds = views.views[follower].rebuilds
    views.replica(follower).table.apply(msgpack.packb(["node", 99, {"name": "only here"}]))
    views.until(lambda: views.views[follower].rebuilds > rebuilds, "it is noticed")
    views.until(views.is_whole, "it is built anew")
    assert all(
        {each["node"] for each in found["nodes"]} == {1, 2, 3, 4}
        for found in views.described().values()
    )
    assert any("differed from the others" in said for said in views.logged)


def test_a_node_detects_that_an_applied_entry_was_replaced(views: Views) -> None:
    """The library neither undoes the old entry nor applies the new one."""
    leader = views.leader()
    replica = views.replica(next(node for node in (1, 2, 3) if node != leader))
    index = replica.raftLastApplied
    ((command, _, term),) = replica._SyncObj__getEntries(index, 1)
    replica._SyncObj__deleteEntriesFrom(index)
    replica._SyncObj__raftLog.add(command, index, term)
    replica._compare_cut()
    assert not replica.has_diverged  # the leader has only repeated the entry
    replica._SyncObj__deleteEntriesFrom(index)
    replica._SyncObj__raftLog.add(command + b"x", index, term)
    replica._compare_cut()
    assert replica.has_diverged
    views.turn()
    assert not views.is_whole()
    views.until(views.is_whole, "it is built anew")


def test_a_view_is_down_while_the_library_raises_errors(
    views: Views, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = views.leader()
    tick = ViewReplica.doTick
    broken = {leader}

    def do_tick(self: Any, wait_s: float = 0.0) -> None:
        if self._setup.me in broken:
            raise RuntimeError("planted")
        tick(self, wait_s)

    monkeypatch.setattr(ViewReplica, "doTick", do_tick)
    rebuilds = views.views[leader].rebuilds
    views.until(lambda: views.views[leader].rebuilds > rebuilds, f"{FAILURES_MAX} times are enough")
    views.until(
        lambda: any(
            v.described()["role"] == "leader" for n, v in views.views.items() if n not in broken
        ),
        "another one leads",
    )
    assert views.views[leader].problem
    assert isinstance(views.ask(leader, "acquire", "job", "a", 0, 5_000), NotReady)
    broken.clear()
    views.until(views.is_whole, "all is well again")


def test_a_node_is_heard_again_although_its_old_connection_was_still_open(views: Views) -> None:
    """After a cut, a voter may not know yet that the connection with that routing id is dead."""
    leader, transport = views.leader(), views.replica(4).transport
    link = transport._links[str(leader)]
    old = link.dialer.socket
    link.dialer.socket = None
    try:
        link.dialer.dial(TIME.monotonic())
        views.until(lambda: not link.is_up, "the new connection is not read")
        old.close()
        views.until(lambda: link.is_up, "the one after it is")
    finally:
        old.close()


def test_malformed_and_foreign_messages_change_nothing(views: Views) -> None:
    leader = views.leader()
    epoch = views.described()[leader]["reign"]
    endpoint = views.voters[leader]
    port = int(endpoint.rpartition(":")[2])
    vote = {"type": "request_vote", "term": 2**40, "last_log_index": 2**40, "last_log_term": 2**40}
    dropped = views.replica(leader).transport.dropped
    with zmq.Context() as context, context.socket(zmq.DEALER) as stranger:
        stranger.setsockopt(zmq.LINGER, 500)
        stranger.setsockopt(zmq.ROUTING_ID, b"2#1")
        stranger.connect(endpoint)
        parts = [
            b"", b"\xff" * 500, b"\x80\x04\x95", msgpack.packb([1] * 20_000),
            frames.encode("another cluster", Frame("2", 1, 5, vote)),
            frames.encode(CLUSTER_ID, Frame("77", 2, 5, vote)),  # does not match its routing id
            frames.encode(CLUSTER_ID, Frame("x", 1, 5, vote)),
        ]  # fmt: skip
        for part in parts:
            stranger.send(part)
        stranger.send_multipart([b"many", b"parts", b""])
        with socket.create_connection(("127.0.0.1", port)) as raw:
            raw.sendall(b"GET / HTTP/1.1\r\n\r\n" + b"\x00" * 1_000)
            views.until(
                lambda: views.replica(leader).transport.dropped >= dropped + len(parts) + 1,
                "all of it has been dropped",
            )
    views.turn_for(ELECTION_S_MAX)
    assert views.leader() == leader
    assert views.described()[leader]["reign"] == epoch
    assert views.replica(leader).failures == 0


def can_succeed(views: Views, leader: int) -> bool:
    """Whether the followers can elect each other and have acknowledged the leader's whole log.
    The library hands over to no others, and a leader appends its clock from time to time."""
    leading = views.replica(leader)
    followers = [views.replica(node) for node in views.voters if node != leader]
    matches = {leading._SyncObj__raftMatchIndex[follower.selfNode] for follower in followers}
    can_vote = all(
        not follower.blank and follower.isNodeConnected(other.selfNode)
        for follower, other in itertools.permutations(followers, 2)
    )
    return can_vote and matches == {leading._SyncObj__getCurrentLogIndex()}


@pytest.mark.parametrize("replies_fail", [False, True])
def test_a_leader_that_is_closed_transfers_its_leadership(
    views: Views, replies_fail: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = views.leader()
    # From now on no node starts an election by itself, because the time-out is a minute.
    monkeypatch.setattr(ViewReplica, "_SyncObj__generateRaftTimeout", lambda _: 60.0)
    followers = [views.replica(node) for node in (1, 2, 3) if node != leader]
    views.until(
        lambda: all(
            follower._SyncObj__raftElectionDeadline > TIME.monotonic() + 50
            for follower in followers
        ),
        "every follower has the new time-out",
    )
    views.until(lambda: can_succeed(views, leader), "no entry is under way")
    views.views.pop(leader).close()
    for follower in followers if replies_fail else ():
        link = follower.transport._links[str(leader)]
        follower.transport._down(link)  # it notices the end before it reads the last message
        link.dialer.dial(TIME.monotonic())
    others = [view for node, view in views.views.items() if node in (1, 2, 3)]
    views.until(
        lambda: any(v.described()["role"] == "leader" for v in others), "it has handed over"
    )


def test_a_lease_has_one_valid_holder_even_if_the_leader_is_killed(views: Views) -> None:
    job, ttl_ms = next(names), limits.LEASE_TTL_MS_MIN
    asked_at = time.monotonic()
    first = views.acquire(4, job, "a", ttl_ms)
    valid_until = asked_at + limits.LEASE_HOLDER_SHARE * ttl_ms / 1000
    views.crash(views.leader())
    while (second := views.acquire(4, job, "b", ttl_ms)).kind == HELD:
        assert time.monotonic() < asked_at + 30
        views.turn_for(0.1)
    assert time.monotonic() > valid_until
    assert second.token > first.token
