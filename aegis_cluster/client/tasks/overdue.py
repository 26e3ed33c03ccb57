"""Finds a task by scanning its topic, after the coordinator has forgotten the task's name.

That happens when its queue keeps a task beyond the retention. Only
unfinished and failed messages that are older than the retention are read, so the search costs one
request in a topic without any.
"""

from __future__ import annotations

from contextlib import aclosing
from typing import TYPE_CHECKING

from aegis_cluster.client.message import now_ms
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.client.tasks.topic_scan import TopicScan
from aegis_cluster.wire.messages.tasks import UNFINISHED, State, key_at, key_named
from aegis_cluster.wire.task_header import header_in

if TYPE_CHECKING:
    from aegis_cluster.client.tasks.calls import TaskClient
    from aegis_cluster.ids import LogId


async def find_overdue(calls: TaskClient, key: str, deadline: float) -> str | None:
    """Convert a task's key from the form `#NAME` to `LOG.OFFSET`; None if it is not found."""
    for log, offsets in (await _older_than_retention(calls, deadline)).items():
        for state in (UNFINISHED, State.FAILED.value):
            scan = TopicScan(calls, state, 0, deadline)
            async with aclosing(scan.backwards(log, offsets)) as batches:
                async for batch in batches:
                    for cursor, record in batch:
                        header = header_in(record.headers)
                        if header is not None and key_named(header.terms.name) == key:
                            return key_at(*cursor.position)
    return None


async def _older_than_retention(calls: TaskClient, deadline: float) -> dict[LogId, range]:
    cluster = calls.cluster
    retention_ms = cluster.metadata.topic(calls.topic).settings.retention_ms
    if retention_ms is None:
        return {}
    time_ms = max(0, now_ms() - retention_ms)
    ends = await list_offsets(cluster, calls.topic, deadline, time_ms=time_ms)
    partitions = cluster.metadata.topic(calls.topic).partitions
    return {
        partitions[number].log_id: range(
            found.log_start, found.last_stable_offset if found.at_time is None else found.at_time
        )
        for number, found in ends.items()
    }
