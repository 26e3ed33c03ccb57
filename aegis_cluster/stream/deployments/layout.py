"""Looks up and checks the topics of an application, and creates its internal ones.

The internal topics are named after the application: `….repartition` (records on their way to the
task of their key), `….changelog` (state), `….progress` (event time of other processes),
`….questions` (queries of state that other processes hold), `….view` (the rows of a view), `….shown`
(how far the views have come). The stored topology and the offsets of sources are in topics that
are named like changelogs, so that nodes of all releases treat them so.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final

from aegis_cluster import versions
from aegis_cluster.basics.options import invalid_option
from aegis_cluster.basics.topic_roles import PROCESSOR
from aegis_cluster.client.topics import TopicConfig, create_topic
from aegis_cluster.errors import InvalidTopic, TopicNotFound, TopologyChanged
from aegis_cluster.ids import TopicPartition
from aegis_cluster.limits import MESSAGE_BYTES_MAX
from aegis_cluster.stream.deployments.deployment import Deployment
from aegis_cluster.stream.deployments.growth import (
    cannot_move,
    first_count,
    has_unmovable,
    keys_have_moved,
    needs_repartitions,
)
from aegis_cluster.stream.tables.planner import with_feed_waits
from aegis_cluster.wire.growth import end_of
from aegis_cluster.wire.partitioner import MURMUR2

if TYPE_CHECKING:
    from aegis_cluster.client.topic_description import TopicDescription
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.stream.settings import ProcessorSettings
    from aegis_cluster.stream.topology import Topology
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.growth import Boundary

_REPARTITION: Final = "7d"
"""The retention time of repartitioned records. An application may be stopped for this time."""

_PROGRESS: Final = TopicConfig(retention="1h")


@dataclass(frozen=True)
class TopicLayout:
    """The topics of an application.

    partitions: the number of partitions of each topic that tasks read.
    message_bytes: the largest message that each topic accepts to which tasks write results, records
        or dead letters.
    ordered: the repartition topics whose records a join sorts by log append time; empty
        while the
        cluster may go back to a release that cannot hold records for a join.
    deployment: the topology as it is stored.
    """

    topology: Topology
    partitions: dict[str, int]
    message_bytes: dict[str, int]
    dead_letter_topic: str
    ordered: dict[str, bool] = field(default_factory=dict)
    deployment: Deployment = field(default_factory=lambda: Deployment(0))
    compacted: frozenset[str] = frozenset()
    """The sinks that are compacted."""
    boundaries: dict[str, tuple[Boundary, ...]] = field(default_factory=dict)
    """The boundaries of each source."""
    partitioners: dict[str, str] = field(default_factory=dict)
    """The partitioner of each source."""
    keeps_types: bool = True
    """Whether the cluster's release allows `versions.EXACT_ROWS`."""
    declared: Topology | None = None
    """The topology as the program has built it, without the steps that a deployment adds."""

    def counts_of(self, topic: str) -> list[int]:
        """Return the number of partitions in each generation of a source."""
        return [*map(len, self.boundaries.get(topic, ())), self.partitions[topic]]

    def partitioner_of(self, topic: str) -> str:
        return self.partitioners.get(topic, MURMUR2)

    def describes(self, source: TopicInfo) -> bool:
        """Whether it has the present partitions and boundaries of a source."""
        known = self.partitions[source.name], self.boundaries.get(source.name, ())
        return known == (len(source.partitions), source.growth.boundaries)

    def end_before(self, source: TopicPartition, count: int) -> int:
        """Return where a partition ended while its topic had this many. If that boundary was
        dropped, no record before it is left."""
        found = (each for each in self.boundaries[source.topic] if len(each) == count)
        return end_of(next(found, ()), source.partition)

    def queried_name(self, task: TopicPartition) -> str:
        """Return a task's name in answers, which differs before and after its keys have moved."""
        has_grown = self.boundaries.get(task.topic)
        return f"{task} of {self.partitions[task.topic]}" if has_grown else str(task)

    @property
    def sources(self) -> list[tuple[str, int]]:
        """The partitions of all source topics."""
        return [
            (topic, number)
            for topic in self.topology.source_topics
            for number in range(self.partitions[topic])
        ]

    @property
    def shares_progress(self) -> bool:
        """Whether workers need the progress of each other's tasks."""
        return len(self.sources) > 1 or bool(self.topology.ordered)

    @property
    def stateful_tasks(self) -> list[TopicPartition]:
        """The tasks that keep state, by the partition that they read."""
        return [
            TopicPartition(topic, number)
            for topic, count in self.partitions.items()
            if self.topology.stateful(topic)
            for number in range(count)
        ]

    def writers(self, topic: str) -> list[str]:
        """Return the names of the tasks that write to a repartition topic."""
        return [
            str(TopicPartition(other, number))
            for other in self.topology.upstream(topic)
            for number in range(self.partitions[other])
        ]

    def is_serial(self, topic: str) -> bool:
        """Whether all records of a repartition topic come from one partition of a source."""
        earlier = {*self.topology.upstream(topic)} & self.topology.repartitions.keys()
        return len(self.writers(topic)) == 1 and all(map(self.is_serial, earlier))


async def ensure_layout(
    engine: StreamingEngine, topology: Topology, settings: ProcessorSettings
) -> TopicLayout:
    """Check all topics, and create the internal ones. Raises `TopicNotFound` for a source or sink
    that does not exist, `ConfigError` if state cannot follow the partitions of its topic."""
    partitions = await sources_of(engine, topology)
    boundaries = {topic: _boundaries(engine, topic, count) for topic, count in partitions.items()}
    known = engine.cluster.metadata.topics
    partitioners = {topic: known[topic].settings.placed_by for topic in partitions}
    message_bytes = {}
    for topic in topology.sink_topics:
        sink = await _existing(engine, topic, "writes to")
        message_bytes[topic] = sink.settings.max_message_bytes
    dead = settings.dead_letter_topic(topology.application_id)
    letters = [dead] * (settings.on_error == "dead_letter")
    for topic in letters + [topology.late_topic] * topology.has_late_topic:
        await engine.create_topic(topic, exist_ok=True)
        message_bytes[topic] = (await engine.describe_topic(topic)).settings.max_message_bytes
    most = max(partitions.values())
    for topic, node in topology.repartitions.items():
        count = 1 if node.spec.is_single else most
        config = TopicConfig(count, retention=_REPARTITION, max_message_size=MESSAGE_BYTES_MAX)
        await create_internal(engine, topic, config)
        described = await engine.describe_topic(topic)
        partitions[topic] = described.partitions
        message_bytes[topic] = described.settings.max_message_bytes
    _check_changelogs(topology)
    for topic, count in partitions.items():
        if topology.stateful(topic):
            changelog = topology.changelog_topic(topic)
            await create_internal(engine, changelog, compacted(count))
            await _grow_changelog(engine, topology, topic, count)
    ordered = topology.ordered
    # Let joins within a partitioned CDC topic wait a moment for rows that are stored later.
    topology = with_feed_waits(topology, partitions)
    keyed = compacted_sinks(engine, topology)
    layout = TopicLayout(
        topology,
        partitions,
        message_bytes,
        dead,
        ordered,
        compacted=keyed,
        boundaries=boundaries,
        partitioners=partitioners,
        keeps_types=versions.supports_feature(versions.EXACT_ROWS, engine.cluster.metadata.release),
    )
    if layout.shares_progress:
        await make_progress_topic(engine, topology)
    if layout.stateful_tasks:  # needed even for one task, since workers without it send queries
        await create_internal(engine, topology.questions_topic, _PROGRESS)
    if layout.stateful_tasks or topology.database_sinks:
        await create_internal(engine, topology.offsets_topic, compacted(1))
    if topology.views:
        for topic in (topology.shown_topic, *map(topology.view_topic, topology.views)):
            await create_internal(engine, topic, compacted(1))
    return layout


async def grown(engine: StreamingEngine, layout: TopicLayout, source: TopicInfo) -> TopicLayout:
    """Return the layout with the added partitions of a source, and give these their changelog.

    Raises `ConfigError` if its state cannot follow, and `TopologyChanged` if `is_outgrown`.
    """
    topic = source.name
    count = len(source.partitions)
    if is_outgrown(engine, layout):
        raise TopologyChanged(f"Topic {topic} has gained partitions, which need repartitions.")
    if layout.topology.stateful(topic):
        await _grow_changelog(engine, layout.topology, topic, count)
    return replace(
        layout,
        partitions=layout.partitions | {topic: count},
        boundaries=layout.boundaries | {topic: source.growth.boundaries},
        partitioners=layout.partitioners | {topic: source.settings.placed_by},
    )


def is_outgrown(engine: StreamingEngine, layout: TopicLayout) -> bool:
    """Whether live tables were planned for one partition of a source that has more now."""
    known = engine.cluster.metadata.topics
    return any(
        needs_repartitions(step.shape for step in layout.topology.stateful(topic))
        for topic in layout.topology.source_topics
        if topic in known and len(known[topic].partitions) > layout.partitions[topic]
    )


def compacted_sinks(engine: StreamingEngine, topology: Topology) -> frozenset[str]:
    """Return the sink topics that are compacted. They have to be looked up before."""
    known = engine.cluster.metadata.topics
    return frozenset(
        topic
        for topic in topology.sink_topics
        if topic in known and "compact" in known[topic].settings.cleanup
    )


async def sources_of(
    engine: StreamingEngine, topology: Topology, coming: Collection[str] = ()
) -> dict[str, int]:
    """Return the number of partitions of each source. Raises `TopicNotFound`.

    coming: the topics that a deployment has yet to create.
    """
    missing = {*coming} - engine.cluster.metadata.topics.keys()
    return {
        topic: 1 if topic in missing else (await _existing(engine, topic, "reads")).partitions
        for topic in topology.source_topics
    }


async def check_topics(
    engine: StreamingEngine, topology: Topology, coming: Collection[str]
) -> None:
    """Raise the errors of `ensure_layout`, and create nothing."""
    _check_changelogs(topology)
    for topic, count in (await sources_of(engine, topology, coming)).items():
        if topology.stateful(topic):
            with suppress(TopicNotFound):
                await _check_partitions(engine, topology, topic, count)
    for topic in topology.sink_topics:
        if topic not in coming:
            await _existing(engine, topic, "writes to")


async def create_internal(engine: StreamingEngine, topic: str, config: TopicConfig) -> None:
    """Create an internal topic of a processor, if it does not exist."""
    deadline = engine.deadline(None)
    await create_topic(engine.session, topic, config, deadline, exist_ok=True, role=PROCESSOR)


async def make_progress_topic(engine: StreamingEngine, topology: Topology) -> None:
    """Create the topic for sharing event time, if it does not exist."""
    await create_internal(engine, topology.progress_topic, _PROGRESS)


async def _existing(engine: StreamingEngine, topic: str, verb: str) -> TopicDescription:
    try:
        return await engine.describe_topic(topic)
    except TopicNotFound as error:
        raise TopicNotFound(
            f"The processor {verb} topic {topic!r}, which does not exist. Create it first.",
            topic=topic,
        ) from error


def _check_changelogs(topology: Topology) -> None:
    """Raise `ConfigError` if two topics would have the same changelog. That can happen because a
    topic's name is shortened if it begins with the application's."""
    steps: dict[str, str] = {}
    for topic in filter(topology.stateful, topology.task_topics):
        name = topology.changelog_topic(topic)
        if name in steps:
            allowed = f"an id with which {steps[name]!r} and {topic!r} do not share {name!r}"
            raise invalid_option("application_id", topology.application_id, allowed)
        steps[name] = topic


def compacted(partitions: int) -> TopicConfig:
    return TopicConfig(
        partitions=partitions,
        retention="unlimited",
        cleanup="compact",
        max_message_size=MESSAGE_BYTES_MAX,
    )


def _boundaries(engine: StreamingEngine, topic: str, count: int) -> tuple[Boundary, ...]:
    """Return the boundaries that a topic had with this number of partitions."""
    info = engine.cluster.metadata.topics.get(topic)
    return tuple(each for each in info.growth.boundaries if len(each) < count) if info else ()


async def _check_partitions(
    engine: StreamingEngine, topology: Topology, topic: str, count: int
) -> int:
    """Return the number of partitions of a topic's changelog. Raises `ConfigError` unless its state
    can come to `count` partitions."""
    name = topology.application_id
    boundaries = _boundaries(engine, topic, count)
    if boundaries and has_unmovable(node.shape for node in topology.stateful(topic)):
        raise cannot_move(name, topic)
    kept = (await engine.describe_topic(topology.changelog_topic(topic))).partitions
    # Another worker may have seen it grow again.
    is_too_large = kept > count and kept > (await engine.describe_topic(topic)).partitions
    if is_too_large or kept < first_count(boundaries, count):
        raise keys_have_moved(name, topic, kept, count)
    return kept


async def _grow_changelog(
    engine: StreamingEngine, topology: Topology, topic: str, count: int
) -> None:
    changelog = topology.changelog_topic(topic)
    if await _check_partitions(engine, topology, topic, count) < count:
        try:
            await engine.alter_topic(changelog, partitions=count)
        except InvalidTopic:  # unless another worker has added more
            if (await engine.describe_topic(changelog)).partitions < count:
                raise
