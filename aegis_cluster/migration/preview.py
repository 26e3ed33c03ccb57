"""The plan of an import, with estimates from a sample of each topic. It changes nothing."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.admin.status import cluster_status
from aegis_cluster.errors import Forbidden, SourceError, SourceUnavailable
from aegis_cluster.migration.access import copy_access
from aegis_cluster.migration.batches import batches_of
from aegis_cluster.migration.copying import compression_for, plan_topics
from aegis_cluster.migration.named_schemas import NamedSchemas
from aegis_cluster.migration.ranges import SourceRange, records_in
from aegis_cluster.migration.schemas import check_schemas, read_registry
from aegis_cluster.migration.source import Chunk, OutOfRange
from aegis_cluster.migration.target import REQUEST_S

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.migration.options import ImportOptions
    from aegis_cluster.migration.planning import TopicPlan
    from aegis_cluster.migration.source import ImportSource, SourceBounds

    Bounds = Mapping[TopicPartition, SourceBounds]

SAMPLED_OFFSETS: Final = 200


@dataclass(slots=True)
class TopicPreview:
    """One topic.

    bytes: an estimate for all its replicas. It is too high where the source has gaps.
    """

    topic: str
    state: str
    partitions: int
    replicas: int
    offsets: int
    bytes: int


@dataclass(slots=True)
class Preview:
    """A whole import.

    free_bytes: on the disks of all nodes; None if they do not say.
    """

    topics: list[TopicPreview] = field(default_factory=list)
    groups: list[str] = field(default_factory=list)
    schemas: int = 0
    free_bytes: int | None = None
    obstacles: list[str] = field(default_factory=list)
    remarks: list[str] = field(default_factory=list)


async def preview(engine: StreamingEngine, source: ImportSource, options: ImportOptions) -> Preview:
    result = Preview()
    plans = await plan_topics(engine.cluster, source, options)
    theirs = await read_registry(engine.session, source, options.schema_registry)
    bounds = await source.bounds([p for plan in plans for p in plan.source.all_partitions])
    samples = await _samples(engine, source, plans, bounds)
    named = NamedSchemas()
    for plan, sample in zip(plans, samples, strict=True):
        codec = await compression_for(source, plan.source.name, plan.settings, options)
        result.topics.append(_estimate(plan, bounds, sample, codec))
        result.obstacles += plan.obstacles
        result.remarks += plan.remarks
        named.add(sample.partition.topic, sample.records)
    if "schemas" not in options.skip_checks:
        result.remarks += named.unresolved(theirs)
    try:
        groups = await source.groups(bounds, must_be_all=options.needs_all_groups)
        result.groups = [group.name for group in groups if group.offsets.keys() & bounds]
    except SourceError as error:
        result.obstacles.append(str(error))
    if theirs is not None:
        result.schemas = theirs.count_schemas()
        try:
            await check_schemas(engine.session, theirs)
        except SourceError as error:
            result.obstacles.append(str(error))
    result.remarks += await copy_access(engine.cluster, source, options, is_dry_run=True)
    result.free_bytes = await _free_bytes(engine)
    return result


async def _free_bytes(engine: StreamingEngine) -> int | None:
    try:
        status = await cluster_status("", REQUEST_S, client=engine.cluster)
    except Forbidden:
        return None
    disks = [node["disk"] for node in status["nodes"] if node.get("disk")]
    return sum(disk["free_bytes"] for disk in disks) if disks else None


async def _samples(
    engine: StreamingEngine, source: ImportSource, plans: list[TopicPlan], bounds: Bounds
) -> list[SourceRange]:
    """Return the newest records of each topic's longest partition."""
    ranges = {}
    for plan in plans:
        longest = max(plan.source.all_partitions, key=lambda partition: bounds[partition].length)
        start, end, _ = bounds[longest]
        ranges[longest] = range(max(start, end - SAMPLED_OFFSETS), end)
    try:
        found = await records_in(engine.cluster, source, ranges)
    except OutOfRange as error:
        raise SourceUnavailable(f"{error.partition} has changed meanwhile. Try again.") from None
    return [SourceRange(partition, ranges[partition], found[partition]) for partition in ranges]


def _estimate(plan: TopicPlan, bounds: Bounds, sample: SourceRange, codec: str) -> TopicPreview:
    topic = plan.source
    offsets = sum(bounds[partition].length for partition in topic.all_partitions)
    chunk = Chunk(sample.partition, sample.records, sample.offsets.stop)
    batches = batches_of(chunk, sample.offsets.start, codec)
    size = sum(map(len, batches)) * offsets * plan.replicas // max(1, len(sample.offsets))
    return TopicPreview(topic.name, plan.state, topic.partitions, plan.replicas, offsets, size)
