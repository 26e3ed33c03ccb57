"""The names, numbers and settings that a user's topic may have."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import InvalidTopic
from aegis_cluster.ids import (
    AUDIT_TOPIC,
    SCHEMAS_TOPIC,
    is_internal_topic,
)
from aegis_cluster.limits import (
    REPLICATION_FACTOR_MAX,
    TOPIC_NAME_CHARS_MAX,
    TOPIC_PARTITIONS_MAX,
)
from aegis_cluster.topic_options import STORED_OPTIONS
from aegis_cluster.wire.descriptions import EVENT_STORE
from aegis_cluster.wire.partitioner import MURMUR2

if TYPE_CHECKING:
    from aegis_cluster.wire.descriptions import TopicSettings

_NAME: Final = re.compile(r"[A-Za-z0-9._-]+")
_KAFKAS: Final = (
    "__cluster_metadata",
    "__consumer_offsets",
    "__share_group_state",
    "__transaction_state",
)
"""Tools take these for Kafka's own topics."""
PLAIN: Final = "topic"
_KINDS: Final = (PLAIN, EVENT_STORE, "cdc")


def is_topic_name(name: str) -> bool:
    """Whether a user's topic may have this name."""
    try:
        check_topic_name(name)
    except InvalidTopic:
        return False
    return True


def check_topic_name(name: str) -> None:
    """Raise `InvalidTopic` unless a user's topic may have this name."""
    if not 1 <= len(name) <= TOPIC_NAME_CHARS_MAX or not _NAME.fullmatch(name):
        raise InvalidTopic(
            f"{name[:300]!r} is not a valid topic name: use 1 to {TOPIC_NAME_CHARS_MAX} of letters,"
            " digits, '.', '_' and '-'."
        )
    if name in {".", ".."} or name in _KAFKAS or is_internal_topic(name):
        raise InvalidTopic(f"{name!r} is not a valid topic name: it is reserved.")


def check_counts(name: str, partitions: int, replicas: int) -> None:
    """Raise `InvalidTopic` unless a topic may have so many partitions and replicas."""
    for what, count, most in (
        ("partitions", partitions, TOPIC_PARTITIONS_MAX),
        ("replicas", replicas, REPLICATION_FACTOR_MAX),
    ):
        if not 1 <= count <= most:
            raise InvalidTopic(f"Topic {name!r} asks for {count} {what}; 1 to {most} are possible.")


def check_schemas_topic(name: str, partitions: int, settings: TopicSettings) -> None:
    """Raise `InvalidTopic` unless the registry's topic, or the audit topic, keeps its shape."""
    if name == AUDIT_TOPIC and (partitions > 1 or settings.cleanup != "delete"):
        raise InvalidTopic(f"{name} has one partition, and the cleanup 'delete'.")
    if name == SCHEMAS_TOPIC and (partitions > 1 or settings.cleanup != "compact"):
        raise InvalidTopic(
            f"{name} is the topic of the schema registry: it has one partition, and the cleanup"
            " 'compact'."
        )


def check_settings(name: str, settings: TopicSettings) -> None:
    """Raise `InvalidTopic` unless a topic may have these settings."""
    _check_choice(name, "kind", settings.kind, _KINDS)
    for option, declared in STORED_OPTIONS.items():
        value = getattr(settings, declared.setting)
        if not declared.choices:
            _check_bounds(name, option, value, *declared.bounds)
        elif value or option != "cleanup":  # Kafka's empty policy keeps everything
            _check_choice(name, option, value, declared.choices)
    if settings.compacts and settings.kind != PLAIN:
        raise InvalidTopic(
            f"Topic {name!r} is of kind {settings.kind!r}, which needs all of its records: it"
            " cannot be compacted."
        )
    if settings.placed_by != MURMUR2 and settings.kind != PLAIN:
        raise InvalidTopic(
            f"Topic {name!r} is of kind {settings.kind!r}, which places its own keys."
        )
    if settings.is_tiered or settings.was_tiered:
        _check_tiering(name, settings)


def no_remote_storage_error(name: str) -> InvalidTopic:
    return InvalidTopic(
        f"Topic {name!r} cannot use remote storage, because this cluster has none. Give all nodes"
        " the setting `remote_storage`, as `aegis cluster up --remote-storage` does.",
        lacks_remote_storage=True,
    )


def _check_tiering(name: str, settings: TopicSettings) -> None:
    if settings.holds_events:
        raise InvalidTopic(
            f"Topic {name!r} is an event store, which stays on the nodes, because its streams are"
            " read in any order. Leave out remote storage and local retention."
        )
    if settings.compacts and settings.was_tiered and not settings.is_tiered:
        raise InvalidTopic(
            f"Topic {name!r} has used remote storage, where compaction does not reach its records."
            " Publish them to another topic, and compact that."
        )
    if settings.compacts:
        raise InvalidTopic(
            f"Topic {name!r} cannot both be compacted and use remote storage: compacted topics stay"
            " on the nodes. Choose one of the two."
        )


def _check_choice(topic: str, option: str, value: str, choices: tuple[str, ...]) -> None:
    if value not in choices:
        raise InvalidTopic(
            f"Topic {topic!r}: {option} {value!r} is not possible; use {' or '.join(choices)}."
        )


def _check_bounds(topic: str, option: str, value: int | None, low: int, high: int | None) -> None:
    if value is None or low <= value <= (value if high is None else high):
        return
    if high is None:
        raise InvalidTopic(f"Topic {topic!r}: {option} must be positive, or absent for no limit.")
    raise InvalidTopic(
        f"Topic {topic!r}: {option} {value} is not possible; {low} to {high} bytes are."
    )
