"""Asks the cluster for the descriptions that explanations are made from.

Nothing here waits for the broken part. Each shard reports on its own
partitions (`aegis cluster status`), and a coordinator has a few seconds to answer.

Progress is measured between two observations (looks). In a status, "group" is a Raft log's id.
A queue is a persistent subscription.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.read.lag import ask_lag, group_lag
from aegis_cluster.client.read.many_groups import describe_all
from aegis_cluster.client.topics import TopicConfig
from aegis_cluster.errors import (
    AegisError,
    Forbidden,
    Misuse,
    OutcomeUnknown,
    SubscriptionNotFound,
    TopicNotFound,
)
from aegis_cluster.ids import (
    GROUPS_TOPIC,
    METADATA_TOPIC,
    SUBSCRIPTIONS_TOPIC,
    TRANSACTIONS_TOPIC,
    TopicPartition,
)
from aegis_cluster.monitoring.explain.findings import Explanation, Finding, explanation, pluralize
from aegis_cluster.monitoring.explain.groups import (
    ObservedGroup,
    ObservedProgress,
    explain_group,
    unknown_lag,
)
from aegis_cluster.monitoring.explain.partitions import (
    ObservedPartition,
    ObservedReplica,
    explain_partition,
    without_coordinator,
)
from aegis_cluster.monitoring.explain.subscriptions import (
    ObservedSubscription,
    explain_subscription,
    label,
    unsettled,
)
from aegis_cluster.monitoring.explain.topics import (
    ObservedReader,
    ObservedTopic,
    explain_topic,
)
from aegis_cluster.monitoring.explain.transactions import explain_transaction
from aegis_cluster.topic_options import settings_in_words
from aegis_cluster.wire.partitioner import partition_for

if TYPE_CHECKING:
    from aegis_cluster.client.admin.status_snapshot import OffsetBounds
    from aegis_cluster.client.read.consumer_group import GroupDescription
    from aegis_cluster.engine import StreamingEngine

    Look = Callable[[], Awaitable[Mapping[str, Any]]]
    """A function that asks for the cluster's status."""

ANSWER_S: Final = 4.0
"""The time that a coordinator has to answer, in seconds."""

Partitions = dict[TopicPartition, ObservedPartition]


def metadata_topic(status: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return `__cluster` in the shape of the topics of a status, if that has it."""
    metadata_status = status.get("metadata")
    if not metadata_status or not metadata_status["replicas"]:
        return []
    return [{"name": METADATA_TOPIC, "partitions": [metadata_status], "settings": {}}]


def partitions_of(status: Mapping[str, Any]) -> Partitions:
    """Read a status in the shape of `aegis cluster status --json`."""
    alive: dict[str, bool] = {}
    disks: dict[str, str] = {}
    damages: dict[tuple[str, int], str] = {}
    lost: dict[int, str] = {}
    reached: set[str] = set()  # only by other nodes
    for node in status["nodes"]:
        alive[node["name"]] = node["alive"]
        if node.get("reached_by") and not any(shard.get("stuck_ms") for shard in node["shards"]):
            reached.add(node["name"])
        for shard in node["shards"]:
            for report in shard.get("damaged") or ():
                match report.get("about"):
                    case "disk":
                        disks[node["name"]] = report["why"]
                    case "partition":
                        lost[report["group"]] = report["why"]
                    case None:
                        damages[node["name"], report["group"]] = report["why"]
    majority_problems = [
        s.get("no_majority") for node in status["nodes"] for s in node["shards"] if s.get("alive")
    ]
    no_majority = majority_problems[0] if majority_problems and all(majority_problems) else None
    metadata_status = status.get("metadata")
    if metadata_status and metadata_status["replicas"] and metadata_status["leader"] is None:
        able = sum(
            alive.get(name, False) or name in reached for name in metadata_status["replicas"]
        )
        if (
            2 * able <= len(metadata_status["replicas"]) or metadata_status["group"] in lost
        ):  # else it is being elected
            no_majority = next(filter(None, majority_problems), "The cluster has no controller.")
    partitions: Partitions = {}
    for topic in (*status["topics"], *metadata_topic(status)):
        for report in topic["partitions"]:
            replicas = tuple(
                ObservedReplica(
                    node=name,
                    alive=alive.get(name, False) or name in (*report["in_sync"], *reached),
                    in_sync=name in (*report["in_sync"], *report.get("unreached", ())),
                    damage=damages.get((name, report["group"])),
                    disk=disks.get(name),
                    out_of_reach=name in reached,
                )
                for name in report["replicas"]
            )
            partition = TopicPartition(topic["name"], report["partition"])
            partitions[partition] = ObservedPartition(
                str(partition),
                replicas,
                report["leader"],
                report["log_start"],
                report["high_watermark"],
                report["last_stable"],
                lost.get(report["group"]),
                tuple(report.get("limits") or ()),
                no_majority,
                report.get("records_end"),
            )
    return partitions


async def partition(take_snapshot: Look, name: str) -> Explanation:
    """Explain a partition.

    name: a topic, for all of its partitions, or topic/partition.

    Raises `Misuse` and `Unavailable`.
    """
    partitions = partitions_of(await take_snapshot())
    topic, _, number = name.rpartition("/")
    wanted = [key for key in partitions if key.topic == name]
    if topic and number.isdecimal():
        wanted = [key for key in partitions if key == TopicPartition(topic, int(number))]
    if not wanted:
        raise Misuse(
            f"The nodes that answer know no partition {name!r}; write it like orders/0. Topics:"
            f" {', '.join(sorted({key.topic for key in partitions})) or 'none'}."
        )
    findings = [finding for key in sorted(wanted) for finding in explain_partition(partitions[key])]
    return explanation("partition", name, findings)


async def topic(engine: StreamingEngine, take_snapshot: Look, name: str) -> Explanation:
    """Explain a topic, with its settings and readers. Raises `TopicNotFound` and `Unavailable`."""
    settings = (await engine.describe_topic(name, timeout=ANSWER_S)).settings
    usual = settings_in_words(TopicConfig(kind=settings.kind).settings()).items()
    partitions = partitions_of(await take_snapshot())
    readers: tuple[ObservedReader, ...] | None
    try:
        queues = await _subscriptions_of(engine, partitions, name)
        readers = (*await _groups_of(engine, partitions, name, {q.name for q in queues}), *queues)
    except AegisError as error:
        if not _is_silence(error):
            raise
        readers = None
    observed = ObservedTopic(
        name,
        tuple(partitions[partition] for partition in sorted(partitions) if partition.topic == name),
        dict(setting for setting in settings_in_words(settings).items() if setting not in usual),
        readers,
        engine.cluster.metadata.has_acls,
    )
    return explanation("topic", name, explain_topic(observed))


async def _groups_of(
    engine: StreamingEngine, partitions: Partitions, topic: str, queues: set[str]
) -> list[ObservedReader]:
    """The groups that read this topic, without the share groups of these queues."""
    readers = []
    bounds = _bounds(partitions)
    for group in await describe_all(engine.session, ANSWER_S):
        if topic in group.topics and not (group.type == "share" and group.name in queues):
            lag = await ask_lag(engine.cluster, group, bounds, engine.deadline(ANSWER_S))
            lag = lag.by_topic().get(topic, lag)
            members = sum(topic in dict(member.target) for member in group.members)
            readers.append(ObservedReader("group", group.name, members, lag.total, lag.unknown))
    return readers


def _bounds(partitions: Partitions) -> dict[str, list[OffsetBounds | None]]:
    bounds: dict[str, list[OffsetBounds | None]] = {}
    for partition, observed in partitions.items():
        bounds.setdefault(partition.topic, []).append(observed.bounds)
    return bounds


async def _subscriptions_of(
    engine: StreamingEngine, partitions: Partitions, topic: str
) -> list[ObservedReader]:
    readers = []
    for listing in await engine.list_subscriptions(topic, timeout=ANSWER_S):
        with suppress(SubscriptionNotFound):
            described = await engine.persistent_subscription(topic, listing.name).describe(
                timeout=ANSWER_S
            )
            lag = unsettled(described, partitions.values())
            readers.append(
                ObservedReader("subscription", described.name, len(described.consumers), lag)
            )
    return readers


async def group(
    engine: StreamingEngine, take_snapshot: Look, name: str, watch: float
) -> Explanation:
    """Explain a consumer group.

    watch: seconds between the two looks.

    Raises `Unavailable` and `GroupNotFound`.
    """
    before = partitions_of(await take_snapshot())
    try:
        first = await engine.group(name).describe(timeout=ANSWER_S)
        if first.type == "share":
            return explanation(
                "group", name, await _share_group(engine, take_snapshot, first, watch)
            )
        begun = time.monotonic()
        await asyncio.sleep(watch)
        after = partitions_of(await take_snapshot())
        second = await engine.group(name).describe(timeout=ANSWER_S)
    except AegisError as error:
        coordinator = _coordinator(before, GROUPS_TOPIC, name, error)
        consequence = " Running members continue with their partitions, but cannot commit."
        return explanation(
            "group", name, [without_coordinator(f"group {name}", coordinator, consequence)]
        )
    watched_ms = max(1, round((time.monotonic() - begun) * 1000))
    observed = observed_group((before, after), (first, second), watched_ms)
    with suppress(AegisError):  # the other findings need no controller
        await engine.cluster.catch_up(second.topics, engine.deadline(ANSWER_S))
    known = engine.cluster.metadata.topics
    growths = {topic: known[topic].growth for topic in second.topics if topic in known}
    return explanation("group", name, explain_group(replace(observed, growths=growths)))


async def _share_group(
    engine: StreamingEngine, take_snapshot: Look, group: GroupDescription, watch: float
) -> list[Finding]:
    """Explain its queues; to a user who may describe only the group, show the lag."""
    bounds = _bounds(partitions_of(await take_snapshot()))
    names = group.share_topics
    lag = await ask_lag(engine.cluster, group, bounds, engine.deadline(ANSWER_S))
    try:
        parts = await map_concurrently(
            lambda t: subscription(engine, take_snapshot, f"{t}/{group.name}", watch), names
        )
    except (Forbidden, SubscriptionNotFound, TopicNotFound) as error:
        reader = ObservedReader("group", group.name, len(group.members), lag.total, lag.unknown)
        what = f"Share group {group.name} has {pluralize(reader.consumers, 'member')}"
        do = f"Its queues would say more. {error}"
        is_stuck = bool(lag.total) and not group.members
        return [Finding("share_group", f"{what}, and {reader.waiting}", do, is_stuck)]
    return [*unknown_lag(group.name, lag.unknown), *(f for part in parts for f in part.findings)]


def observed_group(
    partitions: tuple[Partitions, Partitions],
    looks: tuple[GroupDescription, GroupDescription],
    watched_ms: int,
) -> ObservedGroup:
    """Combine the two looks at a group."""
    lag = group_lag(looks[1], {}, _bounds(partitions[1]))
    progress = tuple(_progress(partition, partitions, looks) for partition in lag.partitions)
    topics = {partition.topic for partition in partitions[1]}
    return ObservedGroup(looks[1], progress, topics, watched_ms, lag.unknown)


def _progress(
    partition: TopicPartition,
    partitions: tuple[Partitions, Partitions],
    looks: tuple[GroupDescription, GroupDescription],
) -> ObservedProgress:
    before, after = (known.get(partition) for known in partitions)
    # A negative position means that the group has not committed here yet.
    earlier, position = (
        offset if (offset := seen.positions.get(partition, -1)) >= 0 else None for seen in looks
    )
    ends = [observed.high_watermark for observed in (before, after) if observed is not None]
    grew = ends[1] - ends[0] if len(ends) == 2 and None not in ends else 0  # type: ignore[operator]
    moved = 0
    age = None
    if position is not None:
        moved = 1 if earlier is None else position - earlier  # 1: it committed for the first time
        committed_ms = looks[1].committed_ms.get(partition)
        age = max(0, time.time_ns() // 1_000_000 - committed_ms) if committed_ms else None
    return ObservedProgress(partition, after, position, age, moved, grew)


def _is_silence(error: AegisError) -> bool:
    """Whether nobody has answered, or only that somebody else has to."""
    return error.retriable or isinstance(error, OutcomeUnknown)


def _coordinator(
    partitions: Partitions, topic: str, key: str, error: AegisError
) -> ObservedPartition | None:
    """Find the partition whose leader coordinates `key`, and did not answer. Any other error is
    raised."""
    if not _is_silence(error):
        raise error
    count = sum(name == topic for name, _ in partitions)
    if not count:
        return None
    return partitions.get(TopicPartition(topic, partition_for(key.encode(), count)))


async def subscription(
    engine: StreamingEngine, take_snapshot: Look, name: str, watch: float
) -> Explanation:
    """Explain a persistent subscription.

    name: topic/name, or a name that only one topic has.
    watch: see `group`.

    Raises `SubscriptionNotFound`, `Misuse` and `Unavailable`.
    """
    known = partitions_of(await take_snapshot())
    topic, short = await _subscription(engine, name)
    handle = engine.persistent_subscription(topic, short)
    try:
        first = await handle.describe(timeout=ANSWER_S)
        await asyncio.sleep(watch)
        second = await handle.describe(timeout=ANSWER_S)
    except AegisError as error:
        coordinator = _coordinator(known, SUBSCRIPTIONS_TOPIC, f"{topic}\0{short}", error)
        finding = without_coordinator(f"the {label(topic, short)}", coordinator)
        return explanation("subscription", name, [finding])
    partitions = tuple(known[partition] for partition in sorted(known) if partition.topic == topic)
    moved = sum(max(0, end - first.positions.get(at, end)) for at, end in second.positions.items())
    settled = max(moved, sum(first.lag.values()) - sum(second.lag.values()))
    observed = ObservedSubscription(second, partitions, settled)
    return explanation("subscription", name, explain_subscription(observed))


async def _subscription(engine: StreamingEngine, name: str) -> tuple[str, str]:
    """The topic and the name of a subscription."""
    topic, slash, short = name.partition("/")
    if slash:
        return topic, short
    listings = await engine.list_subscriptions(timeout=ANSWER_S)
    topics = [listing.topic for listing in listings if listing.name == name]
    if not topics:
        raise SubscriptionNotFound(f"There is no queue {name!r}.", name=name)
    if len(topics) > 1:
        raise Misuse(
            f"Several topics have a subscription {name!r}; name one of"
            f" {', '.join(f'{topic}/{name}' for topic in topics)}."
        )
    return topics[0], name


async def transaction(engine: StreamingEngine, take_snapshot: Look, name: str) -> Explanation:
    """Explain the transaction of a transactional id. Raises `NoOpenTransaction` if the id is
    unknown, and `Unavailable`."""
    partitions = partitions_of(await take_snapshot())
    try:
        described = await engine.describe_transaction(name, timeout=ANSWER_S)
    except AegisError as error:
        coordinator = _coordinator(partitions, TRANSACTIONS_TOPIC, name, error)
        consequence = " Its producer cannot begin, commit or abort until then."
        finding = without_coordinator(f"transactional id {name}", coordinator, consequence)
        return explanation("txn", name, [finding])
    return explanation("txn", name, explain_transaction(described, partitions))
