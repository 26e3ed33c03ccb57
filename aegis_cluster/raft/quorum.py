"""Majorities of matched indexes and of votes, as pure functions."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import Enum
from typing import TYPE_CHECKING

from aegis_cluster.errors import InvariantBroken

if TYPE_CHECKING:
    from aegis_cluster.ids import Member


class VoteResult(Enum):
    """The state of an election."""

    PENDING = "pending"
    WON = "won"
    LOST = "lost"


def quorum_size(voters: int) -> int:
    """Return the smallest number of voters for which any two such sets share one (Raft §5.2)."""
    return voters // 2 + 1


def majority_value(values: Iterable[int]) -> int:
    """Return the highest value that a majority has reached, given one value per voter."""
    ordered = sorted(values)
    if not ordered:
        raise InvariantBroken("a log has at least one voter")
    return ordered[(len(ordered) - 1) // 2]


def election_outcome(voters: Iterable[Member], votes: Mapping[Member, bool]) -> VoteResult:
    """Count the votes of voters. Replies of other members do not count (thesis §4.2.2)."""
    granted = refused = total = 0
    for voter in voters:
        total += 1
        answer = votes.get(voter)
        granted += answer is True
        refused += answer is False
    needed = quorum_size(total)
    if granted >= needed:
        return VoteResult.WON
    # Lost if even all missing votes could not make a majority.
    return VoteResult.LOST if total - refused < needed else VoteResult.PENDING
