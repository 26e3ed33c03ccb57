"""Marks: counters that reveal a disk which was restored from an old copy.

The idea: while a shard writes, it stores a rising count with the id of its present run (process
lifetime), and then announces this *mark* to the shards that it is linked to. They store it, and
show it at each connection handshake. A disk that lacks a mark which it has once announced is a copy
from before that. The run is part of a mark, because a copy counts on, and would reach any count
again.

The rule it protects: a mark is durable before it is announced, so no crash looks like an old copy.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from aegis_cluster.ids import Member

RUNS_KEPT: Final = 100
INCARNATIONS_KEPT: Final = 4
"""The disks of one node that are remembered, since a copy of an earlier one may come back."""


class DiskMark(NamedTuple):
    """A moment in the life of a shard's files."""

    incarnation: str
    run: str
    number: int


class SeenMark(NamedTuple):
    """The last mark that a shard of another node has announced."""

    node: int
    shard: int
    mark: DiskMark


class DiskMarks(msgspec.Struct, frozen=True):
    """The marks that one shard stores.

    own: its last mark of each run, the oldest first.
    forgotten: the number of the last mark that is no longer among them.
    seen: the oldest first.
    """

    own: tuple[DiskMark, ...] = ()
    forgotten: int = 0
    seen: tuple[SeenMark, ...] = ()

    def advanced(self, me: Member, run: str) -> DiskMarks:
        """Return these with a new mark of this run."""
        mark = DiskMark(me.incarnation, run, self.own[-1].number + 1 if self.own else 1)
        own_marks = (*(earlier for earlier in self.own if earlier.run != run), mark)
        if len(own_marks) > RUNS_KEPT:
            return replace(self, own=own_marks[1:], forgotten=own_marks[0].number)
        return replace(self, own=own_marks)

    def lacks(self, me: Member, shown: Iterable[DiskMark]) -> bool:
        """Whether this member has announced one of these marks, and its disk does not know of
        it."""
        return any(
            mark.incarnation == me.incarnation
            and mark.number > self.forgotten
            and not any(
                stored.run == mark.run and stored.number >= mark.number for stored in self.own
            )
            for mark in shown
        )

    def of(self, node: int, shard: int) -> list[DiskMark]:
        """Return the marks that were seen of a shard, one for each incarnation."""
        return [seen.mark for seen in self.seen if (seen.node, seen.shard) == (node, shard)]

    def having_seen(self, node: int, shard: int, mark: DiskMark) -> DiskMarks:
        """Return these with a mark of another shard, unless a later one is known."""
        known = self.of(node, shard)
        if any(
            earlier.incarnation == mark.incarnation and earlier.number >= mark.number
            for earlier in known
        ):
            return self
        kept = [*(earlier for earlier in known if earlier.incarnation != mark.incarnation), mark]
        others = (seen for seen in self.seen if (seen.node, seen.shard) != (node, shard))
        theirs = (SeenMark(node, shard, kept_mark) for kept_mark in kept[-INCARNATIONS_KEPT:])
        return replace(self, seen=(*others, *theirs))
