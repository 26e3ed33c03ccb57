"""The configs of a share group, and what they mean for its queues.

A group has a queue for each of its topics, and `QueueSettings` are the settings of a queue.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from aegis_cluster.kafka.admin.config_values import INT_MAX, Config, Type
from aegis_cluster.limits import ACK_TIMEOUT_MS_MAX
from aegis_cluster.wire.messages.subscriptions import QueueSettings

START: Final = "share.auto.offset.reset"
ISOLATION: Final = "share.isolation.level"
LOCK_MS: Final = "share.record.lock.duration.ms"
DELIVERIES: Final = "share.delivery.count.limit"
RENEWS: Final = "share.renew.acknowledge.enable"
REJECTED: Final = "aegis.share.rejected"
"""Kafka has no such config, so only groups that set it list it."""
DELIVERIES_MAX: Final = 2**15 - 1

_DURATION: Final = re.compile(
    r"by_duration:(?i:P(?=.)(?:([0-9]{1,9})D)?"
    r"(?:T(?=.)(?:([0-9]{1,9})H)?(?:([0-9]{1,9})M)?(?:([0-9]{1,9}(?:\.[0-9]{0,9})?)S)?)?)"
)
_STARTS: Final = f"earliest|latest|{_DURATION.pattern}", "earliest, latest or by_duration:PT1H"
_LEVELS: Final = "read_committed|read_uncommitted", "read_committed or read_uncommitted"

WITHOUT_EFFECT: Final = {
    "share.heartbeat.interval.ms": Config(Type.INT, "5000", 1, INT_MAX),
    "share.partition.max.record.locks": Config(Type.INT, "2000", 100, INT_MAX),
    "share.session.timeout.ms": Config(Type.INT, "45000", 1, INT_MAX),
}
CONFIGS: Final = WITHOUT_EFFECT | {
    START: Config(Type.STRING, "latest", form=_STARTS),
    ISOLATION: Config(Type.STRING, "read_uncommitted", form=_LEVELS),
    LOCK_MS: Config(Type.INT, "30000", 1_000, ACK_TIMEOUT_MS_MAX),
    DELIVERIES: Config(Type.INT, "5", 1, DELIVERIES_MAX),
    RENEWS: Config(Type.BOOLEAN, "true", form=("true|false", "true or false")),
    REJECTED: Config(Type.STRING, "discard", form=("discard|keep", "discard or keep")),
}
DEFAULTS: Final = {name: config.default for name, config in sorted(CONFIGS.items())}
RULES: Final = QueueSettings(
    int(DEFAULTS[LOCK_MS]), int(DEFAULTS[DELIVERIES]), "", "round_robin", False
)


def rules_with(configs: Mapping[str, str], rules: QueueSettings = RULES) -> QueueSettings:
    """Return the rules of a queue with what these configs set."""
    return replace(
        rules,
        ack_timeout_ms=int(configs.get(LOCK_MS, rules.ack_timeout_ms)),
        max_deliveries=int(configs.get(DELIVERIES, rules.max_deliveries)),
    )


def start_age_ms(configs: Mapping[str, str]) -> int | None:
    """Return the age of the records at which a new queue begins, if that is how it does."""
    duration = _DURATION.fullmatch(configs.get(START, ""))
    if duration is None:
        return None
    days, hours, minutes, seconds = (float(part or 0) for part in duration.groups())
    return round((((days * 24 + hours) * 60 + minutes) * 60 + seconds) * 1000)
