"""Says what more partitions will mean for the readers and writers of a topic."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aegis_cluster.client.admin.status import take_status_snapshot
from aegis_cluster.client.connection.coordinators import list_groups
from aegis_cluster.client.read.many_groups import describe_all
from aegis_cluster.errors import AegisError, SubscriptionNotFound
from aegis_cluster.stream.admin.readers import affected_processors

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine

ANSWER_S: Final = 5.0
_UNFENCED: Final = {
    "kafka": (
        "Kafka producers have written here within a day. librdkafka and idempotent producers switch"
        " at their next write, but what they have queued by then may be out of order. Others switch"
        " after `metadata.max.age.ms`. For a strict order, stop them meanwhile. A processor whose"
        " state has moved rejects a record that is not in its key's partition."
    ),
}


async def effects_of_growth(engine: StreamingEngine, topic: str, count: int) -> list[str]:
    """Return a sentence for each reader of a topic, and for writers that need care."""
    effects = []
    for what, asked in (
        ("groups and processors", _groups(engine, topic, count)),
        ("queues", _queues(engine, topic)),
        ("writers", _writers(engine, topic)),
    ):
        try:
            effects += await asked
        except AegisError as error:
            effects.append(f"The {what} of {topic} are not known: {error}")
    return effects


async def _groups(engine: StreamingEngine, topic: str, count: int) -> list[str]:
    before = len(engine.cluster.metadata.topic(topic).partitions)
    listed = await list_groups(engine.cluster, engine.deadline(ANSWER_S))
    of_kafka = {group.name for group in listed if group.hosted}
    processors = await affected_processors(engine, topic)
    known = {processor.application_id for processor in processors}
    effects = [f"Processor {name} {effect}." for name, effect, _ in processors]
    for group in await describe_all(engine.session, ANSWER_S):
        if topic not in group.topics or group.type == "share" or group.name in known:
            continue
        if group.name not in of_kafka:
            effect = "finishes the present messages in all partitions before it reads newer ones"
        elif count % before == 0:
            effect = (
                "(Kafka) gets the new partitions once it has committed the present messages, or has"
                " committed nothing for 20 seconds"
            )
        else:
            effect = (
                "(Kafka) may read a key's new messages before its older ones. A multiple of"
                f" {before} partitions avoids that"
            )
        effects.append(f"Group {group.name} {effect}.")
    return effects


async def _queues(engine: StreamingEngine, topic: str) -> list[str]:
    effects = []
    for listing in await engine.list_subscriptions(topic, timeout=ANSWER_S):
        queue = engine.persistent_subscription(topic, listing.name)
        try:
            is_ordered = (await queue.describe(timeout=ANSWER_S)).config.ordered
        except SubscriptionNotFound:
            continue
        effect = "keeps the order of each key" if is_ordered else "is not affected"
        effects.append(f"Queue {listing.name} {effect}.")
    return effects


async def _writers(engine: StreamingEngine, topic: str) -> list[str]:
    snapshot = await take_status_snapshot(engine.cluster, engine.deadline(ANSWER_S))
    reports = (row.report for row in snapshot.topics.get(topic, ()) if row.report)
    kinds = {kind for report in reports for kind in report.unfenced_writers or ()}
    return [text for kind, text in _UNFENCED.items() if kind in kinds]
