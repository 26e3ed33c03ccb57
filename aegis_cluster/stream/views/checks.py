"""Checks the views over topics at a start, by the messages that these topics have.

A topic's columns are inferred from its messages. Those of captured tables come from the catalogs.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import ConfigError
from aegis_cluster.host.loop_thread import in_thread_to_end
from aegis_cluster.ids import TopicPartition
from aegis_cluster.stream.common.reading import read_some, stored_offsets
from aegis_cluster.stream.views.database import ViewError, bind_view
from aegis_cluster.stream.views.event_stores import check_upcasters
from aegis_cluster.stream.views.inputs import TableInput
from aegis_cluster.stream.views.messages import TopicInput, of_records

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.schemas.catalog import Catalog
    from aegis_cluster.stream.tables.specs import View

SAMPLED_OFFSETS: Final = 200
"""So many of the last offsets of each partition are read first."""
ADVICE: Final = "If no message has had a field yet, declare it with types="


async def way_of(
    engine: StreamingEngine, name: str, view: View, catalogs: Mapping[str, Catalog]
) -> str:
    """Return how a view follows changes; empty if that is not known yet. Raises `ConfigError`,
    `TopicNotFound`."""
    topics = {topic: await TopicInput.of(engine.session, view, topic) for topic in view.topics}
    for name_of_topic in topics:
        if engine.cluster.metadata.topic(name_of_topic).settings.holds_events:
            await check_upcasters(engine, name, view, name_of_topic)
    for most in (SAMPLED_OFFSETS, None):
        for topic in topics.values():
            await _infer_columns(engine, topic, most)
        inputs = [
            TableInput.of(source, catalogs) if source.table else topics[source.topic]
            for source in view.sources
        ]
        columns = tuple(found.columns for found in inputs if found is not None)
        if len(columns) < len(inputs):
            return ""
        try:
            return (await in_thread_to_end(partial(bind_view, view, columns))).way
        except ViewError as error:
            problem = error
    if empty := [topic.topic for topic in topics.values() if topic.is_empty]:
        return f"it is checked once {empty[0]} has messages"
    raise ConfigError(f"View {name} is wrong. {problem}. {ADVICE}.", key="sql")


async def _infer_columns(engine: StreamingEngine, topic: TopicInput, most: int | None) -> None:
    info = await engine.cluster.topic(topic.topic, engine.deadline(None))
    for number in range(len(info.partitions)):
        partition = TopicPartition(topic.topic, number)
        left = await stored_offsets(engine, partition, settled=True)
        left = left if most is None else left[-most:]
        while left:
            batches, left = await read_some(engine, partition, left)
            if batches := [*filter(len, batches)]:
                messages = of_records(number, batches, topic.decoder)
                await topic.prepare(messages)
                await in_thread_to_end(partial(topic.learn, messages))
    topic.settle()
