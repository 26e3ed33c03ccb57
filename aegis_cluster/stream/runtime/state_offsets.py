"""Keeps the offsets that belong to an application's state, and holds its consumer group to them.

Any tool can move or delete a group's offsets, and knows nothing of state. A task with state saves
its offset with that state. The tasks of sources also commit theirs to the application's offsets
topic, because their state may lie behind a repartition topic.

The rule it protects: state gets each record once, wherever the group's offsets were moved.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec

from aegis_cluster.client.message import now_ms
from aegis_cluster.client.publish.columns import Columns
from aegis_cluster.client.read.checkpoint import Point
from aegis_cluster.client.read.continuity import Continuity
from aegis_cluster.errors import AegisError, OffsetOutOfRange, TransactionAborted
from aegis_cluster.ids import TopicPartition
from aegis_cluster.stream.common.advice import RESET_CAVEAT
from aegis_cluster.stream.common.reading import last_values, read_some, stored_offsets
from aegis_cluster.stream.deployments.deployment import table_feeds
from aegis_cluster.stream.runtime.fill import BackfillTask
from aegis_cluster.stream.sinks.fencing import Written

if TYPE_CHECKING:
    from aegis_cluster.client.publish.transaction import Transaction
    from aegis_cluster.client.read.subscriber import Subscriber
    from aegis_cluster.stream.deployments.application import Application
    from aegis_cluster.stream.deployments.deployment import Deployment
    from aegis_cluster.stream.deployments.layout import TopicLayout
    from aegis_cluster.stream.runtime.task import Task
    from aegis_cluster.stream.topology import Topology
    from aegis_cluster.wire.messages.groups import GroupPosition

LOG = logging.getLogger(__name__)


class SourceProgress(msgspec.Struct, frozen=True, omit_defaults=True):
    """The progress of a source's task.

    offset: the next one to process; None: not known.
    generation: of the deployment that has committed it.
    filled: the next offset of an unfinished fill.
    last: the checkpoint after the last record that was processed.
    is_recreated: the state has the records of an earlier topic of this name. It is never stored.
    watermark: that of the task, which may have no state of its own to keep it in.
    """

    log: int
    offset: int | None = None
    generation: int = 0
    filled: int | None = None
    last: Point | None = None
    is_recreated: bool = False
    watermark: int | None = None

    def filled_until(self, deployment: Deployment) -> int | None:
        """Return the offset at which the deployment's fill goes on; None if it is done."""
        return self.filled if self.generation == deployment.generation else 0


async def read_entries(
    app: Application, logs: Mapping[TopicPartition, int]
) -> dict[TopicPartition, SourceProgress]:
    """Return the last committed entry for each of these partitions, or an empty one."""
    entries = {partition: SourceProgress(log) for partition, log in logs.items()}
    keys = {str(partition).encode(): partition for partition in logs}
    for topic in app.logs([app.names.offsets_topic] if keys else []):
        for key, value in (await last_values(app.engine, topic, keys)).items():
            with suppress(msgspec.DecodeError, UnicodeError):  # of another program
                entries[keys[key]] = msgspec.json.decode(value, type=SourceProgress)
    renewed = [partition for partition, log in logs.items() if entries[partition].log != log]
    entries |= {
        p: SourceProgress(logs[p], generation=entries[p].generation, is_recreated=True)
        for p in renewed
    }
    return entries


def _written_key(partition: TopicPartition) -> bytes:
    return f"{partition} written".encode()


def loss(
    app: str,
    partition: TopicPartition,
    offset: int,
    kept: range,
    *,
    may_go_on: bool = False,
) -> OffsetOutOfRange:
    """Return the error for a task whose partition does not continue at its offset.

    may_go_on: all new records of another history lie after that offset.
    """
    if offset < kept.start:
        what = f"Offsets {offset} to {kept.start - 1} of {partition} were deleted before {app} had"
        what = f"{what} processed them."
        keep = "continues without these records"
    else:
        what = f"{partition} has lost records that {app} has processed, as in a recovery."
        keep = "leaves them in its state" if may_go_on else ""
    remedies = [f"`aegis stream reset {app} --keep-state` {keep}"] if keep else []
    remedies += [f"`aegis stream reset {app}` begins without state, at what the sources still have"]
    bounds = {"have": offset, "log_start": kept.start, "high_watermark": kept.stop}
    text = f"{what} Stop its workers. Then {', or '.join(remedies)}. {RESET_CAVEAT}"
    return OffsetOutOfRange(text, **bounds, **partition._asdict())


def with_advice(topology: Topology, error: OffsetOutOfRange) -> AegisError:
    """Return the error of a fetch as one for a processor. A task that has only captured tables
    starts again, and then loads them."""
    at = error.details
    if not {"topic", "partition", "have", "log_start", "high_watermark"} <= at.keys():
        return error
    kept = range(at["log_start"], at["high_watermark"])
    partition = TopicPartition(at["topic"], at["partition"])
    if partition.topic in table_feeds(topology) and at["have"] < kept.start:
        return TransactionAborted(f"Changes in {partition} have expired before they were read.")
    return loss(topology.application_id, partition, at["have"], kept)


async def losses(app: Application, topology: Topology, deployment: Deployment) -> list[AegisError]:
    """Return the error of each task whose partition does not continue where it has stopped."""
    positions = await app.positions()
    errors: list[AegisError] = []
    entries = await read_entries(
        app, app.logs(filter(topology.feeds_state, topology.source_topics))
    )
    for partition, log in app.logs(topology.task_topics).items():
        entry = entries.get(partition, SourceProgress(log))
        group = positions.get(partition)
        offset = entry.offset if group is None else group.offset
        try:
            await _require_history(app, topology, partition, entry, group, deployment)
            if offset is not None and partition.topic not in table_feeds(topology):
                await _require_continuity(app, partition, Point(offset))
        except OffsetOutOfRange as error:
            errors.append(error)
    return [*{str(error): error for error in errors}.values()]


async def _require_continuity(app: Application, partition: TopicPartition, point: Point) -> None:
    if await app.continuity(partition, point) is not Continuity.CONTINUES:
        raise loss(app.id, partition, point.offset, await stored_offsets(app.engine, partition))


async def _require_history(
    app: Application,
    topology: Topology,
    partition: TopicPartition,
    entry: SourceProgress,
    group: GroupPosition | None,
    deployment: Deployment,
) -> None:
    """Raise `OffsetOutOfRange` if the state has records that their source no longer knows."""
    # A reset has accepted the logs in `floors`. The rows of a feed are recognised by their keys.
    if (
        entry.is_recreated
        and entry.log not in deployment.floors
        and not topology.is_read_as_changes(partition.topic)
    ):
        raise OffsetOutOfRange(
            f"Topic {partition.topic} was created again, and the state of {app.id} has the records"
            f" of the old one. Stop its workers. Then `aegis stream reset {app.id}` begins without"
            f" them, or `aegis stream reset {app.id} --keep-state` adds the new records to them."
            f" {RESET_CAVEAT}",
            topic=partition.topic,
        )
    last = entry.last
    if last is None or last.offset <= deployment.floors.get(entry.log, 0):
        return
    if await app.continuity(partition, last) is Continuity.DIVERGED:
        kept = await stored_offsets(app.engine, partition)
        # A recovery lets a partition skip the offsets that groups have committed.
        is_skipped = group is not None and last.offset <= group.offset <= kept.stop
        raise loss(app.id, partition, last.offset, kept, may_go_on=is_skipped)


class OwnOffsets:
    """The offsets of one worker's tasks."""

    def __init__(self, app: Application, layout: TopicLayout) -> None:
        self._app = app
        self._topology = layout.topology
        self._deployment = layout.deployment
        self._sources = self._topology.source_topics if layout.stateful_tasks else []
        self._coming: list[TopicPartition] = []
        self._group: dict[TopicPartition, GroupPosition] = {}
        self._entries: dict[TopicPartition, SourceProgress] = {}
        self._sent: dict[TopicPartition, SourceProgress] = {}
        self.gaps: set[TopicPartition] = set()
        """The partitions whose captured tables have missed changes, until their next commit."""
        self.written: dict[TopicPartition, dict[str, Written]] = {}
        """The committed number of each task's rows, by the name of their `DatabaseSink`."""
        self._sent_written: dict[TopicPartition, dict[str, Written]] = {}

    def expect(self, partitions: Iterable[TopicPartition]) -> None:
        """Note newly assigned partitions, for the next `look_up`."""
        self._coming = list(partitions)

    async def look_up(self) -> None:
        """Read what was committed for the expected partitions. Raises `TopologyChanged` if this
        worker may not run them."""
        if not self._coming:
            return
        await self._app.require(self._deployment)
        # The previous owner of a task may have seen its topic grow.
        engine = self._app.engine
        await engine.cluster.catch_up(self._topology.source_topics, engine.deadline(None))
        if self._sources:
            self._group = await self._app.positions()
            logs = self._app.logs(self._sources)
            coming = {partition: logs[partition] for partition in self._coming if partition in logs}
            self._entries |= await read_entries(self._app, coming)
        if self._topology.database_sinks:
            keys = {_written_key(partition): partition for partition in self._coming}
            topic = TopicPartition(self._topology.offsets_topic, 0)
            found = await last_values(self._app.engine, topic, keys)
            for key, partition in keys.items():
                value = found.get(key, b"{}")
                self.written[partition] = msgspec.json.decode(value, type=dict[str, Written])
        self._coming = []

    async def place(self, subscriber: Subscriber, task: Task) -> None:
        """Let a new task begin where its state ends. Raises `OffsetOutOfRange`, `MemberFenced`."""
        partition = task.source
        group = self._group.get(partition)
        entry = self._entries.get(partition)
        self.gaps.discard(partition)
        if has_gap := bool(task.captured) and await self._has_gap(task):
            self.gaps.add(partition)
            task.reload()
        # A rebuild of materialized tables pauses the partition while it replays earlier rows.
        if isinstance(task, BackfillTask) or task.rebuild.is_pausing:
            subscriber.pause([partition])
        if not self._topology.feeds_state(partition.topic):
            return
        if entry and entry.watermark is not None and not self._topology.stateful(partition.topic):
            is_filled = partition.topic in self._deployment.fill.topics
            if not is_filled or entry.generation == self._deployment.generation:
                task.time.watermark = max(task.time.watermark, entry.watermark)
        if entry is not None and (group is not None or entry.is_recreated):
            await _require_history(
                self._app, self._topology, partition, entry, group, self._deployment
            )
        if group is None:
            return
        may_skip_gap = has_gap and partition.topic in table_feeds(self._topology)
        offset = group.offset if may_skip_gap else await self._right_offset(partition, task, group)
        if has_gap and not may_skip_gap:  # its streams would miss records, too
            await _require_continuity(self._app, partition, Point(offset))
        if offset != group.offset:
            assert subscriber.consumer.membership is not None
            await subscriber.consumer.membership.commits.move(
                partition, offset, self._app.engine.deadline(None)
            )
            LOG.info(
                "The committed offset of %s in %s was %d, which does not fit its state, so it"
                " resumes at %d. `aegis stream reset %s` moves offsets and state together. %s",
                *(self._app.id, partition, group.offset, offset, self._app.id, RESET_CAVEAT),
            )
        if entry is not None:
            self._entries[partition] = msgspec.structs.replace(entry, offset=offset)
        if isinstance(task, BackfillTask):
            task.left = range(task.left.start, offset)

    async def _has_gap(self, task: Task) -> bool:
        """Whether a task's CDC feed does not continue its state, whatever a reset has accepted."""
        partition = task.source
        entry = self._entries.get(task.source) or SourceProgress(-1)
        point = entry.last if entry.last and entry.last.offset == task.position else None
        continuity = await self._app.continuity(partition, point or Point(task.position))
        is_skipped = task.position < self._deployment.floors.get(entry.log, 0)
        if continuity is Continuity.CONTINUES and not is_skipped:
            return False
        if task.position:
            LOG.info(
                "%s has missed changes in %s from offset %d on, so it reads its tables again. Its"
                " sinks keep their results until then.",
                *(self._app.id, partition, task.position),
            )
        return True

    async def _right_offset(
        self, partition: TopicPartition, task: Task, group: GroupPosition
    ) -> int:
        state_offset = self._state_offset(partition, task)
        if state_offset is None or state_offset == group.offset:
            return group.offset
        kept = await stored_offsets(self._app.engine, partition)
        if state_offset > kept.stop:
            raise loss(self._app.id, partition, state_offset, kept)
        if state_offset > group.offset:
            return state_offset
        if state_offset < kept.start == group.offset and (
            state_offset or not task.is_behind_repartition
        ):
            await self._pass_deleted(partition, state_offset, group)
        if not group.is_reset and not task.position:
            return group.offset  # a worker of an earlier release commits to the group alone
        skipped = range(max(state_offset, kept.start), min(group.offset, kept.stop))
        records, _ = await read_some(self._app.engine, partition, skipped, records=1)
        return skipped.start if records or group.offset > kept.stop else group.offset

    async def _pass_deleted(
        self, partition: TopicPartition, state_offset: int, group: GroupPosition
    ) -> None:
        """A reset to the oldest record gives up the deleted ones. A deleted group does not."""
        if not group.is_reset:
            await _require_continuity(self._app, partition, Point(state_offset))
            return
        LOG.warning(
            "%s continues without the deleted offsets %d to %d of %s, since its group was reset.",
            *(self._app.id, state_offset, group.offset - 1, partition),
        )

    def _state_offset(self, partition: TopicPartition, task: Task) -> int | None:
        entry = self._entries.get(partition)
        saved = task.position or (0 if entry is None else entry.offset)
        floor = self._deployment.floors.get(self._app.logs([partition.topic]).get(partition, -1))
        return max((offset for offset in (saved, floor) if offset is not None), default=None)

    def to_fill(self, partition: TopicPartition) -> range | None:
        """Return the offsets that a task has to process again, as of its last commit."""
        entry = self._entries.get(partition)
        if entry is None or partition.topic not in self._deployment.fill.topics:
            return None
        start = entry.filled_until(self._deployment)
        return None if start is None else range(start, entry.offset or 0)

    async def send(
        self,
        transaction: Transaction,
        tasks: Mapping[TopicPartition, Task],
        positions: Mapping[TopicPartition, int],
    ) -> None:
        """Add the entries of these tasks to a transaction."""
        self._sent = {}
        for partition, task in tasks.items():
            if partition in positions and (entry := self._entries.get(partition)):
                filled = (
                    task.left.start if isinstance(task, BackfillTask) and not task.is_done else None
                )
                generation = self._deployment.generation
                last = task.last or entry.last
                # Otherwise each tick of the clock, or of an idle partition, would be a new entry.
                has_moved = (positions[partition], filled) != (entry.offset, entry.filled)
                watermark = task.time.watermark if has_moved else entry.watermark
                self._sent[partition] = SourceProgress(
                    entry.log, positions[partition], generation, filled, last, watermark=watermark
                )
        # Unchanged entries are sent with the others, so that all are near the end of the topic.
        if any(entry != self._entries[partition] for partition, entry in self._sent.items()):
            keys = [str(partition).encode() for partition in self._sent]
            records = Columns(now_ms(), keys, [*map(msgspec.json.encode, self._sent.values())], [])
            await transaction._send_encoded(self._topology.offsets_topic, records, partition=0)  # noqa: SLF001

    async def send_written(
        self, transaction: Transaction, written: Mapping[TopicPartition, dict[str, Written]]
    ) -> None:
        """Add the numbers of these tasks' rows to a transaction."""
        self._sent_written = {partition: dict(rows) for partition, rows in written.items()}
        if any(rows != self.written.get(partition) for partition, rows in written.items()):
            values = [*map(msgspec.json.encode, written.values())]
            records = Columns(now_ms(), [*map(_written_key, written)], values, [])
            await transaction._send_encoded(self._topology.offsets_topic, records, partition=0)  # noqa: SLF001

    def committed(self, changed: Iterable[TopicPartition]) -> None:
        """Note that the last `send` is committed, with the state of these tasks."""
        self.gaps.difference_update(changed)
        self._entries |= self._sent
        self.written |= self._sent_written
