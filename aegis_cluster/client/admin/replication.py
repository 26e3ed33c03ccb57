"""Gives every topic of a grown cluster its replicas, and waits until they have all data."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

from aegis_cluster.basics.topic_roles import METADATA_TOPIC, is_internal_topic
from aegis_cluster.client.admin import moves
from aegis_cluster.client.admin.status import SHARD_TIMEOUT_S, take_status_snapshot
from aegis_cluster.client.admin.status_snapshot import REASONS
from aegis_cluster.errors import Forbidden, RequestTimeout, TopicNotFound
from aegis_cluster.wire.messages.moves import Rebalance

if TYPE_CHECKING:
    from aegis_cluster.client.admin.status_snapshot import PartitionStatus, StatusSnapshot
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.ids import LogId


async def replicate_all(
    cluster: ClusterClient, replicas: int, timeout_s: float, on_progress: Callable[[int, int], None]
) -> None:
    """Return when every log has at least so many voters, and each was seen in sync.

    on_progress: gets the bytes that all replicas have, and those that they will have.

    Raises `RequestTimeout` after `timeout_s` without progress, and `Forbidden`.
    """
    sizes: dict[LogId, int] = {}  # as first seen, so that new writes do not count as progress
    done: set[LogId] = set()
    best = (0, 0)
    deadline = cluster.deadline(timeout_s)
    while True:
        await _widen_topics(cluster, replicas, timeout_s)
        snapshot = await take_status_snapshot(cluster, cluster.deadline(SHARD_TIMEOUT_S))
        if any(len(row.replicas) < replicas for row in snapshot.hidden):
            raise Forbidden(
                "ACLs hide topics from this user, so it cannot replicate them. Set"
                " AEGIS_STREAMING__SECURITY__KEY to the key of a user who may alter all topics."
                " `aegis keys new NAME` creates one; copy its .pub file to nodes/keys/clients."
            )
        rows = {
            f"{t}/{n}": row
            for t, partitions in snapshot.topics.items()
            for n, row in enumerate(partitions)
        }
        rows[METADATA_TOPIC] = snapshot.metadata
        for row in rows.values():
            if row.report is not None:
                sizes.setdefault(row.log, row.report.bytes or 0)
                if len({*row.in_sync} & {*row.report.voters}) >= replicas:
                    done.add(row.log)
        waiting = next((name for name, row in rows.items() if row.log not in done), None)
        if waiting is None:
            return
        copied = _copied(snapshot, sizes)
        on_progress(copied, max(copied, replicas * sum(sizes.values())))
        if (len(done), copied) > best:
            best = (len(done), copied)
            deadline = cluster.deadline(timeout_s)
        elif cluster.now() > deadline:
            why = _why(snapshot, rows[waiting])
            raise RequestTimeout(f"Nothing was copied for {timeout_s:g} s; {waiting} {why}.")
        await asyncio.sleep(moves.LOOK_EVERY_S)


async def spread_leaders(cluster: ClusterClient, timeout_s: float) -> None:
    """Rebalance, since the first node still leads everything. A long one goes on without us."""
    with suppress(RequestTimeout):
        deadline = cluster.deadline(timeout_s)
        await moves.ask(cluster, Rebalance(), deadline)
        await moves.follow(cluster, moves.is_balanced, deadline=deadline)


async def _widen_topics(cluster: ClusterClient, replicas: int, timeout: float) -> None:
    """Raise the replication factors. The controller does that for the coordinators' topics."""
    await cluster.refresh(None, cluster.deadline(timeout))
    for name, info in list(cluster.metadata.topics.items()):
        if info.replication_factor < replicas and not is_internal_topic(name):
            with suppress(TopicNotFound):
                deadline = cluster.deadline(timeout)
                await cluster.alter_topic(
                    name, partitions=None, replicas=replicas, changes={}, deadline=deadline
                )


def _copied(snapshot: StatusSnapshot, sizes: dict[LogId, int]) -> int:
    shards = (shard for statuses in snapshot.nodes.values() for shard in statuses if shard)
    return sum(
        min(replica.bytes or 0, sizes.get(replica.group, 0))
        for s in shards
        for replica in s.replicas
    )


def _why(snapshot: StatusSnapshot, row: PartitionStatus) -> str:
    if row.out_of_sync:
        lag = row.out_of_sync[0]
        return f"waits for {snapshot.name_of(lag.node)}, which {REASONS[lag.reason]}"
    return "has no leader" if row.leader is None else "has too few replicas"
