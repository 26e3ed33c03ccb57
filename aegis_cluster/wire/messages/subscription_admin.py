"""Requests that inspect and repair persistent subscriptions: describe, list, replay, purge, reset
and delete. The requests of consumers are in `subscriptions`.

A subscription is a work queue on a topic, and its token changes when it is reset or created again.
A message that has used up its attempts becomes a dead letter in another topic, or else is *parked*:
set aside in place until it is replayed or dismissed.
"""

from typing import Annotated, Final

from msgspec import UNSET, Meta, UnsetType

from aegis_cluster.ids import SUBSCRIPTIONS_TOPIC
from aegis_cluster.limits import (
    SUBSCRIPTION_DEAD_LETTERS_MAX,
)
from aegis_cluster.wire.messages.base import (
    EmptyReply,
    IdempotencyToken,
    ListRequest,
    Log,
    Message,
    Number,
    ProducerEpoch,
    Request,
    ShortText,
    Text,
    TopicName,
)
from aegis_cluster.wire.messages.subscriptions import (
    KeyDigest,
    KeyHash,
    QueueSettings,
    Range,
    StartOffset,
    SubscriptionRequest,
)
from aegis_cluster.wire.protocol import Api
from aegis_cluster.wire.task_header import DELIVERIES_MAX

RUNNING_LISTED_MAX: Final = 10_000
RUN_TIME_BOUNDS_MS: Final = (10, 50, 250, 1_000, 5_000, 15_000, 60_000, 300_000, 1_800_000)


class PartitionProgress(Message):
    """The progress in one partition.

    position: all messages below it are settled.
    ahead: number of settled messages above it.
    lost_unread, lost_open, lost_parked: messages below the start in the request that were never
        delivered, were to be delivered again, or are parked.
    lowest: the lowest offset that is unfinished or parked.
    backlog_from: with workflows that have begun, the lowest offset of other unfinished messages.
    """

    partition: Number
    position: Number
    ahead: Number
    unsettled: Number
    parked: Number
    replayed: Number
    lost_unread: Number = 0
    lost_open: Number = 0
    lost_parked: Number = 0
    lowest: Number | None = None
    backlog_from: Number | None = None

    def lag(self, end: int, start: int = 0) -> int:
        """The number of unsettled messages in [start, end), without parked ones."""
        return max(0, end - max(self.position, start) - self.ahead) + self.replayed


class ConsumerState(Message):
    """A consumer of a subscription.

    holds: the number of messages that it has locked.
    reading: the partitions that it reads ahead for all consumers.
    silent_ms: time since its last request.
    """

    name: Text
    client: Text
    holds: Number
    reading: tuple[Number, ...]
    silent_ms: Number


class Counts(Message):
    """Numbers of messages by state.

    postponed: those of `delayed` that do not wait because of a failure.
    """

    ready: Number
    held: Number
    delayed: Number
    dead_letters: Number
    postponed: Number = 0


class FunctionRuns(Message):
    """The attempts at one function's tasks that a coordinator has seen end.

    retried, failed: the failures after which another attempt follows, or none.
    buckets: the attempts by the first of `RUN_TIME_BOUNDS_MS` that they have not exceeded. The
        last one has the others.
    """

    function: Text
    buckets: list[Number]
    succeeded: Number = 0
    retried: Number = 0
    failed: Number = 0
    total_ms: Number = 0


class RunningMessage(Message):
    """A message that an application is handling.

    for_ms: since this coordinator knows of that.
    """

    partition: Number
    offset: Number
    consumer: Text
    deliveries: Number
    for_ms: Number


class SubscriptionState(Message):
    """The state of a subscription.

    coordinator: number of its node.
    skipped: lost messages that consumers have settled.
    limits: the names of the limits that hold messages back.
    running: the oldest first.
    taken_back: grows with each replay of dead letters.
    has_tasks: the queue keeps the states of its topic's tasks.
    declined: the most frequent reasons why workers cannot take waiting tasks, with their counts.
    finished: the settled offsets in order, if they were asked for and are not too many.
    """

    token: Text
    rules: QueueSettings
    coordinator: Number
    progress: tuple[PartitionProgress, ...]
    consumers: tuple[ConsumerState, ...]
    counts: Counts
    skipped: Number = 0
    limits: tuple[ShortText, ...] = ()
    running: tuple[RunningMessage, ...] | None = None
    taken_back: Number | None = None
    has_tasks: bool = False
    former_dead_letters: tuple[TopicName, ...] = ()
    declined: tuple[tuple[Text, Number], ...] = ()
    functions: tuple[FunctionRuns, ...] = ()
    finished: tuple[Range, ...] | None = None


class DescribeSubscription(SubscriptionRequest[SubscriptionState]):
    """Describe a subscription.

    log_starts: partitions with their first offsets, below which messages count as lost.
    running: how many running messages to list.
    of_group: only a queue that a share group has created, for which the group's ACLs count.
    """

    api = Api.SUBSCRIPTION_DESCRIBE
    is_read = True
    log_starts: tuple[tuple[Number, Number], ...] = ()
    running: Annotated[int, Meta(ge=0, le=RUNNING_LISTED_MAX)] | UnsetType = UNSET
    of_group: bool | UnsetType = UNSET
    with_finished: bool | UnsetType = UNSET


class Parked(Message):
    """A parked message.

    partition: -1 if its topic was deleted.
    """

    partition: Annotated[int, Meta(ge=-1)]
    log: Log
    offset: Number
    count: Number
    reason: Text
    time_ms: Number


class ParkedMessages(Message):
    messages: tuple[Parked, ...]
    are_unwritten: bool = False


class ListParked(SubscriptionRequest[ParkedMessages]):
    """List the next parked messages after this log and offset.

    unwritten: list those instead whose dead letters wait for a consumer. Nodes before release 0.4
        ignore it, which the reply shows.
    """

    api = Api.SUBSCRIPTION_PARKED
    is_read = True
    log: Log
    offset: Annotated[int, Meta(ge=-1)]
    count: Annotated[int, Meta(ge=1, le=1_000)]
    unwritten: bool | UnsetType = UNSET


class Replayed(Message):
    count: Number


class ReplayParked(SubscriptionRequest[Replayed]):
    """Deliver parked messages again.

    messages: None for all.
    """

    api = Api.SUBSCRIPTION_REPLAY
    messages: tuple[StartOffset, ...] | None


class DismissParked(SubscriptionRequest[Replayed]):
    """Drop parked messages.

    messages: None for all.
    """

    api = Api.SUBSCRIPTION_DISMISS
    messages: tuple[StartOffset, ...] | None


class PurgeSubscription(SubscriptionRequest[Replayed]):
    """Drop the messages below these offsets that wait for a consumer or for a retry.

    starts: the first offsets of the logs, below which no message is counted.
    """

    api = Api.SUBSCRIPTION_PURGE
    ends: tuple[StartOffset, ...]
    starts: tuple[StartOffset, ...]


TaskOptions = Annotated[int, Meta(ge=0, le=DELIVERIES_MAX << 2 | 3)]


class WrittenLetter(Message):
    """A dead letter in its topic.

    first: the offsets from here up to its own have no other letter of this subscription.
    original: its message; None if the topic no longer has that.
    key, digest: the hash and the digest of its key; see `task_header`.
    options: its packed priority and `max_deliveries`, if it is a task.
    task: where its message was, if it is a task, even if the topic no longer has that.
    """

    first: Number
    offset: Number
    original: StartOffset | None
    deliveries: Annotated[int, Meta(ge=1, le=2**31)]
    key: KeyHash | None
    options: TaskOptions = 0
    digest: KeyDigest = b""
    task: StartOffset | None = None


class FreshLetters(Message):
    """The offsets of the letters that were not replayed before the request."""

    offsets: tuple[Number, ...]


class ReplayLetters(SubscriptionRequest[FreshLetters]):
    """Deliver the messages of dead letters again, each once.

    session, number: identify the request, so that a repeat is recognised; number 0 changes nothing.
    log, start: the log of the letters, and its first offset.
    producer, epoch: the transaction that publishes the letters without an original again; they
        count as replayed if it is committed.
    """

    api = Api.SUBSCRIPTION_REPLAY_LETTERS
    session: ShortText
    number: Number
    log: Log
    start: Number
    letters: Annotated[tuple[WrittenLetter, ...], Meta(max_length=SUBSCRIPTION_DEAD_LETTERS_MAX)]
    producer: Number = 0
    epoch: ProducerEpoch = 0

    @property
    def republishes(self) -> bool:
        """Whether it is part of a transaction."""
        return self.number > 0 and any(letter.original is None for letter in self.letters)


class DismissLetters(SubscriptionRequest[FreshLetters]):
    """Note that dead letters need no replay; see `ReplayLetters`.

    letters: only those of tasks have an original, which need not exist any more.
    """

    api = Api.SUBSCRIPTION_DISMISS_LETTERS
    session: ShortText
    number: Number
    log: Log
    start: Number
    letters: Annotated[tuple[WrittenLetter, ...], Meta(max_length=SUBSCRIPTION_DEAD_LETTERS_MAX)]

    @property
    def is_release(self) -> bool:
        """Whether it is a worker's note that the queue has no letter below `start`."""
        return all(
            letter.offset < self.start and letter.original is None for letter in self.letters
        )


class ResetSubscription(SubscriptionRequest[EmptyReply]):
    """Resets a queue.

    keeps_other_logs: logs without a start stay as they are; see `versions.SHARE_GROUPS`.
    finished, parked: later messages that are not delivered, as a backup has them; see
        `versions.QUEUE_DEFINITIONS`.
    """

    api = Api.SUBSCRIPTION_RESET
    token: IdempotencyToken
    starts: tuple[StartOffset, ...]
    keeps_other_logs: bool | UnsetType = UNSET
    finished: tuple[Range, ...] = ()
    parked: tuple[Parked, ...] = ()


class DeleteSubscription(SubscriptionRequest[EmptyReply]):
    api = Api.SUBSCRIPTION_DELETE
    # The coordinator cannot recognise a retry of this request.
    knows_repeats = False


class ListedSubscription(Message):
    topic: Text
    name: Text
    consumers: Number
    unsettled: Number
    parked: Number


class UnclaimedTasks(Message):
    """The offsets from which a topic keeps its tasks for a queue that does not exist yet."""

    topic: Text
    starts: tuple[StartOffset, ...]


class DeletedQueue(Message):
    """What a deleted queue had finished."""

    topic: Text
    name: Text
    token: Text
    finished: tuple[Range, ...]


class ListedSubscriptions(Message):
    subscriptions: tuple[ListedSubscription, ...]
    unclaimed: tuple[UnclaimedTasks, ...] = ()
    deleted: tuple[DeletedQueue, ...] = ()


class ListSubscriptions(ListRequest[ListedSubscriptions]):
    """List the subscriptions in one partition of `__subscriptions`.

    deleted_of: a topic whose deleted queues to list as well.
    """

    api = Api.SUBSCRIPTION_LIST
    home = SUBSCRIPTIONS_TOPIC
    deleted_of: TopicName | UnsetType = UNSET


class AgedLog(Message):
    """A log with records that retention or compaction would remove.

    start: its first offset.
    is_full: it refuses new messages, since what queues need has reached its limit of size.
    """

    topic: TopicName
    log: Log
    start: Number
    is_full: bool = False


class RetentionHolds(Message):
    """The lowest offset that a queue still needs, for each log that has one.

    by_size: the same again. Nodes of release 0.7 let only these hold against a limit of size.
    backlogs: where the work begins that counts toward such a limit, if not at `lowest`.
    """

    lowest: tuple[StartOffset, ...]
    by_size: tuple[StartOffset, ...] = ()
    backlogs: tuple[StartOffset, ...] = ()


class AskRetentionHolds(ListRequest[RetentionHolds]):
    """Ask which records the queues in one partition of `__subscriptions` keep from retention."""

    api = Api.SUBSCRIPTION_HOLDS
    home = SUBSCRIPTIONS_TOPIC
    logs: tuple[AgedLog, ...]


class NoteFullLog(Request[EmptyReply]):
    """Tell the leader of a `log` of `__later+` whether a log of one of its topics is full."""

    api = Api.LATER_FULL
    log: Log
    about: AgedLog
