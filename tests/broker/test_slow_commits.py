"""A commit that takes too long with a bare majority is late, and then all members are asked."""

from __future__ import annotations

import random
import statistics
from types import SimpleNamespace
from typing import TYPE_CHECKING, cast

from aegis_cluster.broker.replica.slow_commits import HURRY_MS, HURRY_MS_MAX, SlowCommits
from tests.broker.harness import Client, Cluster, batch

if TYPE_CHECKING:
    from aegis_cluster.broker.replica.partition import Partition


def partition(log_id: int, *, last_index: int, commit_index: int) -> Partition:
    log = SimpleNamespace(last_index=last_index)
    replica = SimpleNamespace(log=log, commit_index=commit_index, relies_on_few=True)
    return cast("Partition", SimpleNamespace(log_id=log_id, replica=replica))


def test_only_a_commit_that_still_waits_is_late() -> None:
    hurry = SlowCommits()
    quick, slow = (partition(log_id, last_index=5, commit_index=4) for log_id in (1, 2))
    assert hurry.due_ms is None
    hurry.follow(quick, 10)
    hurry.follow(slow, 11)
    hurry.follow(quick, 12)  # a later entry; the oldest one counts
    assert hurry.due_ms == 10 + HURRY_MS
    quick.replica.commit_index = quick.replica.log.last_index
    assert list(hurry.late(10 + HURRY_MS)) == []
    assert hurry.due_ms == 11 + HURRY_MS
    assert list(hurry.late(11 + HURRY_MS)) == [slow]
    assert hurry.due_ms is None


def test_a_quick_commit_leaves_no_reason_to_wake_up() -> None:
    hurry, replica = SlowCommits(), partition(1, last_index=5, commit_index=4)
    hurry.follow(replica, 10)
    replica.replica.commit_index, replica.replica.relies_on_few = 5, False
    hurry.follow(replica, 11)
    assert hurry.due_ms is None


def slow_among(hurry, times_ms):
    """Let commits take these times, one after the other, and return whether each was slow."""
    replica, found, now_ms = partition(1, last_index=0, commit_index=0), [], 0
    for took_ms in times_ms:
        replica.replica.log.last_index += 1
        replica.replica.relies_on_few = True
        hurry.follow(replica, now_ms)
        now_ms += took_ms
        found.append(hurry.late(now_ms - 1) == [replica])
        replica.replica.commit_index += 1
        replica.replica.relies_on_few = False
        hurry.follow(replica, now_ms)
    return found


def test_on_a_busy_machine_only_the_slowest_commits_are_late() -> None:
    rng = random.Random(0)
    found = slow_among(SlowCommits(), [rng.randint(5, 20) for _ in range(2_000)])
    assert 0.03 < statistics.mean(found) < 0.07


def test_the_time_has_a_limit_and_gets_short_again() -> None:
    hurry = SlowCommits()
    assert all(slow_among(hurry, [HURRY_MS_MAX + 1] * 100))
    assert not any(slow_among(hurry, [HURRY_MS_MAX] + [1] * 250))
    assert slow_among(hurry, [HURRY_MS + 1]) == [True]


def test_every_replica_learns_of_a_commit_without_another_entry() -> None:
    """A replica that gets entries only after their commit applies them before it syncs them."""
    cluster = Cluster()
    log_id = cluster.topic().partitions[0].log_id
    client = Client(cluster, cluster.elect(log_id))
    for _ in range(3):
        client.stored(log_id, batch(b"x"))
    cluster.tick(5)
    replicas = [host.partition(log_id) for host in cluster.alive]
    assert {replica.log.commit_index for replica in replicas} == {replicas[0].log.last_index}
