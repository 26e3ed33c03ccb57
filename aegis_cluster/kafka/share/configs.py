"""Describes and changes the configs of share groups.

A group keeps its delivery state in one queue for each topic. The lock duration and the delivery
limit are also applied to the settings (rules) of these queues.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.errors import ConfigError, SubscriptionNotFound, TopicNotFound
from aegis_cluster.kafka.admin.config_values import checked
from aegis_cluster.kafka.admin.topics import FROM_DEFAULT
from aegis_cluster.kafka.messages.topics import DescribeConfigsResourceResult
from aegis_cluster.kafka.share import queues
from aegis_cluster.kafka.share.settings import CONFIGS, DEFAULTS, DELIVERIES, LOCK_MS, REJECTED
from aegis_cluster.security.acl.model import Kind, Operation
from aegis_cluster.wire.messages.hosted import ChangeConfigs

if TYPE_CHECKING:
    from aegis_cluster.kafka.gateway import Gateway
    from aegis_cluster.kafka.security.access import Access

FROM_GROUP: Final = 8
VALUE_CHARS_MAX: Final = 64


async def described(gateway: Gateway, group: str) -> list[DescribeConfigsResourceResult]:
    """Return a group's configs. Raises `AegisError`, `Refusal`."""
    queues.check_group(group)
    group_configs = await queues.configs_of(gateway, group)
    # Kafka has no config for keeping rejected records, so it is listed only if it is set.
    return [
        DescribeConfigsResourceResult(
            name,
            group_configs.get(name, default),
            config_source=FROM_GROUP if name in group_configs else FROM_DEFAULT,
            config_type=CONFIGS[name].type,
        )
        for name, default in DEFAULTS.items()
        if name != REJECTED or name in group_configs
    ]


async def alter(
    gateway: Gateway, access: Access, group: str, values: Mapping[str, str | None], *, dry: bool
) -> None:
    """Set configs, or remove them with None. Raises `AegisError`, `Refusal`."""
    changes = {name: _checked(name, text) for name, text in values.items()}
    queues.check_group(group)
    if dry:
        return
    before = await queues.configs_of(gateway, group)
    rules: dict[str, str] = {
        name: changes[name] or DEFAULTS[name]
        for name in (LOCK_MS, DELIVERIES)
        if name in changes and (changes[name] or name in before)
    }

    topics = await queues.topics_of(gateway, group) if rules else ()
    for topic in topics:
        await queues.check_permission(gateway, access, Operation.ALTER, topic, group)
    await queues.ask(gateway, ChangeConfigs(group, changes))
    access.record(Kind.GROUP, group, f"{changes}")

    async def apply(topic: str) -> None:
        with contextlib.suppress(SubscriptionNotFound, TopicNotFound):
            await queues.configured(gateway, topic, group, rules)

    await map_concurrently(apply, topics)


def _checked(name: str, text: str | None) -> str | None:
    if name not in CONFIGS:
        raise ConfigError(f"Groups have no config {name[:300]!r} here: {', '.join(DEFAULTS)}.")
    if text is not None and len(text) > VALUE_CHARS_MAX:
        raise ConfigError(f"{name} has more than {VALUE_CHARS_MAX} characters.")
    return None if text is None else checked(name, text, CONFIGS)
