"""Switches imported topics over: the last records, a comparison, the groups, and then writers.

Each step can be repeated, and only the last one changes what other programs may do.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.connection import coordinators
from aegis_cluster.client.message import now_ms
from aegis_cluster.errors import Forbidden, GroupNotFound, SourceError, SourceUnavailable
from aegis_cluster.migration import planning, target
from aegis_cluster.migration.access import copy_access
from aegis_cluster.migration.blockers import Observation, blockers_of, observe
from aegis_cluster.migration.comparing import compare
from aegis_cluster.migration.copying import plan_topics
from aegis_cluster.migration.importer import KafkaImport
from aegis_cluster.migration.schemas import copy_schemas, read_registry
from aegis_cluster.migration.source import OutOfRange
from aegis_cluster.migration.status import StatusStore, TopicStatus, cutover_key
from aegis_cluster.migration.target import REQUEST_S
from aegis_cluster.wire.descriptions import UNTIERED
from aegis_cluster.wire.messages.hosted import CommitHosted, OffsetWithMetadata

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.migration.copying import CopiedPartition
    from aegis_cluster.migration.options import ImportOptions
    from aegis_cluster.migration.planning import TopicPlan
    from aegis_cluster.migration.source import ImportSource

    Offsets = Mapping[TopicPartition, tuple[int, str]]

QUIET_S: Final = 6.0
"""Longer than the usual interval between a consumer's commits."""
OFFSETS_AT_ONCE: Final = 100


@dataclass(slots=True)
class CutoverResult:
    """The topics that were opened now and earlier, the groups, and what stays behind."""

    opened: list[str] = field(default_factory=list)
    open_already: list[str] = field(default_factory=list)
    groups: list[str] = field(default_factory=list)
    compared_offsets: int = 0
    remarks: list[str] = field(default_factory=list)


class Cutover:
    """One cutover.

    quiet_s: the time for which the source must not change before it.
    compare_last: compare only so many offsets of each partition, unless it is compacted.
    on_copied, on_compared: get the finished offsets of their step, and all of them.
    """

    def __init__(
        self,
        engine: StreamingEngine,
        source: ImportSource,
        options: ImportOptions,
        *,
        quiet_s: float = QUIET_S,
        compare_last: int | None = None,
        on_copied: Callable[[int, int], None] = lambda *_: None,
        on_compared: Callable[[int, int], None] = lambda *_: None,
    ) -> None:
        self._engine = engine
        self._cluster = engine.cluster
        self._source = source
        self._options = options
        self._quiet_s = quiet_s
        self._compare_last = compare_last
        self._on_copied = on_copied
        self._on_compared = on_compared
        self._store = StatusStore(engine)
        self._result = CutoverResult()

    async def run(self) -> CutoverResult:
        """Open the topics. Raises `SourceError`, which names each thing that blocks it."""
        plans = await plan_topics(self._cluster, self._source, self._options)
        _refuse([obstacle for plan in plans for obstacle in plan.obstacles])
        if not plans:
            raise SourceError(f"{self._source.address} has no such topic, or hides it.")
        await self._check_open([plan for plan in plans if plan.state == "cut over"])
        if closed := [plan for plan in plans if plan.state != "cut over"]:
            await self._switch(closed)
        return self._result

    async def _switch(self, plans: list[TopicPlan]) -> None:
        partitions = _partitions_of(plans)
        first = await observe(self._source, partitions)
        await asyncio.sleep(self._quiet_s)
        quiet = await observe(self._source, partitions)
        _refuse_changes(first, quiet)
        copies = await self._copy_rest(partitions, quiet)
        groups = {
            group.name: offsets
            for group in quiet.groups
            if (offsets := {p: at for p, at in group.offsets.items() if p in copies})
        }
        await self._check_groups(groups)
        await self._check_settings(plans)
        await self._compare(copies)
        await self._copy_the_others()
        _refuse_changes(quiet, await observe(self._source, partitions))
        await self._note_groups(copies, groups)
        for name, offsets in groups.items():
            await self._commit(name, offsets)
        await self._open(copies, groups)

    async def _check_open(self, plans: list[TopicPlan]) -> None:
        """Name the records that Kafka has got after an earlier cutover."""
        self._result.open_already = [plan.source.name for plan in plans]
        statuses = await self._store.read()
        late: defaultdict[str, int] = defaultdict(int)
        for (topic, number), bounds in (await self._source.bounds(_partitions_of(plans))).items():
            if (done := statuses.get(cutover_key(topic))) and number < len(done.ends):
                late[topic] += bounds.end - done.ends[number]
        self._result.remarks += [
            f"Kafka's {topic} has got {count:,} offsets since its cutover, which are not here."
            for topic, count in late.items()
            if count > 0
        ]

    async def _copy_rest(
        self, partitions: list[TopicPartition], quiet: Observation
    ) -> dict[TopicPartition, CopiedPartition]:
        importer = KafkaImport(
            self._source, self._options, follow=False, on_progress=self._on_copied
        )
        await importer.copy(self._engine)
        self._result.remarks += importer.progress.remarks
        copies = importer.partitions
        ends = {partition: quiet.bounds[partition].end for partition in partitions}
        if {partition: copied.end for partition, copied in copies.items()} != ends:
            _refuse_changes(quiet, await observe(self._source, partitions))
            _refuse(["Kafka's topics or partitions have changed meanwhile."])
        return copies

    async def _compare(self, copies: Mapping[TopicPartition, CopiedPartition]) -> None:
        ranges = {}
        for partition, copied in copies.items():
            first = max(copied.log_start, copied.source.start)
            if self._compare_last is not None and not copied.info.settings.compacts:
                first = max(first, copied.end - self._compare_last)
            ranges[partition] = range(first, copied.end)
        total = sum(map(len, ranges.values()))

        def count(offsets: int) -> None:
            self._result.compared_offsets += offsets
            self._on_compared(self._result.compared_offsets, total)

        try:
            await compare(self._cluster, self._source, ranges, is_final=True, on_progress=count)
        except OutOfRange as error:
            raise SourceUnavailable(
                f"Kafka has deleted records of {error.partition} while they were compared."
                " Repeat the cutover."
            ) from None

    async def _copy_the_others(self) -> None:
        session = self._engine.session
        if theirs := await read_registry(session, self._source, self._options.schema_registry):
            await copy_schemas(session, theirs)
        self._result.remarks += await copy_access(self._cluster, self._source, self._options)

    async def _check_settings(self, plans: list[TopicPlan]) -> None:
        """Name the settings that differ. Retention begins with the cutover, so a copy that would
        keep less than Kafka is not opened."""
        configs = await self._source.configs([plan.source.name for plan in plans])
        blockers = []
        for plan in plans:
            name = plan.source.name
            in_kafka = planning.settings_for(plan, configs[name], self._options)
            here = self._cluster.metadata.topic(name).settings
            if here.keeps_less_than(in_kafka):
                blockers.append(
                    f"{name} would remove records that Kafka keeps by its present configs. Give"
                    " both the same retention and cleanup, here by `aegis topic alter`; you can"
                    " shorten it after the cutover."
                )
            theirs = asdict(in_kafka)
            ours = asdict(here) | {"is_importing": False}
            compared = (key for key in theirs if key not in UNTIERED)  # this cluster's choice
            if differing := [key for key in compared if theirs[key] != ours[key]]:
                self._result.remarks.append(
                    f"{name} keeps its settings, although Kafka has others by now:"
                    f" {', '.join(differing)}. `aegis topic alter` changes them."
                )
        _refuse(blockers)

    # ---- groups

    async def _check_groups(self, groups: Mapping[str, Offsets]) -> None:
        """Refuse to overwrite offsets here, unless an interrupted cutover has written them."""
        statuses = await self._store.read()
        blockers = []
        for name, offsets in groups.items():
            deadline = self._cluster.deadline_in(REQUEST_S)
            try:
                state = await coordinators.describe_group(self._cluster, name, deadline)
            except GroupNotFound:
                continue
            if state.members:
                blockers.append(f"Group {name} has members here. Stop them for the cutover.")
            stored = await coordinators.positions_of(self._cluster, name, offsets, deadline)
            for partition, position in sorted(stored.items()):
                begun = statuses.get(cutover_key(partition.topic), TopicStatus("", 0))
                noted = begun.groups.get(name, {}).get(partition.partition)
                if position.offset >= 0 and position.offset not in (offsets[partition][0], noted):
                    blockers.append(
                        f"Group {name} is at offset {position.offset} of {partition} here, and at"
                        f" {offsets[partition][0]} in Kafka. To take Kafka's offsets, run `aegis"
                        f" group delete {name}`."
                    )
                    break
        _refuse(blockers)

    async def _note_groups(
        self, copies: Mapping[TopicPartition, CopiedPartition], groups: Mapping[str, Offsets]
    ) -> None:
        notes: dict[str, TopicStatus] = {}
        for partition, copied in sorted(copies.items()):
            note = notes.setdefault(partition.topic, TopicStatus(self._source.address, now_ms()))
            note.ends.append(copied.end)
        for name, offsets in groups.items():
            for (topic, number), (offset, _) in offsets.items():
                notes[topic].groups.setdefault(name, {})[number] = offset
        await self._store.write({cutover_key(topic): note for topic, note in notes.items()})

    async def _commit(self, group: str, offsets: Offsets) -> None:
        cluster = self._cluster
        deadline = cluster.deadline_in(REQUEST_S)
        positions = {partition: offset for partition, (offset, _) in offsets.items()}
        logs = cluster.metadata.logs_of(positions)
        await coordinators.commit_positions(cluster, group, positions, logs, deadline)
        self._result.groups.append(group)
        noted = [OffsetWithMetadata(*p, logs[p], at, note=n) for p, (at, n) in offsets.items() if n]
        with suppress(Forbidden):
            for first in range(0, len(noted), OFFSETS_AT_ONCE):
                some = tuple(noted[first : first + OFFSETS_AT_ONCE])
                commit = CommitHosted(group, "", "", 0, 0, some)
                await coordinators.ask_coordinator(cluster, commit, deadline)
            return
        self._result.remarks.append(
            f"Group {group} has its offsets without their metadata, for which this user lacks"
            " `cluster_action` on the cluster."
        )

    async def _open(
        self,
        copies: Mapping[TopicPartition, CopiedPartition],
        groups: Mapping[str, Offsets],
    ) -> None:
        async def note_end(partition: TopicPartition) -> None:
            copied = copies[partition]
            read = (offsets[partition][0] for offsets in groups.values() if partition in offsets)
            read_to = min(read, default=copied.end)
            await target.append(self._cluster, copied.info, partition.partition, read_to=read_to)

        await map_concurrently(note_end, copies)
        for name in sorted({partition.topic for partition in copies}):
            deadline = self._cluster.deadline_in(REQUEST_S)
            await self._cluster.alter_topic(
                name,
                partitions=None,
                replicas=None,
                changes={"is_importing": False},
                deadline=deadline,
            )
            self._result.opened.append(name)


def _partitions_of(plans: list[TopicPlan]) -> list[TopicPartition]:
    return [partition for plan in plans for partition in plan.source.all_partitions]


def _refuse_changes(before: Observation, after: Observation) -> None:
    _refuse([blocker for some in blockers_of(before, after).values() for blocker in some])


def _refuse(blockers: list[str]) -> None:
    if blockers:
        raise SourceError(" ".join(["No topic was opened.", *blockers]), blockers=blockers)
