"""Has the controller fix a topic's partitioner, before this client places a key by it."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import TYPE_CHECKING

from aegis_cluster.basics.concurrency.waiting import locked_by_deadline
from aegis_cluster.errors import OutcomeUnknown, RequestTimeout
from aegis_cluster.wire.messages.records import FixPartitioner

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.wire.batch import Row
    from aegis_cluster.wire.descriptions import TopicInfo


def has_keys(rows: Iterable[Row]) -> bool:
    return any(row[1] is not None for row in rows)


async def with_partitioner(cluster: ClusterClient, info: TopicInfo, deadline: float) -> TopicInfo:
    """Return the description by which to place keys. Only a topic's first keyed write waits.

    Raises `InvalidTopic`, `TopicNotFound`, `RequestTimeout`, `Unavailable`, `Forbidden`.
    """
    metadata = cluster.metadata
    if not info.awaits_partitioner(metadata.release):
        return info
    lock = cluster.partitioner_locks.setdefault(info.name, asyncio.Lock())
    late = RequestTimeout(f"The partitioner of {info.name} was not found in time.")
    async with locked_by_deadline(
        lock, deadline, late
    ):  # one caller asks, and all keep their order
        while metadata.topic(info.name).awaits_partitioner(metadata.release):
            try:
                done = await cluster.ask_controller(FixPartitioner(info.name), deadline)
            except OutcomeUnknown as error:  # no message has been sent
                raise RequestTimeout(str(error)) from error
            await cluster.refresh([info.name], deadline, done.index)
    return metadata.topic(info.name)
