"""The subscriptions in one partition of `__subscriptions`, and their form in snapshots.

All replicas apply the same commands and hold the same table. A coordinator also applies them to a
copy before they are committed, and decides on that copy.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from aegis_cluster.broker.command_log import CommandStateMachine
from aegis_cluster.broker.subscriptions.commands import (
    CODEC,
    AddToOutbox,
    AssignKeys,
    AttemptFailure,
    Create,
    Define,
    Drop,
    Flushed,
    InheritFromQueue,
    Key,
    MarkLettersResolved,
    OffsetRun,
    OutboxBatchDelivered,
    Ownership,
    Reset,
    Rules,
    SettleOnCommit,
    StartCount,
    SubscriptionCommand,
    TaskChanges,
    TaskCommand,
    TaskTableState,
)
from aegis_cluster.broker.subscriptions.parking import Parked
from aegis_cluster.broker.subscriptions.progress import Delivery, SentRange, SpillSet
from aegis_cluster.broker.subscriptions.subscription import (
    DeadLetterTransaction,
    LastPollReply,
    LastSettleRequest,
    Subscription,
    created,
)
from aegis_cluster.broker.subscriptions.tasks.table import TaskTable
from aegis_cluster.ids import LogId, ProducerId
from aegis_cluster.limits import SUBSCRIPTIONS_DELETED_KEPT
from aegis_cluster.wire.messages.subscriptions import Period

if TYPE_CHECKING:
    from aegis_cluster.broker.replica.state_machine import RestorePoint
    from aegis_cluster.wire.batch import BatchHeader
    from aegis_cluster.wire.frame import FrameHeader

    TransactionEnded = Callable[[Key, ProducerId, int, bool], None]

SUBSCRIPTION: Final = "subscription"
OPEN: Final = "open"  # delivered and not settled
PARKED: Final = "parked"  # failed, and waiting for an operator
AHEAD: Final = "ahead"  # settled above the position
TRANSACTIONS: Final = "burials"  # as snapshots have it since release 0.1
FAILURES: Final = "failures"
TAKEN_BACK: Final = "taken back"  # dead letters that were replayed or dismissed
SPILL_SET: Final = "shelf"  # as snapshots have this and the next name since release 0.3
SPILLED: Final = "shelved"  # waiting on disk for a retry
RETURNED: Final = "returned"  # back from the disk
OUTBOX: Final = "outbox"
REMEMBERED: Final = "remembered"  # the periods between resets
REPLY: Final = "reply"
STARTS: Final = "starts"  # recent starts of handlers, for rate limits
TASK_TABLE: Final = "ledger"  # as snapshots have it since release 0.5
KEY_IDS: Final = "key ids"
DEFINITION: Final = "definition"
SLICE_ROWS = 1_000
SLICE_FAILURES: Final = 20


class OutboxBatch(NamedTuple):
    """Delayed messages that an `AddToOutbox` has queued, with the term and index of its frame."""

    term: int
    index: int  # type: ignore[assignment] # hides tuple.index
    batch: bytes
    target: tuple[str, LogId] | None = None


class SubscriptionTable:
    """The subscriptions of one partition, by topic and name."""

    def __init__(self) -> None:
        self.subscriptions: dict[Key, Subscription] = {}
        self._written_by: dict[ProducerId, Key] = {}
        """The subscription whose dead letters each producer writes."""
        self.outbox: list[OutboxBatch] = []
        self.left: dict[Key, MarkLettersResolved] = {}
        """The resets and replays of deleted subscriptions, for their successors; oldest first."""
        self.task_tables: dict[Key, TaskTable] = {}

    def apply(self, command: SubscriptionCommand, time_ms: int) -> None:
        """Apply one committed command.

        time_ms: the append time of its frame.
        """
        match command:
            case Create():
                self.subscriptions[command.key] = created(command)
                self.left.pop(command.key, None)
            case MarkLettersResolved() if command.key not in self.subscriptions:
                self.left[command.key] = command
                if len(self.left) > SUBSCRIPTIONS_DELETED_KEPT:
                    del self.left[next(iter(self.left))]
            case Drop():
                self.subscriptions.pop(command.key, None)
                self._forget_claims(command.key)
            case Ownership() | TaskChanges() | Flushed() | InheritFromQueue():
                self._change_task_table(command)
            case AddToOutbox():  # the state machine adds the frame's term and index
                self.outbox.append(OutboxBatch(0, 0, command.batch, command.target))
            case OutboxBatchDelivered():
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
            if task_table.ownership.state == TaskTableState.DELETED:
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
        if kind == DEFINITION:
            self.apply(Define(Key(*key), values[0], tuple(values[1])), 0)
            return
        if kind == STARTS:
            self.subscriptions[Key(*key)].starts[values[0]].extend(
                StartCount(*r) for r in values[1]
            )
            return
        if kind == SUBSCRIPTION:
            self.subscriptions[Key(*key)] = _from_fields(Key(*key), values)
            return
        if kind == REMEMBERED:
            periods = msgspec.convert(values[0], tuple[Period, ...])
            self.apply(
                MarkLettersResolved(
                    Key(*key), periods, tuple(OffsetRun(*run) for run in values[1])
                ),
                0,
            )
            return
        if kind == REPLY:
            consumer, number, runs = values
            reply = LastPollReply(number, tuple(SentRange(*run) for run in runs))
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

    def restored(self, restore: RestorePoint) -> None:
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


def _slices(subscriptions: list[Subscription]) -> Iterator[list[Any]]:
    for subscription in subscriptions:
        yield [SUBSCRIPTION, subscription.key, *_to_fields(subscription)]
        defined = subscription.definition, subscription.former_dead_letters
        if any(defined):
            yield [DEFINITION, subscription.key, *defined]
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
        subscription.settled[session] = LastSettleRequest(
            number, tuple(OffsetRun(*run) for run in refused)
        )
    return subscription
