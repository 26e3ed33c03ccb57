"""The options of a topic, each declared once.

The command's flags, the dashboard's form, the checks and Kafka's configs follow from `OPTIONS`.
"""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from enum import Enum
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, TypedDict

from aegis_cluster.basics.arguments import INTEGER_MAX
from aegis_cluster.basics.options import (
    ANY_DURATION,
    ANY_SIZE,
    TEXT,
    UNLIMITED,
    Options,
    integer,
    option,
    or_unlimited,
    plain_value,
)
from aegis_cluster.basics.quantities import duration_text, size_text
from aegis_cluster.errors import ConfigError
from aegis_cluster.limits import MESSAGE_BYTES_MAX

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Seconds, Size
    from aegis_cluster.config import StreamingConfig
    from aegis_cluster.wire.descriptions import TopicSettings

TOPIC_KIND: Final = "topic"


class Unit(Enum):
    """The kind of value that an option takes."""

    COUNT = integer(1, INTEGER_MAX)
    DURATION = ANY_DURATION
    SIZE = ANY_SIZE
    WORD = TEXT


class TopicOption(NamedTuple):
    """One option of `TopicConfig`.

    default: as the user would write it.
    setting: the field of `TopicSettings` that stores it; empty for the layout of partitions.
    bounds: of the stored number, both included.
    """

    unit: Unit
    label: str
    help: str
    default: str
    setting: str = ""
    kafka_name: str = ""
    choices: tuple[str, ...] = ()
    bounds: tuple[int, int | None] = (0, None)
    may_be_unlimited: bool = False

    def text(self, value: Any) -> str:
        """Return a stored value as the user would write it."""
        if value is None:
            return UNLIMITED
        if self.unit is Unit.DURATION:
            return duration_text(value)
        return size_text(value) if self.unit is Unit.SIZE else str(value or "none")


def declare(declared: TopicOption) -> Any:
    kind = or_unlimited(declared.unit.value) if declared.may_be_unlimited else declared.unit.value
    return field(default=None, metadata={"kind": kind, "key": None, "declared": declared})


@dataclass(frozen=True, slots=True)
class TopicConfig(Options):
    """The options of a topic. None means the default, which is given here in brackets.

    partitions: the number of partitions (1).
    replication_factor: the number of replicas (3, or the number of nodes if that is less).
    retention: the time for which messages are stored (`"7d"`; `"unlimited"` for events).
    retention_bytes: the largest size of each partition (`"unlimited"`).
    compression: how producers without this option compress batches (`"none"`).
    max_message_size: the largest size of a message (`"1MB"`).
    cleanup: (`"delete"`) removes messages older than `retention`, `"compact"` keeps the latest
        message of each key, whatever its age, and `"compact,delete"` does both. In a compacted
        topic every message has a key. A message with the payload None, a tombstone, deletes its
        key, and is itself removed after `tombstone_retention` (`"1d"`), so that readers see it.
    remote_storage: `"on"` copies messages to the cluster's object store (`"off"`; `"on"` if one of
        the next two is given).
    local_retention: the time for which they then also stay on the nodes (`"unlimited"`).
    local_retention_bytes: the largest size of each partition on a node (`"unlimited"`).
    partitioner: the hash that places keys: `"murmur2"` as in Java's clients, `"crc32"` as in
        librdkafka, or `"fnv1a"` as in Sarama. (`"auto"`) finds it in the stored keys, at the first
        native write with a key, a growth or a cutover.
    key_check: `"on"` refuses Kafka clients that place keys in another way (`"auto"`: from the first
        native write with a key on; `"on"` if a partitioner is given).
    """

    partitions: int | None = declare(
        TopicOption(Unit.COUNT, "Partitions", "The number of partitions, which can only grow", "1")
    )
    replication_factor: int | None = declare(
        TopicOption(Unit.COUNT, "Replication factor", "The number of replicas", "up to 3")
    )
    retention: Seconds | None = declare(
        TopicOption(
            Unit.DURATION,
            "Retention",
            "How long messages are kept",
            "7d",
            setting="retention_ms",
            kafka_name="retention.ms",
            bounds=(1, None),
            may_be_unlimited=True,
        )
    )
    retention_bytes: Size | None = declare(
        TopicOption(
            Unit.SIZE,
            "Size of each partition",
            "How much each partition keeps",
            UNLIMITED,
            setting="retention_bytes",
            kafka_name="retention.bytes",
            bounds=(1, None),
            may_be_unlimited=True,
        )
    )
    cleanup: str | None = declare(
        TopicOption(
            Unit.WORD,
            "Cleanup",
            "Delete old messages, or keep the newest of each key",
            "delete",
            setting="cleanup",
            kafka_name="cleanup.policy",
            choices=("delete", "compact", "compact,delete"),
        )
    )
    compression: str | None = declare(
        TopicOption(
            Unit.WORD,
            "Compression",
            "How producers compress batches",
            "none",
            setting="compression",
            kafka_name="compression.type",
            choices=("none", "gzip", "snappy", "lz4", "zstd"),
        )
    )
    max_message_size: Size | None = declare(
        TopicOption(
            Unit.SIZE,
            "Largest message",
            "The largest message",
            "1MB",
            setting="max_message_bytes",
            kafka_name="max.message.bytes",
            bounds=(1, MESSAGE_BYTES_MAX),
        )
    )
    kind: str = option(TEXT, TOPIC_KIND)
    tombstone_retention: Seconds | None = declare(
        TopicOption(
            Unit.DURATION,
            "Tombstones stay for",
            "How long a compacted topic keeps messages without a payload",
            "1d",
            setting="tombstone_retention_ms",
            kafka_name="delete.retention.ms",
        )
    )
    remote_storage: str | None = declare(
        TopicOption(
            Unit.WORD,
            "Remote storage",
            "Copy messages to the object store. A local retention turns it on",
            "off",
            setting="remote_storage",
            kafka_name="remote.storage.enable",
            choices=("off", "on"),
        )
    )
    local_retention: Seconds | None = declare(
        TopicOption(
            Unit.DURATION,
            "Local retention",
            "How long copied messages also stay on the nodes",
            UNLIMITED,
            setting="local_retention_ms",
            kafka_name="local.retention.ms",
            bounds=(1, None),
            may_be_unlimited=True,
        )
    )
    local_retention_bytes: Size | None = declare(
        TopicOption(
            Unit.SIZE,
            "Local size of each partition",
            "How much of each partition also stays on the nodes",
            UNLIMITED,
            setting="local_retention_bytes",
            kafka_name="local.retention.bytes",
            bounds=(1, None),
            may_be_unlimited=True,
        )
    )
    partitioner: str | None = declare(
        TopicOption(
            Unit.WORD,
            "Partitioner",
            "How producers place keys",
            "auto",
            setting="partitioner",
            choices=("auto", "murmur2", "crc32", "fnv1a"),
        )
    )
    key_check: str | None = declare(
        TopicOption(
            Unit.WORD,
            "Key check",
            "Refuse Kafka clients that place keys in another way. A partitioner turns it on",
            "auto",
            setting="key_check",
            choices=("auto", "on", "off"),
        )
    )

    def settings(self, defaults: StreamingConfig | None = None) -> TopicSettings:
        """The options as numbers, in bytes and milliseconds. It is for this package."""
        from aegis_cluster.config import StreamingConfig
        from aegis_cluster.wire.descriptions import EVENT_STORE, TopicSettings

        defaults = defaults or StreamingConfig()
        configured: dict[str, Any] = {
            "retention_ms": None if self.kind == EVENT_STORE else defaults.default_retention_ms,
            "max_message_bytes": defaults.max_message_bytes,
        }
        settings = TopicSettings(kind=self.kind, **configured | self._given_settings())
        self._check_local_limits(settings)
        return settings

    def _check_change(self, name: str, before: TopicSettings) -> None:
        """Raise `ConfigError` if a local limit would not do what it says in this topic."""
        from aegis_cluster.wire.descriptions import settings_with

        after = settings_with(before, self._changed_settings())
        if after.is_tiered and before.was_tiered and not (before.is_tiered or self.remote_storage):
            raise ConfigError(
                f"Remote storage was turned off for topic {name!r}, and a local retention needs it."
                ' Set remote_storage to "on" too.',
                key="remote_storage",
            )
        self._check_local_limits(after)

    def _check_local_limits(self, settings: TopicSettings) -> None:
        for name in ("retention", "retention_bytes"):
            declared = OPTIONS[name]
            whole = getattr(settings, declared.setting)
            local = self._given_settings().get(f"local_{declared.setting}")
            if local is not None and whole is not None and local > whole:
                raise ConfigError(
                    f"local_{name} = {declared.text(local)} is above {name} ="
                    f" {declared.text(whole)}, which also deletes the messages on the nodes. Raise"
                    " that, or lower this.",
                    key=f"local_{name}",
                )

    def _changed_settings(self) -> dict[str, Any]:
        """The options that are not None, as fields of `TopicSettings`, to alter a topic.

        Raises `ConfigError` for a kind, which cannot be changed.
        """
        from aegis_cluster.wire.descriptions import DELETE_REMOTE

        if self.kind != TOPIC_KIND:
            raise ConfigError(f"kind = {self.kind!r}: a topic keeps its kind.", key="kind")
        changes = self._given_settings()
        if changes.get("remote_storage") == "off":  # Kafka's consent to a deletion is used up
            changes["kafka_configs"] = {DELETE_REMOTE: None}
        return changes

    def _given_settings(self) -> dict[str, Any]:
        given = {
            declared.setting: plain_value(self, name)
            for name, declared in STORED_OPTIONS.items()
            if getattr(self, name) is not None
        }
        if self.cleanup is not None:
            given["cleanup"] = ",".join(sorted(word.strip() for word in self.cleanup.split(",")))
        if given.get("local_retention_ms") or given.get("local_retention_bytes"):
            given.setdefault("remote_storage", "on")
        if self.partitioner is not None:
            given.setdefault("key_check", "auto" if self.partitioner == "auto" else "on")
        return given


OPTIONS: Final[dict[str, TopicOption]] = {
    item.name: item.metadata["declared"] for item in fields(TopicConfig) if item.name != "kind"
}
STORED_OPTIONS: Final = {name: declared for name, declared in OPTIONS.items() if declared.setting}


def settings_in_words(settings: TopicSettings) -> dict[str, str]:
    """All settings in force, as `aegis topic alter` takes them."""
    words = {} if settings.kind == TOPIC_KIND else {"kind": settings.kind}
    for name, declared in STORED_OPTIONS.items():
        words[name.replace("_", "-")] = declared.text(getattr(settings, declared.setting))
    if settings.is_importing:
        words["import"] = "not cut over"
    if settings.partitioner == settings.key_check == "auto":
        del words["partitioner"], words["key-check"]
    if not settings.compacts:
        del words["tombstone-retention"]
    if not settings.is_tiered:
        del words["local-retention"], words["local-retention-bytes"]
        if not settings.was_tiered:
            del words["remote-storage"]
    return words


# Type checkers cannot derive keywords from a dataclass.
class TopicChanges(TypedDict, total=False):
    """Keywords of `alter_topic`; each as in `TopicConfig`."""

    partitions: int | None
    replication_factor: int | None
    retention: Seconds | None
    retention_bytes: Size | None
    cleanup: Literal["delete", "compact", "compact,delete", "delete,compact"] | None
    compression: Literal["none", "gzip", "snappy", "lz4", "zstd"] | None
    max_message_size: Size | None
    tombstone_retention: Seconds | None
    remote_storage: Literal["on", "off"] | None
    local_retention: Seconds | None
    local_retention_bytes: Size | None
    partitioner: Literal["auto", "murmur2", "crc32", "fnv1a"] | None
    key_check: Literal["auto", "on", "off"] | None


class TopicOptions(TopicChanges, total=False):
    """Keywords of `create_topic`; each as in `TopicConfig`."""

    kind: str
