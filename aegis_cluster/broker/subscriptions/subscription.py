"""The replicated state of one subscription, and the commands that change it.

A delivered message is *open* until it is *settled*: acknowledged, dead-lettered, or *parked* for an
operator. The token is an incarnation id that changes with each reset, the periods are the times
between resets, and the rules are the options.

If dead letters are written in a transaction, their messages stay open until the transaction's
marker is in the log of `__subscriptions`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from aegis_cluster.broker.subscriptions.commands import (
    REPLAYED,
    AssignKeys,
    Change,
    ClearSpillSets,
    Configure,
    Create,
    Define,
    Key,
    MarkLettersResolved,
    OffsetRun,
    Poll,
    RecordDelivery,
    RecordFailure,
    RecordStarts,
    RedeliverDeadLetters,
    ReopenSpilled,
    Replay,
    Reset,
    Rules,
    SetMessageKeys,
    Settle,
    SettleOnCommit,
    Spill,
    StartCount,
    add_starts,
)
from aegis_cluster.broker.subscriptions.key_ids import KeyIds
from aegis_cluster.broker.subscriptions.parking import Parked
from aegis_cluster.broker.subscriptions.progress import Delivery, LogProgress, SentRange, SpillSet
from aegis_cluster.broker.subscriptions.ranges import Ranges
from aegis_cluster.limits import SUBSCRIPTION_SESSIONS_KEPT

if TYPE_CHECKING:
    from aegis_cluster.ids import LogId, ProducerId
    from aegis_cluster.wire.messages.subscriptions import DeadLetterEntry, Period


class LastSettleRequest(NamedTuple):
    """A consumer's last settle request, with the refused part."""

    number: int
    refused: tuple[OffsetRun, ...]


class LastPollReply(NamedTuple):
    """The last poll of a consumer that has got messages."""

    number: int
    runs: tuple[SentRange, ...]


@dataclass(slots=True)
class DeadLetterTransaction:
    """The messages that one transaction settles if it is committed, with their delivery counts."""

    epoch: int
    letters: dict[tuple[LogId, int], int] = field(default_factory=dict)


class Subscription:
    """One subscription. `commands.Create` describes its initial values."""

    __slots__ = (
        "definition",
        "former_dead_letters",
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
        self.definition = ""
        self.former_dead_letters: tuple[str, ...] = ()
        self.transactions: dict[ProducerId, DeadLetterTransaction] = {}
        """Open transactions that write its dead letters."""
        self.progress: dict[LogId, LogProgress] = {}
        self.settled: dict[str, LastSettleRequest] = {}
        """The last settle request of each session, the oldest first."""
        self.replies: dict[str, LastPollReply] = {}
        """By consumer. The next coordinator repeats a reply that has not arrived."""
        self.skipped = 0
        """The number of messages that were given up because retention had removed them."""
        self.parked = 0
        """The number of parked messages."""
        self.taken_back: dict[LogId, Ranges] = {}
        """For the logs of dead letters, the offsets that have nothing to replay any more. For the
        queue's own logs, the tasks that were resolved without their dead letters."""
        self.periods: tuple[Period, ...] = ()
        self.key_ids = KeyIds()
        self.starts: tuple[deque[StartCount], deque[StartCount]] = (deque(), deque())
        """The recent starts of handlers, for the queue's rate limit and for that of its keys."""

    def copy(self) -> Subscription:
        duplicate = Subscription(self.key, self.token, self.rules)
        for producer, transaction in self.transactions.items():
            duplicate.transactions[producer] = DeadLetterTransaction(
                transaction.epoch, dict(transaction.letters)
            )
        duplicate.progress = {log: progress.copy() for log, progress in self.progress.items()}
        duplicate.definition = self.definition
        duplicate.former_dead_letters = self.former_dead_letters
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
    def dead_letter_topics(self) -> list[str]:
        """The topics that may have its dead letters."""
        return [topic for topic in (*self.former_dead_letters, self.rules.dead_letter) if topic]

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
            # Offsets below `position` or in `ahead` are settled; none from `delivered_end` on was
            # delivered.
            unsettled = Ranges(progress.ahead.gaps(progress.position, progress.delivered_end))
            for first, end in (*progress.spilled, *((at, at + 1) for at in progress.open)):
                unsettled.add(first, end)
            runs += [OffsetRun(log, *span) for span in unsettled.gaps(0, progress.delivered_end)]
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
            case Define():
                self.definition = command.definition
                self.former_dead_letters = command.former_dead_letters
            case AssignKeys():
                self.key_ids.apply(command)
            case Reset():
                self._reset(command)
            case RecordDelivery():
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
            case SetMessageKeys():  # a label packs a key's hash and a task's options
                for log, offset, label in command.labels:
                    self.of(log).relabel(offset, label)
            case RecordFailure():
                progress = self.of(command.log)
                failed = filter(progress.open.__contains__, command.offsets)
                progress.failures.update(dict.fromkeys(failed, command.failure))
            # Messages with long retry delays are spilled to disk, and `ReopenSpilled` when due.
            # With `is_tracked`, `spilled` keeps their offsets in memory. Otherwise `spill_set` only
            # counts them.
            case Spill(is_tracked=True):
                self.of(command.log).spill_tracked(command.offsets, self.token)
            case Spill():
                self.of(command.log).spill(command.offsets, self.token)
            case ReopenSpilled() if command.log in self.progress:
                self.of(command.log).reopen_spilled(command, time_ms)
            case ClearSpillSets():
                for progress in self.progress.values():
                    if progress.spill_set.messages:
                        progress.spill_set = SpillSet(command.name)
            case RecordStarts():
                recent = self.starts[command.is_by_key]
                for starts in command.starts:
                    add_starts(recent, starts)
                while recent and recent[0].at_ms < command.forget_ms:
                    recent.popleft()
            case MarkLettersResolved():
                self.periods = command.periods
                for letters in command.replayed:
                    self.take_back(*letters)
            case RedeliverDeadLetters():
                for letters in command.letters:
                    self.take_back(*letters)
                for log, offset, count, key in command.messages:
                    self.of(log).open[offset] = Delivery(count, count, command.at_ms, key)

    def _note_reply(self, poll: Poll, runs: tuple[SentRange, ...]) -> None:
        if self.replies.pop(poll.consumer, None) is None:  # others may have left meanwhile
            kept = [entry for entry in self.replies.items() if self._may_be_lost(entry[1])]
            self.replies = dict(kept[-SUBSCRIPTION_SESSIONS_KEPT:])
        self.replies[poll.consumer] = LastPollReply(poll.number, runs)

    def _may_be_lost(self, reply: LastPollReply) -> bool:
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
            self.settled[command.session] = LastSettleRequest(command.number, command.refused)
            while len(self.settled) > SUBSCRIPTION_SESSIONS_KEPT:
                del self.settled[next(iter(self.settled))]

    def _reset(self, command: Reset) -> None:
        self.token = command.token
        self.transactions.clear()
        self.settled.clear()
        self.replies.clear()
        if not command.keeps_other_logs:
            self.skipped = 0
            self.progress.clear()
        for log, offset in command.starts:  # the first offsets to deliver
            self.progress[log] = LogProgress(offset)
        self.parked = sum(len(progress.parked) for progress in self.progress.values())

    def _settle_on_commit(
        self, producer: ProducerId, epoch: int, letters: tuple[DeadLetterEntry, ...]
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


def created(command: Create) -> Subscription:
    subscription = Subscription(command.key, command.token, command.rules)
    for log, offset in command.starts:
        subscription.of(log).position = offset
    return subscription
