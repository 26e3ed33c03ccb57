"""Compares the membership that each replica of a log uses with the committed one.

The idea: two majorities overlap only if all replicas count the same voters. So at the last index
that a replica has applied, its membership must be the one that was committed for that index,
whether it comes from the log, a snapshot or the disk. Beyond its commit index, the newest entry of
its own log decides.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from aegis_cluster.ids import NO_INDEX, LogIndex
from aegis_cluster.raft.codec import membership_from_fields
from aegis_cluster.wire.protocol import decode_fields

if TYPE_CHECKING:
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.ids import Member
    from aegis_cluster.raft.voters import Membership


def members_named(membership: Membership) -> str:
    """The incarnations of the voters, and after a plus those of the learners."""
    sides = (membership.voters, membership.learners)
    return "+".join(" ".join(m.incarnation for m in side) for side in sides)


class Members:
    """The committed memberships of one log."""

    def __init__(self) -> None:
        self._steps: list[tuple[LogIndex, Membership]] = []
        """The committed changes, in the order of their indexes."""

    def changed(self, index: LogIndex, payload: bytes | memoryview) -> None:
        """Note a committed log entry that changes the membership."""
        self._steps.append((index, membership_from_fields(decode_fields(payload))))

    @property
    def newest(self) -> tuple[Member, ...]:
        """The committed members; none before the first change."""
        return self._steps[-1][1].members if self._steps else ()

    def wrong(self, partition: Partition) -> Iterator[str]:
        """Sentences about a wrong membership of a replica. All changes that it has applied must be
        noted before."""
        replica = partition.replica
        at = partition.applier.state_index
        due = next((step for index, step in reversed(self._steps) if index <= at), None)
        has_all = replica.commit_index >= at  # the state may be ahead of the log
        if due is not None and has_all and replica.membership_at(at) != due:
            have = members_named(replica.membership_at(at))
            want = members_named(due)
            yield f"uses members {have} at index {at}, not by {want}"
        newest, payload = next(reversed(partition.log.memberships), (NO_INDEX, b""))
        if newest > replica.commit_index:
            membership = membership_from_fields(decode_fields(payload))
            if replica.membership != membership:
                yield f"uses members {members_named(replica.membership)}, which its log changes"
        elif replica.membership_index > replica.commit_index:
            yield f"uses members {members_named(replica.membership)}, which its log has not"
