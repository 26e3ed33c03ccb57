"""The creation of topics."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from aegis_cluster.basics import arguments
from aegis_cluster.basics.lazy_imports import lazy_imports
from aegis_cluster.basics.options import UNLIMITED as UNLIMITED
from aegis_cluster.basics.topic_roles import USER, Role
from aegis_cluster.client.connection import dry_run
from aegis_cluster.errors import AegisError, InvalidTopic, OutcomeUnknown, TopicExists
from aegis_cluster.ids import is_internal_topic
from aegis_cluster.topic_options import OPTIONS, STORED_OPTIONS
from aegis_cluster.topic_options import TOPIC_KIND as TOPIC_KIND
from aegis_cluster.topic_options import TopicChanges as TopicChanges
from aegis_cluster.topic_options import TopicConfig as TopicConfig
from aegis_cluster.topic_options import TopicOptions as TopicOptions

if TYPE_CHECKING:
    from aegis_cluster.client.session import Session
    from aegis_cluster.wire.descriptions import TopicInfo

log = logging.getLogger(__name__)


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
    }
    for name, declared in STORED_OPTIONS.items():
        pairs[name] = getattr(present, declared.setting), getattr(wanted, declared.setting)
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
    return OPTIONS[name].text(value) if name in OPTIONS else str(value)


if not TYPE_CHECKING:
    _, __getattr__ = lazy_imports(__name__, {".topic_description": "TopicDescription"})
