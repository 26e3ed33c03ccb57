"""Creates, extends and deletes topics. Any broker forwards these requests to the controller."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster import limits
from aegis_cluster.client.connection.coordinators import internal_topic
from aegis_cluster.errors import AegisError, ConfigError, NotEnoughReplicas, TopicExists
from aegis_cluster.ids import GROUPS_TOPIC, SCHEMAS_TOPIC
from aegis_cluster.kafka.admin.named_topics import NamedTopics
from aegis_cluster.kafka.admin.topic_settings import DEFAULTS, changes_for, configs_of, set_in
from aegis_cluster.kafka.errors import ErrorCode, Refusal, refusal_of
from aegis_cluster.kafka.messages.topics import (
    CreatableTopic,
    CreatableTopicConfig,
    CreatableTopicConfigs,
    CreatableTopicResult,
    CreatePartitionsRequest,
    CreatePartitionsResponse,
    CreatePartitionsTopicResult,
    CreateTopicsRequest,
    CreateTopicsResponse,
    DeletableTopicResult,
    DeleteTopicsRequest,
    DeleteTopicsResponse,
    DeleteTopicState,
)
from aegis_cluster.kafka.security.access import access_of
from aegis_cluster.kafka.topic_ids import TopicNames, topic_id
from aegis_cluster.security.acl.model import Kind, Operation
from aegis_cluster.wire.descriptions import settings_with
from aegis_cluster.wire.topic_rules import (
    check_schemas_topic,
    check_topic_name,
    no_remote_storage_error,
)

if TYPE_CHECKING:
    from aegis_cluster.kafka.gateway import Caller, Gateway, Handlers
    from aegis_cluster.kafka.messages.topics import CreatePartitionsTopic
    from aegis_cluster.kafka.security.access import Access
    from aegis_cluster.wire.descriptions import TopicSettings

_log = logging.getLogger(__name__)

DEFAULT_REPLICAS: Final = 3
_DEFAULT: Final = -1
FROM_TOPIC: Final = 1
FROM_DEFAULT: Final = 5
"""Kafka's numbers for where the value of a config comes from."""


def sourced_configs(settings: TopicSettings, replicas: int) -> list[tuple[str, str, int]]:
    """Return each config of a topic with its value, and Kafka's number for its source."""
    overridden = set_in(settings)
    return [
        (name, value, FROM_TOPIC if name in overridden else FROM_DEFAULT)
        for name, value in configs_of(settings, replicas).items()
    ]


def checked_changes(
    gateway: Gateway, topic: str, settings: TopicSettings, configs: Mapping[str, str | None]
) -> dict[str, Any]:
    """Return `changes_for`, as far as this cluster can store and apply them."""
    changes = changes_for(topic, settings, configs)
    turns_on = changes.get("remote_storage") == "on" and not settings.is_tiered
    if turns_on and not gateway.settings.has_remote_storage:
        raise ConfigError(str(no_remote_storage_error(topic)))
    return changes


async def auto_create(gateway: Gateway, access: Access, names: Sequence[str]) -> None:
    """Create topics with the defaults, because a client has named them and they were missing."""
    topics = NamedTopics(gateway, names)

    async def create(name: str) -> None:
        asked = CreatableTopic(name, _DEFAULT, _DEFAULT)
        if name == SCHEMAS_TOPIC:
            compact = CreatableTopicConfig("cleanup.policy", "compact")
            asked = CreatableTopic(name, 1, _DEFAULT, configs=[compact])
        try:
            if name == GROUPS_TOPIC:
                await internal_topic(gateway.cluster, topics.deadline, name)
            else:
                await _create(gateway, topics, asked)
                access.record(Kind.TOPIC, name)
        except TopicExists:
            pass
        except (AegisError, Refusal) as error:
            _log.warning("A client names the topic %r, which cannot be created: %s", name, error)

    await topics.each(create, names)


async def create_topics(
    gateway: Gateway, caller: Caller, request: CreateTopicsRequest
) -> CreateTopicsResponse:
    access = access_of(gateway, caller, request)
    topics = NamedTopics(gateway, (topic.name for topic in request.topics), request.timeout_ms)
    await topics.refresh()

    async def create(asked: CreatableTopic) -> CreatableTopicResult:
        try:
            topics.require_once(asked.name)
            access.require(Kind.TOPIC, asked.name)
            return await _create(gateway, topics, asked, dry=request.validate_only)
        except (AegisError, Refusal) as error:
            code, why = refusal_of(error)
            return CreatableTopicResult(asked.name, error_code=code, error_message=why)

    each = {topic.name: topic for topic in request.topics}.values()
    results = await topics.each(create, each)
    if not request.validate_only:
        for result in results:
            info = gateway.cluster.metadata.topics.get(result.name)
            if info is not None and not result.error_code:
                access.record(Kind.TOPIC, info.name)
                result.topic_id = topic_id(info)
                if (
                    info.replication_factor != result.replication_factor
                ):  # nodes were still starting
                    _describe(result, info.settings, info.replication_factor)
    for result in results:
        if not result.error_code and not access.has(
            Operation.DESCRIBE_CONFIGS, Kind.TOPIC, result.name
        ):
            result.num_partitions = -1
            result.replication_factor = -1
            result.configs = ()
            result.topic_config_error_code = ErrorCode.TOPIC_AUTHORIZATION_FAILED
    return CreateTopicsResponse(topics=results)


async def _create(
    gateway: Gateway, topics: NamedTopics, asked: CreatableTopic, *, dry: bool = False
) -> CreatableTopicResult:
    cluster = gateway.cluster
    name = asked.name
    check_topic_name(name)
    if topics.find(name) is not None:
        raise TopicExists(f"Topic {name!r} exists already.", topic=name)
    partitions, replicas = _counts(asked, gateway.settings.partitions)
    configs = {config.name: config.value for config in asked.configs}
    if None in configs.values():
        raise Refusal(ErrorCode.INVALID_CONFIG, "A config has no value; leave it out.")
    changes = checked_changes(gateway, name, DEFAULTS, configs)
    settings = settings_with(DEFAULTS, changes)
    check_schemas_topic(name, partitions, settings)
    nodes = len(cluster.metadata.nodes)
    try:
        if replicas is not None and replicas > nodes:
            raise NotEnoughReplicas(
                f"Topic {name!r} asks for {replicas} replicas, and the number of nodes is {nodes}."
            )
        if not dry:
            await topics.create(name, partitions, replicas, settings)
    except NotEnoughReplicas as error:
        raise Refusal(ErrorCode.INVALID_REPLICATION_FACTOR, str(error)) from error
    result = CreatableTopicResult(name, num_partitions=partitions)
    _describe(result, settings, replicas or min(DEFAULT_REPLICAS, nodes))
    return result


def _describe(result: CreatableTopicResult, settings: TopicSettings, replicas: int) -> None:
    result.replication_factor = replicas
    result.configs = [
        CreatableTopicConfigs(config, value, config_source=source)
        for config, value, source in sourced_configs(settings, replicas)
    ]


def _check_assignments(lists: Sequence[Sequence[int]], partitions: int, replicas: int) -> None:
    """Raise `Refusal` unless these name so many different nodes for so many partitions. Which ones
    does not matter, so a script for a broker with the number 0 works, too."""
    fit = all(0 < replicas == len(nodes) == len(set(nodes)) for nodes in lists)
    if not fit or len(lists) != partitions:
        raise Refusal(
            ErrorCode.INVALID_REPLICA_ASSIGNMENT,
            f"The assignment is invalid. For each of the {partitions} new partitions, name"
            " as many different nodes as the topic has replicas.",
        )


def _counts(asked: CreatableTopic, default_partitions: int) -> tuple[int, int | None]:
    """Return the numbers of partitions and replicas. The cluster places replicas itself, so an
    assignment only gives these numbers."""
    partitions = asked.num_partitions
    replicas = asked.replication_factor
    if asked.assignments:
        if (partitions, replicas) != (_DEFAULT, _DEFAULT):
            raise Refusal(ErrorCode.INVALID_REQUEST, "Give numbers or an assignment, not both.")
        partitions = len(asked.assignments)
        replicas = len(asked.assignments[0].broker_ids)
        numbered = {row.partition_index: row.broker_ids for row in asked.assignments}
        lists = [numbered.get(number, ()) for number in range(partitions)]
        _check_assignments(lists, partitions, replicas)
    partitions = default_partitions if partitions == _DEFAULT else partitions
    _check_partitions(partitions, 1)
    if replicas != _DEFAULT and not 1 <= replicas <= limits.REPLICATION_FACTOR_MAX:
        raise Refusal(
            ErrorCode.INVALID_REPLICATION_FACTOR,
            f"A topic can have 1 to {limits.REPLICATION_FACTOR_MAX} replicas, not {replicas}.",
        )
    return partitions, None if replicas == _DEFAULT else replicas


def _check_partitions(count: int, least: int) -> None:
    if not least <= count <= limits.TOPIC_PARTITIONS_MAX:
        raise Refusal(
            ErrorCode.INVALID_PARTITIONS,
            f"This topic can get {least} to {limits.TOPIC_PARTITIONS_MAX} partitions, not {count}.",
        )


async def create_partitions(
    gateway: Gateway, caller: Caller, request: CreatePartitionsRequest
) -> CreatePartitionsResponse:
    access = access_of(gateway, caller, request)
    topics = NamedTopics(gateway, (topic.name for topic in request.topics), request.timeout_ms)
    await topics.refresh()

    async def extend(asked: CreatePartitionsTopic) -> CreatePartitionsTopicResult:
        try:
            topics.require_once(asked.name)
            access.require(Kind.TOPIC, asked.name)
            info = topics.changeable(asked.name)
            _check_partitions(asked.count, len(info.partitions) + 1)
            if lists := [row.broker_ids for row in asked.assignments or ()]:
                more = asked.count - len(info.partitions)
                _check_assignments(lists, more, info.replication_factor)
            if not request.validate_only:
                await topics.alter(info.name, asked.count, {})
                access.record(Kind.TOPIC, info.name, f"{asked.count} partitions")
        except (AegisError, Refusal) as error:
            return CreatePartitionsTopicResult(asked.name, *refusal_of(error))
        return CreatePartitionsTopicResult(asked.name)

    each = {topic.name: topic for topic in request.topics}.values()
    results = await topics.each(extend, each)
    return CreatePartitionsResponse(results=results)


async def delete_topics(
    gateway: Gateway, caller: Caller, request: DeleteTopicsRequest
) -> DeleteTopicsResponse:
    access = access_of(gateway, caller, request)
    rows = [*request.topics, *map(DeleteTopicState, request.topic_names)]
    ids = gateway.state(TopicNames)
    try:
        if any(row.name is None for row in rows):
            await ids.renew()
    except AegisError as error:
        refusals = [
            DeletableTopicResult(row.name, row.topic_id, *refusal_of(error)) for row in rows
        ]
        return DeleteTopicsResponse(responses=refusals)
    names = [ids.name_of(row.topic_id) if row.name is None else row.name for row in rows]
    topics = NamedTopics(gateway, filter(None, names), request.timeout_ms)
    await topics.refresh()

    async def delete(number: int) -> DeletableTopicResult:
        asked = rows[number]
        name = names[number]
        if name is not None and not access.may(Kind.TOPIC, name):
            is_seen = access.sees(Kind.TOPIC, name)
            if is_seen and asked.name is not None and topics.is_missing(name):
                return DeletableTopicResult(name, error_code=ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)
            shown_name = name if is_seen else asked.name
            refusal = access.refusal(Kind.TOPIC, shown_name or "")
            return DeletableTopicResult(shown_name, asked.topic_id, *refusal_of(refusal))
        try:
            info = None if name is None else topics.changeable(name)
            if info is None or (asked.name is None and topic_id(info) != asked.topic_id):
                raise Refusal(ErrorCode.UNKNOWN_TOPIC_ID, "No topic has this id.")
            await topics.delete(info.name)
            access.record(Kind.TOPIC, info.name)
        except (AegisError, Refusal) as error:
            return DeletableTopicResult(asked.name, asked.topic_id, *refusal_of(error))
        return DeletableTopicResult(info.name, topic_id(info))

    results = await topics.each(delete, range(len(rows)))
    return DeleteTopicsResponse(responses=results)


HANDLERS: Final[Handlers] = {
    CreateTopicsRequest: create_topics,
    CreatePartitionsRequest: create_partitions,
    DeleteTopicsRequest: delete_topics,
}
