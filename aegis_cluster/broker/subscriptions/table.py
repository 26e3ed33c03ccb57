"""The subscriptions in one partition of `__subscriptions`.

For each partition of a topic (*log*), this has the position below which everything is settled, the
ranges that are settled above it, the open messages with their delivery counts, and the parked
messages. If dead letters are written in a transaction, their messages stay open until its marker is
in this log.

All replicas apply the same commands and hold the same table. A coordinator also applies them to a
copy before they are committed, and decides on that copy.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from heapq import nlargest
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from aegis_cluster.broker.command_log import CommandStateMachine
from aegis_cluster.broker.subscriptions.commands import (
    CODEC,
    REPLAYED,
    TRACKED,
    AssignKeys,
    AttemptFailure,
    Change,
    ClearSpillSets,
    Configure,
    Create,
    Drop,
    Fail,
    Flushed,
    Handed,
    HandOut,
    Key,
    OffsetRun,
    Ownership,
    Poll,
    Post,
    Posted,
    Relabel,
    Remember,
    Replay,
    Reset,
    Residence,
    Return,
    Rules,
    Settle,
    SettleOnCommit,
    Spill,
    Started,
    Starts,
    SubscriptionCommand,
    Succession,
    TakeBack,
    TaskChanges,
    TaskCommand,
    add_starts,
)
from aegis_cluster.broker.subscriptions.key_ids import KeyIds
from aegis_cluster.broker.subscriptions.parking import Parked, Parking
from aegis_cluster.broker.subscriptions.ranges import Ranges
from aegis_cluster.broker.subscriptions.tasks.table import TaskTable
from aegis_cluster.errors import invariant
from aegis_cluster.ids import LogId, ProducerId
from aegis_cluster.limits import SUBSCRIPTION_SESSIONS_KEPT, SUBSCRIPTIONS_DELETED_KEPT
from aegis_cluster.wire.messages.subscriptions import Period

if TYPE_CHECKING:
    from aegis_cluster.broker.replica.state_machine import Restore
    from aegis_cluster.broker.subscriptions.commands import SpilledMessage
    from aegis_cluster.wire.batch import BatchHeader
    from aegis_cluster.wire.frame import FrameHeader
    from aegis_cluster.wire.messages.subscriptions import Letter

    TransactionEnded = Callable[[Key, ProducerId, int, bool], None]

SUBSCRIPTION: Final = "subscription"
OPEN: Final = "open"
PARKED: Final = "parked"
AHEAD: Final = "ahead"
TRANSACTIONS: Final = "burials"  # as snapshots have it since release 0.1
FAILURES: Final = "failures"
TAKEN_BACK: Final = "taken back"
SPILL_SET: Final = "shelf"  # as snapshots have this and the next name since release 0.3
SPILLED: Final = "shelved"
RETURNED: Final = "returned"
OUTBOX: Final = "outbox"
REMEMBERED: Final = "remembered"
REPLY: Final = "reply"
STARTS: Final = "starts"
TASK_TABLE: Final = "ledger"  # as snapshots have it since release 0.5
KEY_IDS: Final = "key ids"
SLICE_ROWS = 1_000
SLICE_FAILURES: Final = 20


class Delivery(NamedTuple):
    """A message that was delivered and is not settled.

    count: the number of deliveries, which never falls.
    not_counted: the number of deliveries that do not count as tries.
    at_ms: the earliest time of the next delivery; 0 while a consumer may hold the message.
    key: a hash of its key, if keys matter; see `Handed`.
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
    """The spilled messages of one log; see `spilling`.

    name: the subscription's token when the first one was spilled.
    lowest: none has a lower offset.
    """

    name: str = ""
    messages: int = 0
    lowest: int = 0


class OutboxBatch(NamedTuple):
    """The batch of a `Post`, with the term and index of its frame."""

    term: int
    index: int  # type: ignore[assignment] # hides tuple.index
    batch: bytes
    target: tuple[str, LogId] | None = None


class Settled(NamedTuple):
    """A consumer's last settle request, with the refused part."""

    number: int
    refused: tuple[OffsetRun, ...]


class Sent(NamedTuple):
    """The offsets [first, end) of a log in a reply, with their delivery count."""

    log: LogId
    first: int
    end: int
    count: int  # type: ignore[assignment] # hides tuple.count


class Reply(NamedTuple):
    """The last poll of a consumer that has got messages."""

    number: int
    runs: tuple[Sent, ...]


@dataclass(slots=True)
class DeadLetterTransaction:
    """The messages that one transaction settles if it is committed, with their delivery counts."""

    epoch: int
    letters: dict[tuple[LogId, int], int] = field(default_factory=dict)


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
    parked: Parking = field(default_factory=Parking)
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
    def seen_end(self) -> int:
        """The lowest offset above everything that was ever delivered or settled."""
        return max(self.position, self.ahead.end, self.spilled.end, max(self.open, default=-1) + 1)

    @property
    def replayed(self) -> int:
        """The number of messages that are open again after they were settled."""
        return sum(offset < self.position or offset in self.ahead for offset in self.open)

    def hand_out(self, run: Handed) -> list[Sent]:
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
            return [Sent(run.log, run.first, run.end, FIRST.count)]
        return [Sent(run.log, offset, offset + 1, opened[offset].count) for offset in offsets]

    def _count_each(self, run: Handed) -> None:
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

    def _check_unsettled(self, run: Handed) -> None:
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

    def returning(self, command: Return) -> list[SpilledMessage]:
        """Return the messages that a command opens."""
        if command.spill_set == self.spill_set.name + TRACKED:
            return [message for message in command.messages if message.offset in self.spilled]
        is_ours = command.spill_set == self.spill_set.name
        return [m for m in command.messages if is_ours and self.is_settled(m.offset)]

    def take_return(self, command: Return, time_ms: int) -> None:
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


class Subscription:
    """One subscription. `commands.Create` describes its initial values."""

    __slots__ = (
        "key",
        "key_ids",
        "parked",
        "periods",
        "progress",
        "replies",
        "rules",
        "settled",
        "skipped",
        "starts",
        "taken_back",
        "token",
        "transactions",
    )

    def __init__(self, key: Key, token: str, rules: Rules) -> None:
        self.key = key
        self.token = token
        self.rules = rules
        self.transactions: dict[ProducerId, DeadLetterTransaction] = {}
        """Open transactions that write its dead letters."""
        self.progress: dict[LogId, LogProgress] = {}
        self.settled: dict[str, Settled] = {}
        """The last settle request of each session, the oldest first."""
        self.replies: dict[str, Reply] = {}
        """By consumer. The next coordinator repeats a reply that has not arrived."""
        self.skipped = 0
        """The number of messages that were given up because retention had removed them."""
        self.parked = 0
        """The number of parked messages."""
        self.taken_back: dict[LogId, Ranges] = {}
        """For the logs of dead letters, the offsets that have nothing to replay any more."""
        self.periods: tuple[Period, ...] = ()
        self.key_ids = KeyIds()
        self.starts: tuple[deque[Starts], deque[Starts]] = (deque(), deque())
        """The recent ones for the rate limit of the queue, and for that of its keys."""

    def copy(self) -> Subscription:
        duplicate = Subscription(self.key, self.token, self.rules)
        for producer, transaction in self.transactions.items():
            duplicate.transactions[producer] = DeadLetterTransaction(
                transaction.epoch, dict(transaction.letters)
            )
        duplicate.progress = {log: progress.copy() for log, progress in self.progress.items()}
        duplicate.periods = self.periods
        duplicate.key_ids = self.key_ids.copy()
        duplicate.starts = (self.starts[0].copy(), self.starts[1].copy())
        duplicate.settled = dict(self.settled)
        duplicate.replies = dict(self.replies)
        duplicate.skipped = self.skipped
        duplicate.parked = self.parked
        duplicate.taken_back = {log: offsets.copy() for log, offsets in self.taken_back.items()}
        return duplicate

    def of(self, log: LogId) -> LogProgress:
        """Return the progress in a log. An unknown log is new, so it starts at offset 0."""
        progress = self.progress.get(log)
        if progress is None:
            progress = self.progress[log] = LogProgress()
        return progress

    @property
    def unsettled(self) -> int:
        """The number of messages that were delivered and are not settled."""
        return sum(len(progress.open) for progress in self.progress.values())

    @property
    def spilled(self) -> int:
        """The number of further unsettled messages, which wait on disk."""
        return sum(log.spill_set.messages + log.spilled.count for log in self.progress.values())

    @property
    def is_any_delayed(self) -> bool:
        """Whether any message has an earliest time for its next delivery, which may have passed."""
        opened = (progress.open for progress in self.progress.values())
        return any(delivery.at_ms for deliveries in opened for delivery in deliveries.values())

    def settled_runs(self) -> list[OffsetRun]:
        """Return the offsets that are settled, and not open again."""
        runs = []
        for log, progress in sorted(self.progress.items()):
            unsettled = Ranges(progress.ahead.gaps(progress.position, progress.seen_end))
            for first, end in (*progress.spilled, *((at, at + 1) for at in progress.open)):
                unsettled.add(first, end)
            runs += [OffsetRun(log, *span) for span in unsettled.gaps(0, progress.seen_end)]
        return runs

    def park(self, log: LogId, offset: int, parked: Parked) -> None:
        """Add a parked message."""
        here = self.of(log).parked
        before = len(here)
        here[offset] = parked
        self.parked += len(here) - before

    def parked_after(self, log: LogId, offset: int) -> Iterator[tuple[LogId, int, Parked]]:
        """Yield the parked messages after an offset of a log, ordered by log and offset."""
        for later in sorted(self.progress):
            if later >= log and self.progress[later].parked:
                for entry in self.progress[later].parked.after(offset if later == log else -1):
                    yield (later, *entry)

    def transaction_of(self, log: LogId, offset: int) -> tuple[ProducerId, int] | None:
        """Return the producer and epoch of the transaction with its dead letter, or None."""
        for producer, transaction in self.transactions.items():
            if (log, offset) in transaction.letters:
                return producer, transaction.epoch
        return None

    # ---- commands

    def apply(self, command: Change, time_ms: int) -> None:
        """Apply one command.

        time_ms: the append time of its frame.
        """
        match command:
            case Configure():
                self.rules = command.rules
                rates = self.rules.rate_limit, self.rules.rate_limit_per_key
                for rate, recent in zip(rates, self.starts, strict=True):
                    if not rate:
                        recent.clear()
                if not self.rules.has_key_limits:
                    self.key_ids = KeyIds()
            case AssignKeys():
                self.key_ids.apply(command)
            case Reset():
                self._reset(command)
            case HandOut():
                sent = [part for run in command.runs for part in self.of(run.log).hand_out(run)]
                if command.poll is not None:
                    self._note_reply(command.poll, tuple(sent))
            case Settle():
                self._settle(command, time_ms)
            case SettleOnCommit():
                self._settle_on_commit(command.producer, command.epoch, command.letters)
            case Replay():
                for log, offset in command.messages:
                    self._replay(log, offset, command.at_ms)
            case Relabel():
                for log, offset, label in command.labels:
                    self.of(log).relabel(offset, label)
            case Fail():
                progress = self.of(command.log)
                failed = filter(progress.open.__contains__, command.offsets)
                progress.failures.update(dict.fromkeys(failed, command.failure))
            case Spill(is_tracked=True):
                self.of(command.log).spill_tracked(command.offsets, self.token)
            case Spill():
                self.of(command.log).spill(command.offsets, self.token)
            case Return() if command.log in self.progress:
                self.of(command.log).take_return(command, time_ms)
            case ClearSpillSets():
                for progress in self.progress.values():
                    if progress.spill_set.messages:
                        progress.spill_set = SpillSet(command.name)
            case Started():
                recent = self.starts[command.is_by_key]
                for starts in command.starts:
                    add_starts(recent, starts)
                while recent and recent[0].at_ms < command.forget_ms:
                    recent.popleft()
            case Remember():
                self.periods = command.periods
                for letters in command.replayed:
                    self.take_back(*letters)
            case TakeBack():
                for letters in command.letters:
                    self.take_back(*letters)
                for log, offset, count, key in command.messages:
                    self.of(log).open[offset] = Delivery(count, count, command.at_ms, key)

    def _note_reply(self, poll: Poll, runs: tuple[Sent, ...]) -> None:
        if self.replies.pop(poll.consumer, None) is None:  # others may have left meanwhile
            kept = [entry for entry in self.replies.items() if self._may_be_lost(entry[1])]
            self.replies = dict(kept[-SUBSCRIPTION_SESSIONS_KEPT:])
        self.replies[poll.consumer] = Reply(poll.number, runs)

    def _may_be_lost(self, reply: Reply) -> bool:
        """False once a message of the reply is settled or delivered again."""
        log, offset, _, count = reply.runs[0]
        delivery = self.of(log).open.get(offset)
        return delivery is not None and delivery.count == count

    def take_back(self, log: LogId, first: int, end: int) -> None:
        """Note that these offsets have no dead letter that is still to be replayed."""
        self.taken_back.setdefault(log, Ranges()).add(first, end)

    def _settle(self, command: Settle, time_ms: int) -> None:
        self.skipped += command.lost
        for log, first, end in command.done:
            self.of(log).finish(first, end)
        for log, offset, at_ms, not_counted in command.later:
            opened = self.of(log).open
            known = opened.get(offset)
            if known is not None:
                opened[offset] = known._replace(
                    at_ms=at_ms, not_counted=known.not_counted + not_counted
                )
        for log, offset, reason in command.parked:
            progress = self.of(log)
            known = progress.open.get(offset)
            if known is not None:
                self.park(log, offset, Parked(known.count, reason, time_ms, known.key))
                progress.finish(offset, offset + 1)
        if command.session:
            self.settled.pop(command.session, None)
            self.settled[command.session] = Settled(command.number, command.refused)
            while len(self.settled) > SUBSCRIPTION_SESSIONS_KEPT:
                del self.settled[next(iter(self.settled))]

    def _reset(self, command: Reset) -> None:
        self.token = command.token
        self.transactions.clear()
        self.settled.clear()
        self.replies.clear()
        if not command.keeps_others:
            self.skipped = 0
            self.progress.clear()
        for log, offset in command.starts:
            self.progress[log] = LogProgress(offset)
        self.parked = sum(len(progress.parked) for progress in self.progress.values())

    def _settle_on_commit(
        self, producer: ProducerId, epoch: int, letters: tuple[Letter, ...]
    ) -> None:
        transaction = self.transactions.get(producer)
        if transaction is None or transaction.epoch < epoch:
            transaction = self.transactions[producer] = DeadLetterTransaction(epoch)
        if transaction.epoch > epoch:
            return  # a client broke the protocol: this transaction has already ended here
        transaction.letters.update({(log, offset): count for log, offset, count in letters})

    def end_transaction(self, producer: ProducerId, epoch: int, *, committed: bool) -> None:
        """Apply a transaction's marker.

        epoch: the epoch of the transaction.
        """
        transaction = self.transactions.get(producer)
        if transaction is None or transaction.epoch > epoch:
            return
        del self.transactions[producer]
        if not committed or transaction.epoch < epoch:
            return
        for (log, offset), count in transaction.letters.items():
            if count == REPLAYED:
                self.take_back(log, offset, offset + 1)
                continue
            progress = self.of(log)
            known = progress.open.get(offset)
            if known is not None and known.count == count:
                progress.finish(offset, offset + 1)

    def _replay(self, log: LogId, offset: int, at_ms: int) -> None:
        progress = self.of(log)
        known = progress.parked.pop(offset, None)
        if known is not None:
            self.parked -= 1
            progress.open[offset] = Delivery(known.count, known.count, at_ms, known.key)


class SubscriptionTable:
    """The subscriptions of one partition, by topic and name."""

    def __init__(self) -> None:
        self.subscriptions: dict[Key, Subscription] = {}
        self._written_by: dict[ProducerId, Key] = {}
        """The subscription whose dead letters each producer writes."""
        self.outbox: list[OutboxBatch] = []
        self.left: dict[Key, Remember] = {}
        """The notes that deleted subscriptions have left for their successors, the oldest first."""
        self.task_tables: dict[Key, TaskTable] = {}

    def apply(self, command: SubscriptionCommand, time_ms: int) -> None:
        """Apply one committed command.

        time_ms: the append time of its frame.
        """
        match command:
            case Create():
                self.subscriptions[command.key] = created(command)
                self.left.pop(command.key, None)
            case Remember() if command.key not in self.subscriptions:
                self.left[command.key] = command
                if len(self.left) > SUBSCRIPTIONS_DELETED_KEPT:
                    del self.left[next(iter(self.left))]
            case Drop():
                self.subscriptions.pop(command.key, None)
                self._forget_claims(command.key)
            case Ownership() | TaskChanges() | Flushed() | Succession():
                self._change_task_table(command)
            case Post():  # the state machine adds the frame's term and index
                self.outbox.append(OutboxBatch(0, 0, command.batch, command.target))
            case Posted():
                self.outbox = [posted for posted in self.outbox if posted.index > command.index]
            case _:
                subscription = self.subscriptions.get(command.key)
                if subscription is not None:
                    subscription.apply(command, time_ms)
                    if isinstance(command, SettleOnCommit):
                        self._written_by[command.producer] = command.key
                    elif isinstance(command, Reset):
                        self._forget_claims(command.key)

    def _change_task_table(self, command: TaskCommand) -> None:
        if isinstance(command, Ownership) and command.key not in self.task_tables:
            self.task_tables[command.key] = TaskTable(command.key, command.log)
        if (task_table := self.task_tables.get(command.key)) is not None:
            task_table.apply(command)
            if task_table.ownership.state == Residence.DELETED:
                del self.task_tables[command.key]

    def _forget_claims(self, key: Key) -> None:
        if key in self.task_tables:
            self.task_tables[key].forget_claims()

    def end_transaction(self, producer: ProducerId, epoch: int, *, committed: bool) -> Key | None:
        """Apply a transaction's marker.

        epoch: the epoch of the transaction.

        Returns the subscription whose dead letters it wrote, or None.
        """
        key = self._written_by.get(producer)
        subscription = None if key is None else self.subscriptions.get(key)
        if subscription is not None:
            subscription.end_transaction(producer, epoch, committed=committed)
        if subscription is None or producer not in subscription.transactions:
            self._written_by.pop(producer, None)
        return key

    # ---- snapshots

    def slices(self) -> Iterator[list[Any]]:
        """Yield the table as it is at the time of the call, in chunks for `add`."""
        states = [state.copy() for _, state in sorted(self.subscriptions.items())]
        left = [[REMEMBERED, key, old.periods, old.replayed] for key, old in self.left.items()]
        outbox = [[OUTBOX, *(posted if posted.target else posted[:3])] for posted in self.outbox]
        task_tables = [task_table.copy() for _, task_table in sorted(self.task_tables.items())]
        commands = (
            command for tasks in task_tables for command in chain([tasks.ownership], tasks.pages())
        )
        of_tables = ([TASK_TABLE, CODEC.encode(command)] for command in commands)
        return chain(outbox, left, _slices(states), of_tables)

    def add(self, chunk: list[Any]) -> None:
        """Add one chunk from `slices`."""
        kind, key, *values = chunk
        if kind == OUTBOX:
            index, batch, *target = values
            self.outbox.append(OutboxBatch(key, index, batch, *map(tuple, target)))
            return
        if kind == TASK_TABLE:
            self._change_task_table(CODEC.decode(key))
            return
        if kind == KEY_IDS:
            added = tuple((digest, key_id) for digest, key_id in values[0])
            self.subscriptions[Key(*key)].key_ids.apply(AssignKeys(Key(*key), added))
            return
        if kind == STARTS:
            self.subscriptions[Key(*key)].starts[values[0]].extend(Starts(*r) for r in values[1])
            return
        if kind == SUBSCRIPTION:
            self.subscriptions[Key(*key)] = _from_fields(Key(*key), values)
            return
        if kind == REMEMBERED:
            periods = msgspec.convert(values[0], tuple[Period, ...])
            self.apply(Remember(Key(*key), periods, tuple(OffsetRun(*run) for run in values[1])), 0)
            return
        if kind == REPLY:
            consumer, number, runs = values
            reply = Reply(number, tuple(Sent(*run) for run in runs))
            self.subscriptions[Key(*key)].replies[consumer] = reply
            return
        log, rows = values
        if kind == TRANSACTIONS:
            self._add_transaction(Key(*key), ProducerId(log), rows)
            return
        if kind == TAKEN_BACK:
            for first, end in rows:
                self.subscriptions[Key(*key)].take_back(LogId(log), first, end)
            return
        progress = self.subscriptions[Key(*key)].of(LogId(log))
        if kind == AHEAD:
            for first, end in rows:
                progress.ahead.add(first, end)
        elif kind == SPILLED:
            for first, end in rows:
                progress.spilled.add(first, end)
        elif kind == OPEN:
            for offset, *delivery in rows:
                progress.open[offset] = Delivery(*delivery)
        elif kind == SPILL_SET:
            progress.spill_set = SpillSet(*rows)
        elif kind == RETURNED:
            progress.returned.update(dict.fromkeys(rows))
        elif kind == FAILURES:
            for offset, *failure in rows:
                progress.failures[offset] = AttemptFailure(*failure)
        else:
            for offset, *parked in rows:
                self.subscriptions[Key(*key)].park(LogId(log), offset, Parked(*parked))

    def _add_transaction(self, key: Key, producer: ProducerId, rows: list[Any]) -> None:
        self._written_by[producer] = key
        transactions = self.subscriptions[key].transactions
        for epoch, log, offset, count in rows:
            transaction = transactions.setdefault(producer, DeadLetterTransaction(epoch))
            transaction.letters[LogId(log), offset] = count


class SubscriptionStateMachine(CommandStateMachine[SubscriptionTable]):
    """The subscriptions of one partition of `__subscriptions`.

    Their coordinator keeps its uncommitted state in copies.
    """

    def __init__(self) -> None:
        super().__init__(SubscriptionTable, CODEC.encode, CODEC.decode)
        self.on_transaction_ended: TransactionEnded | None = None
        """Called for the marker of a transaction with dead letters, if there is a coordinator here.

        It gets the subscription, the producer, the epoch, and whether the transaction is committed.
        """

    def apply(self, header: FrameHeader, batch: BatchHeader | None, data: memoryview) -> None:
        super().apply(header, batch, data)
        outbox = self.table.outbox
        if outbox and not outbox[-1].index:
            outbox[-1] = outbox[-1]._replace(term=header.term, index=header.index)

    def open_transactions(self) -> Iterable[tuple[ProducerId, int]]:
        for subscription in self.table.subscriptions.values():
            for producer, letters in subscription.transactions.items():
                yield producer, letters.epoch

    def restored(self, restore: Restore) -> None:
        """Make the messages that consumers held due, without counting that as an attempt."""
        for subscription in self.table.subscriptions.values():
            for progress in subscription.progress.values():
                for offset, delivery in progress.open.items():
                    if not delivery.at_ms:
                        not_counted = min(delivery.not_counted + 1, delivery.count)
                        progress.open[offset] = delivery._replace(at_ms=1, not_counted=not_counted)

    def end_transaction(
        self, producer: ProducerId, epoch: int, time_ms: int, *, committed: bool
    ) -> None:
        """Settle the messages whose dead letters are committed. After an abort, they stay open."""
        key = self.table.end_transaction(producer, epoch, committed=committed)
        if key is not None and self.on_transaction_ended is not None:
            self.on_transaction_ended(key, producer, epoch, committed)


def created(command: Create) -> Subscription:
    subscription = Subscription(command.key, command.token, command.rules)
    for log, offset in command.starts:
        subscription.of(log).position = offset
    return subscription


def _slices(subscriptions: list[Subscription]) -> Iterator[list[Any]]:
    for subscription in subscriptions:
        yield [SUBSCRIPTION, subscription.key, *_to_fields(subscription)]
        if subscription.periods:
            yield [REMEMBERED, subscription.key, subscription.periods, ()]
        for number, recent in enumerate(map(list, subscription.starts)):
            for start in range(0, len(recent), SLICE_ROWS):
                yield [STARTS, subscription.key, number, recent[start : start + SLICE_ROWS]]
        key_ids = list(subscription.key_ids.by_digest.items())
        for start in range(0, len(key_ids), SLICE_ROWS):
            yield [KEY_IDS, subscription.key, key_ids[start : start + SLICE_ROWS]]
        for consumer, reply in subscription.replies.items():
            yield [REPLY, subscription.key, consumer, *reply]
        for log, progress in sorted(subscription.progress.items()):
            opened = [[offset, *message] for offset, message in sorted(progress.open.items())]
            parked = [[offset, *message] for offset, message in sorted(progress.parked.items())]
            ahead = [list(span) for span in progress.ahead]
            spilled = [list(span) for span in progress.spilled]
            kinds = ((AHEAD, ahead), (OPEN, opened), (PARKED, parked), (SPILLED, spilled))
            for kind, rows in kinds:
                for start in range(0, len(rows), SLICE_ROWS):
                    yield [kind, subscription.key, log, rows[start : start + SLICE_ROWS]]
            if progress.spill_set.name:
                yield [SPILL_SET, subscription.key, log, list(progress.spill_set)]
            returned = sorted(progress.returned)
            for start in range(0, len(returned), SLICE_ROWS):
                yield [RETURNED, subscription.key, log, returned[start : start + SLICE_ROWS]]
            failures = [[offset, *why] for offset, why in sorted(progress.failures.items())]
            for start in range(0, len(failures), SLICE_FAILURES):
                yield [FAILURES, subscription.key, log, failures[start : start + SLICE_FAILURES]]
        for log, offsets in sorted(subscription.taken_back.items()):
            spans = [list(span) for span in offsets]
            for start in range(0, len(spans), SLICE_ROWS):
                yield [TAKEN_BACK, subscription.key, log, spans[start : start + SLICE_ROWS]]
        for producer, transaction in sorted(subscription.transactions.items()):
            letters = [[transaction.epoch, *at, n] for at, n in sorted(transaction.letters.items())]
            for start in range(0, len(letters), SLICE_ROWS):
                yield [
                    TRANSACTIONS,
                    subscription.key,
                    producer,
                    letters[start : start + SLICE_ROWS],
                ]


def _to_fields(subscription: Subscription) -> list[Any]:
    return [
        subscription.token,
        subscription.rules.stored,
        [[log, progress.position] for log, progress in sorted(subscription.progress.items())],
        [[session, *settled] for session, settled in subscription.settled.items()],
        *([subscription.skipped] if subscription.skipped else []),
    ]


def _from_fields(key: Key, fields: list[Any]) -> Subscription:
    token, rules, positions, settled = fields[:4]
    subscription = Subscription(key, token, Rules(*rules))
    subscription.skipped = fields[4] if len(fields) > 4 else 0
    for log, position in positions:
        subscription.of(LogId(log)).position = position
    for session, number, refused in settled:
        subscription.settled[session] = Settled(number, tuple(OffsetRun(*run) for run in refused))
    return subscription
