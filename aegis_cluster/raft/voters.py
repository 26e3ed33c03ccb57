"""The members of a log, voters and learners, and the entries that change them.

The idea: a change adds or removes one voter at a time, so any majority before it and any after it
share a voter (thesis §4.1). A membership is in effect on a replica from the moment its entry is
appended until the entry is truncated. So the history is derived from the log and truncated with it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from aegis_cluster.errors import Misuse, invariant
from aegis_cluster.ids import NO_INDEX, LogIndex, Member


class Membership(NamedTuple):
    """The voters, which count towards majorities, and the learners, which only receive entries
    (thesis §4.2.1).

    Both are sorted.
    """

    voters: tuple[Member, ...]
    learners: tuple[Member, ...] = ()

    @classmethod
    def of(cls, voters: Iterable[Member], learners: Iterable[Member] = ()) -> Membership:
        """Make a membership. Raises `Misuse` for duplicates and without voters."""
        membership = cls(tuple(sorted(voters)), tuple(sorted(learners)))
        if not membership.voters:
            raise Misuse("a log needs at least one voter")
        if len(set(membership.members)) != len(membership.members):
            raise Misuse("a member is named twice", members=membership.members)
        return membership

    @property
    def members(self) -> tuple[Member, ...]:
        """All members, voters first."""
        return self.voters + self.learners

    def with_learner(self, member: Member) -> Membership:
        """Return the membership with one more learner."""
        return Membership.of(self.voters, (*self.learners, member))

    def with_voter(self, member: Member) -> Membership:
        """Return the membership with one more voter, which may have been a learner."""
        learners = (other for other in self.learners if other != member)
        return Membership.of((*self.voters, member), learners)

    def without(self, member: Member) -> Membership:
        """Return the membership without this voter or learner. Raises `Misuse`."""
        if member not in self.members:
            raise Misuse("not a member", member=member)
        return Membership.of(
            (other for other in self.voters if other != member),
            (other for other in self.learners if other != member),
        )


def is_single_step(before: Membership, after: Membership) -> bool:
    """Whether any majority of `before` shares a voter with any majority of `after`.

    That is true if at most one voter was added or removed, not one of each (thesis §4.1, fig. 4.3).
    """
    return len(set(before.voters) ^ set(after.voters)) <= 1


class MembershipHistory:
    """The membership at every index of the log.

    base: in effect at the start of the log.
    entries: (index, membership) of each later change.
    """

    def __init__(
        self, base: Membership, entries: Sequence[tuple[LogIndex, Membership]] = ()
    ) -> None:
        self._steps: list[tuple[LogIndex, Membership]] = [(NO_INDEX, base), *entries]
        indexes = [index for index, _ in self._steps]
        invariant(indexes == sorted(set(indexes)), "membership entries out of order", at=indexes)

    @property
    def effective(self) -> Membership:
        """The newest membership in the log, committed or not."""
        return self._steps[-1][1]

    @property
    def effective_index(self) -> LogIndex:
        """The index of the entry with the newest membership; 0 for the first one."""
        return self._steps[-1][0]

    def at(self, index: LogIndex) -> Membership:
        """Return the membership that a snapshot up to `index` must contain."""
        return next(step for at, step in reversed(self._steps) if at <= index)

    def append(self, index: LogIndex, membership: Membership) -> None:
        """Add the membership of an appended entry."""
        invariant(index > self.effective_index, "membership entries only follow", index=index)
        self._steps.append((index, membership))

    def truncate(self, from_index: LogIndex) -> bool:
        """Remove memberships from `from_index` on. Returns whether there were any."""
        before = len(self._steps)
        while len(self._steps) > 1 and self._steps[-1][0] >= from_index:
            self._steps.pop()
        return len(self._steps) != before

    def compact(self, upto: LogIndex) -> None:
        """Merge all memberships at or below `upto` into one."""
        kept = [step for step in self._steps if step[0] > upto]
        newest = next(step for step in reversed(self._steps) if step[0] <= upto)
        self._steps = [newest, *kept]

    def reset(self, index: LogIndex, membership: Membership) -> None:
        """Replace the history by the membership of a snapshot up to `index`."""
        self._steps = [(index, membership)]
