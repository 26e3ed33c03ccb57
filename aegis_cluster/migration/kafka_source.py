"""Reads a Kafka cluster through confluent-kafka. It joins no group, and commits nothing."""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, TypeVar

from aegis_cluster.basics.text.extras import install_command
from aegis_cluster.errors import ConfigError, SourceError, SourceUnavailable
from aegis_cluster.host.loop_thread import in_thread_to_end
from aegis_cluster.ids import TopicPartition
from aegis_cluster.limits import MIB
from aegis_cluster.migration.properties import client_settings
from aegis_cluster.migration.source import (
    Chunk,
    OutOfRange,
    SourceBounds,
    SourceConfig,
    SourceGroup,
    SourceRecord,
    SourceTopic,
)
from aegis_cluster.monitoring.explain.findings import join_names
from aegis_cluster.security.acl.model import Effect, Kind, Operation, Pattern, Rule

try:
    import confluent_kafka as kafka
    import confluent_kafka.admin
except ImportError:
    raise ConfigError(
        f"Imports from Kafka need an extra. Run: {install_command('kafka')}"
    ) from None

if TYPE_CHECKING:
    from aegis_cluster.wire.messages.quotas import QuotaChange

T = TypeVar("T")

CONNECT_S: Final = (1.0, 2.0, 7.0)
ASK_S: Final = 15.0
READ_S: Final = 0.05
READ_BYTES: Final = 8 * MIB
READ_RECORDS_MAX: Final = 40_000
admin: Final[Any] = confluent_kafka.admin  # its annotations are incomplete
_KAFKAS_OWN: Final = ("__consumer_offsets", "__transaction_state", "__share_group_state")
_OUT_OF_RANGE: Final = ("_AUTO_OFFSET_RESET", "_LOG_TRUNCATION", "OFFSET_OUT_OF_RANGE")
_FAILED_LOGINS: Final = ("_AUTHENTICATION", "_SSL")
_REFUSALS: Final = (
    "_BAD_COMPRESSION",
    "_BAD_MSG",
    "_UNSUPPORTED_FEATURE",
    "CLUSTER_AUTHORIZATION_FAILED",
    "GROUP_AUTHORIZATION_FAILED",
    "TOPIC_AUTHORIZATION_FAILED",
    "SECURITY_DISABLED",
)
_READER: Final = {
    "group.id": "aegis-import",  # the library demands one
    "enable.auto.commit": False,
    "enable.auto.offset.store": False,
    "enable.partition.eof": True,
    "auto.offset.reset": "error",
    "isolation.level": "read_committed",
    "check.crcs": True,
    "fetch.wait.max.ms": 100,
    "fetch.max.bytes": 16 * MIB,
    "fetch.queue.backoff.ms": 10,
    "queued.max.messages.kbytes": 32 * 1024,
}

log = logging.getLogger(__name__)


class KafkaSource:
    """See `ImportSource`.

    properties: those of a client's properties file.
    """

    def __init__(self, address: str, properties: Mapping[str, str] | None = None) -> None:
        self.address = address
        self.properties = dict(properties or {})
        self._security = client_settings(self.properties)
        self._cluster_id: str | None = None
        self._problem: Any = None
        """The last error of a connection, which explains a timeout."""
        self._settings: dict[str, Any] = {
            **self._security,
            "bootstrap.servers": address,
            "allow.auto.create.topics": False,
            "log_level": 0,
            "error_cb": self._note,
        }

    @cached_property
    def _admin(self) -> Any:
        return _client(admin.AdminClient, self._settings)

    def _note(self, error: Any) -> None:
        if error.name() != "_ALL_BROKERS_DOWN":
            self._problem = error

    async def _ask(self, what: str, call: Callable[[], T]) -> T:
        await self._connect()
        self._admin.poll(0)
        self._problem = None
        try:
            return await asyncio.to_thread(call)
        except kafka.KafkaException as failure:
            self._admin.poll(0)
            error = failure.args[0]
            failed = f"Cannot read {what} at {self.address}"
            if error.name() in _REFUSALS:
                raise SourceError(f"{failed}: {_text(error)}.") from None
            raise SourceUnavailable(f"{failed}: {_text(self._problem or error)}.") from None

    async def _connect(self) -> None:
        """Wait for the first answer. Only before that is a failed login taken as final."""
        for timeout in CONNECT_S if self._cluster_id is None else ():
            try:
                listed = await asyncio.to_thread(self._admin.list_topics, timeout=timeout)
            except kafka.KafkaException as failure:
                self._admin.poll(0)
                error = self._problem or failure.args[0]
                failed = f"Cannot connect to Kafka at {self.address}: {_text(error)}."
                if error.name() in _FAILED_LOGINS:
                    raise SourceError(f"{failed} Correct the file of --config.") from None
                if timeout == CONNECT_S[-1]:
                    raise SourceUnavailable(
                        f"{failed} Check the address; TLS and SASL need --config."
                    ) from None
            else:
                self._cluster_id = str(listed.cluster_id)
                return

    async def topics(self, names: Collection[str] | None = None) -> dict[str, SourceTopic]:
        def ask() -> dict[str, SourceTopic]:
            listed = self._admin.list_topics(timeout=ASK_S).topics if names is None else names
            wanted = [name for name in listed if name not in _KAFKAS_OWN]
            if not wanted:
                return {}
            asked = self._admin.describe_topics(
                kafka.TopicCollection(wanted), request_timeout=ASK_S
            )
            return {
                topic.name: SourceTopic(
                    topic.name,
                    f"{self._cluster_id} {topic.topic_id}",
                    len(topic.partitions),
                    min(len(partition.replicas) for partition in topic.partitions),
                )
                for topic in (future.result() for future in asked.values())
            }

        return await self._ask("the topics", ask)

    async def configs(self, topics: Collection[str]) -> dict[str, dict[str, SourceConfig]]:
        own = admin.ConfigSource.DYNAMIC_TOPIC_CONFIG.value

        def ask() -> dict[str, dict[str, SourceConfig]]:
            resources = [admin.ConfigResource(admin.ResourceType.TOPIC, name) for name in topics]
            asked = self._admin.describe_configs(resources, request_timeout=ASK_S)
            return {
                resource.name: {
                    name: SourceConfig(
                        entry.value, getattr(entry.source, "value", entry.source) == own
                    )
                    for name, entry in future.result().items()
                    if entry.value is not None
                }
                for resource, future in asked.items()
            }

        return await self._ask("the configs of topics", ask) if topics else {}

    async def bounds(
        self, partitions: Collection[TopicPartition]
    ) -> dict[TopicPartition, SourceBounds]:
        def offsets(spec: Any, isolation: Any) -> dict[TopicPartition, int]:
            wanted = {kafka.TopicPartition(*partition): spec for partition in partitions}
            asked = self._admin.list_offsets(
                wanted, isolation_level=isolation, request_timeout=ASK_S
            )
            return {_ours(partition): future.result().offset for partition, future in asked.items()}

        def ask() -> dict[TopicPartition, SourceBounds]:
            starts = offsets(admin.OffsetSpec.earliest(), kafka.IsolationLevel.READ_UNCOMMITTED)
            ends = offsets(admin.OffsetSpec.latest(), kafka.IsolationLevel.READ_UNCOMMITTED)
            # Asked last, or a record that is written meanwhile would look uncommitted.
            stable = offsets(admin.OffsetSpec.latest(), kafka.IsolationLevel.READ_COMMITTED)
            return {
                each: SourceBounds(starts[each], stable[each], max(stable[each], ends[each]))
                for each in partitions
            }

        return await self._ask("the offsets", ask) if partitions else {}

    async def compression(self, topic: str) -> str:
        from aegis_cluster.migration.stored_codec import read_codec

        listed = await self._ask("the topics", lambda: self._admin.list_topics(topic, ASK_S))
        leaders = {
            TopicPartition(topic, number): partition.leader
            for number, partition in listed.topics[topic].partitions.items()
        }
        bounds = await self.bounds(leaders)
        longest = max(bounds, key=lambda partition: bounds[partition].length, default=None)
        if longest is None or not bounds[longest].length:
            return "none"
        place = longest, leaders[longest], bounds[longest]
        return await read_codec(self.address, self._security, *place)

    async def groups(
        self, partitions: Collection[TopicPartition], *, must_be_all: bool
    ) -> list[SourceGroup]:
        from aegis_cluster.migration.newer_groups import read_newer_groups

        if must_be_all:
            await self._check_view_of_groups()
        groups = await self._ask("the groups", lambda: self._consumer_groups(must_be_all))
        try:
            groups += await read_newer_groups(self.address, self._security, set(partitions))
        except SourceError, SourceUnavailable:
            if must_be_all:
                raise
        return await self._ask("the groups", lambda: self._with_offsets(groups, partitions))

    async def _check_view_of_groups(self) -> None:
        """Kafka leaves out the groups that a user may not describe, and reports no error."""

        def ask() -> Any:
            asked = self._admin.describe_cluster(
                include_authorized_operations=True, request_timeout=ASK_S
            )
            return asked.result().authorized_operations or ()

        if admin.AclOperation.DESCRIBE not in await self._ask("the login's rights", ask):
            raise SourceError(
                f"The login at {self.address} lacks Describe on the cluster, so Kafka may hide"
                " groups that read these topics. Grant it, or add --skip-check groups if the login"
                " may describe each of them."
            )

    def _consumer_groups(self, must_be_all: bool) -> list[SourceGroup]:
        listed = self._admin.list_consumer_groups(request_timeout=ASK_S).result()
        if listed.errors:  # a broker's groups would be missing
            raise kafka.KafkaException(getattr(listed.errors[0], "args", listed.errors)[0])
        if not (names := sorted(group.group_id for group in listed.valid)):
            return []
        described = self._admin.describe_consumer_groups(names, request_timeout=ASK_S)
        hidden = [name for name in names if _is_forbidden(described[name])]
        if hidden and must_be_all:
            raise SourceError(
                f"The login at {self.address} may not describe {join_names(hidden)}. Grant Describe"
                " on these groups, or add --skip-check groups if none of them reads these topics."
            )
        seen = (name for name in names if name not in hidden)
        return [SourceGroup(name, {}, _members_in(described[name])) for name in seen]

    def _with_offsets(
        self, groups: list[SourceGroup], partitions: Collection[TopicPartition]
    ) -> list[SourceGroup]:
        """Only these partitions are asked for, since an open transaction makes its own fail."""
        if not partitions:
            return groups
        wanted = [kafka.TopicPartition(*partition) for partition in partitions]
        asked = {
            group.name: self._admin.list_consumer_group_offsets(
                [kafka.ConsumerGroupTopicPartitions(group.name, wanted)],
                require_stable=True,
                request_timeout=ASK_S,
            )[group.name]
            for group in groups
            if not group.is_share
        }
        return [_committed(it, asked[it.name]) if it.name in asked else it for it in groups]

    async def acls(self) -> tuple[list[Rule], list[str]]:
        anything = admin.AclBindingFilter(
            admin.ResourceType.ANY, None, admin.ResourcePatternType.ANY,
            None, None, admin.AclOperation.ANY, admin.AclPermissionType.ANY,
        )  # fmt: skip
        bindings = await self._ask(
            "the ACLs", lambda: self._admin.describe_acls(anything, request_timeout=ASK_S).result()
        )
        rules, remarks = [], []
        for binding in bindings:
            try:
                rules.append(_rule_of(binding))
            except ValueError:
                remarks.append(
                    f"An ACL of {binding.principal} on {binding.name} has no equal here."
                )
        return rules, remarks

    async def quotas(self) -> tuple[list[QuotaChange], list[str]]:
        from aegis_cluster.migration.quotas import read_quotas

        return await read_quotas(self.address, self._security)

    def reader(self) -> KafkaReader:
        return KafkaReader(self.address, self._settings)


class KafkaReader:
    """See `SourceReader`."""

    def __init__(self, address: str, settings: Mapping[str, Any]) -> None:
        self._address = address
        self._consumer = _client(kafka.Consumer, {**settings, **_READER})
        self._assigned: set[TopicPartition] = set()
        self._count = 16
        """The number of records to take at once, which follows their size."""

    async def seek(self, positions: Mapping[TopicPartition, int | None]) -> None:
        await self.remove(positions.keys())
        self._assigned |= positions.keys()
        self._consumer.incremental_assign(
            [
                kafka.TopicPartition(*partition, kafka.OFFSET_BEGINNING if at is None else at)
                for partition, at in positions.items()
            ]
        )

    async def remove(self, partitions: Collection[TopicPartition]) -> None:
        if assigned := self._assigned.intersection(partitions):
            self._assigned -= assigned
            self._consumer.incremental_unassign([kafka.TopicPartition(*each) for each in assigned])

    async def read(self) -> list[Chunk]:
        return await in_thread_to_end(self._read)

    async def close(self) -> None:
        await in_thread_to_end(self._consumer.close)

    def _read(self) -> list[Chunk]:
        records: defaultdict[tuple[Any, Any], list[SourceRecord]] = defaultdict(list)
        ends: dict[tuple[Any, Any], int] = {}
        stamped = set()
        size = 1
        messages: list[Any] = self._consumer.consume(self._count, READ_S)
        for message in messages:
            place = message.topic(), message.partition()
            if (error := message.error()) is not None:
                if error.name() == "_PARTITION_EOF":
                    ends[place] = message.offset()
                else:
                    self._check(error, TopicPartition(*place))
                continue
            kind, time_ms = message.timestamp()
            if kind == kafka.TIMESTAMP_LOG_APPEND_TIME:
                stamped.add(place)
            size += len(message)
            try:
                headers = message.headers() or []
            except UnicodeDecodeError, SystemError:
                raise SourceError(
                    f"Cannot copy offset {message.offset()} of {TopicPartition(*place)}: the name"
                    " of one of its headers is not UTF-8."
                ) from None
            records[place].append(
                (message.offset(), time_ms, message.key(), message.value(), headers)
            )
        if records:
            fitting = READ_BYTES * len(messages) // size
            self._count = max(1, min(fitting, 4 * self._count, READ_RECORDS_MAX))
        for place, some in records.items():
            ends[place] = max(ends.get(place, 0), some[-1][0] + 1)
        return [
            Chunk(TopicPartition(*place), records.get(place, []), end, place in stamped)
            for place, end in ends.items()
        ]

    def _check(self, error: Any, partition: TopicPartition) -> None:
        """Raise unless the library recovers from an error by itself."""
        if error.name() in _OUT_OF_RANGE:
            raise OutOfRange(partition)
        is_refused = error.name() in _REFUSALS and error.name() != "GROUP_AUTHORIZATION_FAILED"
        if is_refused or error.fatal():
            raise SourceError(f"Cannot read {partition} at {self._address}: {error.str()}")
        log.debug("Reading %s is retried: %s", partition, error.str())


def _client(kind: Any, settings: dict[str, Any]) -> Any:
    try:
        return kind(settings)
    except (kafka.KafkaException, ValueError) as error:
        reason = _text(error.args[0]) if isinstance(error, kafka.KafkaException) else error
        raise ConfigError(f"The client properties cannot be used: {reason}.") from None


def _text(error: Any) -> str:
    return str(error.str()).rstrip(".")


def _ours(partition: Any) -> TopicPartition:
    return TopicPartition(partition.topic, partition.partition)


def _is_forbidden(described: Any) -> bool:
    failure = described.exception()
    if not isinstance(failure, kafka.KafkaException):
        return False
    return bool(failure.args[0].name() == "GROUP_AUTHORIZATION_FAILED")


def _members_in(described: Any) -> list[tuple[str, set[str]]]:
    try:
        members = described.result().members
    except kafka.KafkaException as failure:
        if failure.args[0].name() != "GROUP_ID_NOT_FOUND":  # it has ended meanwhile
            raise
        return []
    return [(f"{it.client_id}@{it.host.lstrip('/')}", _topics_of(it)) for it in members]


def _committed(group: SourceGroup, asked: Any) -> SourceGroup:
    """Return a group with its offsets. An open transaction counts as a member."""
    offsets = {}
    unstable = set()
    for row in asked.result().topic_partitions:
        if row.error and row.error.name() == "UNSTABLE_OFFSET_COMMIT":
            unstable.add(row.topic)
        elif row.error:
            raise kafka.KafkaException(row.error)
        elif row.offset >= 0:
            offsets[_ours(row)] = row.offset, row.metadata or ""
    pending = [("an open transaction", unstable)] if unstable else []
    return group._replace(offsets=offsets, members=[*group.members, *pending])


def _topics_of(member: Any) -> set[str]:
    return {row.topic for row in getattr(member.assignment, "topic_partitions", ())}


def _rule_of(binding: Any) -> Rule:
    kind = binding.restype.name.lower()
    return Rule(
        binding.principal,
        Effect(binding.permission_type.name.lower()),
        Operation(binding.operation.name.lower()),
        Kind.CLUSTER if kind == "broker" else Kind(kind),
        binding.name,
        Pattern(binding.resource_pattern_type.name.lower()),
        binding.host,
    )
