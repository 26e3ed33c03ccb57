"""The result of `describe_topic`."""

from dataclasses import dataclass

from aegis_cluster.wire.descriptions import TopicSettings


@dataclass(frozen=True, slots=True)
class TopicDescription:
    """The settings and replicas of a topic.

    replicas: by partition, the names of the nodes that have it, the preferred leader first.
    """

    name: str
    partitions: int
    replication_factor: int
    settings: TopicSettings
    replicas: dict[int, list[str]]
