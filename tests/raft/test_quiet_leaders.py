"""A quiet leader sends nothing, and still learns that it was replaced."""

from __future__ import annotations

import pytest

from aegis_cluster.raft.config import RaftConfig
from aegis_cluster.raft.core import Role
from tests.raft.harness import Cluster

CONFIG = RaftConfig(quiet_ticks=5)


@pytest.mark.parametrize("voters", [(1, 2, 3), (1, 2, 3, 4, 5)], ids=len)
def test_a_quiet_leader_steps_down_for_a_candidate_that_cannot_reach_it(voters) -> None:
    cluster = Cluster(*voters, config=CONFIG)
    old = cluster.elect(1)
    cluster.tick(20)
    cluster.cut_off |= {(1, 3), (3, 1)}
    cluster[3].campaign()  # refused, but the other followers wake up
    cluster.settle()
    for node in set(voters) - {1, 3}:
        cluster[node]._elapsed = CONFIG.election_ticks_min
    assert old.quiet
    cluster.elect(3)
    assert old.role is Role.FOLLOWER


def test_heartbeats_follow_the_shared_ticks_and_slow_down_once_all_are_up_to_date() -> None:
    cluster = Cluster(1, 2, 3)
    leader = cluster.elect(1)
    beats = []
    for tick in range(101, 120):
        leader.tick(shared_tick=tick)
        cluster.collect()
        beats += [tick] * bool(cluster.letters)
        cluster.settle()
    assert 102 in beats
    assert beats[-4:] == [108, 111, 114, 117]
