"""One replica takes its log over after the majority is lost, and the lost replicas come back."""

from __future__ import annotations

import pytest

from aegis_cluster.ids import TERM_LEAP
from tests.raft.harness import DATA, Cluster, member, membership


def write(cluster, node, count):
    for _ in range(count):
        cluster[node].propose(DATA, 100)
        cluster.tick()
    cluster.tick(3)


def recovered(*, lost, since):
    """Node 1 goes on alone. The others have committed `lost` entries more, and it `since`."""
    cluster = Cluster(1, 2, 3)
    cluster.elect(2)
    write(cluster, 2, 3)
    cluster.cut(1)
    write(cluster, 2, lost)
    cluster[1].take_over(TERM_LEAP, membership(1), 50)
    write(cluster, 1, since)
    assert cluster[1].is_ready_leader
    return cluster


def readmit(cluster):
    cluster.heal()
    for node in (2, 3):
        cluster[1].change_membership(cluster[1].membership.with_learner(member(node)), 50)
        cluster.tick(20)


@pytest.mark.parametrize("since", [0, 20])
@pytest.mark.parametrize("compacts", [False, True])
def test_replicas_that_have_committed_more_are_rebuilt_and_never_lead(since, compacts):
    cluster = recovered(lost=8, since=since)
    if compacts:
        cluster.hosts[2].compact(cluster[2].commit_hint)
    entries = cluster.hosts[1].entries()
    readmit(cluster)
    assert cluster.hosts[1].entries()[: len(entries)] == entries
    assert [cluster[node].damaged for node in (1, 2, 3)] == [False, True, True]
    assert cluster.leaders() == [1]


def test_replicas_that_have_nothing_more_go_on_with_their_logs():
    cluster = recovered(lost=0, since=2)
    readmit(cluster)
    assert cluster.hosts[2].entries() == cluster.hosts[1].entries()
    assert not cluster[2].damaged
    assert not cluster[2].predates_forced_recovery


def test_a_majority_that_has_heard_of_the_recovery_elects_nobody_even_after_a_restart():
    cluster = recovered(lost=2, since=1)
    cluster[3].fence(TERM_LEAP)
    cluster.tick(3)
    for node in (1, 2, 3):
        cluster.hosts[node].crash()
        cluster.hosts[node].start()
    cluster.tick(100)
    assert cluster.leaders() == [1]
