"""Describes and changes the configs of topics and groups, and describes those of brokers."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster import limits
from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.config import HostPort
from aegis_cluster.errors import AegisError, ConfigError, Forbidden
from aegis_cluster.kafka.admin.config_values import (
    BATCH_BYTES,
    CONFIGS,
    LIST_CHARS_MAX,
    WITHOUT_EFFECT,
    Type,
    items_of,
    type_of,
)
from aegis_cluster.kafka.admin.named_topics import NamedTopics
from aegis_cluster.kafka.admin.reassignments import THROTTLES, throttle
from aegis_cluster.kafka.admin.topic_settings import DEFAULTS, configs_of
from aegis_cluster.kafka.admin.topics import (
    DEFAULT_REPLICAS,
    FROM_DEFAULT,
    checked_changes,
    sourced_configs,
)
from aegis_cluster.kafka.errors import ErrorCode, Refusal, refusal_of
from aegis_cluster.kafka.gateway import Settings
from aegis_cluster.kafka.leaders import LeaderCache
from aegis_cluster.kafka.messages.topics import (
    AlterConfigsRequest,
    AlterConfigsResourceResponse,
    AlterConfigsResponse,
    DescribeConfigsRequest,
    DescribeConfigsResourceResult,
    DescribeConfigsResponse,
    DescribeConfigsResult,
    DescribeConfigsSynonym,
    IncrementalAlterableConfig,
    IncrementalAlterConfigsRequest,
    IncrementalAlterConfigsResponse,
)
from aegis_cluster.kafka.offsets_topic import OFFSETS_TOPIC
from aegis_cluster.kafka.security.access import access_of
from aegis_cluster.kafka.share import configs as group_configs
from aegis_cluster.kafka.share import settings as group_settings
from aegis_cluster.security.acl.model import CLUSTER_NAME, Kind, Operation, Permission
from aegis_cluster.wire.descriptions import settings_with

if TYPE_CHECKING:
    from aegis_cluster.kafka.gateway import Caller, Gateway, Handlers
    from aegis_cluster.kafka.messages.topics import DescribeConfigsResource
    from aegis_cluster.kafka.security.access import Access
    from aegis_cluster.wire.descriptions import TopicInfo

TOPIC: Final = 2
BROKER: Final = 4
LOGGERS: Final = 8
GROUP: Final = 32
"""Kafka's types of resources. A broker has no loggers that clients could see."""
SET, DELETE, APPEND, SUBTRACT = range(4)
FROM_FILE: Final = 4
_OWN: Final = ("advertised.listeners", "broker.id", "node.id")
"""The configs of a broker that have no default."""
_REPLICA: Final = re.compile(r"[0-9]+:[0-9]+")


class _ConfigChanges(NamedTuple):
    """The changes of one resource."""

    kind: int
    name: str
    steps: Sequence[IncrementalAlterableConfig]


def _resource(kind: int, name: str) -> tuple[Kind, str]:
    """Return what a permission for these configs is about."""
    resource = {TOPIC: Kind.TOPIC, GROUP: Kind.GROUP}.get(kind)
    return (Kind.CLUSTER, CLUSTER_NAME) if resource is None else (resource, name)


async def describe_configs(
    gateway: Gateway, caller: Caller, request: DescribeConfigsRequest
) -> DescribeConfigsResponse:
    access = access_of(gateway, caller, request)
    topics = NamedTopics(
        gateway, (row.resource_name for row in request.resources if row.resource_type == TOPIC)
    )
    await topics.refresh()

    async def describe(asked: DescribeConfigsResource) -> DescribeConfigsResult:
        which = asked.resource_type, asked.resource_name
        try:
            access.require(*_resource(*which))
            configs = await _configs(gateway, topics, *which)
        except (AegisError, Refusal) as error:
            return DescribeConfigsResult(*refusal_of(error), *which)
        keys = set(asked.configuration_keys or ())
        wanted = [entry for entry in configs if not keys or entry.name in keys]
        for config in wanted:
            config.config_type = config.config_type or type_of(config.name, config.value or "")
            if request.include_documentation:
                config.documentation = _documentation(config)
            if request.include_synonyms:
                config.synonyms = [
                    DescribeConfigsSynonym(config.name, config.value, config.config_source)
                ]
        return DescribeConfigsResult(ErrorCode.NONE, None, *which, wanted)

    return DescribeConfigsResponse(results=await map_concurrently(describe, request.resources))


def _documentation(config: DescribeConfigsResourceResult) -> str:
    """Return what differs from Kafka, which tools show beside the value."""
    if config.read_only:
        return "This describes the broker. Its settings are in its configuration file."
    if config.name == BATCH_BYTES:
        return f"No batch has more than {limits.BATCH_BYTES_MAX} bytes here."
    has_no_effect = config.name in WITHOUT_EFFECT or config.name in group_settings.WITHOUT_EFFECT
    return "This is stored, and has no effect here." if has_no_effect else ""


async def _configs(
    gateway: Gateway, topics: NamedTopics, kind: int, name: str
) -> list[DescribeConfigsResourceResult]:
    if kind == TOPIC:
        info = topics.existing(name)
        return [
            DescribeConfigsResourceResult(config, value, False, source)
            for config, value, source in sourced_configs(info.settings, info.replication_factor)
        ]
    if kind == GROUP:
        return await group_configs.described(gateway, name)
    if kind not in (BROKER, LOGGERS):
        raise Refusal(
            ErrorCode.INVALID_REQUEST,
            "This type of resource has no configs. Name a topic, a group or a broker.",
        )
    if kind != BROKER or not name:
        return []
    await gateway.state(LeaderCache).topics([])  # loads the number of nodes
    configs = _broker_configs(gateway, name)
    defaults = _chosen_configs(Settings())
    overridden = {
        *_OWN,
        *(config for config, value in defaults.items() if configs[config] != value),
    }
    return [
        DescribeConfigsResourceResult(
            config, str(value), True, FROM_FILE if config in overridden else FROM_DEFAULT
        )
        for config, value in sorted(configs.items())
    ]


def _chosen_configs(settings: Settings) -> dict[str, object]:
    """Return what a node's file can set, by Kafka's names."""
    return {
        "auto.create.topics.enable": str(settings.create_topics).lower(),
        "group.initial.rebalance.delay.ms": settings.first_join_ms,
        "num.partitions": settings.partitions,
    }


def _broker_configs(gateway: Gateway, broker: str) -> dict[str, object]:
    """Return what tools look at to decide what they may do."""
    replicas = max(1, min(DEFAULT_REPLICAS, len(gateway.cluster.metadata.nodes)))
    topic = configs_of(DEFAULTS, replicas)
    listeners = gateway.brokers.of(gateway.node).listeners
    first = gateway.settings.security
    return {
        **_chosen_configs(gateway.settings),
        "advertised.listeners": ",".join(
            f"{name or first}://{HostPort(*address)}" for name, address in listeners.items()
        ),
        "broker.id": broker,
        "compression.type": topic["compression.type"],
        "default.replication.factor": replicas,
        "delete.topic.enable": "true",
        "group.max.session.timeout.ms": limits.SESSION_TIMEOUT_MS_MAX,
        "group.min.session.timeout.ms": limits.SESSION_TIMEOUT_MS_MIN,
        "inter.broker.protocol.version": "3.3-IV3",
        "log.cleanup.policy": topic["cleanup.policy"],
        "log.message.timestamp.type": topic["message.timestamp.type"],
        "log.retention.bytes": topic["retention.bytes"],
        "log.retention.ms": topic["retention.ms"],
        "message.max.bytes": topic["max.message.bytes"],
        "min.insync.replicas": topic["min.insync.replicas"],
        "node.id": broker,
        "offsets.topic.num.partitions": limits.INTERNAL_PARTITIONS,
        "socket.request.max.bytes": limits.KAFKA_REQUEST_BYTES_MAX,
        "transaction.max.timeout.ms": limits.TRANSACTION_TIMEOUT_MS_MAX,
    }


async def alter_configs(
    gateway: Gateway, caller: Caller, request: AlterConfigsRequest
) -> AlterConfigsResponse:
    """The request has all configs of a topic: those that it leaves out get their defaults."""
    wanted = []
    for resource in request.resources:
        given = [new for new in resource.configs if new.value is not None]
        known = group_settings.CONFIGS if resource.resource_type == GROUP else CONFIGS
        left_out = sorted(known.keys() - {new.name for new in given})
        steps = [IncrementalAlterableConfig(name, DELETE) for name in left_out]
        steps += [IncrementalAlterableConfig(new.name, SET, new.value) for new in given]
        wanted.append(_ConfigChanges(resource.resource_type, resource.resource_name, steps))
    access = access_of(gateway, caller, request)
    return AlterConfigsResponse(
        responses=await _alter_all(gateway, access, wanted, dry=request.validate_only)
    )


async def alter_incrementally(
    gateway: Gateway, caller: Caller, request: IncrementalAlterConfigsRequest
) -> IncrementalAlterConfigsResponse:
    wanted = [
        _ConfigChanges(row.resource_type, row.resource_name, row.configs)
        for row in request.resources
    ]
    access = access_of(gateway, caller, request)
    responses = await _alter_all(gateway, access, wanted, dry=request.validate_only)
    return IncrementalAlterConfigsResponse(responses=responses)


async def _alter_all(
    gateway: Gateway, access: Access, wanted: Sequence[_ConfigChanges], *, dry: bool
) -> list[AlterConfigsResourceResponse]:
    topics = NamedTopics(gateway, (name for kind, name, _ in wanted if kind == TOPIC))
    await topics.refresh()
    return await topics.each(lambda row: _alter(gateway, access, topics, row, dry=dry), wanted)


async def _alter(
    gateway: Gateway, access: Access, topics: NamedTopics, wanted: _ConfigChanges, *, dry: bool
) -> AlterConfigsResourceResponse:
    kind, name, steps = wanted
    try:
        access.require(*_resource(kind, name))
        if kind == BROKER and steps and all(step.name in THROTTLES for step in steps):
            values = {s.name: None if s.config_operation == DELETE else s.value for s in steps}
            await throttle(gateway, values, dry=dry)
            if not dry:
                access.record(Kind.CLUSTER, detail=f"{values}")
            return AlterConfigsResourceResponse(ErrorCode.NONE, None, kind, name)
        if kind not in (TOPIC, GROUP):
            why = "Only topics and groups can be changed. A broker's settings are in its file."
            raise Refusal(ErrorCode.INVALID_REQUEST, why)
        if len({step.name for step in steps}) < len(steps):
            raise Refusal(ErrorCode.INVALID_REQUEST, "The request names a config twice.")
        if any(step.value is None and step.config_operation != DELETE for step in steps):
            raise Refusal(
                ErrorCode.INVALID_REQUEST,
                "Cannot set a config without a value. Give one, or delete the config.",
            )
        if kind == GROUP:
            if any(step.config_operation not in (SET, DELETE) for step in steps):
                raise ConfigError(
                    "Cannot append to or subtract from a config of a group. Set or delete it."
                )
            values = {s.name: None if s.config_operation == DELETE else s.value for s in steps}
            await group_configs.alter(gateway, access, name, values, dry=dry)
            return AlterConfigsResourceResponse(ErrorCode.NONE, None, kind, name)
        if name == OFFSETS_TOPIC and steps and all(map(_is_throttle, steps)):
            return AlterConfigsResourceResponse(ErrorCode.NONE, None, kind, name)  # so it can move
        topics.require_once(name)
        info = topics.changeable(name)
        configs = {step.name: _after(info, step) for step in steps}
        changes = checked_changes(gateway, name, info.settings, configs)
        await _change_topic(access, topics, info, changes, dry=dry)
    except (AegisError, Refusal) as error:
        return AlterConfigsResourceResponse(*refusal_of(error), kind, name)
    return AlterConfigsResourceResponse(ErrorCode.NONE, None, kind, name)


async def _change_topic(
    access: Access, topics: NamedTopics, info: TopicInfo, changes: dict[str, Any], *, dry: bool
) -> None:
    """Keeping less needs `delete`. Only the controller knows the changes that are under way."""
    name = info.name
    if settings_with(info.settings, changes).keeps_less_than(info.settings):
        access.require_also(Permission(Operation.DELETE, Kind.TOPIC, name), Kind.TOPIC)
    if changes and not dry:
        # With `must_keep`, the controller refuses a change that shortens retention.
        must_keep = not access.has(Operation.DELETE, Kind.TOPIC, name)
        try:
            await topics.alter(name, None, changes, must_keep=must_keep)
        except Forbidden as error:
            raise Refusal(ErrorCode.TOPIC_AUTHORIZATION_FAILED, str(error)) from error
        access.record(Kind.TOPIC, name, f"{changes}")


def _is_throttle(step: IncrementalAlterableConfig) -> bool:
    """Whether it names the replicas to throttle. All that move are, whatever the list says."""
    return step.name in CONFIGS and step.name.endswith(".throttled.replicas")


def _is_long_list(text: str) -> bool:
    return len(text) > LIST_CHARS_MAX and all(map(_REPLICA.fullmatch, items_of(text)))


def _after(info: TopicInfo, step: IncrementalAlterableConfig) -> str | None:
    """Return the value of a config after this step; None: its default."""
    if step.config_operation == SET and _is_throttle(step) and _is_long_list(step.value or ""):
        return "*"
    if step.config_operation in (SET, DELETE):
        return step.value if step.config_operation == SET else None
    now = configs_of(info.settings, info.replication_factor).get(step.name, "")
    if type_of(step.name, now) is not Type.LIST or step.config_operation not in (APPEND, SUBTRACT):
        raise ConfigError(f"{step.name[:300]} can only be set or deleted.")
    have = items_of(now)
    given = dict.fromkeys(items_of(step.value or ""))
    if step.config_operation == APPEND:
        return ",".join([*have, *given])
    return ",".join(item for item in have if item not in given)


HANDLERS: Final[Handlers] = {
    DescribeConfigsRequest: describe_configs,
    AlterConfigsRequest: alter_configs,
    IncrementalAlterConfigsRequest: alter_incrementally,
}
