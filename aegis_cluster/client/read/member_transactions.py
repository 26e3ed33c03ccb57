"""The positions of a group's member that transactions commit.

The rule it protects: no transaction commits a message whose partition has moved to another member.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from aegis_cluster.client.connection.coordinators import positions_of
from aegis_cluster.client.read.member_commits import MemberCommits, out_of_range
from aegis_cluster.client.read.progress import HandledOffsets
from aegis_cluster.errors import (
    MemberFenced,
    Misuse,
)

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.read.member_positions import MemberPositions
    from aegis_cluster.ids import TopicPartition

    Callback = Callable[[list[TopicPartition]], Awaitable[None]]


class MemberTransactions:
    """The positions that the transactions of a member with EXACTLY_ONCE have yet to commit."""

    def __init__(
        self, cluster: ClusterClient, group: str, positions: MemberPositions, commits: MemberCommits
    ) -> None:
        self._cluster = cluster
        self._group = group
        self._positions = positions
        self._commits = commits
        self._lost_in_hand: set[TopicPartition] = set()
        """Partitions that were lost to other members while their messages were being handled here.
        No transaction may commit these messages."""
        self._in_hand: dict[TopicPartition, HandledOffsets] = {}
        """The progress objects from which a transaction has its positions. They must be the same
        ones when the positions are committed."""

    def moved_since_commit(
        self, positions: Mapping[TopicPartition, int], *, unmoved: bool = False
    ) -> dict[TopicPartition, int]:
        """The positions that are not committed yet.

        unmoved: include the others. Revoked partitions are included if their messages are still
            being handled.

        Raises `MemberFenced`, `Misuse`.
        """
        if self._lost_in_hand:
            partition = min(self._lost_in_hand)
            raise MemberFenced(
                f"{partition} has moved to another member of the group. Abort the transaction.",
                partition=str(partition),
            )
        leaving = {
            partition: handled.end
            for partition, handled in self._positions.in_use().items()
            if partition not in positions and not handled.is_idle
        }
        moved = {
            partition: offset
            for partition, offset in (leaving | dict(positions)).items()
            if partition in self._positions.current
            and (unmoved or self._positions.committed.get(partition) != offset)
        }
        self._in_hand = {partition: self._positions.current[partition] for partition in moved}
        for partition, handled in self._in_hand.items():
            if handled.has_gap:
                raise Misuse(
                    f"A message of {partition} was given back with nack(). Give back later ones"
                    " too, or abort the transaction."
                )
        return moved

    async def commit_within(
        self, producer: Sequence[int], positions: Mapping[TopicPartition, int], deadline: float
    ) -> None:
        """Add positions to a transaction.

        producer: its producer id and epoch.

        Raises the errors of `commit`, and `ProducerFenced`.
        """
        async with self._commits.alone(deadline):
            beyond = await self._commits.beyond_the_end(positions, deadline)
            if beyond:
                raise out_of_range(*beyond.popitem())
            held = {partition: self._in_hand.get(partition) for partition in positions}
            await self._commits.send(positions, deadline, producer, held)

    def committed_within(self, positions: Mapping[TopicPartition, int]) -> None:
        """Note that the transaction with these positions is committed."""
        for partition, offset in positions.items():
            self._positions.committed_by_transaction(partition, offset)
        self._positions.note_move()  # markers may have been read since the positions were added

    async def go_back(self, deadline: float) -> dict[TopicPartition, int]:
        """Return to the group's committed positions, after a transaction that may not be committed.
        Waits until no open transaction can change them. Raises `RequestTimeout`, ….
        """
        partitions = self._positions.partitions
        stored = await positions_of(self._cluster, self._group, partitions, deadline, stable=True)
        # Sorted, so that a simulation repeats its fetches.
        kept = sorted(self._positions.partitions & partitions)
        back = {p: stored[p].offset for p in kept if stored[p].offset >= 0}
        for partition, offset in back.items():
            self._positions.current[partition] = HandledOffsets(offset)
            self._positions.committed[partition] = offset
        self._lost_in_hand.clear()
        self._positions.progress.set()
        return back

    def note_lost(self, partitions: Iterable[TopicPartition]) -> None:
        """Note partitions that are given up, with or without messages that are being handled."""
        progress = self._positions.current
        self._lost_in_hand |= {p for p in partitions if p in progress and not progress[p].is_idle}
