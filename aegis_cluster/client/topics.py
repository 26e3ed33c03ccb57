"""The creation of topics."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from aegis_cluster.basics import arguments
from aegis_cluster.basics.lazy_imports import lazy_imports
from aegis_cluster.basics.options import UNLIMITED as UNLIMITED
from aegis_cluster.basics.topic_roles import USER, Role
from aegis_cluster.client.connection import dry_run
from aegis_cluster.errors import InvalidTopic, OutcomeUnknown, TopicExists
from aegis_cluster.ids import is_internal_topic
from aegis_cluster.topic_options import TOPIC_KIND as TOPIC_KIND
from aegis_cluster.topic_options import TopicChanges as TopicChanges
from aegis_cluster.topic_options import TopicConfig as TopicConfig
from aegis_cluster.topic_options import TopicOptions as TopicOptions

if TYPE_CHECKING:
    from aegis_cluster.client.session import Session


async def create_topic(
    session: Session,
    name: str,
    config: TopicConfig,
    deadline: float,
    *,
    exist_ok: bool = False,
    role: Role = USER,
    declared: str = "",
) -> bool:
    """Create a topic, and return whether it is new. Raises `TopicExists`, `InvalidTopic`,
    `NotEnoughReplicas`, `ConfigError`.

    declared: see `TopicSettings.declared`.
    exist_ok: accept an existing topic, also after an attempt whose outcome is unknown.
    """
    from aegis_cluster.wire.descriptions import settings_to_fields

    try:
        await session.cluster.create_topic(
            name,
            partitions=config.partitions,
            replicas=config.replication_factor,
            settings=settings_to_fields(
                replace(config.settings(session.settings), declared=declared)
            ),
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

    chosen: the options that the application has given. An existing topic gets them, or the call
        raises `ConfigError`; see `declared_topics`.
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
    if chosen is None or chosen == TopicConfig():
        return await create_topic(session, name, config, deadline, exist_ok=exist_ok)
    from aegis_cluster.client.declared_topics import apply_declared, declaration

    declared = declaration(cluster, chosen)
    is_new = await create_topic(
        session, name, config, deadline, exist_ok=exist_ok, declared=declared
    )
    if not is_new:
        await cluster.find([name], deadline)
        await apply_declared(cluster, cluster.metadata.topic(name), chosen, deadline)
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


if not TYPE_CHECKING:
    _, __getattr__ = lazy_imports(__name__, {".topic_description": "TopicDescription"})
