"""Lets a worker that stops process what it has sent to repartition topics.

The next version of the application may have other steps, which could not take these records.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aegis_cluster.client.read.offsets import offsets_of
from aegis_cluster.errors import RequestTimeout
from aegis_cluster.stream.runtime.fill import BackfillTask

if TYPE_CHECKING:
    from aegis_cluster.client.read.subscriber import Subscriber
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.stream.runtime.active_tasks import ActiveTasks
    from aegis_cluster.stream.runtime.commits import Committer

DRAIN_S: Final = 2.0
"""The records that are left after this time wait for the next start."""
_POLL_S: Final = 0.02


async def drain(tasks: ActiveTasks, committer: Committer, subscriber: Subscriber) -> None:
    """Read no more sources, and process the worker's partitions of the repartition topics."""
    topology = tasks.layout.topology
    consumer = subscriber.consumer
    inner = [source for source, task in tasks.items() if task.is_behind_repartition]
    is_loading = any(
        isinstance(task, BackfillTask) or task.rebuild.is_active for task in tasks.values()
    )
    # A rebuild of live tables does without their records.
    has_streams = not all(map(topology.carries_rows, topology.repartitions.values()))
    if not (inner and has_streams) or is_loading or consumer.transactional.must_rewind:
        return
    read = consumer.buffer.positions()  # without those that are being revoked
    subscriber.pause([source for source in tasks if source not in inner and source in read])
    now = tasks.engine.cluster.now
    deadline = now() + DRAIN_S

    def is_behind(ends: dict[TopicPartition, int]) -> bool:
        positions = consumer.buffer.positions()
        return any(positions.get(source, end) < end for source, end in ends.items())

    for _ in topology.repartitions:  # each may feed the next
        await committer.commit()
        try:
            offsets = await offsets_of(tasks.engine.cluster, inner, deadline)
        except RequestTimeout:
            return
        ends = {source: kept.last_stable_offset for source, kept in offsets.items()}
        while is_behind(ends):
            if now() >= deadline or tasks.commit_cycle.is_full:
                return
            if batch := await subscriber.poll_batch(_POLL_S):
                await tasks.process(batch, 0, has_more=False)
