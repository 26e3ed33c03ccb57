"""The status of each imported topic, in a topic whose records expire after a month."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from aegis_cluster.basics.topic_roles import PROCESSOR
from aegis_cluster.client.message import Message
from aegis_cluster.client.read.follower import TopicFollower
from aegis_cluster.client.topics import TopicConfig, create_topic
from aegis_cluster.errors import TopicNotFound
from aegis_cluster.migration.planning import STATUS_TOPIC
from aegis_cluster.migration.target import REQUEST_S

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.wire.records import Record

CONFIG: Final = TopicConfig(cleanup="compact,delete", retention="30d", max_message_size="8MB")


class TopicStatus(msgspec.Struct):
    """A topic, as an import or a cutover has last seen it.

    starts, ends: of the source's partitions.
    groups: the offsets that a cutover has begun to copy, by group and partition.
    """

    source: str
    time_ms: int
    starts: list[int] = []
    ends: list[int] = []
    blockers: list[str] = []
    error: str = ""
    is_following: bool = False
    has_properties: bool = False
    groups: dict[str, dict[int, int]] = {}


class StatusStore(TopicFollower):
    """The newest status of each topic."""

    def __init__(self, engine: StreamingEngine) -> None:
        super().__init__(STATUS_TOPIC)
        self._engine = engine
        self._statuses: dict[str, TopicStatus] = {}

    def reset(self) -> None:
        self._statuses = {}

    def apply(self, partition: int, record: Record) -> None:
        key = (record.key or b"").decode(errors="replace")
        self._statuses.pop(key, None)
        with suppress(msgspec.DecodeError):  # as a tombstone is
            self._statuses[key] = msgspec.json.decode(record.value or b"", type=TopicStatus)

    async def read(self) -> dict[str, TopicStatus]:
        cluster = self._engine.cluster
        try:
            await self.catch_up(cluster, cluster.deadline_in(REQUEST_S))
        except TopicNotFound:
            return {}
        return dict(self._statuses)

    async def write(self, statuses: Mapping[str, TopicStatus | None]) -> None:
        if not statuses:
            return
        engine = self._engine
        if STATUS_TOPIC not in engine.cluster.metadata.topics:
            deadline = engine.deadline(REQUEST_S)
            await create_topic(
                engine.session, STATUS_TOPIC, CONFIG, deadline, exist_ok=True, role=PROCESSOR
            )
        messages = [status_message(key, status) for key, status in statuses.items()]
        await engine.publish_many(STATUS_TOPIC, messages, timeout=REQUEST_S)


def status_message(key: str, status: TopicStatus | None) -> Message:
    return Message(key, status and msgspec.json.encode(status))


def cutover_key(topic: str) -> str:
    """A cutover has keys of its own, because an import may run beside it."""
    return f"cutover {topic}"
