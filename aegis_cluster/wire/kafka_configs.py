"""Those of Kafka's configs of a topic that the shards obey, read from their stored texts.

The rule it protects: a text that makes no sense counts as not set. Any client can store one.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from aegis_cluster.wire.descriptions import TopicSettings

TIMESTAMP_TYPE: Final = "message.timestamp.type"
APPEND_TIME: Final = "LogAppendTime"
SEGMENT_MS: Final = "segment.ms"
COMPACTION_LAG_MS: Final = "max.compaction.lag.ms"
DIRTY_RATIO: Final = "min.cleanable.dirty.ratio"


def stamps_append_time(settings: TopicSettings) -> bool:
    """Whether the time of the append replaces the timestamps that producers give."""
    return (TIMESTAMP_TYPE, APPEND_TIME) in settings.kafka_configs


def at_most(settings: TopicSettings, name: str, usual: float) -> float:
    """Return the number that is set for a config, if it is lower than the usual one."""
    try:
        number = float(dict(settings.kafka_configs).get(name, usual))
    except ValueError:
        return usual
    return number if 0 <= number < usual else usual
