"""Descriptions of nodes and topics, and their fields in requests, replies and metadata.

The cluster and its clients use the same descriptions. New fields are only added at the end.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, fields
from typing import Annotated, Any, Final, NamedTuple

from msgspec import Meta

from aegis_cluster import versions
from aegis_cluster.basics.topic_roles import USER, Role, role_of
from aegis_cluster.errors import PeerViolation
from aegis_cluster.ids import LogId, Member, NodeId, ShardId
from aegis_cluster.limits import MESSAGE_BYTES_DEFAULT, TOMBSTONE_RETENTION_MS_DEFAULT
from aegis_cluster.wire.growth import NOT_GROWN, Growth
from aegis_cluster.wire.partitioner import AUTO, MURMUR2, partition_for
from aegis_cluster.wire.protocol import NUMBER_MAX, Number, convert

PORT_MAX: Final = 65_535
Text = Annotated[str, Meta(max_length=1_024)]
Word = Annotated[str, Meta(max_length=100)]
Configs = Annotated[tuple[tuple[Word, Word], ...], Meta(max_length=64)]
EVENT_STORE: Final = "eventstore"
"""The kind of a topic whose records are events of streams."""
FEED_KIND: Final = "cdc"
"""The kind of a topic with the changes of a database."""
FIRST_LISTENER: Final = ""
"""The name of the listener at the address `kafka` of a node's configuration file."""
DELETE_REMOTE: Final = "remote.log.delete.on.disable"
_FIRST_SETTINGS: Final = 7
"""The number of a topic's settings in release 0.1."""


class Listener(NamedTuple):
    """An address at which Kafka clients reach a node."""

    name: Text
    host: Text
    port: Annotated[int, Meta(ge=0, le=PORT_MAX)]


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """A node as it last registered. It registers again whenever this differs from its own file, so
    what others decide about a node has no place here.

    incarnation: identifies its data directory.
    base_port: its first port; the ports of its shards follow from it.
    shards: how many shards it runs; a log lives on shard `log_id % shards`.
    listeners: empty if it has no gateway for Kafka; None: it has not said, as before release 0.3.
    rack: empty if it has none.
    gateway_key: the public key of its gateways, which all nodes trust.
    """

    node: Annotated[NodeId, Meta(ge=1, le=NUMBER_MAX)]
    incarnation: Text
    name: Text
    host: Text
    base_port: Annotated[int, Meta(ge=1, le=PORT_MAX)]
    shards: Annotated[int, Meta(ge=1, le=NUMBER_MAX)]
    boot_id: Text
    listeners: tuple[Listener, ...] | None = None
    rack: Text = ""
    gateway_key: Text = ""

    @property
    def member(self) -> Member:
        return Member(self.node, self.incarnation)

    def shard_of(self, log_id: LogId) -> ShardId:
        return ShardId(log_id % self.shards)


@dataclass(frozen=True, slots=True)
class TopicSettings:
    """The settings of a topic. Times are in milliseconds; `None` means without limit."""

    kind: Text = "topic"
    retention_ms: Number | None = None
    retention_bytes: Number | None = None
    cleanup: Text = "delete"
    compression: Text = "none"
    max_message_bytes: Number = MESSAGE_BYTES_DEFAULT
    tombstone_retention_ms: Number = TOMBSTONE_RETENTION_MS_DEFAULT
    """The time for which a compacted topic keeps a null value after its append."""
    kafka_configs: Configs = ()
    """Names and values that Kafka clients have set, sorted; see `wire.kafka_configs`."""
    is_importing: bool = False
    """Whether only an import from Kafka may write, until its cutover."""
    remote_storage: Text = "off"
    local_retention_ms: Number | None = None
    local_retention_bytes: Number | None = None
    was_tiered: bool = False
    """Whether remote storage has ever been on, so that it may have records."""
    declared: Text = ""
    """The options that a program has last given to `create_topic`. Only clients read it."""
    partitioner: Text = AUTO
    """How writers place keys; see `wire.partitioner`."""
    key_check: Text = AUTO
    """Whether gateways refuse the keys of Kafka clients that the partitioner does not explain."""

    @property
    def placed_by(self) -> str:
        """The partitioner in force."""
        return MURMUR2 if self.partitioner == AUTO else self.partitioner

    @property
    def is_tiered(self) -> bool:
        """Whether records are copied to remote storage."""
        return self.remote_storage == "on"

    @property
    def needs_tiering(self) -> bool:
        """Whether it has a setting that only a release with tiered storage can store."""
        return self.is_tiered or bool(self.local_retention_ms or self.local_retention_bytes)

    @property
    def drops_remote_records(self) -> bool:
        """Whether the records that are only in remote storage are deleted, whatever their age."""
        is_off = self.was_tiered and not self.is_tiered
        return is_off and (DELETE_REMOTE, "true") in self.kafka_configs

    @property
    def holds_events(self) -> bool:
        """Whether the topic is an event store, whose records are events of streams."""
        return self.kind == EVENT_STORE

    @property
    def compacts(self) -> bool:
        """Whether only the latest record of each key is kept."""
        return "compact" in self.cleanup

    @property
    def deletes(self) -> bool:
        """Whether records are deleted by age or size."""
        return "delete" in self.cleanup

    def keeps_less_than(self, other: TopicSettings) -> bool:
        """Whether these settings remove records that the other ones keep."""
        drops_remote = self.drops_remote_records and not other.drops_remote_records
        starts_compacting = self.compacts and not other.compacts
        return self.expires_sooner_than(other) or drops_remote or starts_compacting

    def expires_sooner_than(self, other: TopicSettings) -> bool:
        limits = [
            (self.retention_ms, other.retention_ms),
            (self.retention_bytes, other.retention_bytes),
        ]
        return self.deletes and any(
            new is not None and (old is None or new < old or not other.deletes)
            for new, old in limits
        )


UNTIERED: Final[dict[str, Any]] = {
    "remote_storage": "off",
    "local_retention_ms": None,
    "local_retention_bytes": None,
    "was_tiered": False,
}
"""The settings of a topic that has never used remote storage."""


class PartitionInfo(NamedTuple):
    """A partition, its Raft log and its replicas' members, preferred leader first."""

    partition: int
    log_id: LogId
    replicas: tuple[Member, ...]


@dataclass(frozen=True, slots=True)
class TopicInfo:
    """A topic.

    epoch_base: added to Raft terms, so that leader epochs rise when a topic is created again.
    token: identifies the request that created it, so that a repeat is recognised.
    random_id: its id for Kafka clients; empty for the cluster's own topics and those from before
        release 0.3.
    """

    name: str
    settings: TopicSettings
    partitions: tuple[PartitionInfo, ...]
    token: str = ""
    random_id: bytes = b""
    epoch_base: int = 0
    growth: Growth = NOT_GROWN

    @property
    def replication_factor(self) -> int:
        return len(self.partitions[0].replicas)

    @property
    def role(self) -> Role:
        return role_of(self.name, self.token, self.settings)

    @property
    def identity(self) -> LogId:
        """The first log, which distinguishes this topic from earlier and later ones of its name."""
        return self.partitions[0].log_id

    def partition_for(self, key: bytes, partitions: int = 0) -> int:
        """Return the partition of a key, now or among an earlier number of partitions."""
        return partition_for(key, partitions or len(self.partitions), self.settings.placed_by)

    @property
    def partition_counts(self) -> list[int]:
        """The number of partitions in each generation, oldest first."""
        return [*map(len, self.growth.boundaries), len(self.partitions)]

    def awaits_partitioner(self, release: int) -> bool:
        """Whether a native client has to send `FixPartitioner` before it places a key."""
        settings = self.settings
        if len(self.partitions) == 1 or settings.partitioner != AUTO != settings.key_check:
            return False
        is_open = settings.kind == "topic" and not settings.is_importing and self.role is USER
        return is_open and versions.supports_feature(versions.PARTITIONERS, release)

    def leader_epoch(self, term: int) -> int:
        """Return a partition's term as Kafka clients see it, in 31 bits."""
        return min(self.epoch_base + term, 2**31 - 1)


def node_to_fields(info: NodeInfo) -> list[Any]:
    values = [getattr(info, field.name) for field in fields(info)]
    if info.gateway_key:
        return values
    if info.rack:
        return values[:-1]
    return values[:-3] if info.listeners is None else values[:-2]


def node_from_fields(values: Sequence[Any]) -> NodeInfo:
    """Return the node with these fields. Raises `PeerViolation`."""
    return _build(NodeInfo, values)


def settings_to_fields(settings: TopicSettings) -> list[Any]:
    values = [getattr(settings, field.name) for field in fields(settings)]
    while len(values) > _FIRST_SETTINGS and values[-1] == fields(settings)[len(values) - 1].default:
        values.pop()  # as the releases before that setting write them
    return values


def settings_from_fields(values: Sequence[Any]) -> TopicSettings:
    return _build(TopicSettings, values)


def settings_with(settings: TopicSettings, changes: Mapping[str, Any]) -> TopicSettings:
    """Return the settings with these changes. Raises `PeerViolation`.

    A change of `kafka_configs` names only those that are set, or removed by None. So two clients
    that change different ones do not undo each other.
    """
    values = asdict(settings)
    unknown = sorted(set(changes) - set(values))
    if unknown:
        raise PeerViolation(f"A topic has no setting {unknown[0]!r}.")
    steps = convert(dict[str, str | None], changes.get("kafka_configs", {}))
    configs = (dict(settings.kafka_configs) | steps).items()
    kept = sorted((name, text) for name, text in configs if text is not None)
    return convert(TopicSettings, {**values, **changes, "kafka_configs": kept})


def topic_to_fields(info: TopicInfo) -> list[Any]:
    settings = settings_to_fields(info.settings)
    values = [info.name, settings, partitions_to_fields(info.partitions), info.token]
    if info.growth.attempts:
        return [*values, info.random_id.hex(), info.epoch_base, list(info.growth)]
    if info.epoch_base:
        return [*values, info.random_id.hex(), info.epoch_base]
    return [*values, info.random_id.hex()] if info.random_id else values


def partitions_to_fields(partitions: Sequence[PartitionInfo]) -> list[Any]:
    return [[p.log_id, [list(m) for m in p.replicas]] for p in partitions]


def partitions_from_fields(placed: Sequence[Any], *, first: int = 0) -> tuple[PartitionInfo, ...]:
    """Decode partitions.

    first: number of the first partition.

    Raises `TypeError` or `ValueError`.
    """
    return tuple(
        PartitionInfo(number, LogId(log_id), tuple(Member(*member) for member in on))
        for number, (log_id, on) in enumerate(placed, start=first)
    )


def topic_from_fields(values: Sequence[Any]) -> TopicInfo:
    try:
        name, settings, placed, token = values[:4]
        partitions = partitions_from_fields(placed)
        random_id = bytes.fromhex(values[4]) if len(values) > 4 else b""
        epoch_base = convert(int, values[5]) if len(values) > 5 else 0
        growth = convert(Growth, values[6]) if len(values) > 6 else NOT_GROWN
        settings = settings_from_fields(settings)
        return TopicInfo(str(name), settings, partitions, str(token), random_id, epoch_base, growth)
    except (TypeError, ValueError) as error:
        raise PeerViolation(f"A topic's description is malformed: {error}.") from error


def _build[T](kind: type[T], values: Sequence[Any]) -> T:
    """Make a dataclass from its fields in order. Extra fields of a newer sender are ignored."""
    names = [field.name for field in fields(kind)]  # type: ignore[arg-type]
    return convert(kind, dict(zip(names, values, strict=False)))
