"""Translates between the settings of our topics and Kafka's configs.

The rule it protects: a config is accepted only if the topic keeps its promise. Those that tune
Kafka's files and replicas are stored and have no effect, because programs set them as a habit.
"""

from __future__ import annotations

import math
import re
from enum import IntEnum
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster import versions
from aegis_cluster.config import StreamingConfig
from aegis_cluster.errors import ConfigError, InvalidTopic
from aegis_cluster.limits import MESSAGE_BYTES_MAX
from aegis_cluster.wire import kafka_configs
from aegis_cluster.wire.descriptions import TopicSettings, settings_with
from aegis_cluster.wire.protocol import NUMBER_MAX
from aegis_cluster.wire.topic_rules import check_settings

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

DEFAULTS: Final = TopicSettings(retention_ms=StreamingConfig().default_retention_ms)
_NEVER: Final = str(2**63 - 1)


class Setting(NamedTuple):
    """A field of `TopicSettings`, and how Kafka's text is read and written."""

    field: str
    read: Callable[[str], Any]
    write: Callable[[Any], str] = str


def _number(text: str) -> int:
    if int(text) < 0:
        raise ValueError(text)
    return min(int(text), NUMBER_MAX)


def _size(text: str) -> int:
    """Programs ask for generous limits as a habit. They get the largest, and are told so if they
    read the config or send more."""
    return min(_number(text), MESSAGE_BYTES_MAX)


def _limit(text: str) -> int | None:
    return None if int(text) == -1 or int(text) >= NUMBER_MAX else max(1, _number(text))


def _limit_text(limit: int | None) -> str:
    return str(-1 if limit is None else limit)


SETTINGS: Final = {
    "cleanup.policy": Setting(
        "cleanup", lambda text: ",".join(sorted({word.strip() for word in text.split(",")}))
    ),
    "compression.type": Setting(
        "compression",
        lambda text: "none" if text in ("producer", "uncompressed") else text,
        lambda codec: "producer" if codec == "none" else codec,
    ),
    "delete.retention.ms": Setting("tombstone_retention_ms", _number),
    "max.message.bytes": Setting("max_message_bytes", _size),
    "retention.bytes": Setting("retention_bytes", _limit, _limit_text),
    "retention.ms": Setting("retention_ms", _limit, _limit_text),
}
FIXED: Final = {"remote.storage.enable": "false"}
"""Configs that can have only this value."""
_CREATE_TIME: Final = "CreateTime"
OBEYED: Final = {
    kafka_configs.COMPACTION_LAG_MS: _NEVER,
    kafka_configs.DIRTY_RATIO: "0.5",
    kafka_configs.SEGMENT_MS: "604800000",
    kafka_configs.TIMESTAMP_TYPE: _CREATE_TIME,
    kafka_configs.UNCOMPACTED_MS: "0",
}
"""Configs that the shards read as they are stored, each with its default."""
_PROMISES: Final = (kafka_configs.TIMESTAMP_TYPE, kafka_configs.UNCOMPACTED_MS)
"""Those of them that are refused, not ignored, by a cluster that cannot store them."""
_RANGES: Final = {
    kafka_configs.COMPACTION_LAG_MS: (1, math.inf, "1 or more"),
    kafka_configs.DIRTY_RATIO: (0, 1, "0 to 1"),
    kafka_configs.SEGMENT_MS: (1, math.inf, "1 or more"),
    kafka_configs.UNCOMPACTED_MS: (0, math.inf, "0 or more"),
}
WITHOUT_EFFECT: Final = {
    "compression.gzip.level": "-1",
    "compression.lz4.level": "9",
    "compression.zstd.level": "3",
    "file.delete.delay.ms": "0",
    "flush.messages": "1",
    "flush.ms": "0",
    "follower.replication.throttled.replicas": "",
    "index.interval.bytes": "65536",
    "leader.replication.throttled.replicas": "",
    "local.retention.bytes": "-2",
    "local.retention.ms": "-2",
    "message.downconversion.enable": "false",
    "message.format.version": "3.0-IV1",
    "message.timestamp.after.max.ms": _NEVER,
    "message.timestamp.before.max.ms": _NEVER,
    "message.timestamp.difference.max.ms": _NEVER,
    "min.insync.replicas": "1",
    "preallocate": "false",
    "remote.log.copy.disable": "false",
    "remote.log.delete.on.disable": "false",
    "segment.bytes": "134217728",
    "segment.index.bytes": "10485760",
    "segment.jitter.ms": "0",
    "unclean.leader.election.enable": "false",
}
"""Configs that take any value of their type, each with its default."""
_STORED: Final = OBEYED | WITHOUT_EFFECT
ALL: Final = SETTINGS.keys() | FIXED.keys() | _STORED.keys()
VALUE_CHARS_MAX: Final = 100


class Type(IntEnum):
    """Kafka's numbers for the types of configs."""

    BOOLEAN = 1
    STRING = 2
    LONG = 5
    DOUBLE = 6
    LIST = 7


_FORMS: Final = {
    Type.BOOLEAN: ("true|false", "true or false"),
    Type.LONG: ("[-+]?[0-9]+", "a whole number"),
    Type.DOUBLE: (r"([0-9]+\.?[0-9]*|\.[0-9]+)([eE]-?[0-9]+)?", "a number"),
}


def type_of(name: str, usual: str) -> Type:
    """Return the type of a config that usually has this value."""
    if name.endswith(("cleanup.policy", ".throttled.replicas")):
        return Type.LIST
    if usual in ("true", "false"):
        return Type.BOOLEAN
    if usual.removeprefix("-").isdecimal():
        return Type.LONG
    return Type.DOUBLE if name.endswith(".ratio") else Type.STRING


def configs_of(settings: TopicSettings, replicas: int) -> dict[str, str]:
    """Return all configs of a topic, sorted by name."""
    own = {name: one.write(getattr(settings, one.field)) for name, one in SETTINGS.items()}
    majority = {"min.insync.replicas": str(replicas // 2 + 1)}
    stored = {name: text for name, text in settings.kafka_configs if name in _STORED}
    return dict(sorted((FIXED | _STORED | majority | stored | own).items()))


def set_in(settings: TopicSettings) -> set[str]:
    """Return the names of the configs that somebody has set, be it to their defaults."""
    changed = {
        name
        for name, one in SETTINGS.items()
        if getattr(settings, one.field) != getattr(DEFAULTS, one.field)
    }
    return changed | dict(settings.kafka_configs).keys()


def changes_for(
    topic: str, settings: TopicSettings, configs: Mapping[str, str | None], *, stores: bool
) -> dict[str, Any]:
    """Return the fields of the settings that these configs set; None sets the default.

    stores: the cluster can store the configs themselves. Raises `ConfigError`.
    """
    changes = {}
    for name, text in configs.items():
        if name in SETTINGS:
            changes[SETTINGS[name].field] = _value(name, text)
        elif name in FIXED and text not in (None, FIXED[name]):
            raise ConfigError(f"{name} is always {FIXED[name]} here; leave it out.")
        elif name not in ALL:
            raise ConfigError(f"Topics have no config {name[:300]!r}.")
    texts = {name: None if text is None else _checked(name, text) for name, text in configs.items()}
    if stores and texts:
        changes["kafka_configs"] = texts
    for name in () if stores else _PROMISES:
        if texts.get(name) not in (None, OBEYED[name]):
            raise ConfigError(str(versions.not_finalized(name, versions.FIRST)))
    try:
        check_settings(topic, settings_with(settings, changes))
    except InvalidTopic as error:
        raise ConfigError(str(error)) from error
    return changes


def _checked(name: str, text: str) -> str:
    """Return the text to store for a value. Raises `ConfigError` if it has another type."""
    text, kind = text.strip(), type_of(name, _STORED.get(name, ""))
    text = text.lower() if kind is Type.BOOLEAN else text
    if len(text) > VALUE_CHARS_MAX:
        raise ConfigError(f"{name} has more than {VALUE_CHARS_MAX} characters.")
    if kind in _FORMS and not re.fullmatch(_FORMS[kind][0], text):
        raise ConfigError(f"{name} is {text!r}; give {_FORMS[kind][1]}.")
    if name in _RANGES and not _RANGES[name][0] <= float(text) <= _RANGES[name][1]:
        raise ConfigError(f"{name} is {text}; give {_RANGES[name][2]}.")
    types = _CREATE_TIME, kafka_configs.APPEND_TIME
    if name == kafka_configs.TIMESTAMP_TYPE and text not in types:
        raise ConfigError(f"{name} is {text!r}; give {' or '.join(types)}.")
    return text


def _value(name: str, text: str | None) -> Any:
    setting = SETTINGS[name]
    if text is None:
        return getattr(DEFAULTS, setting.field)
    try:
        return setting.read(text.strip()[:100])
    except ValueError as error:
        raise ConfigError(f"{name} is {text[:100]!r}; give a whole number.") from error
