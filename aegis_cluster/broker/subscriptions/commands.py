"""The commands in the log of `__subscriptions`, which hold the results of decisions.

One frame holds all commands of one decision, one record each, so that they are applied together.

A *log* is the id of one partition of the topic. If the topic is deleted and created again,
its logs are different, so offsets can't be confused.

A delivered message is *open* until it is *settled*: acknowledged, dead-lettered, or *parked* for an
operator. A *label* packs a key's hash and a task's options into one integer. A task table has the
states of a topic's tasks, and `__later+` is the internal topic of delayed messages.
A subscription is also called a queue.
"""

from __future__ import annotations

from collections.abc import MutableSequence
from enum import IntEnum
from typing import Any, ClassVar, Final, NamedTuple

import msgspec

from aegis_cluster import versions
from aegis_cluster.ids import LogId, ProducerId
from aegis_cluster.wire.commands import Command, CommandCodec
from aegis_cluster.wire.messages.subscriptions import (
    DeadLetterEntry,
    Period,
    StoredQueueSettings,
    SubscriptionRequest,
)
from aegis_cluster.wire.messages.tasks import TaskRow

ROUND_ROBIN: Final = "round_robin"
PINNED: Final = "pinned"
STRATEGIES: Final = (ROUND_ROBIN, PINNED)


class Key(NamedTuple):
    """Identifies a subscription."""

    topic: str
    name: str

    def __str__(self) -> str:
        return f"{self.name} of {self.topic}"


def key_of(request: SubscriptionRequest[Any]) -> Key:
    return Key(request.topic, request.name)


Rules = StoredQueueSettings


class OffsetRun(NamedTuple):
    """The offsets [first, end) of one log."""

    log: LogId
    first: int
    end: int


class DeliveredRange(NamedTuple):
    """A run of messages that is delivered.

    keys: a hash of each message's key, or None for one without a key. The whole value is None if
        keys do not matter. A task has its whole label here; see `wire.task_header`.
    """

    log: LogId
    first: int
    end: int
    keys: tuple[int | None, ...] | None = None


class Poll(NamedTuple):
    """A consumer's request for messages."""

    consumer: str
    number: int


class DelayedRetry(NamedTuple):
    """A message that will be delivered again, but not before `at_ms`.

    at_ms: a time on the log's own clock, which is never behind a frame. So the next coordinator
        does not wait too long, even if the clock of this one is wrong.
    not_counted: 1 if the last delivery does not count as an attempt, otherwise 0.
    """

    log: LogId
    offset: int
    at_ms: int
    not_counted: int


class Park(NamedTuple):
    log: LogId
    offset: int
    reason: str


class Create(Command, frozen=True, tag="create"):
    """Create a subscription.

    token: distinguishes it from earlier ones of the same name.
    starts: (log, first offset) of each partition.
    """

    key: Key
    token: str
    rules: Rules
    starts: tuple[tuple[LogId, int], ...]

    def stored_fields(self) -> tuple[Any, ...]:
        return self.key, self.token, self.rules.stored, self.starts


class Configure(Command, frozen=True, tag="configure"):
    key: Key
    rules: Rules

    def stored_fields(self) -> tuple[Any, ...]:
        return self.key, self.rules.stored


class Define(Command, frozen=True, tag="define"):
    """Store what the queue's code declares, and the queue's earlier dead letter topics."""

    key: Key
    definition: str
    former_dead_letters: tuple[str, ...]


class Reset(Command, frozen=True, tag="reset"):
    """Restart at other offsets, and forget all deliveries, acknowledgements and parked messages.

    token: the subscription's new token, so that nothing delivered before can be acknowledged.
    keeps_other_logs: the logs without a start stay as they are.
    """

    key: Key
    token: str
    starts: tuple[tuple[LogId, int], ...]
    keeps_other_logs: bool = False
    omits_empty_end = True


class Drop(Command, frozen=True, tag="drop"):
    key: Key
    frees_space = True


class RecordDelivery(Command, frozen=True, tag="hand_out"):
    """Count a delivery of these messages.

    poll: the request whose reply has them.
    """

    key: Key
    runs: tuple[DeliveredRange, ...]
    poll: Poll | None = None
    omits_empty_end = True


class Settle(Command, frozen=True, tag="settle"):
    """The outcome of delivered messages.

    session, number: identify the request; "" for the coordinator's own decisions.
    refused: the refused part of the request, so that a repeat gets the same answer.
    lost: how many messages were given up because retention had removed them.
    """

    key: Key
    session: str = ""
    number: int = 0
    done: tuple[OffsetRun, ...] = ()
    later: tuple[DelayedRetry, ...] = ()
    parked: tuple[Park, ...] = ()
    refused: tuple[OffsetRun, ...] = ()
    lost: int = 0
    omits_empty_end = True


class SettleOnCommit(Command, frozen=True, tag="bury"):
    """Settle these messages if the transaction of this producer and epoch is committed.

    Their dead letters are written in that transaction.
    """

    key: Key
    producer: ProducerId
    epoch: int
    letters: tuple[DeadLetterEntry, ...]


class Replay(Command, frozen=True, tag="replay"):
    """Deliver parked messages again.

    at_ms: see `DelayedRetry`.
    """

    key: Key
    at_ms: int
    messages: tuple[tuple[LogId, int], ...]


class SetMessageKeys(Command, frozen=True, tag="relabel"):
    """Keep the keys of open messages that were first delivered while keys did not matter.

    labels: the log, offset and label of each; see `DeliveredRange`.
    """

    key: Key
    labels: tuple[tuple[LogId, int, int], ...]


class AttemptFailure(NamedTuple):
    """Why the last attempt of a message has failed.

    trace: the traceback, if there is one.
    """

    error: str
    trace: str = ""


class RecordFailure(Command, frozen=True, tag="fail"):
    """Keep a failure for the dead letters of these messages."""

    key: Key
    log: LogId
    offsets: tuple[int, ...]
    failure: AttemptFailure


class Reopened(NamedTuple):
    """A settled message that is delivered again.

    key: see `DeliveredRange`.
    """

    log: LogId
    offset: int
    deliveries: int
    key: int | None


class RedeliverDeadLetters(Command, frozen=True, tag="take_back"):
    """Deliver the messages of dead letters again.

    at_ms: see `DelayedRetry`.
    letters: the offsets in their topic that have nothing to replay from now on.
    """

    key: Key
    at_ms: int
    letters: tuple[OffsetRun, ...]
    messages: tuple[Reopened, ...]


class MarkLettersResolved(Command, frozen=True, tag="remember"):
    """Note which dead letters have nothing to replay, and the periods between resets. After a
    `Drop`, this is kept for the next subscription of the name.

    replayed: see `RedeliverDeadLetters.letters`.
    """

    key: Key
    periods: tuple[Period, ...]
    replayed: tuple[OffsetRun, ...] = ()


class SpilledMessage(NamedTuple):
    """A message whose long retry delay is spent on disk. Those of one log form a spill set."""

    offset: int
    count: int  # type: ignore[assignment] # hides tuple.count
    not_counted: int
    key: int | None
    is_replayed: bool


class Spill(Command, frozen=True, tag="shelve"):
    """Count these open messages as spilled. An `AddToOutbox` in the same frame has them.

    is_tracked: their offsets stay known, and they do not count as settled.
    """

    key: Key
    log: LogId
    offsets: tuple[int, ...]
    is_tracked: bool = False
    omits_empty_end = True


TRACKED: Final = "+"
"""Ends the name of the spill set in a `ReopenSpilled` of messages spilled with `is_tracked`."""


class ReopenSpilled(Command, frozen=True, tag="return"):
    """Open spilled messages again, unless their spill set was given up by a reset or a deletion."""

    key: Key
    log: LogId
    spill_set: str
    messages: tuple[SpilledMessage, ...]


class ClearSpillSets(Command, frozen=True, tag="clear_shelves"):
    """Give up the spilled messages that count as settled, by giving their spill sets a new name."""

    key: Key
    name: str


class AddToOutbox(Command, frozen=True, tag="post"):
    """Put a batch for `__later+` into the outbox of this log. A frame has one at most.

    target: the name and first log of the topic whose tasks it has; None for spilled messages.
    """

    batch: bytes
    target: tuple[str, LogId] | None = None
    omits_empty_end = True


class OutboxBatchDelivered(Command, frozen=True, tag="posted"):
    """The batch of the frame with this index has arrived."""

    index: int


class StartCount(NamedTuple):
    """The number of deliveries with one key that have begun by a time, for rate limits."""

    at_ms: int
    key: int
    messages: int


def add_starts(recent: MutableSequence[StartCount], starts: StartCount) -> None:
    if recent and recent[-1][:2] == starts[:2]:
        recent[-1] = starts._replace(messages=recent[-1].messages + starts.messages)
    else:
        recent.append(starts)


class RecordStarts(Command, frozen=True, tag="started"):
    """Count deliveries for a rate limit, and forget those before `forget_ms`.

    forget_ms: a time on the log's clock, as are those in `starts`; see `DelayedRetry`.
    """

    key: Key
    is_by_key: bool
    starts: tuple[StartCount, ...]
    forget_ms: int


class AssignKeys(Command, frozen=True, tag="assign_keys"):
    """Give IDs to the keys with these digests, and remove unused IDs; see `key_ids`."""

    key: Key
    added: tuple[tuple[bytes, int], ...] = ()
    removed: tuple[int, ...] = ()


class TaskTableState(IntEnum):
    """Whether a partition has a task table."""

    HERE = 0
    LEAVING = 1
    LEFT = 2
    ARRIVING = 3
    DELETED = 4


class Ownership(Command, frozen=True, tag="stand"):
    """Say where the task table of a topic is; see `tasks.transfer`.

    log: the first one of the topic.
    generation: the number of its moves.
    holder: the queue to which it is leaving, or has left.
    """

    key: Key
    log: LogId
    generation: int
    state: TaskTableState
    holder: str = ""


class UniqueNameClaim(NamedTuple):
    """An unfinished task with a unique name.

    until_ms: when it expires; see `DelayedRetry`.
    position: None until it has arrived in its topic.
    """

    key: str
    until_ms: int
    position: tuple[LogId, int] | None = None


class Purge(NamedTuple):
    """For `keep_ms`, the tasks in these spans that may never begin have the state `cancelled`."""

    time_ms: int
    keep_ms: int
    spans: tuple[OffsetRun, ...]


class TaskChanges(Command, frozen=True, tag="record"):
    """Add to a task table.

    claims: replace these entries; see `tasks.claims`.
    cancelled: the tasks that may never begin.
    workflows, mail: replace these, or remove them if they are empty; see `workflows.table`.
    succeeded: the messages whose handlers have returned.
    """

    key: Key
    rows: tuple[TaskRow, ...] = ()
    claims: tuple[tuple[str, tuple[UniqueNameClaim, ...]], ...] = ()
    cancelled: tuple[OffsetRun, ...] = ()
    purge: Purge | None = None
    workflows: tuple[tuple[str, bytes], ...] = ()
    mail: tuple[tuple[int, bytes], ...] = ()
    succeeded: tuple[OffsetRun, ...] = ()

    def stored_fields(self) -> tuple[Any, ...]:
        if self.succeeded:
            return msgspec.structs.astuple(self)
        added = (self.workflows, self.mail) if self.workflows or self.mail else ()
        purge = (self.purge,) if self.purge or added else ()
        return self.key, self.rows, self.claims, self.cancelled, *purge, *added


class InheritedFailure(NamedTuple):
    """A parked message of the queue that another one continues.

    key: see `DeliveredRange`.
    """

    log: LogId
    offset: int
    deliveries: int
    reason: str
    key: int | None


class InheritFromQueue(Command, frozen=True, tag="succession"):
    """Note what a renamed queue (the successor) inherits; see `tasks.succession`.

    handler: that of the queue's workers.
    queue: the one that has finished them; "" once the table waits for a new queue of any name.
    finished: what the queue has settled, if it has been deleted or succeeded.
    continues: these runs add to those of the last command.
    parked: those of `finished` that have failed.
    """

    omits_empty_end: ClassVar[bool] = True

    key: Key
    handler: str
    queue: str
    finished: tuple[OffsetRun, ...] = ()
    continues: bool = False
    parked: tuple[InheritedFailure, ...] = ()


class Flushed(Command, frozen=True, tag="filed"):
    """The task table's rows up to this version are in `__later+`."""

    key: Key
    through: int


REPLAYED: Final = 0
"""The count of a `DeadLetterEntry` in `SettleOnCommit` that names a dead letter itself, which the
transaction publishes again."""

Change = (
    Configure
    | Define
    | Reset
    | RecordDelivery
    | Settle
    | SettleOnCommit
    | Replay
    | SetMessageKeys
    | RecordFailure
    | RedeliverDeadLetters
    | MarkLettersResolved
    | Spill
    | ReopenSpilled
    | ClearSpillSets
    | AssignKeys
    | RecordStarts
)
"""The commands for a subscription that exists."""
TaskCommand = Ownership | TaskChanges | Flushed | InheritFromQueue
SubscriptionCommand = Create | Drop | AddToOutbox | OutboxBatchDelivered | Change | TaskCommand

CODEC: Final = CommandCodec(SubscriptionCommand, versions.SUBSCRIPTION_COMMANDS)
