"""The options of a test's brokers."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster import limits
from aegis_cluster.basics.options import (
    BOOLEAN,
    OptionKind,
    Options,
    duration,
    integer,
    option,
    parse_options,
    plain_value,
)
from aegis_cluster.config import PORT_MAX, KafkaSettings
from aegis_cluster.node.local_cluster.free_ports import NODES_MAX

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Seconds
    from aegis_cluster.sync import StreamingEngine


def _topics(value: object) -> dict[str, dict[str, Any]]:
    if isinstance(value, list | tuple):
        value = {name: {} for name in value}
    if not isinstance(value, Mapping):
        raise TypeError(value)
    return {
        name: {"partitions": options} if isinstance(options, int) else {**options}
        for name, options in value.items()
    }


_TOPICS: Final = OptionKind(
    'names, such as ["orders"], or a dict with the partitions or the keywords of `create_topic`'
    ' for each: {"orders": 3, "prices": {"cleanup": "compact"}}',
    _topics,
)


@dataclass(frozen=True, slots=True)
class KafkaOptions(Options):
    """The keywords of `kafka_broker` and `kafka_cluster`.

    topics: exist from the start.
    create_topics: others are created when a client names them.
    partitions: of a topic that is given no number.
    first_join: how long an empty group waits for more members.
    http: also serve the schema registry.
    port: of the first broker; None: a free one.
    brokers: of a cluster.
    """

    topics: Any = option(_TOPICS)
    create_topics: bool = option(BOOLEAN, True)
    partitions: int = option(integer(1, limits.TOPIC_PARTITIONS_MAX), KafkaSettings().partitions)
    first_join: Seconds = option(duration(0, 60_000), 0)
    http: bool = option(BOOLEAN, False)
    port: int | None = option(integer(1, PORT_MAX))
    brokers: int = option(integer(1, NODES_MAX), 3)

    @classmethod
    def of(cls, keywords: Mapping[str, Any]) -> KafkaOptions:
        """Check keywords. Raises `Misuse` for an unknown keyword, and `ConfigError` for a wrong
        value."""
        return parse_options(
            cls, None, {key: value for key, value in keywords.items() if value is not None}
        )

    @property
    def settings(self) -> KafkaSettings:
        return KafkaSettings(self.create_topics, self.partitions, plain_value(self, "first_join"))

    def create_in(self, engine: StreamingEngine) -> None:
        """Create the topics through the native client."""
        for name, options in plain_value(self, "topics", {}).items():
            engine.create_topic(name, **{"partitions": self.partitions, **options})
