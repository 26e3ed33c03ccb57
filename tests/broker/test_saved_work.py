"""A shard puts off work that nobody waits for, but not for long."""

from __future__ import annotations

from typing import Any

import pytest

from aegis_cluster.broker.groups.coordinator import EXPIRE_EVERY_MS
from aegis_cluster.broker.replica.partition import FOLLOWER_APPLIES_FRAMES
from aegis_cluster.broker.shard import IDLE_MS
from aegis_cluster.broker.subscriptions.coordinator import STALL_MS
from aegis_cluster.errors import PeerViolation
from aegis_cluster.limits import IDLE_TICK_MS, RAFT_HEARTBEAT_TICKS, RAFT_TICK_MS
from aegis_cluster.wire.messages.base import read
from aegis_cluster.wire.messages.peers import SendRaft
from aegis_cluster.wire.messages.records import Fetch, FetchItem
from tests.broker.harness import Client, Cluster, Host, batch


def test_a_follower_applies_after_many_frames_or_the_next_heartbeat() -> None:
    cluster = Cluster()
    log_id = cluster.topic().partitions[0].log_id
    client = Client(cluster, cluster.elect(log_id))
    followers = [host.partition(log_id) for host in cluster.followers(log_id)]
    lags = set()
    for number in range(3 * FOLLOWER_APPLIES_FRAMES - 5):
        sent = client.produce(log_id, batch(b"1"))
        cluster.settle()
        assert client.outcome(sent)[0] == number
        lags |= {follower.replica.commit_index - follower.applied for follower in followers}
    assert max(lags) == FOLLOWER_APPLIES_FRAMES - 1
    cluster.tick(1 + RAFT_HEARTBEAT_TICKS)  # the first tick sends the entries that were held back
    assert [follower.high_watermark for follower in followers] == [number + 1] * 2


def pause_ms(cluster: Cluster, host: Host) -> int:
    """Return the time from the shard's next tick to the one after it."""
    due_ms = host.alive.next_turn_ms
    cluster.until(lambda: cluster.now_ms >= due_ms, "a tick")
    return host.alive.next_turn_ms - cluster.now_ms


@pytest.mark.parametrize("work", ["a write", "a read"])
def test_an_idle_shard_ticks_seldom_until_it_has_work(work: str) -> None:
    cluster = Cluster()
    log_id = cluster.topic().partitions[0].log_id
    leader = cluster.elect(log_id)
    client = Client(cluster, leader)
    client.stored(log_id, batch(b"0"))
    cluster.until(lambda: leader.alive.manager.is_quiet, "quiet replicas")
    cluster.tick(IDLE_MS // RAFT_TICK_MS)
    waiting = Fetch(5_000, [FetchItem(log_id, 1, 1_000)])
    client.send(waiting.api, list(waiting))
    cluster.settle()
    assert pause_ms(cluster, leader) == IDLE_TICK_MS
    if work == "a write":
        client.produce(log_id, batch(b"1"))
    else:
        fetch = Fetch(5_000, [FetchItem(log_id, 0, 1_000)])
        client.send(fetch.api, list(fetch))
    cluster.settle()
    assert pause_ms(cluster, leader) == RAFT_TICK_MS


def test_fetches_that_wait_for_less_than_a_tick_are_answered_on_time() -> None:
    cluster = Cluster()
    log_id = cluster.topic().partitions[0].log_id
    leader = cluster.elect(log_id)
    client = Client(cluster, leader)
    client.stored(log_id, batch(b"0"))
    cluster.tick(10)
    begun_ms = cluster.now_ms
    fetches = {ms: Fetch(ms, [FetchItem(log_id, 1, 1_000)]) for ms in (7, 5_000, 2)}
    sent = {ms: client.send(fetch.api, list(fetch)) for ms, fetch in fetches.items()}
    cluster.settle()
    for ms in (2, 7):
        assert client.reply(sent[ms]) is None
        assert leader.alive.next_turn_ms == begun_ms + ms
        cluster.now_ms = begun_ms + ms
        cluster.settle()
        assert client.reply(sent[ms]).code == 0
    assert leader.alive.next_turn_ms == begun_ms + RAFT_TICK_MS


def test_coordinators_do_not_take_an_idle_shard_for_a_stalled_one() -> None:
    assert min(2 * EXPIRE_EVERY_MS, STALL_MS) > IDLE_TICK_MS


@pytest.mark.parametrize(
    "item", [[-1, 0, []], [2**63, 0, []], [1, -2, []], [True, 0, []], [1, 0, "x"], [1, 0], 7]
)
def test_a_malformed_item_among_raft_messages_is_refused(item: Any) -> None:
    with pytest.raises(PeerViolation):
        read(SendRaft, [[[1, -1, []], item]])
    (item,) = read(SendRaft, [[[1, -1, [8], "a later field"]]]).messages
    assert list(item) == [1, -1, [8]]
