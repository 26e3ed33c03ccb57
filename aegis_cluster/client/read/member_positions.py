"""How far a member of a group has come in each of its partitions, and what of that is committed.

The rule it protects: a position never passes a message that was delivered and not handled.

`HandledOffsets` tracks one partition. A run is a series of messages that the program iterates over
on a fast path, and that is reported here only when it ends.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.read.progress import HandledOffsets

if TYPE_CHECKING:
    from aegis_cluster.ids import LogId, TopicPartition

    Callback = Callable[[list[TopicPartition]], Awaitable[None]]
    Offsets = Mapping[TopicPartition, Sequence[int]]

NO_OFFSETS: Final[Offsets] = MappingProxyType({})


class MemberPositions:
    """Follows the messages that a subscriber delivers and its program handles."""

    def __init__(
        self, end_run: Callable[[], None], *, are_kept: bool, in_transactions: bool
    ) -> None:
        """Begin without partitions.

        end_run: calls `run_handed_out` for messages that were delivered and not reported yet.
        are_kept: whether the group stores positions at all.
        """
        self.commits_itself = are_kept and not in_transactions
        """Whether the member commits the positions, instead of transactions."""
        self.acknowledges = False
        """Whether the program has acknowledged or given back any message."""
        self.committed: dict[TopicPartition, int] = {}
        self.sought: dict[TopicPartition, int] = {}
        """Targets of the program's `seek`, which may be beyond the end of the partition."""
        self.logs: dict[TopicPartition, LogId] = {}
        """The log of each partition. A topic that is deleted and created again has other logs."""
        self.progress = asyncio.Event()
        """Set when messages were handled, for the revocation that waits for them."""
        self.dirty = asyncio.Event()
        """Set when there may be something to commit."""
        self._end_run = end_run
        self._keeps_positions = are_kept
        self._partitions: dict[TopicPartition, HandledOffsets] = {}
        """The progress in each partition, without the messages of the present run."""
        self._touched: dict[TopicPartition, None] = {}
        """Partitions that may have unhandled messages, or have moved since `in_use` last ran."""
        self._unsaved: dict[TopicPartition, None] = {}
        """The others whose positions may not be committed. All the rest are never visited."""
        self._messages = 0
        """The number of delivered messages, without those in batches."""

    @property
    def current(self) -> dict[TopicPartition, HandledOffsets]:
        """The progress in each partition."""
        self._end_run()
        return self._partitions

    def in_use(self) -> dict[TopicPartition, HandledOffsets]:
        """The progress in the partitions that have unhandled messages."""
        progress = self.current
        self._unsaved |= self._touched
        in_use = {p: progress[p] for p in self._touched if p in progress and progress[p].has_open}
        self._touched = dict.fromkeys(in_use)
        return in_use

    def unsaved(self) -> list[TopicPartition]:
        """The partitions that have unhandled messages, or whose positions may not be committed."""
        self.in_use()
        return [partition for partition in self._unsaved if partition in self._partitions]

    def restart(self, partition: TopicPartition, offset: int) -> None:
        if partition in self.current:
            self.current[partition].restart(offset)
            self._touched[partition] = None

    @property
    def partitions(self) -> frozenset[TopicPartition]:
        return frozenset(self._partitions)

    @property
    def has_in_hand(self) -> bool:
        """Whether there are delivered messages that do not count as handled yet."""
        return not all(handled.is_idle for handled in self.in_use().values())

    @property
    def has_uncommitted(self) -> bool:
        """Whether messages were delivered beyond the committed positions."""
        return any(
            handled.end > self.committed.get(p, handled.start)
            for p, handled in self.current.items()
        )

    @property
    def unacknowledged(self) -> int:
        """The number of delivered messages if none was ever acknowledged; else 0."""
        return self._messages if self.commits_itself and not self.acknowledges else 0

    def handed_out(self, partition: TopicPartition, offset: int, *, wanted: bool = True) -> None:
        """Note that a message was delivered.

        wanted: False if a filter has excluded it.
        """
        handled = self._partitions.get(partition)
        if not wanted:
            self.passed(partition, offset)
        elif handled is not None and self._keeps_positions:
            handled.handed_out(offset)
            self._touched[partition] = None
            self._messages += 1

    def each_handed_out(self, partition: TopicPartition, offsets: Sequence[int]) -> None:
        """Note that messages were delivered together, and may be handled one by one."""
        handled = self._partitions.get(partition)
        if handled is not None and self._keeps_positions:
            handled.each_out(offsets)
            self._touched[partition] = None
            self._messages += len(offsets)

    def run_handed_out(self, partition: TopicPartition, offsets: Sequence[int]) -> None:
        """Note that messages were delivered one after the other. The program has handled all of
        them, and those before, except the last one."""
        handled = self._partitions.get(partition)
        if handled is not None and self._keeps_positions:
            handled.all_handled()
            handled.handed_out(offsets[-1])
            self._touched[partition] = None
            self._messages += len(offsets)
            self.note_move()

    def batch_handed_out(self, partition: TopicPartition, offsets: Sequence[int]) -> None:
        """Note that messages were delivered as one batch."""
        handled = self.current.get(partition)
        if handled is not None and self._keeps_positions:
            handled.many_out(offsets)
            self._touched[partition] = None

    def batch_handled(self, partition: TopicPartition, offsets: Sequence[int]) -> None:
        """Mark the messages of a batch as handled."""
        self.acknowledges = True
        handled = self.current.get(partition)
        if handled is not None:
            handled.many_handled(offsets)
            self.note_move()

    def batches_handled(self, except_for: Offsets = NO_OFFSETS) -> None:
        """Mark all delivered batches as handled, except the one with these offsets."""
        for partition, handled in self.in_use().items():
            handled.batches_handled(except_for.get(partition, ()))
        self.note_move()

    def passed(self, partition: TopicPartition, offset: int) -> None:
        """Skip an offset, because a filter has excluded its message or it has none."""
        handled = self.current.get(partition)
        if handled is not None and self._keeps_positions:
            before = handled.position
            handled.passed(offset)
            if handled.position != before:
                self._touched[partition] = None
                self.note_move()

    def handled_elsewhere(self, partition: TopicPartition, offset: int) -> None:
        """Skip a bad record, which the program may have got and given back before."""
        self.passed(partition, offset)
        if (handled := self.current.get(partition)) is not None:
            handled.handled(offset)
            self.note_move()

    def handled(self, partition: TopicPartition, offset: int) -> None:
        self.acknowledges = True
        handled = self.current.get(partition)
        if handled is not None:
            handled.handled(offset)
            self.note_move()

    def given_back(self, partition: TopicPartition, offset: int) -> bool:
        """Note that a message has to be delivered again. Returns whether the subscriber has to do
        that; if not, the message will be fetched again."""
        self.acknowledges = True
        handled = self.current.get(partition)
        return handled is None or handled.given_back(offset) or not self._keeps_positions

    def taken_back(self, partition: TopicPartition, offsets: Sequence[int]) -> Sequence[int]:
        """Note that the program has not finished delivered messages. Returns those that have to be
        delivered again, because it has neither acknowledged them nor given them back."""
        handled = self.current.get(partition)
        if handled is None or not self._keeps_positions:
            return offsets
        unfinished = handled.unfinished(offsets)
        for offset in unfinished:
            handled.given_back(offset)
        self.note_move()
        return unfinished

    def all_handled(self, except_for: Offsets = NO_OFFSETS) -> None:
        """Mark all delivered messages as handled, except those with these offsets."""
        self.acknowledges = True
        for partition, handled in self.in_use().items():
            handled.all_handled(except_for.get(partition, ()))
        self.note_move()

    def moved_to(self, partition: TopicPartition, offset: int) -> None:
        """Move the group's position to the target of the program's `seek`."""
        if partition in self.current:
            self.restart(partition, offset)
            self.sought[partition] = offset
            self.note_move()

    def not_handed_out(self, partition: TopicPartition, offset: int) -> None:
        """Move the position back, because messages from this offset on were committed and not
        delivered."""
        self.restart(partition, offset)

    def note_move(self) -> None:
        self.dirty.set()
        self.progress.set()

    def uncommitted(self) -> dict[TopicPartition, HandledOffsets]:
        """The progress in the partitions whose positions differ from the committed ones."""
        progress = {partition: self._partitions[partition] for partition in self.unsaved()}
        moved = {p: h for p, h in progress.items() if self.committed.get(p) != h.position}
        self._unsaved = dict.fromkeys(moved)
        return moved

    def add(self, partition: TopicPartition, offset: int) -> None:
        """Begin to follow a newly assigned partition."""
        self.current[partition] = HandledOffsets(offset)
        self._touched[partition] = None

    def remove(self, partitions: Iterable[TopicPartition]) -> None:
        for partition in partitions:
            self.current.pop(partition, None)
            self.committed.pop(partition, None)
        self._unsaved = dict.fromkeys(self.unsaved())

    def committed_by_transaction(self, partition: TopicPartition, offset: int) -> None:
        """Mark all messages before an offset as handled and committed."""
        if partition in self.current:
            self.committed[partition] = offset
            self.current[partition].all_before(offset)
            self._touched[partition] = None
