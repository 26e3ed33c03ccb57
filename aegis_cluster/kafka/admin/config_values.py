"""Kafka's configs of topics: the type, the default and the possible values of each."""

from __future__ import annotations

import re
from enum import IntEnum
from typing import Final, NamedTuple

from aegis_cluster.errors import ConfigError
from aegis_cluster.wire import kafka_configs
from aegis_cluster.wire.descriptions import DELETE_REMOTE

LONG_MAX: Final = 2**63 - 1
INT_MAX: Final = 2**31 - 1
TEXT_CHARS_MAX: Final = 100
LIST_CHARS_MAX: Final = 1_000

AFTER_MS: Final = "message.timestamp.after.max.ms"
BEFORE_MS: Final = "message.timestamp.before.max.ms"
DIFFERENCE_MS: Final = "message.timestamp.difference.max.ms"
BATCH_BYTES: Final = "max.message.bytes"
RECORD_BYTES: Final = "max.decompressed.message.bytes"
INTERNAL: Final = "internal.segment.bytes"
"""A config that is described only if it is set."""


class Type(IntEnum):
    """Kafka's numbers for the types of configs."""

    BOOLEAN = 1
    STRING = 2
    INT = 3
    LONG = 5
    DOUBLE = 6
    LIST = 7


class Config(NamedTuple):
    """A topic config.

    least, most: of a number.
    form: a pattern for a text or a list, and the same in words.
    """

    type: Type
    default: str
    least: int = 0
    most: int = LONG_MAX
    form: tuple[str, str] = ("(?s).*", "a text")


def _long(default: int, least: int = 0) -> Config:
    return Config(Type.LONG, str(default), least)


def _int(default: int, least: int = 0, most: int = INT_MAX) -> Config:
    return Config(Type.INT, str(default), least, most)


def _word(default: str, *others: str) -> Config:
    words = (default, *others)
    return Config(Type.STRING, default, form=("|".join(words), " or ".join(words)))


_OFF: Final = Config(Type.BOOLEAN, "false", form=("true|false", "true or false"))
_REPLICAS: Final = Config(
    Type.LIST, "", form=(r"|\*|[0-9]+:[0-9]+(,[0-9]+:[0-9]+)*", "* or pairs of partition:broker")
)

WITH_EFFECT: Final = {
    "cleanup.policy": Config(
        Type.LIST,
        "delete",
        form=("|(compact|delete)(,(compact|delete))*", "compact, delete, both or nothing"),
    ),
    "compression.type": _word("producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"),
    "delete.retention.ms": _long(86_400_000),
    "local.retention.bytes": _long(-2, -2),
    "local.retention.ms": _long(-2, -2),
    "remote.storage.enable": _OFF,
    "retention.bytes": _long(-1, -LONG_MAX - 1),
    "retention.ms": _long(604_800_000, -1),
    AFTER_MS: _long(3_600_000),
    BATCH_BYTES: _int(1_048_588),
    BEFORE_MS: _long(LONG_MAX),
    DELETE_REMOTE: _OFF,
    DIFFERENCE_MS: _long(LONG_MAX),
    RECORD_BYTES: _int(INT_MAX - 8, 1, INT_MAX - 8),
    kafka_configs.COMPACTION_LAG_MS: _long(LONG_MAX, 1),
    kafka_configs.DIRTY_RATIO: Config(Type.DOUBLE, "0.5", 0, 1),
    kafka_configs.SEGMENT_MS: _long(604_800_000, 1),
    kafka_configs.SEGMENT_SIZE: _int(134_217_728, 14),
    kafka_configs.STOP_COPYING: _OFF,
    kafka_configs.TIMESTAMP_TYPE: _word("CreateTime", kafka_configs.APPEND_TIME),
    kafka_configs.UNCOMPACTED_MS: _long(0),
}
WITHOUT_EFFECT: Final = {
    "compression.gzip.level": _int(-1, -1, 9),
    "compression.lz4.level": _int(9, 1, 17),
    "compression.zstd.level": _int(3, -131_072, 22),
    "errors.deadletterqueue.group.enable": _OFF,
    "file.delete.delay.ms": _long(0),
    "flush.messages": _long(1, 1),
    "flush.ms": _long(0),
    "follower.replication.throttled.replicas": _REPLICAS,
    "index.interval.bytes": _int(65_536),
    INTERNAL: _int(1_073_741_824),
    "leader.replication.throttled.replicas": _REPLICAS,
    "message.downconversion.enable": _OFF,
    "message.format.version": Config(Type.STRING, "3.0-IV1"),
    "min.insync.replicas": _int(1, 1),
    "preallocate": _OFF,
    "remote.copy.lag.bytes": _long(-1, -1),
    "remote.copy.lag.ms": _long(0, -1),
    "segment.index.bytes": _int(10_485_760, 4),
    "segment.jitter.ms": _long(0),
    "unclean.leader.election.enable": _OFF,
}
CONFIGS: Final = WITH_EFFECT | WITHOUT_EFFECT

_NUMBERS: Final = {
    Type.INT: ("[-+]?[0-9]+", "a whole number"),
    Type.LONG: ("[-+]?[0-9]+", "a whole number"),
    Type.DOUBLE: (r"[-+]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][-+]?[0-9]+)?", "a number"),
}


def type_of(name: str, value: str) -> Type:
    """Return the type of a config; for one of a broker, that of its value."""
    if name in CONFIGS:
        return CONFIGS[name].type
    if name.endswith("cleanup.policy"):
        return Type.LIST
    if value in ("true", "false"):
        return Type.BOOLEAN
    return Type.LONG if value.removeprefix("-").isdecimal() else Type.STRING


def items_of(text: str) -> list[str]:
    """Return the items of a list in their order, each once."""
    return [word for word in dict.fromkeys(map(str.strip, text.split(","))) if word]


def checked(name: str, text: str, configs: dict[str, Config] = CONFIGS) -> str:
    """Return a value as it is stored and described. Raises `ConfigError`."""
    config = configs.get(name)
    if config is None:
        raise ConfigError(f"Topics have no config {name[:300]!r}.")
    text = text.strip()
    most = LIST_CHARS_MAX if config.type is Type.LIST else TEXT_CHARS_MAX
    if len(text) > most:
        raise ConfigError(f"{name} has more than {most} characters.")
    if config.type is Type.BOOLEAN:
        text = text.lower()
    elif config.type is Type.LIST:
        is_set = name == "cleanup.policy"  # Kafka leaves repeats in other lists
        text = ",".join(items_of(text) if is_set else filter(None, map(str.strip, text.split(","))))
    pattern, wanted = _NUMBERS.get(config.type, config.form)
    if not re.fullmatch(pattern, text):
        raise ConfigError(f"{name} is {text[:TEXT_CHARS_MAX]!r}; give {wanted}.")
    if config.type not in _NUMBERS:
        return text
    number = float(text) if config.type is Type.DOUBLE else int(text)
    if not config.least <= number <= config.most:
        raise ConfigError(f"{name} is {text}; give {config.least} to {config.most}.")
    return str(number)
