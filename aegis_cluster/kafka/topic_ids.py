"""Topic ids: 16 bytes that name a topic for its whole life (KIP-516).

The idea: the controller gives each topic a random one. A topic without it is named by its first
partition's Raft group, because the cluster gives out each number once. Either way, a topic that is
deleted and created again gets another id.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aegis_cluster.ids import GROUPS_TOPIC
from aegis_cluster.kafka.leaders import Leaders
from aegis_cluster.kafka.offsets_topic import OFFSETS_TOPIC, visible

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from aegis_cluster.kafka.gateway import Gateway
    from aegis_cluster.wire.descriptions import TopicInfo

_PREFIX: Final = b"aegis-id"
"""Fills the first half, so that no id is zero, which means none."""


def topic_id(info: TopicInfo) -> bytes:
    """Return the topic's id."""
    return info.random_id or _PREFIX + info.partitions[0].group.to_bytes(8, "big")


class TopicNames:
    """The names of topics by their ids."""

    def __init__(self, gateway: Gateway) -> None:
        self._leaders = gateway.state(Leaders)
        self._metadata = gateway.cluster.metadata
        self._names: dict[bytes, str] = {}
        self._index = -1

    async def of(self, ids: Iterable[bytes]) -> Mapping[bytes, str]:
        """Return the names of at least those of these topics that exist. Raises `Unavailable`."""
        if not all(map(self._is_current, ids)):
            await self._leaders.topics([])  # tells the index, and takes few bytes
            if self._index != self._metadata.index:
                topics = visible(await self._leaders.topics(None))
                self._names = {topic_id(info): info.name for info in topics}
                self._index = self._metadata.index
        return self._names

    def _is_current(self, wanted: bytes) -> bool:
        name = self._names.get(wanted, "")
        info = self._metadata.topics.get(GROUPS_TOPIC if name == OFFSETS_TOPIC else name)
        return info is not None and topic_id(info) == wanted


def topic_with_id(topics: Iterable[TopicInfo], wanted: bytes) -> TopicInfo | None:
    """Return the topic with this id, or None if it is not among them."""
    return next((info for info in topics if topic_id(info) == wanted), None)
