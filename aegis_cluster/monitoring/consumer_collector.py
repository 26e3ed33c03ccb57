"""Finds all consumers of a cluster, with what is known about each.

Every step has a short deadline, because the result matters most while a part of the cluster is
down. Consumers that were known before and cannot be listed now stay, in the state `unknown`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec import structs

from aegis_cluster.basics.concurrency.tasks import Tasks, map_concurrently
from aegis_cluster.basics.topic_roles import HIDDEN_TOPIC, SCHEDULES_PREFIX
from aegis_cluster.cdc.control_topic import ControlTopics
from aegis_cluster.client.admin.status import take_status_snapshot
from aegis_cluster.client.connection.coordinators import ask_all, ask_coordinator
from aegis_cluster.client.subscriptions.descriptions import queues_in
from aegis_cluster.errors import AegisError, SubscriptionNotFound, Unavailable
from aegis_cluster.ids import GROUPS_TOPIC, SUBSCRIPTIONS_TOPIC
from aegis_cluster.monitoring import writers
from aegis_cluster.monitoring.groups import GROUPS_AT_ONCE, GroupCollector
from aegis_cluster.monitoring.letter_counts import LetterCounts
from aegis_cluster.monitoring.model import KINDS, ObservedConsumer, name_of
from aegis_cluster.monitoring.readers import LagMeter
from aegis_cluster.monitoring.stalls import StallTracker
from aegis_cluster.wire.messages.reports import GROUP_BASED_KINDS, ConsumerIdentity, ListReports
from aegis_cluster.wire.messages.subscription_admin import (
    RUNNING_LISTED_MAX,
    DescribeSubscription,
    ListSubscriptions,
)

if TYPE_CHECKING:
    from aegis_cluster.background.scheduling.store import StoredSchedule
    from aegis_cluster.client.admin.status_snapshot import PartitionStatus, StatusSnapshot
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.session import Session
    from aegis_cluster.monitoring.groups import Groups
    from aegis_cluster.wire.messages.reports import ReportedConsumer
    from aegis_cluster.wire.report_rights import Permits

    Rows = dict[ConsumerIdentity, ReportedConsumer]

STEP_S = 2.0
_NEWER_MS: Final = 10_000
"""A status that is so much newer than the last report comes from another connector."""
NO_ANSWER: Final = "Its coordinator has not answered."
INCOMPLETE: Final = "Some consumers may be missing, because a coordinator does not answer."


class ConsumerList(NamedTuple):
    """All consumers.

    unknown: why there may be others.
    """

    observed: list[ObservedConsumer]
    unknown: str | None = None

    def seen_by(self, permits: Permits) -> ConsumerList:
        return ConsumerList(
            [seen for consumer in self.observed if (seen := consumer.seen_by(permits))],
            self.unknown,
        )


class ConsumerCollector:
    """Collects the consumers repeatedly, and remembers what the next collection needs."""

    def __init__(self, session: Session, groups: GroupCollector | None = None) -> None:
        self._session = session
        self._groups = groups or GroupCollector(session, has_budget=False)
        self._tasks = Tasks()
        # The number of dead letters of each queue.
        self.letter_counts = LetterCounts(session, self._tasks)
        self._stalls = StallTracker()
        self._controls = ControlTopics()
        self._last: dict[ConsumerIdentity, ObservedConsumer] = {}
        self._began = 0.0
        self._since_last_ms = 0
        self._is_whole = True

    async def close(self) -> None:
        await self._tasks.close()

    async def take(self, is_named: Callable[[str], bool] | None = None) -> ConsumerList:
        """Collect all consumers. Raises the errors of a cluster that does not answer at all.

        is_named: chooses among the groups without members and reports; None: all of them.
        """
        cluster = self._session.cluster
        await cluster.catch_up(None, self._session.deadline(None))
        snapshot = await take_status_snapshot(cluster, cluster.deadline_in(STEP_S))
        if is_named is None:
            return await self.at(snapshot, await self._groups.groups_at(snapshot))
        reported = {consumer_id.name for consumer_id in (await self._reports(snapshot))[0]}
        groups = await self._groups.groups_at(
            snapshot, lambda row: bool(row.members) or row.name in reported or is_named(row.name)
        )
        return await self.at(snapshot, groups)

    async def at(self, snapshot: StatusSnapshot, groups: Groups) -> ConsumerList:
        """Collect all consumers, from a status and groups that the caller has just collected with
        this object's group collector."""
        cluster = self._session.cluster
        self._is_whole = groups.unknown is None
        now = cluster.now()
        self._since_last_ms = round(1000 * (now - self._began))
        self._began = now
        self._stalls.begin(now)
        rows, unlisted = await self._reports(snapshot)
        readers = LagMeter(
            snapshot, self._groups.ages, self._stalls, cluster.deadline_in(2 * STEP_S)
        )
        parts = await asyncio.gather(
            self._in_groups(readers, rows, groups, unlisted),
            self._queues(snapshot, readers, rows),
            self._schedules(snapshot, rows),
            self._connectors(snapshot, rows),
            map_concurrently(
                readers.of_offsets,
                [
                    row
                    for consumer_id, row in rows.items()
                    if consumer_id.kind in ("projection", "mirror")
                ],
                GROUPS_AT_ONCE,
            ),
        )
        found = {
            observed.consumer_id: _with_outputs(observed, snapshot, rows)
            for part in parts
            for observed in part
        }
        found |= {consumer_id: self._unanswered(consumer_id) for consumer_id in unlisted}
        if not self._is_whole:
            found |= {
                consumer_id: self._unanswered(consumer_id)
                for consumer_id in self._last
                if consumer_id not in found
            }
        self._last = found
        order = sorted(
            found, key=lambda consumer_id: (KINDS.index(consumer_id.kind), name_of(consumer_id))
        )
        return ConsumerList(
            [found[consumer_id] for consumer_id in order], None if self._is_whole else INCOMPLETE
        )

    def _unanswered(self, consumer_id: ConsumerIdentity) -> ObservedConsumer:
        before = self._last.get(consumer_id) or ObservedConsumer(consumer_id)
        reported = before.reported and _aged(before.reported, self._since_last_ms)
        return replace(before, reported=reported, behind=(), tasks=None, unknown=NO_ANSWER)

    async def _reports(self, snapshot: StatusSnapshot) -> tuple[Rows, list[ConsumerIdentity]]:
        """Return the reports, and the known consumers whose coordinator has not listed them."""
        cluster = self._session.cluster
        deadline = cluster.deadline_in(STEP_S)
        rows = {}
        silent = set[int]()

        coordinator_partitions = snapshot.topics.get(GROUPS_TOPIC, ())

        async def ask(partition: int) -> None:
            try:
                _require_leaders(coordinator_partitions[partition : partition + 1])
                async for row in _pages(cluster, partition, deadline):
                    rows[row.subject] = row  # `subject` is the consumer's identity
            except AegisError:
                self._is_whole = False
                silent.add(partition)

        await map_concurrently(ask, range(len(coordinator_partitions)))
        unlisted = [
            consumer_id
            for consumer_id, observed in self._last.items()
            if silent
            and observed.reported
            and observed.reported.report
            and consumer_id.partition_of(len(coordinator_partitions)) in silent
        ]
        return {
            consumer_id: row for consumer_id, row in rows.items() if consumer_id.kind in KINDS
        }, unlisted

    async def _in_groups(
        self, readers: LagMeter, rows: Rows, groups: Groups, unlisted: Iterable[ConsumerIdentity]
    ) -> list[ObservedConsumer]:
        """Show a group as the processor or other consumer that uses it. The queues of a share group
        stand for it.
        """
        consumer_ids = [
            consumer_id
            for consumer_id in rows
            if consumer_id.kind in GROUP_BASED_KINDS and consumer_id.kind != "group"
        ]
        taken = {
            consumer_id.name
            for consumer_id in (*consumer_ids, *unlisted)
            if consumer_id.kind in GROUP_BASED_KINDS
        }
        plain = (
            n for n, group in groups.by_name.items() if group.type != "share" and n not in taken
        )
        consumer_ids += [ConsumerIdentity("group", "", name) for name in plain]

        async def measure(consumer_id: ConsumerIdentity) -> ObservedConsumer:
            if groups.unknown and consumer_id.name not in groups.by_name:
                return self._unanswered(consumer_id)
            await asyncio.sleep(0)  # thousands of groups must not let other requests time out
            return await readers.of_group(
                consumer_id, rows.get(consumer_id), groups.by_name.get(consumer_id.name)
            )

        return await map_concurrently(measure, consumer_ids, GROUPS_AT_ONCE)

    async def _queues(
        self, snapshot: StatusSnapshot, readers: LagMeter, rows: Rows
    ) -> list[ObservedConsumer]:
        cluster = self._session.cluster
        if SUBSCRIPTIONS_TOPIC not in snapshot.topics:
            return []
        try:
            _require_leaders(snapshot.topics[SUBSCRIPTIONS_TOPIC])
            replies = await ask_all(cluster, ListSubscriptions, cluster.deadline_in(STEP_S))
            queues = await queues_in(cluster, replies, None, cluster.deadline_in(STEP_S))
        except AegisError:
            self._is_whole = False
            return []
        deadline = cluster.deadline_in(STEP_S)

        async def measure(consumer_id: ConsumerIdentity) -> ObservedConsumer | None:
            request = DescribeSubscription(
                consumer_id.topic, consumer_id.name, (), RUNNING_LISTED_MAX
            )
            try:
                state = await ask_coordinator(cluster, request, deadline)
            except SubscriptionNotFound:
                return None
            except AegisError:
                return self._unanswered(consumer_id)
            dead = await self._dead(
                consumer_id, {state.rules.dead_letter, *state.former_dead_letters} - {""}
            )
            oldest_ms = (
                self.letter_counts.oldest_ms(consumer_id.topic, consumer_id.name) if dead else None
            )
            return await readers.of_queue(
                consumer_id, rows.get(consumer_id), state, dead, oldest_ms
            )

        consumer_ids = [ConsumerIdentity("queue", queue.topic, queue.name) for queue in queues]
        unclaimed = [row for reply in replies for row in reply.unclaimed]
        found = await map_concurrently(measure, consumer_ids)
        found += await map_concurrently(readers.of_unclaimed, unclaimed)
        return list(filter(None, found))

    async def _dead(self, queue: ConsumerIdentity, topics: set[str]) -> int | None:
        if not topics:
            return 0
        if {*topics, queue.topic} & {HIDDEN_TOPIC, *self._session.cluster.metadata.unreadable}:
            return None  # a refusal would be audited
        return (await self.letter_counts.of(queue.topic, queue.name, STEP_S))[0]

    async def _schedules(self, snapshot: StatusSnapshot, rows: Rows) -> list[ObservedConsumer]:
        stores = [
            name.removeprefix(SCHEDULES_PREFIX)
            for name, info in snapshot.infos.items()
            if name.startswith(SCHEDULES_PREFIX) and info.settings.holds_events
        ]
        stored = dict(
            zip(
                stores, await map_concurrently(partial(self._stored, snapshot), stores), strict=True
            )
        )
        consumer_ids = {
            ConsumerIdentity("schedule", topic, name): schedule
            for topic, schedules in stored.items()
            for name, schedule in (schedules or {}).items()
            if schedule.state and topic in snapshot.infos
        }
        others = [
            consumer_id
            for consumer_id, row in rows.items()
            if consumer_id.kind == "schedule" and consumer_id not in consumer_ids
            if _is_news(row)
            or (consumer_id.topic in snapshot.infos and stored.get(consumer_id.topic, {}) is None)
        ]
        measure = partial(writers.of_schedule, now_ms=self._groups.ages.time_ms())
        return [
            measure(consumer_id, rows.get(consumer_id), consumer_ids.get(consumer_id))
            for consumer_id in (*consumer_ids, *others)
        ]

    async def _stored(
        self, snapshot: StatusSnapshot, topic: str
    ) -> dict[str, StoredSchedule] | None:
        """A gateway imports the engine only if there are schedules."""
        from aegis_cluster.background.scheduling.store import ScheduleStore
        from aegis_cluster.engine import StreamingEngine

        if SCHEDULES_PREFIX + topic in self._session.cluster.metadata.unreadable:
            return None
        engine = StreamingEngine(config=self._session.settings)
        engine.session = self._session
        try:
            _require_leaders(snapshot.topics[SCHEDULES_PREFIX + topic])
            async with asyncio.timeout(STEP_S):
                return await ScheduleStore(engine, topic).read_all()
        except AegisError, TimeoutError:
            self._is_whole = False
            return None

    async def _connectors(self, snapshot: StatusSnapshot, rows: Rows) -> list[ObservedConsumer]:
        feeds = [name for name, info in snapshot.infos.items() if info.settings.kind == "cdc"]
        found = {feed: rows.get(ConsumerIdentity("connector", feed, "")) for feed in feeds}
        found |= {
            consumer_id.topic: row
            for consumer_id, row in rows.items()
            if consumer_id.kind == "connector" and consumer_id.topic not in found and _is_news(row)
        }
        return [writers.of_connector(row) for row in found.values() if row]


def _aged(row: ReportedConsumer, ms: int) -> ReportedConsumer:
    return structs.replace(
        row, silent_ms=row.silent_ms + ms, still_ms=row.still_ms + ms, fault_ms=row.fault_ms + ms
    )


def _require_leaders(partitions: Iterable[PartitionStatus]) -> None:
    """Raise `Unavailable` instead of waiting, so that a scrape in an outage ends in time."""
    if any(row.report is None for row in partitions):
        raise Unavailable(NO_ANSWER)


def _with_outputs(
    observed: ObservedConsumer, snapshot: StatusSnapshot, rows: Rows
) -> ObservedConsumer:
    """Add the topics that its handlers have published to. A processor declares its own."""
    kind, _, name = consumer_id = observed.consumer_id
    row = rows.get(
        ConsumerIdentity("group", "", name) if kind in GROUP_BASED_KINDS else consumer_id
    )
    if row is None or kind == "processor":
        return observed
    known = (t for t in row.outputs if t in snapshot.infos and snapshot.infos[t].role.is_listed)
    return replace(
        observed, writes=(*observed.writes, *(t for t in known if t not in observed.reads))
    )


def _is_news(row: ReportedConsumer) -> bool:
    """Whether a schedule or connector matters even if its topic or its stored state is gone."""
    return bool(row.processes or (row.report and row.report.state == "failed"))


async def _pages(
    cluster: ClusterClient, partition: int, deadline: float
) -> AsyncIterator[ReportedConsumer]:
    skip: int | None = 0
    while skip is not None:
        page = await ask_coordinator(cluster, ListReports(partition, skip), deadline)
        for row in page.rows:
            yield row
        skip = page.last


@asynccontextmanager
async def collector_of(session: Session) -> AsyncIterator[ConsumerCollector]:
    collector = ConsumerCollector(session)
    try:
        yield collector
    finally:
        await collector.close()
