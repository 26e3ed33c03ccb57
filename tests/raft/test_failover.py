"""A new leader serves within a bounded number of ticks; messages take no time here.

A tick is 50 ms. The target is half a second (median) after the death of a process, 1.5 s at most,
and 2 s after a silent death.
"""

from __future__ import annotations

from statistics import median

import pytest

from aegis_cluster.wire.frame import FrameKind
from tests.raft.harness import Cluster, member

SEEDS = range(60)


def ticks_to_serve(cluster: Cluster) -> int:
    """Tick until a leader serves; return the number of ticks."""
    for ticks in range(100):
        if any(cluster[node].is_ready_leader for node in cluster.leaders()):
            return ticks
        cluster.tick()
    pytest.fail("nobody leads")


def led_by_one(voters: int, seed: int) -> Cluster:
    """Return a healthy cluster led by node 1, some ticks after the election."""
    cluster = Cluster(*range(1, voters + 1), seed=str(seed))
    cluster.elect(1)
    cluster.tick(5 + seed % 2)
    return cluster


@pytest.mark.parametrize("voters", [3, 5])
def test_a_new_leader_serves_soon_after_the_links_to_the_old_one_break(voters: int) -> None:
    waits = []
    for seed in SEEDS:
        cluster = led_by_one(voters, seed)
        cluster.hosts[1].crash()
        for node in range(2, voters + 1):
            cluster[node].link_lost(member(1))
        waits.append(ticks_to_serve(cluster))
    assert median(waits) <= 2
    assert max(waits) <= 10


def test_a_leader_is_not_named_while_the_link_to_it_is_lost() -> None:
    cluster = led_by_one(3, 0)
    assert cluster[2].connected_leader == member(1)
    cluster[2].link_lost(member(1))
    assert cluster[2].connected_leader is None
    assert cluster[2].lacks_leader
    cluster[2].link_up(member(1))
    assert cluster[2].connected_leader == member(1)
    assert cluster[1].connected_leader == member(1)


def test_failover_is_quick_even_if_links_break_one_after_the_other() -> None:
    """The first follower to notice gets no majority yet, which must not cost a whole time-out."""
    waits = []
    for seed in SEEDS:
        cluster = led_by_one(3, seed)
        cluster.hosts[1].crash()
        cluster[2].link_lost(member(1))
        cluster.tick(4)
        cluster[3].link_lost(member(1))
        waits.append(4 + ticks_to_serve(cluster))
    assert max(waits) <= 10


def test_the_first_to_lose_the_leader_leads_as_soon_as_the_others_have_lost_it_too() -> None:
    cluster = led_by_one(3, 0)
    cluster.hosts[1].crash()
    cluster[2].link_lost(member(1))
    cluster[2].campaign()
    cluster.settle()
    assert cluster.leaders() == [], "the other voter still hears the leader"
    cluster[3].link_lost(member(1))
    cluster.settle()
    assert cluster[2].is_ready_leader


def test_the_newer_log_campaigns_at_once_if_the_first_candidate_lacks_entries() -> None:
    cluster = led_by_one(3, 0)
    cluster.cut(2)
    cluster[1].propose(FrameKind.DATA, 10)
    cluster.settle()
    cluster.hosts[1].crash()
    cluster.heal()
    assert cluster[3].log.last_index > cluster[2].log.last_index
    for node in (2, 3):
        cluster[node].link_lost(member(1))
    cluster[2].campaign()
    cluster.settle()
    assert cluster[3].is_ready_leader


def test_a_time_out_replaces_a_leader_that_dies_silently() -> None:
    waits = []
    for seed in SEEDS:
        cluster = led_by_one(3, seed)
        cluster.hosts[1].crash()
        waits.append(ticks_to_serve(cluster))
    assert max(waits) <= 30


def test_a_leadership_transfer_takes_no_tick() -> None:
    for seed in SEEDS:
        cluster = led_by_one(3, seed)
        cluster[1].transfer_leadership()
        cluster.settle()
        assert ticks_to_serve(cluster) == 0
        assert cluster.leaders() != [1]


def test_a_leader_leads_on_at_once_if_its_successor_has_ended() -> None:
    cluster = led_by_one(3, 0)
    cluster.hosts[2].crash()
    cluster[1].transfer_leadership(member(2))
    cluster.settle()
    assert cluster[1].transferring
    cluster[1].link_lost(member(2))
    assert not cluster[1].transferring


def test_flapping_links_do_not_depose_a_working_leader() -> None:
    """One follower with a flapping link causes no election (stickiness)."""
    for seed in SEEDS:
        cluster = led_by_one(3, seed)
        for _ in range(20):
            cluster[2].link_lost(member(1))
            cluster.tick(2)
            cluster[2].link_up(member(1))
        cluster.tick(2)
        assert cluster.leaders() == [1]
        assert cluster[1].term == 1
