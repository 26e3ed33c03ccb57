"""Measures the lag of consumer groups, of queues, and of readers that store their own offsets.

A `ConsumerIdentity` identifies a consumer, and `ReportedConsumer` has its last status report.
`PartitionBacklog` is its lag in one partition: `still_s` is the time without progress, and
`is_overtaken` means that retention has deleted its position. A queue's `ahead` counts the tasks
that are done beyond its position, and a parked task has failed and is kept for a replay.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.basics.topic_roles import HIDDEN_TOPIC
from aegis_cluster.ids import TopicPartition
from aegis_cluster.monitoring.model import (
    HIDDEN,
    NO_QUEUE,
    ObservedConsumer,
    PartitionBacklog,
    Tasks,
)
from aegis_cluster.wire.messages.reports import ConsumerIdentity

if TYPE_CHECKING:
    from aegis_cluster.client.admin.status_snapshot import StatusSnapshot
    from aegis_cluster.client.read.group_description import GroupDescription
    from aegis_cluster.monitoring.ages import Ages
    from aegis_cluster.monitoring.groups import GroupMetrics
    from aegis_cluster.monitoring.stalls import StallTracker
    from aegis_cluster.wire.messages.reports import ReportedConsumer
    from aegis_cluster.wire.messages.subscription_admin import SubscriptionState, UnclaimedTasks


WEEK_S: Final = 7 * 86_400


class _OldWork(NamedTuple):
    """The age of a record that a queue needs, also as a share of its topic's retention."""

    age_s: float
    used: float


class LagMeter:
    """Measures lags against one status snapshot."""

    def __init__(
        self, snapshot: StatusSnapshot, ages: Ages, stalls: StallTracker, deadline: float
    ) -> None:
        self._snapshot = snapshot
        self._ages = ages
        self._stalls = stalls
        self._deadline = deadline

    async def _behind(self, at: TopicPartition, position: int, still_s: float) -> PartitionBacklog:
        row = self._snapshot.topics[at.topic][at.partition]
        if row.report is None or (bounds := row.bounds) is None:
            return PartitionBacklog(*at, None, None, still_s, "no_leader")
        if not (lag := bounds.lag(position)):
            return PartitionBacklog(*at, 0, 0.0, still_s)
        age = await self._ages.of(self._snapshot, at, position, self._deadline)
        is_held = row.report.last_stable <= age.offset
        seconds = None if age.is_lower_bound and age.seconds < 1 else age.seconds
        return PartitionBacklog(*at, lag, seconds, still_s, "transaction" if is_held else "")

    def _is_deleted(self, at: TopicPartition, position: int) -> bool:
        bounds = self._snapshot.topics[at.topic][at.partition].bounds
        return bounds is not None and 0 <= position < bounds.start

    def _partitions(self, topic: str) -> list[TopicPartition]:
        return [TopicPartition(topic, n) for n in range(len(self._snapshot.topics.get(topic, ())))]

    # ---- groups

    async def of_group(
        self,
        consumer_id: ConsumerIdentity,
        row: ReportedConsumer | None,
        group: GroupMetrics | None,
    ) -> ObservedConsumer:
        """Measure a group, or a consumer that uses one, such as a stream processor.

        group: None if there is none yet.
        """
        described = group.described if group else None
        if group is not None and described is None:
            return ObservedConsumer(consumer_id, row, unknown=group.lag.missing)
        report = row and row.report
        named = report.reads or (consumer_id.topic,) if report else ()
        topics = [*dict.fromkeys((*named, *self._followed(described, is_declared=bool(report))))]
        positions = described.positions if described else {}
        behind = [
            PartitionBacklog(t, 0, None, None, 0, "no_topic") for t in named if self._is_missing(t)
        ]
        for at in (at for topic in topics for at in self._partitions(topic)):
            position = positions.get(at, -1)
            reported_s = self._commit_s(described, at)
            if reported_s is None:
                reported_s = row.still_ms / 1000 if row and report else 0.0
            # Kafka's clients commit the same offset again and again.
            still_s = max(reported_s, self._stalls.of((consumer_id, at), position).seconds)
            found = await self._behind(at, position, still_s)
            if position < 0 and found.records and not report:  # only its member knows its start
                found = PartitionBacklog(*at, None, None, 0, "not_committed")
            behind.append(found._replace(is_overtaken=self._is_deleted(at, position)))
        is_hidden = HIDDEN_TOPIC in named or bool(described and described.has_hidden_topics)
        commits = (self._commit_s(described, at) for at in positions)
        return ObservedConsumer(
            consumer_id,
            row,
            len(described.members) if described else 0,
            tuple(_by_member(behind, described)),
            reads=tuple(topics),
            missing=HIDDEN if is_hidden else "",
            commit_s=min((age for age in commits if age is not None), default=None),
            is_stored=group is not None,
        )

    def _followed(self, group: GroupDescription | None, *, is_declared: bool) -> list[str]:
        """Leave out topics in which it only has old offsets, where its lag would grow for ever."""
        if group is None:
            return []
        held = {at.topic for member in group.members for at in (*member.target, *member.assigned)}
        if is_declared:
            return [topic for topic in group.topics if topic in held or self._is_internal(topic)]
        return sorted(held) or group.topics

    def _is_internal(self, topic: str) -> bool:
        return topic in self._snapshot.infos and not self._snapshot.infos[topic].role.is_listed

    def _is_missing(self, topic: str) -> bool:
        return topic not in (*self._snapshot.topics, HIDDEN_TOPIC, "")

    def _commit_s(self, group: GroupDescription | None, at: TopicPartition) -> float | None:
        time_ms = group.committed_ms.get(at) if group else None
        return max(0, self._ages.time_ms() - time_ms) / 1000 if time_ms else None

    async def of_offsets(self, row: ReportedConsumer) -> ObservedConsumer:
        """A reader that stores its offsets in its target, and so has to report them."""
        topic = row.subject.topic
        report = row.report
        offsets: Mapping[int, int] = dict(report.offsets or ()) if report else {}
        info = self._snapshot.infos.get(topic)
        obstacle = ""
        if info is None:
            obstacle = "no_topic"
        elif report is None or report.offsets is None:
            obstacle = "not_begun"
        elif report.identity not in (0, info.identity) or self._is_beyond(row, offsets):
            obstacle = "other_history"
        behind = [
            await self._behind(at, offsets.get(at.partition, 0), row.still_ms / 1000)
            for at in self._partitions(topic)
            if report and not obstacle and (at.partition in offsets or not report.is_partial)
        ]
        unknown = PartitionBacklog(topic, 0, None, None, 0, obstacle)
        return ObservedConsumer(row.subject, row, behind=tuple(behind or [unknown]), reads=(topic,))

    def _is_beyond(self, row: ReportedConsumer, offsets: Mapping[int, int]) -> bool:
        """A position that has just moved may be newer than the snapshot."""
        ends = enumerate(self._snapshot.bounds[row.subject.topic])
        is_beyond = any(bounds and offsets.get(n, 0) > bounds.end for n, bounds in ends)
        return is_beyond and row.still_ms > 30_000

    # ---- queues

    async def of_queue(
        self,
        consumer_id: ConsumerIdentity,
        row: ReportedConsumer | None,
        state: SubscriptionState,
        dead: int | None,
        oldest_letter_ms: int | None = None,
    ) -> ObservedConsumer:
        progress_state = (
            state.token,
            [
                (done.position, done.ahead, done.parked, done.backlog_from)
                for done in state.progress
            ],
        )
        youngest_s = state.running[-1].for_ms / 1000 if state.running else 0.0
        still_s = self._stalls.of(consumer_id, progress_state).at_least(youngest_s)
        if not {"rate_limit", "rate_limit_per_key"}.isdisjoint(state.limits):
            still_s = youngest_s  # it waits as it should
        is_limited = not {"unsettled", "parked", "results"}.isdisjoint(state.limits)
        progress = {
            partition_progress.partition: partition_progress
            for partition_progress in state.progress
        }
        behind = []
        for at in self._partitions(consumer_id.topic):
            done = progress.get(at.partition)
            found = await self._behind(at, done.position if done else 0, still_s)
            if done and (bounds := self._snapshot.bounds[at.topic][at.partition]):
                lag = done.lag(bounds.end, bounds.start) if found.records else done.replayed
                # A task that was replayed from before the position has no known age.
                seconds = (found.seconds if found.records else None) if lag else 0.0
                if done.backlog_from is not None:  # a workflow that sleeps is not late
                    seconds = (await self._behind(at, done.backlog_from, still_s)).seconds
                is_overtaken = self._is_deleted(at, done.position + done.ahead)
                found = found._replace(records=lag, seconds=seconds, is_overtaken=is_overtaken)
            behind.append(found._replace(obstacle=found.obstacle or "limit" * is_limited))
        running = state.counts.held if state.running is None else len(state.running)
        delayed = state.counts.delayed
        postponed = state.counts.postponed
        declined = sum(count for _, count in state.declined)
        unwritten = state.counts.dead_letters
        waiting = (
            sum(partition_lag.records or 0 for partition_lag in behind)
            - running
            - delayed
            - unwritten
        )
        ages = [partition_lag.seconds for partition_lag in behind]
        oldest_s = max(filter(None, ages), default=None if None in ages else 0.0)
        parked = sum(partition_progress.parked for partition_progress in state.progress)
        held = await self._old_work(consumer_id.topic, state, behind, oldest_letter_ms)
        held_s = max((work.age_s for work in held), default=None)
        used = max((work.used for work in held), default=None)
        return ObservedConsumer(
            consumer_id,
            row,
            len(state.consumers),
            tuple(behind),
            reads=(consumer_id.topic,),
            writes=(state.rules.dead_letter,) if state.rules.dead_letter else (),
            tasks=Tasks(
                max(0, waiting),
                running,
                delayed - postponed,
                parked,
                dead,
                oldest_s,
                held_s,
                used,
                max(0, postponed - declined),
                declined,
            ),
            functions=state.functions,
            is_stored=True,
            is_paused=state.rules.paused,
        )

    async def of_unclaimed(self, tasks: UnclaimedTasks) -> ObservedConsumer | None:
        """Measure the tasks that wait for their first queue. Returns None unless they are old."""
        if (info := self._snapshot.infos.get(tasks.topic)) is None:
            return None
        starts = {start.log: start.offset for start in tasks.starts}
        behind = [
            await self._behind(at, starts.get(placed.log_id, 0), 0.0)
            for at, placed in zip(self._partitions(tasks.topic), info.partitions, strict=False)
        ]
        held = self._shares([(tasks.topic, row.seconds) for row in behind if row.records])
        if not held or (oldest := max(held)).used < 1:
            return None
        waiting = sum(row.records or 0 for row in behind)
        return ObservedConsumer(
            ConsumerIdentity("queue", tasks.topic, NO_QUEUE),
            members=0,
            behind=tuple(behind),
            reads=(tasks.topic,),
            tasks=Tasks(waiting, 0, 0, 0, 0, oldest.age_s, oldest.age_s, oldest.used),
        )

    async def _old_work(
        self,
        topic: str,
        state: SubscriptionState,
        behind: list[PartitionBacklog],
        oldest_letter_ms: int | None,
    ) -> list[_OldWork]:
        """Return the oldest work of a queue, in each partition and in its dead letters."""
        ages = [(topic, row.seconds) for row in behind if row.records]
        for done in state.progress:
            is_older = done.lowest is not None and done.lowest < done.position  # parked or replayed
            if is_older and done.partition < len(behind):
                found = await self._behind(
                    TopicPartition(topic, done.partition), done.lowest or 0, 0
                )
                ages.append((topic, found.seconds))
        if oldest_letter_ms is not None:
            ages.append((state.rules.dead_letter, (self._ages.time_ms() - oldest_letter_ms) / 1000))
        return self._shares(ages)

    def _shares(self, ages: list[tuple[str, float | None]]) -> list[_OldWork]:
        """Compare ages with the retention of their topics."""
        held = []
        for name, age_s in ages:
            info = self._snapshot.infos.get(name)
            if info and age_s is not None:
                retention_ms = info.settings.retention_ms if info.settings.deletes else None
                kept_s = retention_ms / 1000 if retention_ms else WEEK_S
                held.append(_OldWork(round(age_s, 3), round(age_s / kept_s, 3)))
        return held


def _by_member(
    behind: list[PartitionBacklog], group: GroupDescription | None
) -> list[PartitionBacklog]:
    """A member that catches up may leave one of its partitions for later. It stands still only if
    all of them do."""
    holders = {at: m.member_id for m in (group.members if group else ()) for at in m.assigned}
    still: dict[str | None, float] = {}
    for row in (row for row in behind if row.records):
        holder = holders.get(TopicPartition(row.topic, row.partition))
        still[holder] = min(still.get(holder, row.still_s), row.still_s)
    return [
        row._replace(still_s=still[holders.get(TopicPartition(row.topic, row.partition))])
        if row.records and not row.obstacle
        else row
        for row in behind
    ]
