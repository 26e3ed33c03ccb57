"""Requests that open a persistent subscription and consume from it.

Topic and name decide which coordinator answers. An operator's requests are in `subscription_admin`.

A subscription is a work queue on a topic. Its coordinator never reads the topic: consumers read
ahead, report which offsets hold messages, and are then given ranges of offsets to handle. A parked
message has failed, and is set aside until an operator replays it. A gateway consumes on
behalf of Kafka clients.
"""

from typing import Annotated, Any, ClassVar, Final, Literal, NamedTuple, TypeVar

from msgspec import UNSET, Meta, UnsetType

from aegis_cluster.ids import SUBSCRIPTIONS_TOPIC
from aegis_cluster.limits import (
    ACK_TIMEOUT_MS_MAX,
    ACK_TIMEOUT_MS_MIN,
    NACK_DELAY_MS_MAX,
    SUBSCRIPTION_DEAD_LETTERS_MAX,
    SUBSCRIPTION_DEFINITION_CHARS_MAX,
    SUBSCRIPTION_IN_FLIGHT_MAX,
    SUBSCRIPTION_INHERITED_MAX,
    SUBSCRIPTION_REASON_CHARS_MAX,
    SUBSCRIPTION_REPORT_OFFSETS_MAX,
    SUBSCRIPTION_TRACE_CHARS_MAX,
    TASK_KEPT_MS_MAX,
    TASK_RESULT_MS_DEFAULT,
    TASKS_AT_ONCE_MAX,
)
from aegis_cluster.wire.messages.base import (
    CoordinatorRequest,
    EmptyReply,
    IdempotencyToken,
    Log,
    Message,
    Name,
    Number,
    ProducerEpoch,
    ShortText,
    Text,
    TopicName,
)
from aegis_cluster.wire.protocol import Api
from aegis_cluster.wire.task_header import KEY_DIGEST_BYTES
from aegis_cluster.wire.task_header import NO_KEY as NO_KEY

R = TypeVar("R", bound=Message)


Wanted = Annotated[int, Meta(ge=0, le=SUBSCRIPTION_IN_FLIGHT_MAX)]
KeyHash = Annotated[int, Meta(ge=0, le=2**31)]
KeyDigest = Annotated[bytes, Meta(max_length=KEY_DIGEST_BYTES)]
DefinitionText = Annotated[str, Meta(max_length=SUBSCRIPTION_DEFINITION_CHARS_MAX)]
"""A program's declaration of its queue. Only clients read it."""

_INHERITED: Final = Meta(max_length=SUBSCRIPTION_INHERITED_MAX)
GATEWAY_PREFIX: Final = "kafka/"
"""Begins the names of a gateway's consumers, and the tokens of the queues that one has created."""


class SubscriptionRequest(CoordinatorRequest[R]):
    home: ClassVar = SUBSCRIPTIONS_TOPIC
    topic: TopicName
    name: Name

    @property
    def key(self) -> str:
        return f"{self.topic}\0{self.name}"


class ConsumerRequest(SubscriptionRequest[R]):
    token: Text


class QueueSettings(Message):
    """Settings that all consumers of a subscription share.

    max_deliveries: 0 for no limit.
    dead_letter: a topic, or empty.
    strategy: `round_robin` or `pinned`. The limits are 0 or "" if there are none; see
        `versions.TASKS`.
    keep_unfinished: only nodes of release 0.7 need it to keep unfinished messages.
    """

    ack_timeout_ms: Annotated[int, Meta(ge=ACK_TIMEOUT_MS_MIN, le=ACK_TIMEOUT_MS_MAX)]
    max_deliveries: Annotated[int, Meta(ge=0, le=2**31)]
    dead_letter: TopicName
    strategy: Text
    ordered: bool
    limit: Number = 0
    limit_per_key: Number = 0
    rate_limit: ShortText = ""
    rate_limit_per_key: ShortText = ""
    result_ttl_ms: Annotated[int, Meta(ge=0, le=TASK_KEPT_MS_MAX)] = TASK_RESULT_MS_DEFAULT
    keep_unfinished: bool = False
    paused: bool = False

    @property
    def is_limited(self) -> bool:
        return bool(self.limit or self.limit_per_key or self.rate_limit or self.rate_limit_per_key)

    @property
    def keyed(self) -> bool:
        """Whether the coordinator needs the keys of messages."""
        return self.ordered or self.strategy != "round_robin"


class StoredQueueSettings(NamedTuple):
    """`QueueSettings` as the log of subscriptions has them: the same fields, which are not checked
    again.

    max_deliveries: the maximum number of attempts for one message; 0 means no limit.
    dead_letter: the topic for messages that have used up their tries; "" means that they are
        parked.
    ordered: messages with the same key are handled one after the other.
    limit, rate_limit: for the whole queue; 0 and "" mean none.
    paused: no message is delivered.
    """

    ack_timeout_ms: int
    max_deliveries: int
    dead_letter: str
    strategy: str
    ordered: bool
    limit: int = 0
    limit_per_key: int = 0
    rate_limit: str = ""
    rate_limit_per_key: str = ""
    result_ttl_ms: int = TASK_RESULT_MS_DEFAULT
    keep_unfinished: bool = False
    paused: bool = False

    @property
    def has_key_limits(self) -> bool:
        return bool(self.limit_per_key or self.rate_limit_per_key)

    @property
    def is_limited(self) -> bool:
        return bool(self.limit or self.rate_limit or self.has_key_limits)

    @property
    def stored(self) -> tuple[Any, ...]:
        """The fields to store, without those that release 0.4 or 0.5 lacks if they have their
        defaults."""
        for count in (5, 10):
            if self == StoredQueueSettings(*self[:count]):  # type: ignore[arg-type]
                return self[:count]
        return tuple(self)

    @property
    def keyed(self) -> bool:
        """Whether the delivery order depends on keys."""
        return self.ordered or self.strategy == "pinned" or self.has_key_limits


class StartOffset(Message):
    """The first offset to deliver in one partition, or the offset of one message."""

    log: Log
    offset: Number


class Period(NamedTuple):
    """The time from a subscription's creation or reset to the next one.

    runs: the log, first offset and end of the messages that it has delivered, or will deliver.
    """

    token: str
    since_ms: int
    runs: tuple[tuple[Log, int, int], ...]


class OpenReply(Message):
    """The reply to `OpenSubscription`.

    token: differs from that of an earlier subscription of the same name.
    periods: the last ones, the oldest first; only for `look`.
    former_dead_letters: its earlier dead letter topics.
    """

    token: Text
    rules: QueueSettings
    periods: tuple[Period, ...] = ()
    definition: DefinitionText = ""
    former_dead_letters: tuple[TopicName, ...] = ()


class Range(Message):
    log: Log
    first: Number
    end: Number


class FailedBefore(Message):
    """A message that a queue has parked under another name."""

    log: Log
    offset: Number
    deliveries: Number
    reason: Text


class OpenSubscription(SubscriptionRequest[OpenReply]):
    """Open a subscription.

    mode: `look` fails if it is missing, `have` creates it, `update` changes its rules.
    given: refuse an existing subscription that has other rules.
    changed: the rules that `update` changes; by default all that release 0.4 has.
    definition: stored with the new or changed rules; "" keeps the present one. Clients before
        release 0.7 send none.
    resumes: a new subscription leaves out what a deleted one of this name had finished.
    finished, parked: what it has settled under other names. `have` applies them while it has no
        consumers.
    """

    api = Api.SUBSCRIPTION_OPEN
    mode: Literal["look", "have", "update"]
    token: IdempotencyToken
    rules: QueueSettings | None
    starts: tuple[StartOffset, ...]
    given: bool
    changed: tuple[ShortText, ...] | UnsetType = UNSET
    definition: DefinitionText | UnsetType = UNSET
    resumes: bool | UnsetType = UNSET
    finished: Annotated[tuple[Range, ...], _INHERITED] | UnsetType = UNSET
    parked: Annotated[tuple[FailedBefore, ...], _INHERITED] | UnsetType = UNSET

    def sets(self, rule: str) -> bool:
        """Whether the request's value of this rule may be stored."""
        changed = QueueSettings.__struct_fields__[:5] if self.changed is UNSET else self.changed
        return self.mode != "update" or rule in changed


class DeliveredRun(Range):
    """Messages with offsets in [first, end) that were delivered together.

    count: number of this delivery; acknowledgements refer to it.
    deliveries: how often programs have received the messages, including this time.
    alone: this is their last delivery, so the program gets them one by one.
    unseen: the consumer reports when its program receives them.
    suspect: they may have ended their last consumer, so nothing should run beside one of them.
    replayed: they had failed, and an operator has asked for them, so they do not expire.
    lacks_keys: keys matter, and the coordinator knows none for them. The consumer releases those
        that have one with a `SettleRange` that names it.
    tries: the number of this attempt since a replay; 0 if there was no replay.
    """

    count: Number
    deliveries: Annotated[int, Meta(ge=-1)] = -1
    alone: bool = False
    unseen: bool = False
    suspect: bool = False
    replayed: bool = False
    lacks_keys: bool = False
    tries: Number = 0

    def __post_init__(self) -> None:
        if self.deliveries < 0:
            self.deliveries = self.count


class DeadLetterEntry(StartOffset):
    """A message that becomes a dead letter.

    count: see `DeliveredRun`.
    """

    count: Number


class DeadLetter(DeadLetterEntry):
    """A message that this consumer moves to the dead letters.

    deliveries: see `DeliveredRun`.
    error, trace: why its last attempt has failed, as far as that is known.
    """

    deliveries: Annotated[int, Meta(ge=-1)] = -1
    error: Text = ""
    trace: Text = ""

    def __post_init__(self) -> None:
        if self.deliveries < 0:
            self.deliveries = self.count


class PollReply(Message):
    """The reply to `PollSubscription`.

    reading: partitions that this consumer reads ahead for all consumers.
    delivery_epoch: changes when the coordinator or the rules change.
    limits: the names of those that hold messages back.
    digest: stands for `reading`, which is left empty if the poll had this digest; 0: there is none.
    scans: for each offer of the poll, where the next one begins, and whether it is needed now.
    has_tasks: the queue keeps the states of its topic's tasks.
    cancelled: tasks that the consumer must not begin, or has to interrupt; it confirms that with
        `CANCELLATION_SEEN`.
    waited_ms: how long the poll has waited.
    """

    reading: tuple[Number, ...]
    runs: tuple[DeliveredRun, ...]
    dead_letters: tuple[DeadLetter, ...]
    delivery_epoch: Text
    rules: QueueSettings
    limits: tuple[ShortText, ...] = ()
    digest: Number = 0
    scans: tuple[tuple[Number, bool], ...] = ()
    has_tasks: bool = False
    cancelled: tuple[tuple[Log, Number], ...] = ()
    waited_ms: Number | None = None


class Offer(Message):
    """A log that a gateway reads, and what it has found there; see `ReportMessages`.

    batches: those with several messages.
    may_abort: some messages belong to a transaction that may not be committed.
    """

    log: Log
    first: Number = 0
    end: Number = 0
    runs: tuple[tuple[Number, Number], ...] = ()
    batches: Annotated[
        tuple[tuple[Number, Number], ...], Meta(max_length=SUBSCRIPTION_REPORT_OFFSETS_MAX)
    ] = ()
    lost: bool = False
    may_abort: bool = False


class PollSubscription(ConsumerRequest[PollReply]):
    """Request up to `want` messages. The reply comes when there are some.

    number: a repeated request has the same number.
    asked: how many of the messages the program is waiting for.
    at_once: reply even if there are no messages.
    digest: that of the last reply, in the place of `reading`.
    offers: a gateway gets messages of these logs only, and at once.
    whole: it may get more than `want`, up to the end of a batch.
    """

    api = Api.SUBSCRIPTION_POLL
    consumer: Name
    client: Name
    number: Number
    want: Wanted
    reading: tuple[Number, ...]
    delivery_epoch: ShortText
    asked: Annotated[int, Meta(ge=-1)] = -1
    at_once: bool = False
    digest: Number = 0
    offers: tuple[Offer, ...] | UnsetType = UNSET
    whole: bool = False

    def __post_init__(self) -> None:
        if self.asked < 0:
            self.asked = self.want


class ReportReply(Message):
    """The reply to `ReportMessages`.

    next_offset: where the next report begins.
    is_reader: whether this consumer should continue to read ahead.
    has_capacity: whether the coordinator accepts more.
    keyed: whether it needs the keys of messages.
    has_tasks: see `PollReply`.
    needs_digests: whether it needs the digests of keys, too.
    is_at_boundary: whether further reports of this log have to wait for those of others.
    """

    next_offset: Number
    is_reader: bool
    has_capacity: bool
    keyed: bool
    has_tasks: bool = False
    needs_digests: bool = False
    is_at_boundary: bool = False


class ReportMessages(ConsumerRequest[ReportReply]):
    """Report which offsets in [first, end) of a log hold messages.

    keys: a hash of 4 bytes for each message's key, if the coordinator needs them.
    lost: retention has removed all below `end`; skip these offsets, and earlier messages that are
        delayed.
    options: 4 bytes for each message, if any is a task; see `task_header`.
    names: the offsets of the tasks that have one.
    log_end: where the log ends, in a report without messages.
    renews: the report only has the names of delivered tasks, which have to stay known.
    digests: one for each message's key, if the coordinator needs them; see `task_header`.
    fence: that of the log, when its messages were read; see `wire.growth`.
    """

    api = Api.SUBSCRIPTION_REPORT
    consumer: Text
    log: Log
    first: Number
    end: Number
    runs: list[tuple[Number, Number]]
    keys: bytes | None
    lost: bool = False
    options: bytes = b""
    names: Annotated[
        tuple[tuple[Number, Annotated[Name, Meta(min_length=1)]], ...],
        Meta(max_length=TASKS_AT_ONCE_MAX),
    ] = ()
    log_end: Number | None = None
    renews: bool = False
    digests: bytes = b""
    fence: Number = 0


NO_RESULT: Final = (
    "The last attempt ended without a result: its worker died, or held it for longer than"
    " ack_timeout."
)
"""The error of a dead letter whose consumer has not settled it."""
LOST: Final = "lost"
"""The reason of an `ack` for messages that retention has removed."""
COMPACTED_AWAY: Final = "gone"
"""The reason for messages that compaction has replaced."""
EXPIRED_REASON: Final = "expired"
"""The reason for tasks that have expired."""
POSTPONED: Final = "postponed"
"""The reason of a `release` by a handler, whose start counts for rate limits."""
SUSPENDED: Final = "suspended: "
"""Begins the reason why a workflow waits."""
DECLINED: Final = "declined: "
"""Begins the reason of a `release` by a worker whose code cannot take the call."""
CANCELLATION_SEEN: Final = "cancelled"
"""The reason of an `extend` for cancelled tasks that are being interrupted."""


class SettleRange(Message):
    """The outcome of the messages with offsets in [first, end).

    count: see `DeliveredRun`.
    reason: why they are parked, or have failed.
    trace: the traceback of that.
    is_final: they get no further try.
    error_class: the path of the exception's class.
    key, digest: the hash and the digest of their key; see `DeliveredRun.lacks_keys`.
    function: the one that these tasks call, by which their runs are counted.
    """

    kind: Annotated[str, Meta(pattern=r"\A(ack|nack|release|extend|park)\Z")]
    log: Log
    first: Number
    end: Number
    count: Number
    delay_ms: Annotated[int, Meta(ge=0, le=NACK_DELAY_MS_MAX)]
    reason: Annotated[str, Meta(max_length=SUBSCRIPTION_REASON_CHARS_MAX)]
    trace: Annotated[str, Meta(max_length=SUBSCRIPTION_TRACE_CHARS_MAX)] = ""
    is_final: bool = False
    error_class: Name = ""
    key: KeyHash | None = None
    digest: KeyDigest = b""
    function: Name = ""


class SettleReply(Message):
    """The reply to `SettleMessages`.

    refused: messages that the consumer no longer holds, or that cannot be parked.
    crowded: those that cannot be parked because too many are.
    """

    refused: tuple[Range, ...]
    crowded: tuple[Range, ...] = ()


class SettleMessages(ConsumerRequest[SettleReply]):
    """Acknowledge, return or park messages.

    number: rises with each request of a consumer; a repeated request has the same number. An
    attachment has the results of tasks; see `tasks.RESULTS`.
    """

    api = Api.SUBSCRIPTION_SETTLE
    consumer: Name
    number: Number
    marks: tuple[SettleRange, ...]


class AllowedLetters(Message):
    """The messages whose dead letters this consumer may write."""

    messages: tuple[StartOffset, ...]


class SettleDeadLetters(ConsumerRequest[AllowedLetters]):
    """Settle messages within the transaction that writes their dead letters.

    lost: how many of them retention has removed.
    """

    api = Api.SUBSCRIPTION_DEAD_LETTERS
    consumer: Text
    producer: Number
    epoch: ProducerEpoch
    letters: Annotated[tuple[DeadLetterEntry, ...], Meta(max_length=SUBSCRIPTION_DEAD_LETTERS_MAX)]
    lost: Number = 0


class LeaveSubscription(ConsumerRequest[EmptyReply]):
    api = Api.SUBSCRIPTION_LEAVE
    consumer: Text
