"""The Kafka configs of a topic that the brokers apply, read from their stored texts.

The rule it protects: a text that makes no sense counts as not set. Any client can store one.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from aegis_cluster.wire.descriptions import TopicSettings

TIMESTAMP_TYPE: Final = "message.timestamp.type"
APPEND_TIME: Final = "LogAppendTime"
SEGMENT_MS: Final = "segment.ms"
SEGMENT_SIZE: Final = "segment.bytes"
COMPACTION_LAG_MS: Final = "max.compaction.lag.ms"
UNCOMPACTED_MS: Final = "min.compaction.lag.ms"
DIRTY_RATIO: Final = "min.cleanable.dirty.ratio"
STOP_COPYING: Final = "remote.log.copy.disable"


def stamps_append_time(settings: TopicSettings) -> bool:
    """Whether the time of the append replaces the timestamps that producers give."""
    return (TIMESTAMP_TYPE, APPEND_TIME) in settings.kafka_configs


def number_of(settings: TopicSettings, name: str) -> float | None:
    """Return the number that is set for a config, if there is one."""
    try:
        number = float(dict(settings.kafka_configs)[name])
    except KeyError, ValueError:
        return None
    return number if 0 <= number < math.inf else None


def at_most(settings: TopicSettings, name: str, usual: float) -> float:
    """Return the number that is set for a config, if it is lower than the usual one."""
    number = number_of(settings, name)
    return usual if number is None else min(number, usual)
