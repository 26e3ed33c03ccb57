"""The controller's decisions while a topic grows: begin an attempt, and finish or cancel it."""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import TYPE_CHECKING

from aegis_cluster.cluster.metadata import ChangeGrowth, Placement
from aegis_cluster.cluster.placement import new_partitions
from aegis_cluster.errors import InvalidTopic, NotReady
from aegis_cluster.limits import BOUNDARY_OFFSETS_MAX
from aegis_cluster.wire.growth import Growth, end_of

if TYPE_CHECKING:
    from aegis_cluster.cluster.metadata_table import MetadataTable
    from aegis_cluster.ids import NodeId
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.growth import Boundary


def begin(
    table: MetadataTable, seen: TopicInfo, target: int, log_starts: Sequence[int]
) -> ChangeGrowth:
    """Begin an attempt, which stops keyed writes until it ends. Raises `NotReady`, `InvalidTopic`.

    seen: the topic when its partitions were asked for their `log_starts`.
    """
    growth = _unchanged(table, seen).growth
    kept = _with_records(growth.boundaries, log_starts)
    if sum(map(len, kept)) + len(log_starts) > BOUNDARY_OFFSETS_MAX:
        raise InvalidTopic(
            f"Topic {seen.name!r} cannot grow again: it still has records from before each of its"
            f" last {len(kept)} growths. Wait for retention, or copy it to a new topic.",
            topic=seen.name,
        )
    return ChangeGrowth(seen.name, growth._replace(attempts=growth.attempts + 1, target=target))


def finish(
    table: MetadataTable,
    seen: TopicInfo,
    boundary: Boundary,
    log_starts: Sequence[int],
    down: Container[NodeId] = (),
) -> ChangeGrowth:
    """Add the partitions together with the boundary. Raises `NotReady`, `NotEnoughReplicas`.

    seen: the topic with the attempt for which its partitions were fenced.
    """
    info = _unchanged(table, seen)
    attempts, target, boundaries = info.growth
    count = target - len(info.partitions)
    added = new_partitions(table, count, info.replication_factor, down, info.partitions)
    return ChangeGrowth(
        info.name,
        Growth(attempts, 0, (*_with_records(boundaries, log_starts), boundary)),
        tuple(Placement(partition.log_id, partition.replicas) for partition in added),
    )


def cancel(table: MetadataTable, seen: TopicInfo) -> ChangeGrowth:
    """End an attempt without new partitions. Raises `NotReady`."""
    return ChangeGrowth(seen.name, _unchanged(table, seen).growth._replace(target=0))


def restored(boundaries: Sequence[Boundary], partitions: int) -> Growth:
    """Return the growth of a topic that is created as a copy. Raises `InvalidTopic`."""
    counts = [0, *map(len, boundaries), partitions]
    if counts != sorted(set(counts)) or sum(counts[:-1]) > BOUNDARY_OFFSETS_MAX:
        raise InvalidTopic(f"These boundaries do not fit a topic of {partitions} partitions.")
    return Growth(len(boundaries), 0, tuple(boundaries))


def _unchanged(table: MetadataTable, seen: TopicInfo) -> TopicInfo:
    info = table.topics.get(seen.name)
    if info is None or (info.identity, info.growth) != (seen.identity, seen.growth):
        raise NotReady(f"Topic {seen.name!r} was changed while it grew. Try again.")
    return info


def _with_records(boundaries: Sequence[Boundary], log_starts: Sequence[int]) -> list[Boundary]:
    """Return the boundaries before which a partition still has offsets, and the first one: it
    shows how many partitions the topic began with."""
    return [
        boundary
        for boundary in boundaries
        if boundary is boundaries[0]
        or any(start < end_of(boundary, number) for number, start in enumerate(log_starts))
    ]
