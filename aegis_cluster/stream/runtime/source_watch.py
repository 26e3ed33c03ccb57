"""Lets a worker check the sources of its views regularly, and whenever somebody waits for one."""

from __future__ import annotations

from contextlib import ExitStack, closing
from typing import TYPE_CHECKING

from aegis_cluster.client.connection.retries import retry_transient
from aegis_cluster.client.message import Offset
from aegis_cluster.ids import TopicPartition
from aegis_cluster.stream.common.progress_records import KEY_OF_REQUEST
from aegis_cluster.stream.common.reading import stored_offsets
from aegis_cluster.stream.views.dialects.definition_watch import DefinitionWatch

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.stream.runtime.pacing import ViewPacing
    from aegis_cluster.stream.topology import Topology


async def watch_sources(engine: StreamingEngine, topology: Topology, pacing: ViewPacing) -> None:
    """Run until cancelled. A request's number is the offset after its record."""
    queries = [view.spec.origin for view in topology.views if view.spec.origin]
    partition = TopicPartition(topology.shown_topic, 0)
    asked = (await retry_transient(lambda: stored_offsets(engine, partition))).stop
    with ExitStack() as stack:
        watches = []
        for address in dict.fromkeys(query.address for query in queries):
            of_source = [query for query in queries if query.address == address]
            watches.append(stack.enter_context(closing(DefinitionWatch(address, of_source, asked))))
        async with engine.subscribe(partition.topic, start=Offset.at(asked)) as messages:
            async for message in messages:
                if message.key == KEY_OF_REQUEST:
                    pacing.hurry(engine.cluster.now())
                    for watch in watches:
                        watch.ask(message.offset + 1)
