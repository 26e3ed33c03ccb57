"""Frees what a shard keeps only for speed, once that is old.

Caches and the cluster's own logs have limits by size. A cluster with little traffic takes months to
reach them, and would grow all that time. So they also have a limit by age.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final, Protocol

from aegis_cluster.broker.events.table import EventStateMachine
from aegis_cluster.errors import Corruption
from aegis_cluster.wire.protocol import encode_probe

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.network.clients import Client
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.ids import LogId

GENERATION_MS: Final = 30_000
"""A frame is cached for one to two such intervals. Slower readers use the disk."""
HOUR_MS: Final = 3_600_000
DAY_MS: Final = 24 * HOUR_MS
FRAMES_PER_TICK: Final = 2_000
CONNECTIONS_PER_TICK: Final = 100
REPLICAS_PER_TICK: Final = 4
TERMS_KEPT: Final = 2


class Registry(Protocol):
    """The connections that have completed a handshake at some listeners."""

    def __iter__(self) -> Iterator[Client]: ...

    def remove(self, client: Client) -> None: ...


class IdleEviction:
    """Ages cached frames, then connections every hour and replicas every day, in small steps.

    registries: the connections of clients and of peers.
    """

    def __init__(self, env: Environment, registries: Sequence[Registry]) -> None:
        self._env = env
        self._registries = registries
        self._connections: list[tuple[Registry, Client]] = []
        self._logs: list[LogId] = []
        self._has_old_frames = False
        env.registry.register(
            jobs=[
                (GENERATION_MS, self._begin_generation),
                (HOUR_MS, self._begin_hour),
                (DAY_MS, self._begin_day),
                (0, self._step),
            ]
        )

    def _begin_generation(self) -> None:
        self._env.store.cache.next_generation()
        self._has_old_frames = True

    def _begin_hour(self) -> None:
        self._connections = [
            (registry, client) for registry in self._registries for client in registry
        ]

    def _begin_day(self) -> None:
        self._logs = list(self._env.partitions)

    def _step(self) -> None:
        if self._has_old_frames:
            self._has_old_frames = self._env.store.cache.evict_old(FRAMES_PER_TICK)
        for _ in range(min(len(self._connections), CONNECTIONS_PER_TICK)):
            registry, client = self._connections.pop()
            if not self._is_connected(client):
                registry.remove(client)
        for _ in range(min(len(self._logs), REPLICAS_PER_TICK)):
            partition = self._env.partitions.get(self._logs.pop())
            if partition is not None and partition.integrity.is_usable:
                self._age(partition)

    def _is_connected(self, client: Client) -> bool:
        """Probe a connection, because ZeroMQ does not say whose connection has ended."""
        transport = self._env.transport
        is_congested = transport.unsent(client.listener, client.origin) > 0
        return is_congested or transport.reply(client.listener, client.origin, encode_probe())

    def _age(self, partition: Partition) -> None:
        """Move the state of a replica to disk. Retention then cuts the cluster's own logs."""
        if self._env.store.space.is_full:
            return
        has_written = False
        for events in partition.state.auxiliary_machines.values():
            if isinstance(events, EventStateMachine):
                with suppress(Corruption):  # it was reported, and the replica will be rebuilt
                    has_written = events.free_memory()
        has_commands = (
            partition.is_command_log and partition.high_watermark > partition.snapshot.offset
        )
        if has_written or has_commands:
            partition.want_snapshot()
        if partition.is_internal and _has_only_elections(partition):
            # Retention deletes the closed segment once another frame follows.
            self._env.store.compactions.roll(partition.log_id)


def _has_only_elections(partition: Partition) -> bool:
    """Whether a log has no records, but the frames with which several leaders have begun."""
    is_empty = partition.log_start_offset == partition.log.end_offset
    return is_empty and len(partition.replica.log.term_runs) > TERMS_KEPT
