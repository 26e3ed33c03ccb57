"""The simulation and the scripts find each planted mistake in the Raft core."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import pytest

from aegis_cluster.errors import InvariantBroken
from aegis_cluster.raft import replica
from aegis_cluster.raft.leading import Leadership
from aegis_cluster.raft.messages import (
    AppendReply,
    AppendRequest,
    Entry,
    Envelope,
    Message,
    PreVoteRequest,
    VoteRequest,
)
from aegis_cluster.raft.replica import Replica
from tests.planted import assert_found, fails, find, replacing
from tests.raft.script import Script
from tests.raft.simulation import RaftSimulation, Violation
from tests.raft.test_scripts import SCRIPTS

if TYPE_CHECKING:
    from aegis_cluster.ids import LogIndex, Member

SEEDS_MAX = 400
STEPS = 4_000


Mistake = Replica | Leadership


def planted(mistake: type[Mistake]) -> Callable[[pytest.MonkeyPatch], None]:
    """Return a patch that puts a subclass in the place of its base."""
    patch = replacing(replica, "Replica" if issubclass(mistake, Replica) else "Leadership", mistake)
    patch.__name__ = mistake.__name__
    return patch


class CountsItselfBeforeItsFsync(Leadership):
    """Counts entries of the leader that are not on its own disk yet."""

    def _held_by_me(self) -> LogIndex:
        return self._core.log.last_index


class PromisesBeforeItsFsync(Replica):
    """Sends votes and acknowledgements before they are durable."""

    def _promise(self, to: Member, message: Message) -> None:
        self._send.append(Envelope(to, message))
        self.has_effects = True


class VotesTwice(Replica):
    """Votes for two candidates in one term."""

    def _may_vote(self, sender: Member, request: VoteRequest) -> bool:
        if self.leader is None and self.vote not in (None, sender):
            self.vote = None
        return super()._may_vote(sender, request)


class VotesForAnyLog(Replica):
    """Violates Raft §5.4.1: votes for a candidate with an older log."""

    def _may_vote(self, sender: Member, request: VoteRequest) -> bool:
        return self.vote in (None, sender) and self.leader is None

    def _would_vote(self, request: PreVoteRequest) -> bool:
        return request.proposed_term > self.term and not self._hears_leader()


class CutsOnEveryAppend(Replica):
    """Removes later entries when an old append arrives late."""

    def _store(self, entries: tuple[Entry, ...]) -> None:
        if entries and entries[0].index <= self.log.last_index:
            self._truncate_log(entries[0].index)
        super()._store(entries)


class AcknowledgesItsWholeLog(Replica):
    """Acknowledges its last entry instead of the last one that matches."""

    def _acknowledge(self, sender: Member, matched: LogIndex) -> None:
        reply = AppendReply(self.term, self.log.last_index, self.commit_index)
        self._promise(sender, reply)


class SkipsTheConsistencyCheck(Replica):
    """Violates Raft §5.3: accepts entries that do not continue its log."""

    def _refuse(self, sender: Member, request: AppendRequest) -> None:
        if request.prev_index <= self.log.last_index:
            self._accept(sender, request)
        else:
            super()._refuse(sender, request)


class BelievesTheLeadersCommitIndex(Replica):
    """Commits up to the leader's commit index, even entries that may not match."""

    def _accept(self, sender: Member, request: AppendRequest) -> None:
        super()._accept(sender, request)
        self.commit(min(request.commit_index, self.log.last_index))


class ReadsWithoutARound(Leadership):
    """Serves reads as a deposed leader."""

    def _confirmed_round(self) -> int:
        return self.reads.newest


class ReadsBeforeItsNoop(Leadership):
    """Serves reads as a new leader that does not know the commit index yet."""

    def _is_established(self) -> bool:
        return True


class WaitsForNobody(Leadership):
    """Breaks liveness: never repeats a lost append."""

    def _is_stalled(self, progress: object) -> bool:
        return False


class NeverCampaigns(Replica):
    """Breaks liveness: no replica campaigns."""

    def _may_campaign(self) -> bool:
        return False


class RemovedLeaderNeverCampaigns(Replica):
    """Breaks liveness (thesis §4.2.2): only the removed leader has the entry that removes it."""

    def _may_campaign(self) -> bool:
        return self.is_voter and not self.damaged


MISTAKES = [
    CountsItselfBeforeItsFsync,
    PromisesBeforeItsFsync,
    VotesTwice,
    VotesForAnyLog,
    CutsOnEveryAppend,
    AcknowledgesItsWholeLog,
    SkipsTheConsistencyCheck,
    BelievesTheLeadersCommitIndex,
    ReadsWithoutARound,
    ReadsBeforeItsNoop,
    WaitsForNobody,
    NeverCampaigns,
    RemovedLeaderNeverCampaigns,
]


@pytest.mark.mistakes
@pytest.mark.parametrize("mistake", MISTAKES)
def test_some_seed_of_the_simulation_finds_the_mistake(mistake: type[Mistake]) -> None:
    def run(seed: int) -> None:
        RaftSimulation(seed, replica.Replica).run(STEPS)

    find(planted(mistake), fails(run, Violation, InvariantBroken, AssertionError), SEEDS_MAX)


# These mistakes need a rare order of events, so a script reveals each of them.


class CommitsOlderTermsByCounting(Leadership):
    """Violates Raft §5.4.2: commits entries of older terms by counting replicas."""

    def _may_commit(self, index: LogIndex) -> bool:
        return index > 0


class ChangesBeforeItsNoop(Leadership):
    """Changes the membership before the leader's own no-op is committed."""

    def _may_change_membership(self) -> bool:
        return self._core.membership_index <= self._core.commit_index


class ChangesTwiceAtOnce(Leadership):
    """Violates thesis §4.1: starts a second membership change during the first."""

    def _may_change_membership(self) -> bool:
        return self._is_established()


class IsNeverLoyal(Replica):
    """Votes although its leader is alive."""

    def _hears_leader(self) -> bool:
        return False


class IsLoyalBeyondTheLink(Replica):
    """Ignores lost links, which makes failover slow."""

    def _lost_leader(self) -> None:
        pass


class LeadsWithoutAQuorum(Leadership):
    """Continues to lead without a majority."""

    def _check_quorum(self) -> bool:
        return True


class NeverGivesWay(Replica):
    """Splits the vote when two replicas campaign at once."""

    def _yields_to(self, sender: Member, request: PreVoteRequest) -> bool:
        return False


SHOWN = [
    ("figure_8", CommitsOlderTermsByCounting),
    ("membership_bug", ChangesBeforeItsNoop),
    ("membership_bug", ChangesTwiceAtOnce),
    ("stickiness_and_lost_link", IsNeverLoyal),
    ("stickiness_and_lost_link", IsLoyalBeyondTheLink),
    ("check_quorum", LeadsWithoutAQuorum),
    ("two_candidates", NeverGivesWay),
]


@pytest.mark.parametrize(("script", "mistake"), SHOWN)
def test_the_mistake_changes_the_recorded_dialogue(script: str, mistake: type[Mistake]) -> None:
    expected = (SCRIPTS / f"{script}.txt").read_text(encoding="utf-8")

    def differs() -> bool:
        try:
            return Script(replica.Replica).run(expected) != expected
        except InvariantBroken:
            return True

    assert_found(planted(mistake), differs)
