"""With `may_lose_tail`, a majority may lose acknowledged entries (`durability = "memory"`)."""

from __future__ import annotations

import random

import pytest

from aegis_cluster.ids import LogIndex, Term
from aegis_cluster.raft.config import RaftConfig
from aegis_cluster.raft.log import RaftLog
from aegis_cluster.raft.messages import AppendReply, AppendRequest, Entry
from aegis_cluster.raft.replica import Replica
from tests.raft.harness import DATA, member, membership

LEADER = member(1)
LOSSY = RaftConfig(may_lose_tail=True)


def follower(config: RaftConfig) -> Replica:
    """Return a follower with entries 1 to 5 of term 1; the first 4 are committed."""
    return Replica(
        config,
        member(2),
        term=Term(1),
        vote=None,
        log=RaftLog(last_index=LogIndex(5), term_runs=[(LogIndex(1), Term(1))]),
        membership=membership(1, 2, 3),
        commit_index=LogIndex(4),
        rng=random.Random(1),
    )


def append(prev: int, *terms: int, term: int = 2, prev_term: int = 1) -> AppendRequest:
    """Return an append of a leader of `term`: entries with these terms after `prev`."""
    entries = tuple(
        Entry(LogIndex(at), Term(of), DATA, 10) for at, of in enumerate(terms, prev + 1)
    )
    last = LogIndex(prev + len(entries))
    return AppendRequest(
        Term(term), LogIndex(prev), Term(prev_term), LogIndex(0), LogIndex(0), last, entries
    )


def answer(replica: Replica) -> list[int]:
    """Return the indexes that the replica acknowledges."""
    effects = replica.take_effects()
    replica.effects_done(effects)
    return [m.matched for _, m in effects.reply if isinstance(m, AppendReply)]


@pytest.mark.parametrize(
    "request_", [append(2, 2), append(3, 2), append(3, prev_term=2), append(1, 1, 1, 2)]
)
def test_a_replica_is_rebuilt_if_the_leader_lost_entries_committed_here(
    request_: AppendRequest,
) -> None:
    replica = follower(LOSSY)
    replica.receive(LEADER, request_)
    assert replica.damaged
    assert answer(replica) == []


def test_only_entries_that_the_leader_is_known_to_have_are_acknowledged() -> None:
    replica = follower(LOSSY)
    replica.receive(LEADER, append(2))
    assert (replica.damaged, answer(replica)) == (False, [2])
    replica.receive(LEADER, append(2, 1, 1, 1))
    assert (replica.damaged, answer(replica)) == (False, [4])


def test_uncommitted_entries_are_still_replaced() -> None:
    replica = follower(LOSSY)
    replica.receive(LEADER, append(4, 2))
    assert (replica.damaged, answer(replica)) == (False, [5])
    assert replica.log.last_term == 2


def test_only_what_the_leader_has_shown_is_acknowledged() -> None:
    replica = follower(RaftConfig())
    replica.receive(LEADER, append(2))
    assert answer(replica) == [2]


def test_without_may_lose_tail_a_contradicted_replica_keeps_its_log_and_stops() -> None:
    replica = follower(RaftConfig())
    replica.receive(LEADER, append(2, 2))
    assert (replica.conflict, replica.damaged, answer(replica)) == (3, False, [])
    replica.receive(LEADER, append(2))
    replica.campaign()
    assert (replica.log.last_index, replica.log.last_term) == (5, 1)
    assert not replica.has_effects
