"""The topic `__consumer_offsets`, which Kafka's tools list and describe, and patterns match.

The idea: `__groups` has its job, so it is shown under that name with its true partitions, replicas
and leaders. Its records have a format that no client of Kafka could read, so it appears empty.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from aegis_cluster import limits
from aegis_cluster.errors import InvalidTopic
from aegis_cluster.ids import GROUPS_TOPIC
from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.wire.descriptions import TopicSettings
from aegis_cluster.wire.topic_rules import is_topic_name

if TYPE_CHECKING:
    from aegis_cluster.basics.changes import ChangeCursor
    from aegis_cluster.client.connection.metadata import Metadata
    from aegis_cluster.wire.descriptions import TopicInfo

OFFSETS_TOPIC: Final = "__consumer_offsets"
_SETTINGS: Final = TopicSettings(cleanup="compact")


def native_topic_names(names: Iterable[str]) -> list[str]:
    """Return the cluster's names for those topics that a client may see, sorted."""
    valid = {name for name in names if name == OFFSETS_TOPIC or is_topic_name(name)}
    return sorted(GROUPS_TOPIC if name == OFFSETS_TOPIC else name for name in valid)


def kafka_topic_name(name: str) -> str:
    """Return the name by which clients know one of the cluster's topics."""
    return OFFSETS_TOPIC if name == GROUPS_TOPIC else name


def visible_topics(topics: Iterable[TopicInfo]) -> list[TopicInfo]:
    """Return the topics that clients see, as they see them."""
    return [
        replace(info, name=OFFSETS_TOPIC, settings=_SETTINGS) if info.name == GROUPS_TOPIC else info
        for info in topics
        if info.name == GROUPS_TOPIC or is_topic_name(info.name)
    ]


def visible_changes(
    metadata: Metadata, follower: ChangeCursor, before: Iterable[str]
) -> dict[str, TopicInfo | None]:
    """Return the topics that have changed since the last call, as clients see them; None for those
    that are gone.

    follower: the caller's cursor in the list of changes.
    before: the names that the caller has.
    """
    names = follower.take(metadata.changes)
    if names is None:
        names = [*before, *metadata.topics]
    gone = dict.fromkeys(name for name in names if name not in metadata.topics)
    there = visible_topics(metadata.topics[name] for name in names if name not in gone)
    return {**gone, **{info.name: info for info in there}}


def is_offsets_partition(topic: str, partition: int) -> bool:
    return topic == OFFSETS_TOPIC and 0 <= partition < limits.INTERNAL_PARTITIONS


def code_of_fetch(partition: int, offset: int) -> ErrorCode:
    """Return the code for a fetch from this topic, which finds no record."""
    if not is_offsets_partition(OFFSETS_TOPIC, partition):
        return ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    return ErrorCode.OFFSET_OUT_OF_RANGE if offset else ErrorCode.NONE


def read_only() -> InvalidTopic:
    """Return the refusal of a write or any other change."""
    return InvalidTopic(f"{OFFSETS_TOPIC} is the cluster's own topic, and cannot be changed.")
