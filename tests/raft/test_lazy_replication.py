"""Small entries go to a bare majority first, and soon after to the other followers."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from aegis_cluster.ids import LogIndex, Member
from aegis_cluster.limits import RAFT_LAZY_BYTES
from aegis_cluster.raft.config import RaftConfig
from aegis_cluster.raft.core import Role
from aegis_cluster.raft.lazy_replication import (
    ASK_ALL_ENTRIES_MAX,
    ASK_ALL_ENTRIES_MIN,
    SLOW_MAX,
    SlowCommits,
)
from aegis_cluster.raft.messages import AppendRefusal, AppendReply, AppendRequest, Heartbeat
from tests.raft.harness import DATA, Cluster, member, role_of

if TYPE_CHECKING:
    from aegis_cluster.raft.replica import Replica

TWO, THREE = member(2), member(3)
LAZY = RaftConfig(lazy_entries=4)


def established(*, voters: int = 3, config: RaftConfig = LAZY) -> tuple[Cluster, Replica]:
    """Return a cluster and its leader, with up-to-date followers."""
    cluster = Cluster(*range(1, voters + 1), config=config)
    leader = cluster.elect(1)
    cluster.tick()
    return cluster, leader


def asked(leader: Replica) -> dict[int, tuple[int, int]]:
    """Return the entries that one round sends: node -> (first, last)."""
    effects = leader.take_effects()
    leader.effects_done(effects)
    return {
        to.node: (message.prev_index + 1, message.last_index)
        for to, message in effects.send
        if isinstance(message, AppendRequest) and message.last_index > message.prev_index
    }


def acknowledge(leader: Replica, sender: Member, index: int) -> None:
    leader.receive(sender, AppendReply(leader.term, LogIndex(index), LogIndex(0)))


def propose(leader: Replica, count: int = 1, size: int = 100) -> None:
    for _ in range(count):
        leader.propose(DATA, size)


def test_a_catch_up_goes_back_to_an_append_that_its_pipeline_has_lost() -> None:
    _, leader = established()
    for index in (2, 3):
        propose(leader)
        assert asked(leader)[2] == (index, index)
    leader.slow_down(TWO, LogIndex(3))
    leader.receive(TWO, AppendRefusal(leader.term, LogIndex(2), LogIndex(1), leader.term))
    assert asked(leader)[2][0] == 2


def test_one_follower_of_two_is_enough_for_a_commit() -> None:
    _, leader = established()
    propose(leader)
    assert asked(leader) == {2: (2, 2)}
    acknowledge(leader, TWO, 2)
    assert leader.commit_index == 2


@pytest.mark.parametrize(("voters", "needed"), [(2, 1), (4, 2), (5, 2), (7, 3)])
def test_small_entries_go_only_to_a_bare_majority(voters: int, needed: int) -> None:
    _, leader = established(voters=voters)
    propose(leader)
    assert len(asked(leader)) == needed


def test_the_other_followers_get_several_entries_in_one_append() -> None:
    _, leader = established()
    for index in range(2, 5):
        propose(leader)
        assert asked(leader) == {2: (index, index)}
        acknowledge(leader, TWO, index)
    propose(leader)
    assert asked(leader) == {2: (5, 5), 3: (2, 5)}


def test_the_other_followers_get_waiting_entries_at_the_next_tick() -> None:
    _, leader = established()
    propose(leader)
    asked(leader)
    leader.tick()
    assert asked(leader) == {3: (2, 2)}


def test_large_entries_go_to_all_followers_at_once() -> None:
    _, leader = established()
    propose(leader, size=RAFT_LAZY_BYTES)
    assert asked(leader) == {2: (2, 2), 3: (2, 2)}


def test_the_follower_that_replies_first_gets_new_entries_first() -> None:
    _, leader = established()
    propose(leader)
    asked(leader)  # node 2 does not reply
    leader.tick()
    asked(leader)
    acknowledge(leader, THREE, 2)
    assert leader.commit_index == 2
    propose(leader)
    assert asked(leader) == {3: (3, 3)}


def test_after_a_lost_link_the_other_followers_get_entries_at_once() -> None:
    _, leader = established()
    propose(leader)
    asked(leader)
    leader.link_lost(TWO)
    assert asked(leader) == {3: (2, 2)}


def test_a_follower_that_returns_gets_the_missing_entries_at_once() -> None:
    cluster, leader = established()
    cluster.cut(3)
    leader.link_lost(THREE)
    propose(leader)
    cluster.settle()
    cluster.heal()
    leader.link_up(THREE)
    cluster.settle()
    assert cluster[3].log.last_index == 2, "the follower lacks an entry before the next tick"


def test_the_successor_in_a_transfer_gets_all_entries_at_once() -> None:
    cluster, leader = established()
    propose(leader)
    cluster.settle()
    leader.transfer_leadership(THREE)
    cluster.settle()
    assert role_of(cluster[3]) is Role.LEADER


def test_hurry_sends_uncommitted_entries_to_all_followers() -> None:
    _, leader = established()
    propose(leader)
    asked(leader)
    assert leader.relies_on_few
    leader.hurry()
    assert asked(leader) == {3: (2, 2)}
    acknowledge(leader, TWO, 2)
    assert not leader.relies_on_few
    leader.hurry()
    assert asked(leader) == {}


@pytest.mark.parametrize(("late_is_quicker", "followers"), [(True, 2), (False, 1)])
def test_slow_commits_suspend_laziness_only_if_asking_all_has_helped(
    late_is_quicker: bool, followers: int
) -> None:
    _, leader = established()
    for _ in range(SLOW_MAX + 1):
        propose(leader)
        (first,) = asked(leader)
        leader.hurry()
        (late,) = asked(leader)
        for node in (late, first) if late_is_quicker else (first, late):
            acknowledge(leader, member(node), leader.log.last_index)
    propose(leader)
    assert len(asked(leader)) == followers


def fail(slow: SlowCommits, last_index: int) -> int:
    """Report slow commits until laziness is suspended; return for how many entries."""
    for _ in range(SLOW_MAX + 1):
        slow.note(LogIndex(last_index))
    return slow.ask_all_until - last_index


def test_each_failure_suspends_laziness_for_longer_until_it_works_again() -> None:
    slow, index, lengths = SlowCommits(), 1, []
    for _ in range(10):
        lengths.append(fail(slow, index))
        index = slow.ask_all_until + 1
    assert lengths[:3] == [ASK_ALL_ENTRIES_MIN * times for times in (1, 2, 4)]
    assert lengths[-1] == ASK_ALL_ENTRIES_MAX
    index += 2 * ASK_ALL_ENTRIES_MAX  # many quick commits
    assert fail(slow, index) == ASK_ALL_ENTRIES_MIN


def test_occasional_slow_commits_do_not_suspend_laziness() -> None:
    slow = SlowCommits()
    for index in range(1, 10_000, 20):
        slow.note(LogIndex(index))
    assert slow.ask_all_until == 0


def test_a_follower_keeps_up_unless_it_leaves_an_append_unanswered() -> None:
    _, leader = established()
    propose(leader)
    asked(leader)
    acknowledge(leader, TWO, 2)
    assert leader.progress[THREE].keeps_up(leader.commit_index)
    leader.tick()
    asked(leader)
    assert not leader.progress[THREE].keeps_up(leader.commit_index)


def test_a_follower_with_a_full_disk_does_not_keep_up() -> None:
    _, leader = established()
    leader.hold(THREE, held=True)
    propose(leader)
    asked(leader)
    acknowledge(leader, TWO, 2)
    leader.tick()
    assert asked(leader) == {}
    assert not leader.progress[THREE].keeps_up(leader.commit_index)


def test_appends_stand_in_for_heartbeats_only_while_they_come_and_are_acknowledged() -> None:
    _, leader = established(config=RaftConfig(lazy_heartbeats=True))

    def beaten(*, writes: bool) -> set[Member]:
        found = set()
        for _ in range(leader.config.heartbeat_ticks):
            if writes:
                propose(leader)
                asked(leader)
                acknowledge(leader, TWO, leader.log.last_index)
            leader.tick()
            leader.effects_done(effects := leader.take_effects())
            found |= {to for to, message in effects.send if isinstance(message, Heartbeat)}
        return found

    beaten(writes=True)
    assert beaten(writes=True) == {THREE}
    assert beaten(writes=False) == {TWO, THREE}
