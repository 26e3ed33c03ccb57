"""The progress of one subscription in one partition of its topic (*log*).

The progress has the position below which everything is settled, the ranges that are settled above
it (`ahead`), the open messages with their delivery counts, and the parked messages, which have
failed and wait for an operator. Messages with long retry delays are spilled to disk, and return
when they are due. A spilled message is *tracked* if its offset stays in memory.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from heapq import nlargest
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.broker.subscriptions.commands import (
    TRACKED,
    AttemptFailure,
    DeliveredRange,
    ReopenSpilled,
)
from aegis_cluster.broker.subscriptions.parking import ParkedByOffset
from aegis_cluster.broker.subscriptions.ranges import Ranges
from aegis_cluster.errors import invariant

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.commands import SpilledMessage
    from aegis_cluster.ids import LogId


class Delivery(NamedTuple):
    """A message that was delivered and is not settled.

    count: the number of deliveries, which never falls.
    not_counted: the number of deliveries that do not count as tries.
    at_ms: the earliest time of the next delivery; 0 while a consumer may hold the message.
    key: a hash of its key, if keys matter; see `DeliveredRange`.
    """

    count: int  # type: ignore[assignment] # hides tuple.count
    not_counted: int = 0
    at_ms: int = 0
    key: int | None = None

    @property
    def tries(self) -> int:
        return self.count - self.not_counted


FIRST: Final = Delivery(1)
"""The first delivery of a message when keys do not matter."""


class SpillSet(NamedTuple):
    """The *spill set*, which counts the spilled messages of one log; see `spilling`.

    name: the subscription's token (incarnation id) when the first one was spilled.
    lowest: none has a lower offset.
    """

    name: str = ""
    messages: int = 0
    lowest: int = 0


class SentRange(NamedTuple):
    """The offsets [first, end) of a log in a reply, with their delivery count."""

    log: LogId
    first: int
    end: int
    count: int  # type: ignore[assignment] # hides tuple.count


@dataclass(slots=True)
class LogProgress:
    """The progress in one log.

    position: everything below is settled, except for spilled messages and those that are open
        again.
    failures: those of open messages that wait for their dead letters.
    returned: the open messages that were spilled, and never replayed.
    spilled: the offsets of spilled messages that are tracked. These are neither open nor settled,
        and `spill_set` does not count them.
    """

    position: int = 0
    ahead: Ranges = field(default_factory=Ranges)
    open: dict[int, Delivery] = field(default_factory=dict)
    parked: ParkedByOffset = field(default_factory=ParkedByOffset)
    failures: dict[int, AttemptFailure] = field(default_factory=dict)
    spill_set: SpillSet = field(default_factory=SpillSet)
    returned: dict[int, None] = field(default_factory=dict)
    spilled: Ranges = field(default_factory=Ranges)

    def copy(self) -> LogProgress:
        parked = self.parked.copy()
        failures = dict(self.failures)
        ahead = self.ahead.copy()
        opened = dict(self.open)
        returned = dict(self.returned)
        spilled = self.spilled.copy()
        return LogProgress(
            self.position, ahead, opened, parked, failures, self.spill_set, returned, spilled
        )

    def is_settled(self, offset: int) -> bool:
        """Whether an offset was acknowledged, parked or skipped, and is not open again."""
        was_settled = offset < self.position or offset in self.ahead
        return was_settled and offset not in self.open and offset not in self.spilled

    def unsettled_in(self, first: int, end: int) -> int:
        """Return the number of offsets in [first, end) that were never settled."""
        first = max(first, self.position)
        return end - first - self.ahead.count_in(first, end) if first < end else 0

    def deliveries(self, offset: int) -> int:
        """Return how many times programs have received an open message, as far as is known.

        Those that are not counted as tries are left out. After a replay no earlier delivery is a
        try, but these still count here.
        """
        delivery = self.open[offset]
        if delivery.not_counted and not self.is_replayed(offset):
            return delivery.tries
        return delivery.count

    def is_replayed(self, offset: int) -> bool:
        """Whether an open message was parked or became a dead letter before."""
        return (offset < self.position or offset in self.ahead) and offset not in self.returned

    @property
    def settled_below(self) -> int:
        """Like `position`, but not above a message that was spilled and is still unsettled."""
        lowest = self.spill_set.lowest if self.spill_set.messages else self.position
        return min(self.position, lowest, *self.returned)

    def last_unsettled(self, count: int) -> list[int]:
        """Return the highest offsets that are open or spilled and tracked, in rising order."""
        spans = (reversed(range(first, end)) for first, end in list(self.spilled)[::-1])
        spilled = islice(chain.from_iterable(spans), count)
        return nlargest(count, chain(self.open, spilled))[::-1]

    @property
    def lowest_needed(self) -> int:
        """The lowest offset whose message is unfinished or parked, or has yet to come."""
        parked = next((offset for offset, _ in self.parked.after(-1)), None)
        lowest = (self.settled_below, min(self.open, default=None), self.spilled.first, parked)
        return min(offset for offset in lowest if offset is not None)

    @property
    def delivered_end(self) -> int:
        """The lowest offset above everything that was ever delivered or settled."""
        return max(self.position, self.ahead.end, self.spilled.end, max(self.open, default=-1) + 1)

    def first_undelivered(self, at_least: int = 0) -> int:
        """Return the lowest offset that is neither settled, open nor spilled."""
        offset = max(self.position, at_least)
        while True:
            after = self.spilled.next_missing(self.ahead.next_missing(offset))
            after += after in self.open
            if after == offset:
                return offset
            offset = after

    @property
    def replayed(self) -> int:
        """The number of messages that are open again after they were settled."""
        return sum(offset < self.position or offset in self.ahead for offset in self.open)

    def hand_out(self, run: DeliveredRange) -> list[SentRange]:
        opened = self.open
        offsets = range(run.first, run.end)
        is_fresh = opened.keys().isdisjoint(offsets)
        if is_fresh:
            self._check_unsettled(run)
        if is_fresh and run.keys is None:
            opened.update(dict.fromkeys(offsets, FIRST))
        else:
            self._count_each(run)
        if is_fresh:
            return [SentRange(run.log, run.first, run.end, FIRST.count)]
        return [SentRange(run.log, offset, offset + 1, opened[offset].count) for offset in offsets]

    def _count_each(self, run: DeliveredRange) -> None:
        opened = self.open
        for index, offset in enumerate(range(run.first, run.end)):
            known = opened.get(offset)
            if known is not None:
                opened[offset] = known._replace(count=known.count + 1, at_ms=0)
                self.failures.pop(offset, None)
            else:
                invariant(not self.is_settled(offset), "a settled message is out", at=offset)
                key = None if run.keys is None else run.keys[index]
                opened[offset] = FIRST if key is None else Delivery(1, key=key)

    def _check_unsettled(self, run: DeliveredRange) -> None:
        is_new = run.first >= self.position and not self.ahead.overlaps(run.first, run.end)
        invariant(is_new, "a settled message is handed out", log=run.log, at=run.first)

    def relabel(self, offset: int, label: int) -> None:
        if (delivery := self.open.get(offset)) is not None:
            self.open[offset] = delivery._replace(key=label)

    def finish(self, first: int, end: int) -> None:
        """Settle a range, which may have a few messages or millions that retention has deleted."""
        _remove(self.open, first, end)
        if self.failures:
            _remove(self.failures, first, end)
        if self.returned:
            _remove(self.returned, first, end)
        if self.spilled:
            self.spilled.remove(first, end)
        if end > self.position:
            self.ahead.add(max(first, self.position), end)
            self.position = self.ahead.take_prefix(self.position)

    def spill(self, offsets: Sequence[int], token: str) -> None:
        """Move delayed messages out of memory.

        offsets: in order.
        """
        name, messages, lowest = self.spill_set
        lowest = min(lowest, offsets[0]) if messages else offsets[0]
        self.spill_set = SpillSet(name or token, messages + len(offsets), lowest)
        for offset in offsets:
            self.finish(offset, offset + 1)

    def spill_tracked(self, offsets: Sequence[int], token: str) -> None:
        """Move delayed messages out of memory, except for their offsets."""
        self.spill_set = self.spill_set._replace(name=self.spill_set.name or token)
        for offset in offsets:
            if self.open.pop(offset, None) is not None:
                self.spilled.add(offset, offset + 1)

    def returning(self, command: ReopenSpilled) -> list[SpilledMessage]:
        """Return the messages that a command opens."""
        if command.spill_set == self.spill_set.name + TRACKED:
            return [message for message in command.messages if message.offset in self.spilled]
        is_ours = command.spill_set == self.spill_set.name
        return [m for m in command.messages if is_ours and self.is_settled(m.offset)]

    def reopen_spilled(self, command: ReopenSpilled, time_ms: int) -> None:
        for offset, count, not_counted, key, is_replayed in self.returning(command):
            self.open[offset] = Delivery(count, not_counted, time_ms, key)
            if offset in self.spilled:
                self.spilled.remove(offset, offset + 1)
            elif not is_replayed:
                self.returned[offset] = None
        if command.spill_set == self.spill_set.name:
            left = max(0, self.spill_set.messages - len(command.messages))
            self.spill_set = self.spill_set._replace(messages=left)


def _remove(by_offset: dict[int, Any], first: int, end: int) -> None:
    if end - first <= len(by_offset):
        for offset in range(first, end):
            by_offset.pop(offset, None)
    else:
        for offset in [offset for offset in by_offset if first <= offset < end]:
            del by_offset[offset]
