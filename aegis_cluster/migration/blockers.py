"""Finds what prevents a cutover, from two looks at the source."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from aegis_cluster.monitoring.explain.findings import join_names, pluralize

if TYPE_CHECKING:
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.migration.options import ImportOptions
    from aegis_cluster.migration.source import ImportSource, SourceBounds, SourceGroup


class Observation(NamedTuple):
    """Some partitions of the source, and all its groups."""

    bounds: Mapping[TopicPartition, SourceBounds]
    groups: Sequence[SourceGroup]


async def observe(
    source: ImportSource, partitions: Collection[TopicPartition], options: ImportOptions
) -> Observation:
    groups = await source.groups(partitions, must_be_all=options.needs_all_groups)
    return Observation(await source.bounds(partitions), groups)


def blockers_of(before: Observation, after: Observation) -> dict[str, list[str]]:
    """Return, by topic, a sentence for each writer and group that has not stopped."""
    found: defaultdict[str, list[str]] = defaultdict(list)
    written: defaultdict[str, int] = defaultdict(int)
    for partition, bounds in sorted(after.bounds.items()):
        written[partition.topic] += bounds.end - before.bounds.get(partition, bounds).end
        if bounds.stable < bounds.end:
            found[partition.topic].append(f"A transaction is open in {partition}.")
    for topic, count in written.items():
        if count:
            found[topic].append(f"{topic} is still written: {pluralize(count, 'new offset')}.")
    earlier = {group.name: group.offsets for group in before.groups}
    for group in after.groups:
        for topic in sorted(written):
            if why := _activity(group, earlier.get(group.name, {}), topic):
                found[topic].append(f"Group {group.name} still reads {topic}: {why}.")
    return dict(found)


def _activity(
    group: SourceGroup, earlier: Mapping[TopicPartition, tuple[int, str]], topic: str
) -> str:
    offsets = {partition: at for partition, at in group.offsets.items() if partition.topic == topic}
    is_rebalancing = not any(topics for _, topics in group.members)
    clients = [
        client
        for client, topics in group.members
        if topic in topics or (is_rebalancing and offsets)
    ]
    if clients:
        return f"it has {pluralize(len(clients), 'member')}, at {join_names(sorted(set(clients)))}"
    has_moved = any(earlier.get(partition) != at for partition, at in offsets.items())
    return "it commits offsets" if has_moved else ""
