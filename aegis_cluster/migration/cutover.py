"""Switches imported topics over: the last records, a comparison, the groups, and then writers.

Each step can be repeated, and only the last one changes what other programs may do.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.message import now_ms
from aegis_cluster.errors import SourceError, SourceUnavailable
from aegis_cluster.limits import MIB
from aegis_cluster.migration import planning, target
from aegis_cluster.migration.access import copy_access
from aegis_cluster.migration.blockers import Observation, blockers_of, observe
from aegis_cluster.migration.comparing import compare
from aegis_cluster.migration.copying import plan_topics
from aegis_cluster.migration.groups import GroupMove, lowered_offsets, moving_groups
from aegis_cluster.migration.importer import KafkaImport
from aegis_cluster.migration.late_records import LateRecords
from aegis_cluster.migration.named_schemas import NamedSchemas
from aegis_cluster.migration.schemas import copy_schemas, modes_left_behind, read_registry
from aegis_cluster.migration.source import OutOfRange
from aegis_cluster.migration.status import StatusStore, TopicStatus, cutover_key
from aegis_cluster.migration.target import REQUEST_S
from aegis_cluster.schemas.registry import Registry
from aegis_cluster.wire.descriptions import UNTIERED
from aegis_cluster.wire.partitioner import AUTO, MURMUR2, PARTITIONERS, best_partitioner

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.migration.copying import CopiedPartition
    from aegis_cluster.migration.options import ImportOptions
    from aegis_cluster.migration.planning import TopicPlan
    from aegis_cluster.migration.ranges import SourceRange
    from aegis_cluster.migration.source import ImportSource, SourceTopic

QUIET_S: Final = 6.0
"""Longer than the usual interval between a consumer's commits."""
_OUR_CHOICE: Final = (*UNTIERED, "partitioner", "key_check")
SAMPLED_KEYS: Final = 100
"""The partitioner is found from so many of each partition's newest records."""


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
        self._newest_keys: dict[TopicPartition, list[bytes]] = {}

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
        first = await self._observe(partitions)
        await asyncio.sleep(self._quiet_s)
        quiet = await self._observe(partitions)
        _refuse_changes(first, quiet)
        copies = await self._copy_rest(partitions, quiet)
        groups = [
            GroupMove(self._cluster, it, copies) for it in moving_groups(quiet.groups, copies)
        ]
        await self._check_groups(groups)
        await self._check_settings(plans, copies)
        await self._copy_the_others(await self._compare(copies))
        await self._check_topics(plans)
        _refuse_changes(quiet, await self._observe(partitions))
        self._result.remarks += lowered_offsets(quiet.groups, copies)
        await self._note_groups(copies, groups)
        for group in groups:
            self._result.remarks += await group.commit()
            self._result.groups.append(group.group.name)
        await self._open(copies, groups)

    async def _check_topics(self, plans: list[TopicPlan]) -> None:
        """The offsets show neither an added partition, nor a topic that was created again."""
        planned = {plan.source.name: plan.source for plan in plans}
        found = await self._source.topics(planned)
        if _shapes(found) != _shapes(planned):
            _refuse(["Kafka's topics or partitions have changed meanwhile."])

    async def _observe(self, partitions: list[TopicPartition]) -> Observation:
        return await observe(self._source, partitions, self._options)

    async def _check_open(self, plans: list[TopicPlan]) -> None:
        self._result.open_already = [plan.source.name for plan in plans]
        late = LateRecords(self._engine, self._source)
        self._result.remarks += await late.settle([plan.source for plan in plans], self._options)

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
            _refuse_changes(quiet, await self._observe(partitions))
            _refuse(["Kafka's topics or partitions have changed meanwhile."])
        return copies

    async def _compare(self, copies: Mapping[TopicPartition, CopiedPartition]) -> NamedSchemas:
        named = NamedSchemas()
        ranges = {}
        for partition, copied in copies.items():
            first = max(copied.log_start, copied.source.start)
            if self._compare_last is not None and not copied.info.settings.compacts:
                first = max(first, copied.end - self._compare_last)
            ranges[partition] = range(first, copied.end)
        total = sum(map(len, ranges.values()))

        def count(part: SourceRange) -> None:
            named.add(part.partition.topic, part.records)
            if keys := [key for _, _, key, _, _ in part.records[-SAMPLED_KEYS:] if key]:
                self._newest_keys[part.partition] = keys
            self._result.compared_offsets += len(part.offsets)
            self._on_compared(self._result.compared_offsets, total)

        try:
            await compare(self._cluster, self._source, ranges, is_final=True, on_compared=count)
        except OutOfRange as error:
            raise SourceUnavailable(
                f"Kafka has deleted records of {error.partition} while they were compared."
                " Repeat the cutover."
            ) from None
        return named

    async def _copy_the_others(self, named: NamedSchemas) -> None:
        session = self._engine.session
        theirs = await read_registry(session, self._source, self._options.schema_registry)
        if "schemas" not in self._options.skip_checks:
            _refuse(named.unresolved(theirs))
        theirs = theirs or Registry()
        for _, _, ids in named.unknown(theirs):  # no new schema gets one of them
            theirs.last_id = max(theirs.last_id, *ids)
        if theirs.last_id:
            await copy_schemas(session, theirs)
        self._result.remarks += modes_left_behind(theirs)
        self._result.remarks += await copy_access(self._cluster, self._source, self._options)

    async def _check_settings(
        self, plans: list[TopicPlan], copies: Mapping[TopicPartition, CopiedPartition]
    ) -> None:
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
            elif here.deletes and here.retention_bytes is not None:
                blockers += await self._size_blockers(name, here.retention_bytes, copies)
            theirs = asdict(in_kafka)
            ours = asdict(here) | {"is_importing": False}
            compared = (key for key in theirs if key not in _OUR_CHOICE)
            if differing := [key for key in compared if theirs[key] != ours[key]]:
                self._result.remarks.append(
                    f"{name} keeps its settings, although Kafka has others by now:"
                    f" {', '.join(differing)}. `aegis topic alter` changes them."
                )
        _refuse(blockers)

    async def _size_blockers(
        self, topic: str, limit: int, copies: Mapping[TopicPartition, CopiedPartition]
    ) -> list[str]:
        """The same records may take more bytes here, and Kafka keeps a segment beyond its limit."""

        async def size_of(partition: TopicPartition) -> int:
            info = copies[partition].info
            return (await target.append(self._cluster, info, partition.partition)).size

        largest = max(await map_concurrently(size_of, [p for p in copies if p.topic == topic]))
        if largest <= limit:
            return []
        enough = math.ceil(1.1 * largest / MIB)
        return [
            f"A partition of {topic} takes {largest:,} bytes here, so its limit of {limit:,} would"
            f" remove records that Kafka keeps. Run `aegis topic alter {topic} --retention-bytes"
            f" {enough}MiB`; you can lower it after the cutover."
        ]

    # ---- groups

    async def _check_groups(self, groups: list[GroupMove]) -> None:
        statuses = await self._store.read()
        blockers = []
        for group in groups:
            blockers += await group.blockers(statuses, replaces=self._options.replace_offsets)
        _refuse(blockers)

    def _partitioner_of(self, topic: str) -> str:
        """Return the one by which our producers keep each key in its partition."""
        info = self._cluster.metadata.topic(topic)
        if info.settings.partitioner != AUTO:  # somebody has given it
            return info.settings.partitioner
        of_topic = ((at, keys) for (name, at), keys in self._newest_keys.items() if name == topic)
        placed = {(key, at) for at, keys in of_topic for key in keys}
        explained = {
            name: sum(hashed(key) % len(info.partitions) == at for key, at in placed)
            for name, hashed in PARTITIONERS.items()
        }
        found = best_partitioner(len(placed), explained)
        # A few keys fit murmur2 by chance, and it is in force anyway.
        return AUTO if found is None or found == MURMUR2 else found

    async def _note_groups(
        self, copies: Mapping[TopicPartition, CopiedPartition], groups: list[GroupMove]
    ) -> None:
        notes: dict[str, TopicStatus] = {}
        for partition, copied in sorted(copies.items()):
            note = notes.setdefault(partition.topic, TopicStatus(self._source.address, now_ms()))
            note.ends.append(copied.end)
        for group in groups:
            for (topic, number), offset in group.wanted.items():
                notes[topic].groups.setdefault(group.group.name, {})[number] = offset
        await self._store.write({cutover_key(topic): note for topic, note in notes.items()})

    async def _open(
        self,
        copies: Mapping[TopicPartition, CopiedPartition],
        groups: list[GroupMove],
    ) -> None:
        async def note_end(partition: TopicPartition) -> None:
            copied = copies[partition]
            read = (group.wanted[partition] for group in groups if partition in group.wanted)
            read_to = min(read, default=copied.end)
            await target.append(self._cluster, copied.info, partition.partition, read_to=read_to)

        await map_concurrently(note_end, copies)
        for name in sorted({partition.topic for partition in copies}):
            deadline = self._cluster.deadline_in(REQUEST_S)
            await self._cluster.alter_topic(
                name,
                partitions=None,
                replicas=None,
                changes={"is_importing": False, "partitioner": self._partitioner_of(name)},
                deadline=deadline,
            )
            self._result.opened.append(name)


def _partitions_of(plans: list[TopicPlan]) -> list[TopicPartition]:
    return [partition for plan in plans for partition in plan.source.all_partitions]


def _shapes(topics: Mapping[str, SourceTopic]) -> dict[str, tuple[str, int]]:
    return {name: (topic.identity, topic.partitions) for name, topic in topics.items()}


def _refuse_changes(before: Observation, after: Observation) -> None:
    _refuse([blocker for some in blockers_of(before, after).values() for blocker in some])


def _refuse(blockers: list[str]) -> None:
    if blockers:
        raise SourceError(" ".join(["No topic was opened.", *blockers]), blockers=blockers)
