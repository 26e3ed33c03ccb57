"""The options of a topic, and its creation."""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Literal, TypedDict

from aegis_cluster.basics import arguments
from aegis_cluster.basics.arguments import INTEGER_MAX
from aegis_cluster.basics.lazy_imports import lazy_imports
from aegis_cluster.basics.options import (
    ANY_DURATION,
    ANY_SIZE,
    TEXT,
    Options,
    integer,
    option,
    or_unlimited,
    plain_value,
)
from aegis_cluster.basics.options import UNLIMITED as UNLIMITED  # other packages import it here
from aegis_cluster.basics.quantities import duration_text
from aegis_cluster.basics.topic_roles import USER, Role
from aegis_cluster.client.connection import dry_run
from aegis_cluster.errors import AegisError, ConfigError, InvalidTopic, OutcomeUnknown, TopicExists
from aegis_cluster.ids import is_internal_topic
from aegis_cluster.limits import TOMBSTONE_RETENTION_MS_DEFAULT

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Seconds, Size
    from aegis_cluster.client.session import Session
    from aegis_cluster.config import StreamingConfig
    from aegis_cluster.wire.descriptions import TopicInfo, TopicSettings

TOPIC_KIND: Final = "topic"

log = logging.getLogger(__name__)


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
    """

    partitions: int | None = option(integer(1, INTEGER_MAX))
    replication_factor: int | None = option(integer(1, INTEGER_MAX))
    retention: Seconds | None = option(or_unlimited(ANY_DURATION))
    retention_bytes: Size | None = option(or_unlimited(ANY_SIZE))
    cleanup: str | None = option(TEXT)
    compression: str | None = option(TEXT)
    max_message_size: Size | None = option(ANY_SIZE)
    kind: str = option(TEXT, TOPIC_KIND)
    tombstone_retention: Seconds | None = option(ANY_DURATION)

    def settings(self, defaults: StreamingConfig | None = None) -> TopicSettings:
        """The options as numbers, in bytes and milliseconds."""
        from aegis_cluster.config import StreamingConfig
        from aegis_cluster.wire.descriptions import EVENT_STORE, TopicSettings

        defaults = defaults or StreamingConfig()
        kept_ms = None if self.kind == EVENT_STORE else defaults.default_retention_ms
        words = sorted(word.strip() for word in (self.cleanup or "delete").split(","))
        return TopicSettings(
            kind=self.kind,
            retention_ms=plain_value(self, "retention", kept_ms),
            retention_bytes=plain_value(self, "retention_bytes"),
            cleanup=",".join(words),
            compression=self.compression or "none",
            max_message_bytes=plain_value(self, "max_message_size", defaults.max_message_bytes),
            tombstone_retention_ms=plain_value(
                self, "tombstone_retention", TOMBSTONE_RETENTION_MS_DEFAULT
            ),
        )

    def changed_settings(self) -> dict[str, Any]:
        """The options that are not None, as fields of `TopicSettings`, to alter a topic.

        Raises `ConfigError` for a kind, which cannot be changed.
        """
        if self.kind != TOPIC_KIND:
            raise ConfigError(f"kind = {self.kind!r}: a topic keeps its kind.", key="kind")
        wanted = self.settings()
        return {
            field: getattr(wanted, field)
            for name, field in _SETTINGS.items()
            if getattr(self, name) is not None
        }


_SETTINGS: Final = {
    "retention": "retention_ms",
    "retention_bytes": "retention_bytes",
    "cleanup": "cleanup",
    "compression": "compression",
    "max_message_size": "max_message_bytes",
    "tombstone_retention": "tombstone_retention_ms",
}


async def create_topic(
    session: Session,
    name: str,
    config: TopicConfig,
    deadline: float,
    *,
    exist_ok: bool = False,
    role: Role = USER,
) -> bool:
    """Create a topic, and return whether it is new. Raises `TopicExists`, `InvalidTopic`,
    `NotEnoughReplicas`, `ConfigError`.

    exist_ok: accept an existing topic, also after an attempt whose outcome is unknown.
    """
    from aegis_cluster.wire.descriptions import settings_to_fields

    try:
        # The role distinguishes an application's topic from one that the system manages.
        await session.cluster.create_topic(
            name,
            partitions=config.partitions,
            replicas=config.replication_factor,
            settings=settings_to_fields(config.settings(session.settings)),
            deadline=deadline,
            role=role,
        )
    except (TopicExists, OutcomeUnknown) as error:
        refusal = error.__cause__ if isinstance(error, OutcomeUnknown) else error
        if not (exist_ok and isinstance(refusal, TopicExists)):
            raise
        return False
    return True


async def create_named_topic(
    session: Session,
    name: str,
    config: TopicConfig,
    deadline: float,
    *,
    exist_ok: bool = True,
    chosen: TopicConfig | None = None,
) -> bool:
    """Create a topic that the application has named, and return whether it is new. Raises the
    errors of `create_topic`.

    chosen: the options that the application has given. An existing topic with others causes a
        warning.
    """
    cluster = session.cluster
    if arguments.name(name).startswith("__"):
        await cluster.refresh(None, deadline)
        if name not in cluster.metadata.topics or is_internal_topic(name):
            raise InvalidTopic(
                f"{name[:300]!r} is not a valid topic name: those that begin with '__' are reserved"
                " for the cluster itself and for Kafka clients."
            )
    if dry_run.ACTIVE:
        dry_run.ACTIVE[-1].add(name)
        return False
    is_new = await create_topic(session, name, config, deadline, exist_ok=exist_ok)
    if not is_new and chosen is not None and chosen != TopicConfig():
        with suppress(AegisError):  # it may have no right to describe the topic
            await cluster.find([name], deadline)
            _warn_of_differences(cluster.metadata.topic(name), chosen)
    return is_new


async def ensure_topic(session: Session, name: str) -> bool:
    """Create a topic at its first use, and return whether it was missing. Only one that this client
    does not know costs a request."""
    cluster = session.cluster
    deadline = session.deadline(None)
    await cluster.look_up([name], deadline)
    if name in cluster.metadata.topics:
        return False
    await create_named_topic(session, name, TopicConfig(), deadline)
    await cluster.look_up([name], deadline)  # another process may have been faster
    return True


def _warn_of_differences(topic: TopicInfo, chosen: TopicConfig) -> None:
    """Log the options that were asked for, and that an existing topic does not have."""
    wanted = chosen.settings()
    present = topic.settings
    pairs: dict[str, tuple[object, object]] = {
        "partitions": (len(topic.partitions), chosen.partitions),
        "replication_factor": (topic.replication_factor, chosen.replication_factor),
        **{name: (getattr(present, key), getattr(wanted, key)) for name, key in _SETTINGS.items()},
    }
    if chosen.kind != TOPIC_KIND:
        pairs["kind"] = present.kind, chosen.kind
    differences = [
        f"{name} is {_shown(name, has)}, not {_shown(name, asked)}"
        for name, (has, asked) in pairs.items()
        if getattr(chosen, name) is not None and has != asked
    ]
    if differences:
        log.warning(
            "Topic %s exists, and keeps its settings: %s. Change them with alter_topic() or"
            " `aegis topic alter`, or leave them out.",
            topic.name,
            "; ".join(differences),
        )


def _shown(name: str, value: Any) -> str:
    if value is None:
        return UNLIMITED
    return duration_text(value) if _SETTINGS.get(name, "").endswith("_ms") else str(value)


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


class TopicOptions(TopicChanges, total=False):
    """Keywords of `create_topic`; each as in `TopicConfig`."""

    kind: str


if not TYPE_CHECKING:
    _, __getattr__ = lazy_imports(__name__, {".topic_description": "TopicDescription"})
