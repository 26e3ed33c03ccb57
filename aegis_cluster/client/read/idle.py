"""Tells a test whether the loop around a subscriber has nothing left to do."""

from __future__ import annotations

from collections.abc import Mapping
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING

from aegis_cluster.client.read.consumer_group import ConsumerGroup

if TYPE_CHECKING:
    from aegis_cluster.client.read.subscriber import Subscriber
    from aegis_cluster.ids import TopicPartition


async def is_caught_up(subscriber: Subscriber | None, ends: Mapping[TopicPartition, int]) -> bool:
    """Whether it waits for messages at these ends, and its group leaves no partition unread."""
    if subscriber is None or subscriber.is_closed or not subscriber._buffer.is_waiting:
        return False
    buffer, topics = subscriber._buffer, subscriber._topics.all
    wanted = {p for p in ends if any(fnmatchcase(p.topic, topic) for topic in topics)}
    if subscriber.group_id and wanted - buffer.positions().keys():
        group = await ConsumerGroup(subscriber._session, subscriber.group_id).describe()
        others = (it for it in group.members if it.member_id != subscriber.member_id)
        wanted.difference_update(*(member.assigned for member in others))
    positions, wanted = buffer.positions(), wanted.difference(buffer.paused, buffer._delayed)
    return buffer.is_waiting and all(positions.get(p, -1) >= ends[p] for p in wanted)
