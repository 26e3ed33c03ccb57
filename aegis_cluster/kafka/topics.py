"""Creates, extends and deletes topics. Any broker forwards these requests to the controller.

The rule it protects: a change is confirmed only when every node that answers knows it, because the
client's next request may go to any of them. New partitions have their leaders by then.
"""

from __future__ import annotations

import contextlib
import logging
from collections import Counter
from typing import TYPE_CHECKING, Final

from aegis_cluster import limits, versions
from aegis_cluster.client.connection.coordinators import internal_topic
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.errors import AegisError, NotEnoughReplicas, TopicExists, TopicNotFound
from aegis_cluster.ids import GROUPS_TOPIC, SCHEMAS_TOPIC
from aegis_cluster.kafka.errors import ErrorCode, Refusal, refusal_of
from aegis_cluster.kafka.leaders import METADATA_S, Leaders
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
from aegis_cluster.kafka.offsets_topic import OFFSETS_TOPIC, own_names, read_only, visible
from aegis_cluster.kafka.topic_ids import topic_id, topic_with_id
from aegis_cluster.kafka.topic_settings import DEFAULTS, changes_for, configs_of, set_in
from aegis_cluster.wire.descriptions import settings_to_fields, settings_with
from aegis_cluster.wire.topic_rules import check_schemas_topic, check_topic_name, check_underscores

if TYPE_CHECKING:
    from collections.abc import Sequence

    from aegis_cluster.kafka.gateway import Caller, Gateway, Handlers
    from aegis_cluster.kafka.messages.topics import CreatePartitionsTopic
    from aegis_cluster.wire.descriptions import TopicInfo, TopicSettings

_log = logging.getLogger(__name__)

DEFAULT_REPLICAS: Final = 3
_DEFAULT: Final = -1
LEADERS_S: Final = 10.0
"""The longest wait for the leaders of new partitions. Usually it takes milliseconds."""
FROM_TOPIC: Final = 1
FROM_DEFAULT: Final = 5
"""Kafka's numbers for where the value of a config comes from."""


async def existing(gateway: Gateway, name: str) -> TopicInfo:
    """Return a topic as it is now. Raises `TopicNotFound`, `Unavailable`."""
    topics = visible(await gateway.state(Leaders).topics(own_names([name])))
    if not topics:
        raise TopicNotFound(f"There is no topic {name[:300]!r}.", topic=name)
    return topics[0]


async def changeable(gateway: Gateway, name: str) -> TopicInfo:
    """Return a user's topic as it is now. Raises `InvalidTopic`, and what `existing` does."""
    if name == OFFSETS_TOPIC:
        raise read_only()
    return await existing(gateway, name)


def sourced_configs(settings: TopicSettings, replicas: int) -> list[tuple[str, str, int]]:
    """Return each config of a topic with its value, and Kafka's number for its source."""
    own = set_in(settings)
    return [
        (name, value, FROM_TOPIC if name in own else FROM_DEFAULT)
        for name, value in configs_of(settings, replicas).items()
    ]


def stores_configs(gateway: Gateway) -> bool:
    """Whether all releases that may run can store configs. Those without effect are no reason to
    finalize a cluster, or to refuse a topic."""
    return versions.may_write(versions.KAFKA_CONFIGS, gateway.cluster.metadata.release)


def _deadline(gateway: Gateway, timeout_ms: int) -> float:
    """Some clients ask not to wait at all, and still expect the change to be made."""
    wait_s = max(METADATA_S, min(timeout_ms, limits.REQUEST_WAIT_MS_MAX) / 1_000)
    return gateway.cluster.deadline_in(wait_s)


async def create_unasked(gateway: Gateway, name: str) -> None:
    """Create a topic with the defaults, because a client has named it."""
    deadline = _deadline(gateway, 0)
    try:
        if name == GROUPS_TOPIC:
            await internal_topic(gateway.cluster, deadline, name)
        elif name == SCHEMAS_TOPIC:
            compact = CreatableTopicConfig("cleanup.policy", "compact")
            await _create(gateway, CreatableTopic(name, 1, _DEFAULT, configs=[compact]), deadline)
        else:
            await _create(gateway, CreatableTopic(name, _DEFAULT, _DEFAULT), deadline)
    except TopicExists:
        pass
    except (AegisError, Refusal) as error:
        _log.warning("A client names the topic %r, which cannot be created: %s", name, error)


async def create_topics(
    gateway: Gateway, _: Caller, request: CreateTopicsRequest
) -> CreateTopicsResponse:
    deadline, results = _deadline(gateway, request.timeout_ms), {}
    times = Counter(topic.name for topic in request.topics)
    for asked in request.topics:
        try:
            if times[asked.name] > 1:
                raise Refusal(ErrorCode.INVALID_REQUEST, "The request names this topic twice.")
            results[asked.name] = await _create(gateway, asked, deadline, dry=request.validate_only)
        except (AegisError, Refusal) as error:
            code, why = refusal_of(error)
            results[asked.name] = CreatableTopicResult(
                asked.name, error_code=code, error_message=why
            )
    return CreateTopicsResponse(topics=list(results.values()))


async def _create(
    gateway: Gateway, asked: CreatableTopic, deadline: float, *, dry: bool = False
) -> CreatableTopicResult:
    cluster, leaders, name = gateway.cluster, gateway.state(Leaders), asked.name
    check_topic_name(name)
    if await leaders.topics([name]):
        raise TopicExists(f"Topic {name!r} exists already.", topic=name)
    check_underscores(name, cluster.metadata.release)
    partitions, replicas = _counts(asked, gateway.settings.partitions)
    configs = {config.name: config.value for config in asked.configs}
    if None in configs.values():
        raise Refusal(ErrorCode.INVALID_CONFIG, "A config has no value; leave it out.")
    changes = changes_for(name, DEFAULTS, configs, stores=stores_configs(gateway))
    settings = settings_with(DEFAULTS, changes)
    check_schemas_topic(name, partitions, settings)
    nodes = len(cluster.metadata.nodes)
    result = CreatableTopicResult(name, num_partitions=partitions)
    result.replication_factor = replicas or min(DEFAULT_REPLICAS, nodes)
    try:
        if replicas is not None and replicas > nodes:
            raise NotEnoughReplicas(
                f"Topic {name!r} asks for {replicas} replicas, and the number of nodes is {nodes}."
            )
        if not dry:
            fields = settings_to_fields(settings)
            await cluster.create_topic(
                name, partitions=partitions, replicas=replicas, settings=fields, deadline=deadline
            )
    except NotEnoughReplicas as error:
        raise Refusal(ErrorCode.INVALID_REPLICATION_FACTOR, str(error)) from error
    if not dry:
        await cluster.await_everybody(cluster.metadata.index, deadline)
        await _await_leaders(gateway, name, deadline)
        for info in (await leaders.look([name]))[0]:
            result.topic_id, result.replication_factor = topic_id(info), info.replication_factor
    result.configs = [
        CreatableTopicConfigs(config, value, config_source=source)
        for config, value, source in sourced_configs(settings, result.replication_factor)
    ]
    return result


async def _await_leaders(gateway: Gateway, name: str, deadline: float) -> None:
    """Wait until each partition serves, because some clients do not repeat a refused request."""
    cluster = gateway.cluster
    with contextlib.suppress(AegisError):  # the change is made all the same
        await list_offsets(cluster, name, min(deadline, cluster.now() + LEADERS_S))


def _check_assignments(lists: Sequence[Sequence[int]], partitions: int, replicas: int) -> None:
    """Raise `Refusal` unless these name so many different nodes for so many partitions. Which ones
    does not matter, so a script for a broker with the number 0 works, too."""
    fit = all(0 < replicas == len(nodes) == len(set(nodes)) for nodes in lists)
    if not fit or len(lists) != partitions:
        raise Refusal(
            ErrorCode.INVALID_REPLICA_ASSIGNMENT,
            f"An assignment for {partitions} new partitions names for each the same number of"
            " different nodes as the topic has replicas.",
        )


def _counts(asked: CreatableTopic, default_partitions: int) -> tuple[int, int | None]:
    """Return the numbers of partitions and replicas. The cluster places replicas itself, so an
    assignment only gives these numbers."""
    partitions, replicas = asked.num_partitions, asked.replication_factor
    if asked.assignments:
        if (partitions, replicas) != (_DEFAULT, _DEFAULT):
            raise Refusal(ErrorCode.INVALID_REQUEST, "Give numbers or an assignment, not both.")
        partitions, replicas = len(asked.assignments), len(asked.assignments[0].broker_ids)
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
    gateway: Gateway, _: Caller, request: CreatePartitionsRequest
) -> CreatePartitionsResponse:
    deadline = _deadline(gateway, request.timeout_ms)

    async def extend(asked: CreatePartitionsTopic) -> CreatePartitionsTopicResult:
        try:
            info = await changeable(gateway, asked.name)
            _check_partitions(asked.count, len(info.partitions) + 1)
            if lists := [row.broker_ids for row in asked.assignments or ()]:
                more = asked.count - len(info.partitions)
                _check_assignments(lists, more, info.replication_factor)
            if not request.validate_only:
                await gateway.cluster.alter_topic(
                    info.name, partitions=asked.count, replicas=None, changes={}, deadline=deadline
                )
                await _await_leaders(gateway, info.name, deadline)
        except (AegisError, Refusal) as error:
            return CreatePartitionsTopicResult(asked.name, *refusal_of(error))
        return CreatePartitionsTopicResult(asked.name)

    return CreatePartitionsResponse(results=[await extend(topic) for topic in request.topics])


async def delete_topics(
    gateway: Gateway, _: Caller, request: DeleteTopicsRequest
) -> DeleteTopicsResponse:
    cluster, deadline = gateway.cluster, _deadline(gateway, request.timeout_ms)

    async def find(asked: DeleteTopicState) -> TopicInfo:
        if asked.name is not None:
            return await changeable(gateway, asked.name)
        info = topic_with_id(visible(await gateway.state(Leaders).topics(None)), asked.topic_id)
        if info is None:
            raise Refusal(ErrorCode.UNKNOWN_TOPIC_ID, "No topic has this id.")
        return await changeable(gateway, info.name)

    async def delete(asked: DeleteTopicState) -> DeletableTopicResult:
        try:
            info = await find(asked)
            await cluster.delete_topic(info.name, deadline)
            await cluster.await_everybody(cluster.metadata.index, deadline)
        except (AegisError, Refusal) as error:
            return DeletableTopicResult(asked.name, asked.topic_id, *refusal_of(error))
        return DeletableTopicResult(info.name, topic_id(info))

    asked = [*request.topics, *map(DeleteTopicState, request.topic_names)]
    return DeleteTopicsResponse(responses=[await delete(topic) for topic in asked])


HANDLERS: Final[Handlers] = {
    CreateTopicsRequest: create_topics,
    CreatePartitionsRequest: create_partitions,
    DeleteTopicsRequest: delete_topics,
}
