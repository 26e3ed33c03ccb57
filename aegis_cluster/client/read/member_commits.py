"""Sends the positions of a group's member to the coordinator, one commit at a time.

The rule it protects: a commit never has the position of a partition that the member has lost since,
even if it has got that partition back.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.waiting import is_set_within, locked_by_deadline
from aegis_cluster.client.connection.coordinators import commit_positions
from aegis_cluster.client.read.offsets import offsets_of
from aegis_cluster.client.read.progress import HandledOffsets
from aegis_cluster.errors import (
    AegisError,
    MemberFenced,
    OffsetOutOfRange,
    OutcomeUnknown,
    RequestTimeout,
)

if TYPE_CHECKING:
    from contextlib import AbstractAsyncContextManager

    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.read.heartbeats import Assigned, MemberConfig
    from aegis_cluster.client.read.member_positions import MemberPositions
    from aegis_cluster.ids import TopicPartition

    Callback = Callable[[list[TopicPartition]], Awaitable[None]]

COMMIT_EVERY_S: Final = 0.2
"""Seconds between two commits in the background, if positions have moved."""

log = logging.getLogger(__name__)


class MemberCommits:
    """The commits of one member."""

    def __init__(
        self,
        cluster: ClusterClient,
        config: MemberConfig,
        positions: MemberPositions,
        timeout: float,
        on_excluded: Callable[[str], None],
    ) -> None:
        """Begin without an assignment.

        on_excluded: gets the session for which the coordinator has refused a commit.
        """
        self.assignment: Assigned | None = None
        """The newest one, whose session and epoch each commit has to name."""
        self._assigned = asyncio.Event()
        self._cluster = cluster
        self._config = config
        self._positions = positions
        self._timeout = timeout
        self._on_excluded = on_excluded
        self._commit_number = 0
        self._committing = asyncio.Lock()

    def reassign(self, assignment: Assigned | None) -> None:
        """Change the assignment, and let a commit go on that waits for that."""
        self.assignment = assignment
        self._assigned.set()

    async def commit(self, deadline: float, *, asked: bool = True) -> None:
        """Commit the positions. In transactions, these are only positions after offsets without a
        message for the program, such as the markers of other transactions.

        asked: whether the program has called `commit`; if not, positions beyond the end of their
            partition are skipped.

        Raises `MemberFenced`, `OffsetOutOfRange`, `RequestTimeout`, `OutcomeUnknown`.
        """
        async with self.alone(deadline):
            moved = self._positions.uncommitted()
            # Where a transaction may hold messages, only that transaction moves the position.
            # `commits_itself` is false if transactions commit the positions.
            positions = {
                p: h.position
                for p, h in moved.items()
                if self._positions.commits_itself or h.is_settled
            }
            beyond = await self.beyond_the_end(positions, deadline)
            if beyond and asked:
                raise out_of_range(*beyond.popitem())
            positions = {p: o for p, o in positions.items() if p not in beyond}
            if positions:
                await self.send(positions, deadline)
                self._positions.committed.update(positions)

    def alone(self, deadline: float) -> AbstractAsyncContextManager[None]:
        """Wait for earlier commits, because only one may run at a time. Raises `RequestTimeout`."""
        late = RequestTimeout(f"An earlier commit of group {self._config.group} has no reply yet.")
        return locked_by_deadline(self._committing, deadline, late)

    async def beyond_the_end(
        self, positions: Mapping[TopicPartition, int], deadline: float
    ) -> dict[TopicPartition, tuple[int, int]]:
        """The targets of `seek` that are beyond the end of their partition, with that end."""
        sought = [p for p, offset in positions.items() if self._positions.sought.get(p) == offset]
        beyond = {}
        for partition, offsets in (await offsets_of(self._cluster, sought, deadline)).items():
            if positions[partition] <= offsets.high_watermark:
                del self._positions.sought[partition]
            else:
                beyond[partition] = positions[partition], offsets.high_watermark
        return beyond

    async def claim(self, partition: TopicPartition, upto: int, deadline: float) -> None:
        """With AT_MOST_ONCE, commit a position before the messages below it are delivered. Raises
        the errors of `commit`."""
        self._positions.acknowledges = True
        self._positions.restart(partition, upto)
        await self.commit(deadline)

    async def move(self, partition: TopicPartition, offset: int, deadline: float) -> None:
        """Commit another start for a partition, in `on_assigned`. Unlike a `seek`, this survives
        an aborted transaction. Raises the errors of `commit`."""
        async with self.alone(deadline):
            await self.send({partition: offset}, deadline)
            self._positions.current[partition] = HandledOffsets(offset)
            self._positions.committed[partition] = offset

    async def confirm(self, partition: TopicPartition, deadline: float) -> None:
        """Have the coordinator confirm that a partition is still this member's, by committing its
        position once more. Raises the errors of `commit`."""
        async with self.alone(deadline):
            if partition not in self._positions.committed:
                raise MemberFenced(f"{partition} was revoked.", partition=str(partition))
            await self.send({partition: self._positions.committed[partition]}, deadline)

    async def commit_last(self) -> None:
        """Commit before partitions are given up. The next member gets uncommitted messages
        again."""
        try:
            await self.commit(self._cluster.now() + self._timeout, asked=False)
        except AegisError as error:
            self.warn_of_repeats(f"The last commit has failed: {error}")

    def warn_of_repeats(self, why: str) -> None:
        """Log which handled messages will be delivered again."""
        again = []
        for partition, handled in sorted(self._positions.current.items()):
            first = self._positions.committed.get(partition, handled.start)
            if handled.position > first:
                again.append(f"offsets {first} to {handled.position - 1} of {partition}")
        if again and self._positions.commits_itself:
            group = self._config.group
            log.warning(
                "Group %s: %s Handled messages are delivered again: %s.",
                group,
                why,
                ", ".join(again),
            )

    async def commit_now_and_then(self) -> None:
        while True:
            await self._positions.dirty.wait()
            await asyncio.sleep(COMMIT_EVERY_S)
            self._positions.dirty.clear()
            try:
                await self.commit(self._cluster.now() + self._timeout, asked=False)
            except AegisError:  # also for one revoked partition: the others are not committed yet
                self._positions.dirty.set()

    async def send(
        self,
        positions: Mapping[TopicPartition, int],
        deadline: float,
        producer: Sequence[int] = (),
        held: Mapping[TopicPartition, HandledOffsets | None] | None = None,
    ) -> None:
        """Commit positions.

        held: the progress objects from which they are; None: the present ones.

        While a commit waits, this member may lose a partition and get it back. Another member may
        have handled its messages meanwhile, so the old position would move the group back.
        """
        self._commit_number += 1
        if held is None:
            held = {partition: self._positions.current.get(partition) for partition in positions}
        while True:
            for partition, handled in held.items():
                if (
                    self._positions.current.get(partition) is not handled
                    or partition not in self._positions.logs
                ):
                    raise MemberFenced(
                        f"{partition} was revoked. Uncommitted messages are delivered again.",
                        partition=str(partition),
                    )
            assigned = self.assignment
            if assigned is None:
                raise MemberFenced(f"This member is not in group {self._config.group} any more.")
            try:
                await commit_positions(
                    self._cluster,
                    self._config.group,
                    positions,
                    self._positions.logs,
                    deadline,
                    member=self._config.name,
                    session=assigned.session,
                    epoch=assigned.epoch,
                    number=self._commit_number,
                    producer=producer,
                    note=self._config.note(),
                )
            except (MemberFenced, OutcomeUnknown) as error:
                refusal = error.__cause__ if isinstance(error, OutcomeUnknown) else error
                if not isinstance(refusal, MemberFenced) or "partition" in refusal.details:
                    raise  # this is still a member, but it has lost the partition
                if not refusal.details.get("stale"):
                    self._on_excluded(assigned.session)
                    raise
                if self._cluster.now() >= deadline:
                    raise
                await self._newer_than(assigned, deadline)
            else:
                return

    async def _newer_than(self, assigned: Assigned, deadline: float) -> None:
        """Wait for a newer assignment from the coordinator."""
        while self.assignment is assigned and (left_s := deadline - self._cluster.now()) > 0:
            self._assigned.clear()
            await is_set_within(self._assigned, left_s)


def out_of_range(partition: TopicPartition, offset_and_end: tuple[int, int]) -> OffsetOutOfRange:
    offset, end = offset_and_end
    return OffsetOutOfRange(
        f"{partition} ends at offset {end}, so the group's position cannot be {offset}. Nothing was"
        " committed.",
        have=offset,
        high_watermark=end,
    )
