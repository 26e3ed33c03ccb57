"""The interface of an import to its source. `kafka_source` implements it with confluent-kafka."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple, Protocol

from aegis_cluster.basics.topic_roles import IMPORT_TOKEN
from aegis_cluster.ids import TopicPartition

if TYPE_CHECKING:
    from aegis_cluster.security.acl.model import Rule
    from aegis_cluster.wire.messages.quotas import QuotaChange
    from aegis_cluster.wire.records import Headers

SourceRecord = tuple[int, int, bytes | None, bytes | None, "Headers"]
"""The fields of a `Record`."""


class SourceTopic(NamedTuple):
    """A topic.

    identity: the ids of its cluster and of itself, which changes if it is created again.
    """

    name: str
    identity: str
    partitions: int
    replicas: int

    @property
    def all_partitions(self) -> list[TopicPartition]:
        return [TopicPartition(self.name, number) for number in range(self.partitions)]

    @property
    def token(self) -> str:
        """The token with which its copy is created, and by which that is recognised."""
        digest = hashlib.sha256(f"{self.identity} {self.name}".encode()).hexdigest()
        return IMPORT_TOKEN + digest[:40]


class SourceConfig(NamedTuple):
    """The value of a topic's config.

    is_own: it is set for the topic, and not for all topics.
    """

    value: str
    is_own: bool


class SourceBounds(NamedTuple):
    """The offsets of a partition.

    stable: where its first open transaction begins, or else its end.
    """

    start: int
    stable: int
    end: int

    @property
    def length(self) -> int:
        return max(0, self.stable - self.start)


class SourceGroup(NamedTuple):
    """A consumer group.

    offsets: each with its client's metadata.
    members: the names of their clients, each with its topics; none while it is rebalancing.
    is_share: it is a share group, whose offsets are the first that are not acknowledged.
    """

    name: str
    offsets: Mapping[TopicPartition, tuple[int, str]]
    members: Sequence[tuple[str, Collection[str]]] = ()
    is_share: bool = False


class Chunk(NamedTuple):
    """The committed records of a partition, from the reader's position to below `end`.

    has_append_times: the broker has set their timestamps.
    """

    partition: TopicPartition
    records: list[SourceRecord]
    end: int
    has_append_times: bool = False


class OutOfRange(Exception):
    """The source lacks the offset at which a partition is read, or has rewritten it."""

    def __init__(self, partition: TopicPartition) -> None:
        self.partition = partition


class SourceReader(Protocol):
    """Reads partitions with `read_committed`. Its calls must not overlap."""

    async def seek(self, positions: Mapping[TopicPartition, int | None]) -> None:
        """Read these partitions too, each from this offset; None: from its start."""

    async def remove(self, partitions: Collection[TopicPartition]) -> None: ...

    async def read(self) -> list[Chunk]:
        """Return a bounded amount, or nothing after a moment. Raises `OutOfRange`."""

    async def close(self) -> None: ...


class ImportSource(Protocol):
    """A Kafka cluster, which is only read. Its calls raise `SourceError`, `SourceUnavailable`."""

    address: str
    properties: dict[str, str]

    async def topics(self, names: Collection[str] | None = None) -> dict[str, SourceTopic]:
        """Return these topics, or all but Kafka's own."""

    async def configs(self, topics: Collection[str]) -> dict[str, dict[str, SourceConfig]]: ...

    async def bounds(
        self, partitions: Collection[TopicPartition]
    ) -> dict[TopicPartition, SourceBounds]: ...

    async def compression(self, topic: str) -> str:
        """Return the codec of a topic's newest records."""

    async def groups(
        self, partitions: Collection[TopicPartition], *, must_be_all: bool
    ) -> list[SourceGroup]:
        """Return the groups, with their offsets in these partitions.

        must_be_all: raise `SourceError` if the login might not see one.
        """

    async def acls(self) -> tuple[list[Rule], list[str]]:
        """Return the ACLs, and a sentence for each that has no equal here."""

    async def quotas(self) -> tuple[list[QuotaChange], list[str]]:
        """Return the quotas, and a sentence for each that has no equal here."""

    def reader(self) -> SourceReader: ...
