"""The bytes in which the classic protocol's consumers put subscriptions and assignments.

They are read to describe a group, and to withhold added partitions.
Bytes that make no sense say nothing, and harm nothing.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import PeerViolation
from aegis_cluster.ids import TopicPartition
from aegis_cluster.kafka import codec
from aegis_cluster.kafka.messages.groups import (
    ConsumerProtocolAssignment,
    ConsumerProtocolSubscription,
    ProtocolPartitions,
)
from aegis_cluster.limits import TOPIC_NAME_CHARS_MAX, TOPIC_PARTITIONS_MAX
from aegis_cluster.wire.messages.groups import numbers_by_topic
from aegis_cluster.wire.protocol import ARRAY_ITEMS_MAX

if TYPE_CHECKING:
    from aegis_cluster.wire.messages.groups import NumbersByTopic


_VERSION_0: Final = bytes(2)
"""Subscriptions and assignments begin with their version. Later versions only add fields at the
end."""


def topics_in(subscription: bytes) -> tuple[str, ...]:
    return tuple(sorted(_names(_read(ConsumerProtocolSubscription, subscription).topics)))


def owned_topics_in(subscription: bytes) -> set[str]:
    """Return the topics of the partitions that a member had when it joined."""
    rows = _read(ConsumerProtocolSubscription, subscription, 1).owned_partitions
    return _names(row.topic for row in rows)


def partitions_in(assignment: bytes) -> NumbersByTopic:
    rows = _read(ConsumerProtocolAssignment, assignment).assigned_partitions
    names = _names(row.topic for row in rows)
    return numbers_by_topic(
        {
            TopicPartition(row.topic, number)
            for row in rows
            for number in row.partitions
            if row.topic in names and 0 <= number < TOPIC_PARTITIONS_MAX
        }
    )


def subscription_of(topics: Sequence[str]) -> bytes:
    return _VERSION_0 + codec.encode(ConsumerProtocolSubscription(topics), 0)


def assignment_of(partitions: NumbersByTopic) -> bytes:
    rows = [ProtocolPartitions(topic, numbers) for topic, numbers in partitions.items()]
    return _VERSION_0 + codec.encode(ConsumerProtocolAssignment(rows), 0)


def _read[P: (ConsumerProtocolAssignment, ConsumerProtocolSubscription)](
    kind: type[P], data: bytes, version: int = 0
) -> P:
    try:
        return codec.decode(kind, version, data, len(_VERSION_0))
    except PeerViolation:
        return kind()


def _names(topics: Iterable[str]) -> set[str]:
    """Return those that can be names of topics, and fit one list of a request."""
    names = sorted({topic for topic in topics if len(topic) <= TOPIC_NAME_CHARS_MAX})
    return set(names[:ARRAY_ITEMS_MAX])
