"""A leader that is being replaced serves no stale read, even if replies arrive late.

A read may be served only from a state with every entry that was committed before its request."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster.raft import leading
from aegis_cluster.raft.messages import HeartbeatReply
from aegis_cluster.raft.reads import Reads
from tests.planted import assert_found, fails, replacing
from tests.raft.harness import DATA, Cluster, member

if TYPE_CHECKING:
    from collections.abc import Callable

    from aegis_cluster.ids import LogIndex


def replaced() -> tuple[Cluster, LogIndex]:
    """Node 1 gets two reads: one while it leads, one after node 2 has replaced it and committed an
    entry. The replies to the heartbeats of the first read arrive only after the second one."""
    cluster = Cluster(1, 2, 3)
    old = cluster.elect(1)
    old.read_index(1)
    cluster.collect()
    for letter in [cluster.letters.popleft() for _ in range(len(cluster.letters))]:
        cluster.deliver(letter)
    cluster.collect()
    late = [letter for letter in cluster.letters if isinstance(letter.message, HeartbeatReply)]
    assert late, "the followers have not replied"
    cluster.letters.clear()

    cluster.cut(1)
    for other in (2, 3):
        cluster[other].link_lost(member(1))
    new = cluster.elect(2)
    new.propose(DATA, 1)
    cluster.settle()
    old.read_index(2)
    cluster.collect()
    cluster.heal()
    for letter in late:
        cluster.deliver(letter)
    cluster.collect()
    return cluster, new.commit_index


def check_late_answers() -> None:
    cluster, committed = replaced()
    served = dict(cluster.hosts[1].ready)
    assert 1 in served, "node 1 did not serve the read from its own term"
    assert served.get(2, committed) >= committed, "a read misses what was committed before it"


def check_leads_again() -> None:
    cluster, committed = replaced()
    cluster.settle()
    cluster.tick(3)
    for other in (1, 3):
        cluster[other].link_lost(member(2))
    cluster.elect(1)
    for context in (3, 4, 5):
        cluster[1].read_index(context)
        cluster.tick()
    served = dict(cluster.hosts[1].ready)
    assert {3, 4, 5} <= served.keys()
    assert served.get(2, committed) >= committed, "a read of another term was kept"


class JoinsTheRoundUnderWay(Reads):
    """Serves a later read on the strength of replies that were sent before it."""

    def begin_round(self, commit_index: LogIndex) -> None:
        if not self.rounds:
            super().begin_round(commit_index)
            return
        under_way = self.rounds.pop()
        self.rounds.append(under_way._replace(contexts=(*under_way.contexts, *self.waiting)))
        self.waiting.clear()


class KeepsReadsOverTerms(Reads):
    """Keeps the reads of an earlier term when the replica leads again."""

    def __init__(self) -> None:
        super().__init__()
        self.rounds = KEPT

    def contexts(self) -> list[int]:
        return self.waiting


KEPT: list[Any] = []
CHECKS = [(check_late_answers, JoinsTheRoundUnderWay), (check_leads_again, KeepsReadsOverTerms)]


@pytest.mark.parametrize(("check", "mistake"), CHECKS, ids=lambda function: function.__name__)
def test_reads_are_never_stale_during_a_change_of_leader(
    check: Callable[[], None], mistake: type[Reads]
) -> None:
    assert_found(replacing(leading, "Reads", mistake), fails(check, match="a read"))
