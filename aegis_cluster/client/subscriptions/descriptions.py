"""The options and descriptions of persistent subscriptions."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, Literal, Self, TypedDict

from aegis_cluster.basics import arguments
from aegis_cluster.basics.options import (
    BOOLEAN,
    TEXT,
    OptionKind,
    Options,
    duration,
    integer,
    member,
    option,
    plain_value,
)
from aegis_cluster.basics.quantities import RATE_ALLOWED, Rate, duration_text
from aegis_cluster.client.connection.coordinators import ask_all
from aegis_cluster.client.message import OFFSET, Offset, ReceivedMessage
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.errors import ConfigError
from aegis_cluster.ids import NodeId, TopicPartition
from aegis_cluster.limits import (
    ACK_TIMEOUT_MS_MAX,
    ACK_TIMEOUT_MS_MIN,
    SUBSCRIPTION_IN_FLIGHT_MAX,
    TASK_KEPT_MS_MAX,
)
from aegis_cluster.wire.messages.subscription_admin import DescribeSubscription, ListSubscriptions
from aegis_cluster.wire.messages.subscriptions import QueueSettings

if TYPE_CHECKING:
    from datetime import datetime

    from aegis_cluster.basics.quantities import Seconds
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.message import StartAt
    from aegis_cluster.client.subscriptions.calls import SubscriptionCalls
    from aegis_cluster.wire.messages.subscription_admin import ListedSubscriptions

RATE: Final = OptionKind(RATE_ALLOWED, lambda value: str(Rate.of(value)), is_kept=True)
_REMOVED_OPTIONS: Final[dict[str, tuple[tuple[object, ...], str]]] = {
    "keep_unfinished": (
        (True, "if_new"),
        "a queue always keeps unfinished work. To let tasks lapse, enqueue them with expires=",
    ),
    "lost": (("skip",), "only a command removes a queue's messages, and the queue then continues"),
    "on_mismatch": (("update",), "a start always applies the options that are new in the code"),
    "skip_cancelled": ((False,), "a further queue needs observer=True, and skips cancelled tasks"),
}
"""The options of release 0.7, with the values that are now the rule, and the reason."""


class Strategy(StrEnum):
    """Says which consumer gets a message.

    ROUND_ROBIN: consumers with capacity get messages in turn.
    PINNED: all messages of a key go to one consumer as long as the consumers stay the same;
        messages without a key go to any consumer.
    """

    ROUND_ROBIN = "round_robin"
    PINNED = "pinned"


class _NamedOptions(Options):
    """Options that know which keywords they were made with."""

    __slots__ = ("_named",)
    _named: frozenset[str]

    def __new__(cls, *_: object, **options: object) -> Self:
        made = super().__new__(cls)
        object.__setattr__(made, "_named", frozenset(options))
        return made


@dataclass(frozen=True, slots=True)
class PersistentConfig(_NamedOptions):
    """The options of a persistent subscription.

    These apply to this consumer alone:

    max_in_flight: the largest number of unsettled messages that the consumer may hold, including
        those that it has fetched ahead. It fetches about as many ahead as the application settles
        in a second.
    observer: this queue gets the topic's tasks as plain messages, alongside the queue that runs
        them. It stores no results, and leaves out cancelled tasks.
    renamed_from: the queue that this one continues, even if that was deleted.

    These are stored with the subscription, and are the same for all of its consumers. A start
    applies those whose values in the code are new, so an operator's change outlasts restarts:

    ack_timeout: a message that is not settled within this time is delivered again. In a batch
        (`poll`), the time of the messages that wait in line starts again whenever one before them
        is settled or extended.
    max_deliveries: the largest number of deliveries of a message; None: no limit. Only messages
        that an application has got count as delivered. If `max_deliveries` is more than 1, the last
        delivery is a batch of its own, so that no other message can make it fail.
    dead_letter: a topic for messages that have reached `max_deliveries`, created if necessary.
        None: they are parked.
    strategy: see `Strategy`.
    ordered: deliver the messages of a key one after the other, each when the one before is settled.
        Different keys do not wait for each other. A subscription of events is ordered by default.
    limit, limit_per_key: the most messages that all consumers together handle at one time, in the
        whole queue and with one key.
    rate_limit, rate_limit_per_key: the most attempts that begin in any span of a period, such as
        `"100/m"`. Messages without a key count only for the whole queue.
    result_ttl: how long the results of tasks are kept; None: only who waits already gets them.
        Failures are kept until they are resolved.
    start: where a new subscription begins. If a partition does not have the offset, it begins at
        the nearer end.

    Raises `ConfigError`.
    """

    max_in_flight: int = option(integer(1, SUBSCRIPTION_IN_FLIGHT_MAX), 1_000)
    ack_timeout: Seconds = option(duration(ACK_TIMEOUT_MS_MIN, ACK_TIMEOUT_MS_MAX), "30s")
    max_deliveries: int | None = option(integer(1, arguments.INTEGER_MAX), 5)
    dead_letter: str | None = option(TEXT)
    strategy: Strategy | str = option(member(Strategy), Strategy.ROUND_ROBIN)
    ordered: bool = option(BOOLEAN, default=False)
    start: Offset = option(OFFSET, Offset.EARLIEST)
    limit: int | None = option(integer(1, arguments.INTEGER_MAX))
    limit_per_key: int | None = option(integer(1, arguments.INTEGER_MAX))
    rate_limit: str | None = option(RATE)
    rate_limit_per_key: str | None = option(RATE)
    result_ttl: Seconds | None = option(duration(1, TASK_KEPT_MS_MAX), "1d")
    observer: bool = option(BOOLEAN, default=False)
    renamed_from: str | None = option(TEXT)

    @property
    def ack_timeout_ms(self) -> int:
        """The `ack_timeout` in milliseconds. It is for this package."""
        return int(plain_value(self, "ack_timeout"))

    @property
    def rules(self) -> QueueSettings:
        """The options that are stored with the subscription. It is for this package."""
        return QueueSettings(
            self.ack_timeout_ms,
            self.max_deliveries or 0,
            self.dead_letter or "",
            str(self.strategy),
            self.ordered,
            self.limit or 0,
            self.limit_per_key or 0,
            self.rate_limit or "",
            self.rate_limit_per_key or "",
            plain_value(self, "result_ttl", 0),
            keep_unfinished=True,
        )


class PersistentChanges(TypedDict, total=False):
    """Keywords of `update`, which are the stored options; each as in `PersistentConfig`."""

    ack_timeout: Seconds
    max_deliveries: int | None
    dead_letter: str | None
    strategy: Strategy | Literal["round_robin", "pinned"]
    ordered: bool
    limit: int | None
    limit_per_key: int | None
    rate_limit: str | None
    rate_limit_per_key: str | None
    result_ttl: Seconds | None


class PersistentOptions(PersistentChanges, total=False):
    """Keywords of `engine.persistent_subscription`; each as in `PersistentConfig`."""

    max_in_flight: int
    start: StartAt
    observer: bool
    renamed_from: str


_OPTION_RULES: Final = QueueSettings.__struct_fields__[: len(PersistentChanges.__annotations__)]
RULE_OF: Final = dict(zip(PersistentChanges.__annotations__, _OPTION_RULES, strict=True))
"""The stored options, with their names in `QueueSettings`."""


def ordered_by_default(config: PersistentConfig | None) -> PersistentConfig | None:
    if isinstance(config, PersistentConfig) and "ordered" not in config._named:  # noqa: SLF001
        return replace(config, ordered=True)
    return config


def without_removed(options: Mapping[str, Any]) -> dict[str, Any]:
    """Leave out removed options that ask for what every queue does. Raises `ConfigError`."""
    for name, (harmless, why) in _REMOVED_OPTIONS.items():
        if name in options and options[name] not in harmless:
            raise ConfigError(f"Leave out {name}={options[name]!r:.40}: {why}.", key=name)
    return {name: value for name, value in options.items() if name not in _REMOVED_OPTIONS}


def differing(
    stored: QueueSettings, config: PersistentConfig, names: Iterable[str]
) -> dict[str, str]:
    """Return those of the named options that are stored with another value, each with a text."""
    rules = config.rules
    present = config_from(stored)
    return {
        name: f"{name} is {getattr(present, name)} and not {getattr(config, name)}"
        for name in names
        if name in RULE_OF and getattr(stored, RULE_OF[name]) != getattr(rules, RULE_OF[name])
    }


@dataclass(frozen=True, slots=True)
class ParkedMessage:
    """A message that was put aside for manual inspection.

    message: None if its topic no longer has it.
    """

    partition: int
    offset: int
    delivery_count: int
    reason: str
    parked_at: datetime
    message: ReceivedMessage | None
    log: int


@dataclass(frozen=True, slots=True)
class SubscriptionConsumer:
    """A consumer of a persistent subscription.

    holds: the number of unsettled messages that it has.
    scouts: partitions in which it reads ahead for all consumers.
    silent_ms: the time since its last request, in milliseconds.
    """

    name: str
    client: str
    holds: int
    scouts: tuple[int, ...]
    silent_ms: int


@dataclass(frozen=True, slots=True)
class SubscriptionDescription:
    """The options, progress and consumers of a persistent subscription.

    positions: every message below them is settled.
    lag: the number of unsettled messages, without parked ones.
    unsettled: the number of messages that were delivered and are not settled. Of these, consumers
        hold `held`, `delayed` wait after a `nack`, and `to_bury` become dead letters.
    ready: the number of messages that can be delivered at once.
    lost: the number of messages that a command has removed while they were unsettled or parked,
        since the last `reset`; `skipped` of them no longer count in `lag` or `parked`.
    limits: the names of those that hold messages back: `"unsettled"`, `"look_ahead"`, `"parked"`,
        `"consumers"`, `"paused"`, or that of an option such as `"rate_limit"`.
    has_tasks: it keeps the states of its topic's tasks.
    paused: see `PersistentSubscription.pause`.
    postponed: those of `delayed` that do not wait because of a failure.
    declined: the number of tasks that wait for a worker with other code, by the reason.
    former_dead_letters: earlier dead letter topics, whose letters it still lists and replays.
    """

    topic: str
    name: str
    config: PersistentConfig
    coordinator: str
    positions: Mapping[TopicPartition, int]
    lag: Mapping[TopicPartition, int]
    unsettled: int
    parked: int
    ready: int
    held: int
    delayed: int
    to_bury: int
    consumers: tuple[SubscriptionConsumer, ...]
    lost: int = 0
    skipped: int = 0
    limits: tuple[str, ...] = ()
    has_tasks: bool = False
    paused: bool = False
    postponed: int = 0
    declined: Mapping[str, int] = field(default_factory=dict)
    former_dead_letters: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class SubscriptionListing:
    """A persistent subscription in the result of `engine.list_subscriptions()`."""

    topic: str
    name: str
    consumers: int
    unsettled: int
    parked: int


async def describe(calls: SubscriptionCalls, deadline: float) -> SubscriptionDescription:
    cluster = calls.cluster
    state = await calls.ask(DescribeSubscription(calls.topic, calls.name), deadline)
    await cluster.refresh_partitions(calls.topic, deadline)
    ends = await list_offsets(cluster, calls.topic, deadline)
    if starts := tuple((n, end.log_start) for n, end in ends.items() if end.log_start):
        request = DescribeSubscription(calls.topic, calls.name, starts)
        state = await calls.ask(request, deadline)
    node = cluster.metadata.nodes.get(NodeId(state.coordinator))
    positions = {}
    lag = {}
    lost = state.skipped
    for progress in state.progress:
        partition = TopicPartition(calls.topic, progress.partition)
        positions[partition] = progress.position
        if progress.partition in ends:
            bounds = ends[progress.partition]
            lag[partition] = progress.lag(bounds.high_watermark)
            lost += progress.lost_unread + progress.lost_open + progress.lost_parked
    return SubscriptionDescription(
        topic=calls.topic,
        name=calls.name,
        config=config_from(state.rules),
        coordinator=node.name if node else f"node {state.coordinator}",
        positions=positions,
        lag=lag,
        unsettled=sum(part.unsettled for part in state.progress),
        parked=sum(part.parked for part in state.progress),
        ready=state.counts.ready,
        held=state.counts.held,
        delayed=state.counts.delayed,
        to_bury=state.counts.dead_letters,
        consumers=tuple(SubscriptionConsumer(*consumer) for consumer in state.consumers),
        lost=lost,
        skipped=state.skipped,
        limits=state.limits,
        has_tasks=state.has_tasks,
        paused=state.rules.paused,
        postponed=state.counts.postponed,
        declined=dict(state.declined),
        former_dead_letters=state.former_dead_letters,
    )


async def listed(
    cluster: ClusterClient, topic: str | None, deadline: float
) -> list[SubscriptionListing]:
    """Persistent subscriptions, sorted by topic and name.

    topic: None: those of all topics.
    """
    return await queues_in(
        cluster, await ask_all(cluster, ListSubscriptions, deadline), topic, deadline
    )


async def queues_in(
    cluster: ClusterClient, replies: list[ListedSubscriptions], topic: str | None, deadline: float
) -> list[SubscriptionListing]:
    """Return the result of `listed` from the replies of all coordinators."""
    rows = [SubscriptionListing(*row) for part in replies for row in part.subscriptions]
    rows = [row for row in rows if topic in (None, row.topic)]
    if unknown := sorted({row.topic for row in rows} - cluster.metadata.topics.keys()):
        await cluster.refresh(unknown, deadline)  # a coordinator may hear of a deletion after us
    kept = (row for row in rows if not cluster.metadata.is_deleted(row.topic))
    return sorted(kept, key=attrgetter("topic", "name"))


def config_from(rules: QueueSettings) -> PersistentConfig:
    return PersistentConfig(
        ack_timeout=f"{rules.ack_timeout_ms}ms",
        max_deliveries=rules.max_deliveries or None,
        dead_letter=rules.dead_letter or None,
        strategy=Strategy(rules.strategy),
        ordered=rules.ordered,
        limit=rules.limit or None,
        limit_per_key=rules.limit_per_key or None,
        rate_limit=rules.rate_limit or None,
        rate_limit_per_key=rules.rate_limit_per_key or None,
        result_ttl=duration_text(rules.result_ttl_ms) if rules.result_ttl_ms else None,
    )
