"""A leader with a very slow disk hands over to nodes with faster disks."""

from __future__ import annotations

import pytest

from aegis_cluster.broker.reconcile.members import is_preferred_leader
from tests.broker.harness import Client, Cluster, Host, batch

pytestmark = pytest.mark.timeout(300)  # heavy computation; a busy machine needs longer


def sync(cluster: Cluster, times: dict[Host, int], ticks: int) -> None:
    """Lets time pass while every disk syncs regularly at its own speed."""
    for _ in range(ticks):
        for host, took_ms in times.items():
            host.alive.disks.note_sync(took_ms)
        cluster.tick()


def test_a_leader_with_a_far_slower_disk_hands_over_until_it_recovers() -> None:
    cluster = Cluster()
    log_ids = [placed.log_id for placed in cluster.topic(partitions=3).partitions]
    cluster.tick(150)
    slow = cluster.elect(log_ids[0])
    times = {host: 800 if host is slow else 2 for host in cluster.alive}

    def leads() -> list[int]:
        return [log_id for log_id in (0, *log_ids) if cluster.leader(log_id) in (None, slow)]

    for _ in range(40):
        sync(cluster, times, 10)
        if not leads():
            break
    assert not leads(), "the slow node leads neither the metadata nor a topic"
    sync(cluster, times, 200)
    assert not leads(), "the balancer returns nothing to the slow node"
    for log_id in log_ids:
        Client(cluster, cluster.elect(log_id)).stored(log_id, batch(b"x"))
    sync(cluster, dict.fromkeys(cluster.alive, 2), 500)
    preferred = [
        log_id for log_id in log_ids if is_preferred_leader(slow.alive.env, slow.partition(log_id))
    ]
    cluster.until(
        lambda: all(cluster.leader(log_id) is slow for log_id in preferred),
        "until it is well again",
    )


def test_disks_that_are_equally_slow_change_no_leader() -> None:
    cluster = Cluster()
    log_id = cluster.topic().partitions[0].log_id
    cluster.tick(150)
    leader, term = cluster.elect(log_id), cluster.elect(log_id).partition(log_id).replica.term
    sync(cluster, dict.fromkeys(cluster.alive, 300), 150)
    assert cluster.elect(log_id) is leader
    assert leader.partition(log_id).replica.term == term


def test_a_single_slow_sync_changes_no_leader() -> None:
    cluster = Cluster()
    log_id = cluster.topic().partitions[0].log_id
    cluster.tick(150)
    leader = cluster.elect(log_id)
    for _ in range(5):
        leader.alive.disks.note_sync(2_000)
        sync(cluster, dict.fromkeys(cluster.alive, 2), 20)
    assert cluster.elect(log_id) is leader


def test_after_a_pause_messages_are_handled_before_timers() -> None:
    """However long a process was paused, the pause counts as one tick."""
    cluster = Cluster()
    log_id = cluster.topic().partitions[0].log_id
    Client(cluster, cluster.elect(log_id)).stored(log_id, batch(b"x"))
    leader = cluster.elect(log_id)
    term = leader.partition(log_id).replica.term
    for _ in range(60):
        cluster.now_ms += 5_000  # far beyond every election time-out
        cluster.settle()
    assert cluster.leader(log_id) is leader
    assert leader.partition(log_id).replica.term == term
