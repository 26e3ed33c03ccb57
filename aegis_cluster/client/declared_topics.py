"""Compares the options that a program declares for an existing topic with the stored ones.

As for queues, a restart is no deployment: the topic stores the values that the code had last, so an
operator's change stays until the code has another value.
"""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster import versions
from aegis_cluster.errors import ConfigError, Forbidden
from aegis_cluster.topic_options import OPTIONS, STORED_OPTIONS, TOPIC_KIND

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.topic_options import TopicConfig
    from aegis_cluster.wire.descriptions import TopicInfo

_KEEPS_MORE: Final = frozenset(
    {
        "retention",
        "retention_bytes",
        "tombstone_retention",
        "max_message_size",
        "replication_factor",
    }
)
"""The options whose higher values harm no reader and no message."""


def declaration(cluster: ClusterClient, chosen: TopicConfig, before: str = "") -> str:
    """Return the text to store with a topic; "" before the cluster is finalized."""
    values = _read(before) | _given(chosen)
    is_stored = versions.supports_feature(versions.DECLARED_TOPICS, cluster.metadata.release)
    return json.dumps(values, sort_keys=True) if values and is_stored else ""


async def apply_declared(
    cluster: ClusterClient, topic: TopicInfo, chosen: TopicConfig, deadline: float
) -> None:
    """Apply the new values that keep more. Raises `ConfigError` for other new differences, and then
    changes nothing."""
    if chosen.kind not in (TOPIC_KIND, topic.settings.kind):
        raise ConfigError(
            f"Topic {topic.name} exists, and is of the kind {topic.settings.kind!r}, not"
            f" {chosen.kind!r}. Choose another name.",
            key="kind",
        )
    before = _read(topic.settings.declared)
    present = _present(topic)
    changed = {
        name: value
        for name, value in _given(chosen).items()
        if value != present[name] and (name not in before or before[name] != value)
    }
    if refused := [name for name in changed if not _keeps_more(name, changed[name], present[name])]:
        raise _refusal(topic.name, {name: (present[name], changed[name]) for name in refused})
    changes = {
        STORED_OPTIONS[name].setting: changed[name] for name in changed.keys() & STORED_OPTIONS
    }
    declared = declaration(cluster, chosen, topic.settings.declared)
    if declared != topic.settings.declared:
        changes["declared"] = declared
    if not (changed or changes):
        return
    replicas = changed.get("replication_factor")
    try:
        await cluster.alter_topic(
            topic.name, partitions=None, replicas=replicas, changes=changes, deadline=deadline
        )
    except Forbidden:
        if changed:  # a program whose values are in force need not be allowed to change the topic
            raise


def _read(declared: str) -> dict[str, Any]:
    with suppress(ValueError, TypeError):
        return dict(json.loads(declared))
    return {}


def _given(chosen: TopicConfig) -> dict[str, Any]:
    settings = replace(chosen, kind=TOPIC_KIND)._changed_settings()  # noqa: SLF001
    if chosen.key_check is None:  # a partitioner only implies it
        settings.pop("key_check", None)
    layout = {"partitions": chosen.partitions, "replication_factor": chosen.replication_factor}
    return {name: value for name, value in layout.items() if value is not None} | {
        name: settings[option.setting]
        for name, option in STORED_OPTIONS.items()
        if option.setting in settings
    }


def _present(topic: TopicInfo) -> dict[str, Any]:
    layout = {"partitions": len(topic.partitions), "replication_factor": topic.replication_factor}
    return layout | {
        name: getattr(topic.settings, option.setting) for name, option in STORED_OPTIONS.items()
    }


def _keeps_more(name: str, wanted: Any, present: Any) -> bool:
    """None is unlimited."""
    return name in _KEEPS_MORE and present is not None and (wanted is None or wanted > present)


def _refusal(topic: str, differences: dict[str, tuple[Any, Any]]) -> ConfigError:
    texts = []
    flags = []
    for name, (present, wanted) in differences.items():
        text = OPTIONS[name].text
        texts.append(f"{name} is {text(present)}, not {text(wanted)}")
        flags.append(f"--{name.replace('_', '-')} {text(wanted).replace(' ', '')}")
    has, wants = differences.get("partitions", (0, 0))
    if wants < has:
        advice = f"Partitions cannot be removed, so give partitions={has}, or leave it out."
    else:
        advice = f"Run `aegis topic alter {topic} {' '.join(flags)}`, or leave them out."
    return ConfigError(
        f"Topic {topic} exists with other options: {'; '.join(texts)}. {advice}",
        key=next(iter(differences)),
    )
