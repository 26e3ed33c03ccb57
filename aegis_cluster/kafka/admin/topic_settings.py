"""Translates between the settings of our topics and Kafka's configs.

The idea: the text of each config is stored beside the settings. It is described as long as it means
what the setting is, so tools that compare see what they have set.

The rule it protects: a config is accepted only if the topic behaves as the config says. Those that
tune Kafka's files and replicas are stored and have no effect, because programs set them as a habit.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

from aegis_cluster import limits
from aegis_cluster.config import StreamingConfig
from aegis_cluster.errors import ConfigError, InvalidTopic
from aegis_cluster.kafka.admin.config_values import (
    AFTER_MS,
    BATCH_BYTES,
    BEFORE_MS,
    CONFIGS,
    DIFFERENCE_MS,
    INTERNAL,
    LIST_CHARS_MAX,
    LONG_MAX,
    RECORD_BYTES,
    TEXT_CHARS_MAX,
    checked,
    items_of,
)
from aegis_cluster.topic_options import STORED_OPTIONS, TopicOption
from aegis_cluster.wire import kafka_configs
from aegis_cluster.wire.descriptions import TopicSettings, settings_with
from aegis_cluster.wire.partitioner import AUTO
from aegis_cluster.wire.topic_rules import check_settings

DEFAULTS: Final = TopicSettings(retention_ms=StreamingConfig().default_retention_ms)


class Setting(NamedTuple):
    """A field of `TopicSettings`, and how Kafka's text is read and written."""

    field: str
    read: Callable[[str], Any]
    write: Callable[[Any], str] = str


def _size(text: str) -> int:
    """Programs ask for generous limits as a habit. They get the largest, and see that if they
    send more."""
    return max(1, min(int(text), limits.MESSAGE_BYTES_MAX))


def _size_text(size: int) -> str:
    """Kafka's default is ours and the first 12 bytes of a batch."""
    return CONFIGS[BATCH_BYTES].default if size == DEFAULTS.max_message_bytes else str(size)


def _limit(text: str) -> int | None:
    return max(1, int(text)) if 0 <= int(text) < LONG_MAX else None


def _limit_text(limit: int | None) -> str:
    return str(-1 if limit is None else limit)


def _codec(text: str) -> str:
    return "none" if text in ("producer", "uncompressed") else text


_LOCAL: Final = ("local.retention.ms", "local.retention.bytes")
"""As in Kafka, these may be set at any time, and have no effect without remote storage."""
_IRREGULAR: Final[dict[str, tuple[Callable[[str], Any], Callable[[Any], str]]]] = {
    "cleanup.policy": (lambda text: ",".join(sorted(items_of(text))), str),
    "compression.type": (_codec, lambda codec: "producer" if codec == "none" else codec),
    BATCH_BYTES: (_size, _size_text),
    "remote.storage.enable": (
        lambda text: "on" if text == "true" else "off",
        lambda state: "true" if state == "on" else "false",
    ),
    **dict.fromkeys(_LOCAL, (_limit, lambda limit: str(-2 if limit is None else limit))),
}


def _setting(declared: TopicOption) -> Setting:
    if declared.kafka_name in _IRREGULAR:
        return Setting(declared.setting, *_IRREGULAR[declared.kafka_name])
    if declared.may_be_unlimited:
        return Setting(declared.setting, _limit, _limit_text)
    return Setting(declared.setting, str if declared.choices else int)


SETTINGS: Final = {
    declared.kafka_name: _setting(declared)
    for declared in STORED_OPTIONS.values()
    if declared.kafka_name
}
_LAGS: Final = (kafka_configs.UNCOMPACTED_MS, kafka_configs.COMPACTION_LAG_MS)
"""Configs that are refused, not ignored, by a cluster that cannot store them."""


class WriteRules(NamedTuple):
    """The rules that a topic sets for a batch.

    record_bytes_max: in a compressed batch.
    stamps: the time of the append replaces the timestamps.
    before_ms_max, after_ms_max: how far they may otherwise be from the broker's clock.
    partitioner: that which has to explain the place of each key; "" if keys are not checked.
    """

    batch_bytes_max: int
    record_bytes_max: int
    needs_keys: bool
    stamps: bool
    before_ms_max: int
    after_ms_max: int
    partitioner: str


def write_rules(settings: TopicSettings) -> WriteRules:
    configs = configs_of(settings, 1)
    stored = _stored(settings)

    def span(name: str) -> int:
        """Kafka 3 had one config for both directions."""
        return int(stored.get(name, stored.get(DIFFERENCE_MS, configs[name])))

    return WriteRules(
        min(int(configs[BATCH_BYTES]), limits.BATCH_BYTES_MAX),
        int(configs[RECORD_BYTES]),
        settings.compacts,
        kafka_configs.stamps_append_time(settings),
        span(BEFORE_MS),
        span(AFTER_MS),
        settings.partitioner if settings.key_check == "on" and settings.partitioner != AUTO else "",
    )


def configs_of(settings: TopicSettings, replicas: int) -> dict[str, str]:
    """Return all configs of a topic, sorted by name."""
    # `INTERNAL` is `internal.segment.bytes`, which is listed only if it is set.
    defaults = {name: config.default for name, config in CONFIGS.items() if name != INTERNAL}
    native_configs = {
        name: kind.write(getattr(settings, kind.field)) for name, kind in SETTINGS.items()
    }
    majority = {"min.insync.replicas": str(replicas // 2 + 1)}
    return dict(sorted((defaults | native_configs | majority | _stored(settings)).items()))


def set_in(settings: TopicSettings) -> set[str]:
    """Return the names of the configs that somebody has set, be it to their defaults."""
    changed = {
        name
        for name, setting in SETTINGS.items()
        if getattr(settings, setting.field) != getattr(DEFAULTS, setting.field)
    }
    return changed | dict(settings.kafka_configs).keys()


def changes_for(
    topic: str, settings: TopicSettings, configs: Mapping[str, str | None]
) -> dict[str, Any]:
    """Return the fields of the settings that these configs set; None sets the default.

    Raises `ConfigError`.
    """
    # MirrorMaker deletes all that its source has at the default, also configs of a later Kafka.
    texts = {
        name: None if text is None else checked(name, text)
        for name, text in configs.items()
        if text is not None or name in CONFIGS
    }
    changes = {
        setting.field: getattr(DEFAULTS, setting.field) if text is None else setting.read(text)
        for name, text in texts.items()
        if (setting := SETTINGS.get(name))
    }
    if not settings.was_tiered:
        _defer_local_retention(changes, _stored(settings))
    if texts:
        changes["kafka_configs"] = _in_chunks(texts)
    after = {name: CONFIGS[name].default for name in _LAGS} | _stored(settings)
    after |= {name: text or CONFIGS[name].default for name, text in texts.items()}
    if texts.keys() & _LAGS and int(after[_LAGS[0]]) > int(after[_LAGS[1]]):
        raise ConfigError(f"{_LAGS[0]} is above {_LAGS[1]}.")
    try:
        check_settings(topic, settings_with(settings, changes))
    except InvalidTopic as error:
        raise ConfigError(str(error)) from error
    return changes


def _defer_local_retention(changes: dict[str, Any], stored: Mapping[str, str]) -> None:
    """Keep only the texts until remote storage is first turned on."""
    for name in _LOCAL:
        setting = SETTINGS[name]
        if changes.get("remote_storage") != "on":
            changes.pop(setting.field, None)
        elif name in stored:
            changes.setdefault(setting.field, setting.read(stored[name]))


def _stored(settings: TopicSettings) -> dict[str, str]:
    """Return the stored texts that are valid, and that our own client has not outdated."""
    chunks = dict(settings.kafka_configs)
    texts = {}
    for name in chunks.keys() & CONFIGS.keys():
        text = ""
        for start, chunk in _chunk_names(name).items():
            if len(text) == start:
                text += chunks.get(chunk, "")
        with suppress(ConfigError):  # any client can store any text
            text = checked(name, text)
            setting = SETTINGS.get(name) if settings.was_tiered or name not in _LOCAL else None
            if setting is None or setting.read(text) == getattr(settings, setting.field):
                texts[name] = text
    return texts


def _in_chunks(texts: Mapping[str, str | None]) -> dict[str, str | None]:
    chunks: dict[str, str | None] = {}
    for name, text in texts.items():
        for start, chunk in _chunk_names(name).items():
            is_there = text is not None and start < max(1, len(text))
            chunks[chunk] = (text or "")[start : start + TEXT_CHARS_MAX] if is_there else None
    return chunks


def _chunk_names(name: str) -> dict[int, str]:
    """Return the names under which a text is stored, by their first positions in it."""
    most = LIST_CHARS_MAX if name.endswith(".throttled.replicas") else TEXT_CHARS_MAX
    return {at: f"{name}+{at}" if at else name for at in range(0, most, TEXT_CHARS_MAX)}
