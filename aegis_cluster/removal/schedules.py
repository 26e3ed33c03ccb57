"""Plans the removal of a schedule. The messages and tasks of its past ticks stay."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from aegis_cluster.background.scheduling.store import ScheduleStore, scheduled_topics
from aegis_cluster.basics.topic_roles import SCHEDULES_PREFIX
from aegis_cluster.removal.plan import Artifact, Removal
from aegis_cluster.security.acl.model import Operation

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.removal.consumers import ConsumerIndex


async def plan_schedule(
    removal: Removal, engine: StreamingEngine, consumers: ConsumerIndex, topic: str, name: str
) -> None:
    of_topic = consumers.where(lambda consumer: consumer.consumer_id[:2] == ("schedule", topic))
    store = ScheduleStore(engine, topic)
    await store.require(Operation.DELETE)
    if topic in await scheduled_topics(engine):
        names = {schedule.name for schedule in await store.describe()}
        if name in names:
            removal.add([Artifact("schedule", f"{topic}/{name}")], partial(store.delete, name))
        names.update(consumer.consumer_id.name for consumer in of_topic if consumer.is_running)
        if names <= {name}:
            removal.add_topic(engine, SCHEDULES_PREFIX + topic)
    consumers.claim(
        removal, [consumer for consumer in of_topic if consumer.consumer_id.name == name]
    )
