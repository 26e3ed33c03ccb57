"""Lets a test check whether the loop around a subscriber has nothing left to do."""

from __future__ import annotations

from collections.abc import Mapping
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING

from aegis_cluster.client.read.consumer_group import ConsumerGroup

if TYPE_CHECKING:
    from aegis_cluster.client.read.consumer import TopicConsumer
    from aegis_cluster.ids import TopicPartition


async def is_caught_up(consumer: TopicConsumer, ends: Mapping[TopicPartition, int]) -> bool:
    """Whether it waits for messages at these ends, and its group leaves no partition unread."""
    buffer = consumer.buffer
    if consumer.is_closed or not buffer.is_waiting:
        return False
    topics = consumer.topics.all
    wanted = {p for p in ends if any(fnmatchcase(p.topic, topic) for topic in topics)}
    if consumer.membership is not None and wanted - buffer.positions().keys():
        group = await ConsumerGroup(consumer.session, consumer.membership.group).describe()
        others = (
            other for other in group.members if other.member_id != consumer.membership.member_id
        )
        wanted.difference_update(*(member.assigned for member in others))
    positions = buffer.positions()
    wanted = wanted.difference(buffer.paused, buffer.delayed)
    return buffer.is_waiting and all(positions.get(p, -1) >= ends[p] for p in wanted)
