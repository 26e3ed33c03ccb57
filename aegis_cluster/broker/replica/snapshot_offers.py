"""A leader's offers of its snapshot, to members that need deleted frames (Raft §7).

The idea: an offer is only a message; the member fetches the snapshot itself (`snapshot_transfer`),
and then gets the remaining frames as usual. An offer whose membership lacks its receiver informs
the receiver that it was removed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

from aegis_cluster.ids import LogId, LogIndex, Member
from aegis_cluster.raft.messages import InstallSnapshot
from aegis_cluster.raft.progress import ReplicationState

if TYPE_CHECKING:
    from aegis_cluster.raft.messages import Message
    from aegis_cluster.raft.replica import Replica
    from aegis_cluster.raft.voters import Membership
    from aegis_cluster.storage.log.partition_log import PartitionLog

AGAIN_TICKS: Final = 100
"""A snapshot is offered again if its receiver has made no progress for this number of ticks."""


class Sender(Protocol):
    """Sends a Raft message to another replica."""

    def __call__(
        self, log_id: LogId, recipient: Member, message: Message, frames: bytes | None
    ) -> None: ...


class SnapshotOffers:
    """The offers of one replica."""

    def __init__(self, replica: Replica, log: PartitionLog, send: Sender) -> None:
        self._replica = replica
        self._log = log
        self._send = send
        self.open: dict[Member, int] = {}
        """The age in ticks of each offer that has not been taken yet."""

    def offer(self, to: Member, applied: LogIndex) -> None:
        """Offer the start of Raft's log. If that is later than the start of the stored one, the
        member is new to a compacted partition, and copies the frames before it by itself."""
        replica = self._replica
        before = LogIndex(replica.log.first_index - 1)
        membership = replica.membership_at(max(applied, before))
        message = InstallSnapshot(replica.term, before, replica.log.previous_term, membership)
        self.open[to] = 0
        self._send(self._log.log_id, to, message, None)

    def notify_removed(self, member: Member, members: Membership) -> None:
        """Raft sends nothing to removed members, so they would request votes for ever."""
        begin = self._log.begin
        message = InstallSnapshot(self._replica.term, begin.index, begin.term, members)
        self._send(self._log.log_id, member, message, None)

    def membership_applied(self, index: LogIndex) -> None:
        """Notify the members that the frame at `index` has removed."""
        before = self._replica.membership_at(LogIndex(index - 1))
        now = self._replica.membership_at(index)
        for member in sorted({*before.members} - {*now.members}):
            self.notify_removed(member, now)

    def tick(self, held: LogIndex) -> None:
        """Let Raft try again where an offer is old, or where the member has copied the compacted
        frames, which end at `held`."""
        for member in list(self.open):
            self.open[member] += 1
            progress = self._replica.progress.get(member)
            if progress is None or progress.state is not ReplicationState.SNAPSHOT:
                del self.open[member]
            elif (
                self.open[member] >= AGAIN_TICKS
                or self._log.begin.index < held <= progress.commit_known
            ):
                del self.open[member]
                self._replica.snapshot_failed(member)
