"""The advice for a full disk: what takes most of it, and which command frees that."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.topic_roles import (
    AUDIT_TOPIC,
    DELAYED_TOPIC,
    GROUPS_TOPIC,
    PROCESSOR,
    SUBSCRIPTIONS_TOPIC,
    USER,
)
from aegis_cluster.limits import MIB

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.wire.descriptions import TopicInfo

_FOR_INTERNAL: Final = {
    DELAYED_TOPIC: "It holds delayed messages, which `aegis delayed list` shows; `aegis topic"
    " delete NAME` drops those of a topic, and `aegis delayed cancel ID` one.",
    GROUPS_TOPIC: "It holds consumer groups; remove some with `aegis group delete NAME`.",
    SUBSCRIPTIONS_TOPIC: "It holds queues; remove some with `aegis queue delete`.",
    AUDIT_TOPIC: f"Shorten it with `aegis topic alter {AUDIT_TOPIC} --retention DURATION`.",
}


def advice_for(env: Environment) -> str:
    """Name the shard's largest topic that can be made smaller; empty if none is worth it."""
    sizes: Counter[str] = Counter()
    for partition in env.partitions.values():
        size = partition.snapshot.size_bytes + sum(each.end for each in partition.log.segments)
        sizes[partition.name.topic] += size * (2 if partition.name.topic == DELAYED_TOPIC else 1)
    for name, size in sizes.most_common():
        topic = env.metadata.topics.get(name)
        if size >= MIB and topic is not None and (how := _how_to_shrink(topic)):
            return (
                f"{name} takes about {size // MIB:,} MiB in shard {env.own_peer_key.shard}. {how}"
            )
    return ""


def _how_to_shrink(topic: TopicInfo) -> str:
    if topic.role is PROCESSOR:
        return "It belongs to a processor, whose state `aegis stream remove APP` deletes."
    if topic.role is not USER:
        return _FOR_INTERNAL.get(topic.name, "")
    delete = f"`aegis topic delete {topic.name}`"
    if topic.settings.holds_events:
        return f"Delete or truncate some of its streams, or remove all with {delete}."
    if topic.settings.is_tiered:
        return (
            f"If its uploads work, run `aegis topic alter {topic.name} --local-retention-bytes"
            " SIZE`, which deletes no messages."
        )
    if not topic.settings.deletes:
        return f"It is compacted, so retention does not apply; remove it with {delete}."
    return (
        f"Run `aegis topic alter {topic.name} --retention DURATION`, or {delete}. What a queue"
        " needs stays until it is done, purged or dismissed; see `aegis queue list`."
    )
