"""Topic ids: 16 bytes that name a topic for its whole life (KIP-516).

The idea: the controller gives each topic a random one. A topic without it is named by its first
partition's Raft log, because the cluster gives out each number once. Either way, a topic that is
deleted and created again gets another id.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final
from weakref import WeakKeyDictionary

from aegis_cluster.basics.changes import ChangeCursor
from aegis_cluster.ids import GROUPS_TOPIC
from aegis_cluster.kafka.leaders import LeaderCache
from aegis_cluster.kafka.offsets_topic import OFFSETS_TOPIC, visible_changes

if TYPE_CHECKING:
    from aegis_cluster.kafka.gateway import Gateway, Peer
    from aegis_cluster.wire.descriptions import TopicInfo

_PREFIX: Final = b"aegis-id"
"""Fills the first half, so that no id is zero, which means none."""
SUCCESSOR_S: Final = 3.0
"""Three heartbeats of a member."""
_DELETED_MAX: Final = 100
"""Deleted topics that are remembered for one connection."""


def topic_id(info: TopicInfo) -> bytes:
    """Return the topic's id."""
    return info.random_id or _PREFIX + info.identity.to_bytes(8, "big")


class TopicNames:
    """The names of topics by their ids.

    librdkafka takes the id of a topic that was created again from any metadata, and goes on at its
    old offsets. So a connection that has read the old topic gets the new one only after a pause, in
    which a group of KIP-848 takes the old partitions away.
    """

    def __init__(self, gateway: Gateway) -> None:
        self._leaders = gateway.state(LeaderCache)
        self._cluster = gateway.cluster
        self._metadata = gateway.cluster.metadata
        self._names: dict[bytes, str] = {}
        self._ids: dict[str, bytes] = {}
        self._index = -1
        self._follower = ChangeCursor()  # a cursor in the list of changed topics
        self._read: WeakKeyDictionary[Peer, dict[str, tuple[bytes, float]]] = WeakKeyDictionary()
        """By name, the id that a connection has asked for last, and from when it is served."""

    async def of(self, peer: Peer, ids: Sequence[bytes]) -> dict[bytes, str]:
        """Return the names of those of these topics that the client gets. Raises `Unavailable`."""
        if not all(map(self._is_current, ids)):
            await self.renew()
        read = self._read.setdefault(peer, {})
        now = self._cluster.now()
        if len(read) > len(self._names) + _DELETED_MAX:
            read.clear()
        names = {asked: self._names[asked] for asked in ids if asked in self._names}
        for wanted, name in names.items():
            if read.setdefault(name, (wanted, now))[0] != wanted:
                read[name] = wanted, now + SUCCESSOR_S
        return {wanted: name for wanted, name in names.items() if read[name][1] <= now}

    async def renew(self) -> None:
        """Bring the names up to date. Raises `Unavailable`."""
        await self._leaders.catch_up([])  # loads the index
        if self._index == self._metadata.index:
            return
        await self._leaders.catch_up(None)
        self._index = self._metadata.index
        for name, info in visible_changes(self._metadata, self._follower, self._ids).items():
            self._names.pop(self._ids.pop(name, b""), None)
            if info is not None:
                self._ids[name] = topic_id(info)
                self._names[topic_id(info)] = name

    def name_of(self, wanted: bytes) -> str | None:
        """Return the topic that had this id at the last `renew`."""
        return self._names.get(wanted)

    def _is_current(self, wanted: bytes) -> bool:
        name = self._names.get(wanted, "")
        info = self._metadata.topics.get(GROUPS_TOPIC if name == OFFSETS_TOPIC else name)
        return info is not None and topic_id(info) == wanted
