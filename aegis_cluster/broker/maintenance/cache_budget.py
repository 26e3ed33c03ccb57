"""Keeps the caches of producers, event streams and frames within one budget for a shard.

The first two have limits of their own, and frames get what these leave. Frames yield because they
are the cheapest to read again: the operating system has usually cached them too.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.events.table import EventStateMachine
from aegis_cluster.limits import SHARD_CACHES_BYTES, TAIL_CACHE_BYTES, TAIL_CACHE_BYTES_MIN

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.events.backing import RowBudget
    from aegis_cluster.broker.replica.producer_memory import ProducerMemory

EVERY_MS: Final = 1_000
PRODUCER_BYTES: Final = 1_000
"""The measured size of a producer in one partition."""
ROW_BYTES: Final = 500
"""The measured size of an event stream, or of the ids of an append."""


class CacheBudget:
    """Resizes the cache of frames."""

    def __init__(self, env: Environment, producers: ProducerMemory, rows: RowBudget) -> None:
        self._env = env
        self._producers = producers
        self._rows = rows
        env.registry.register(jobs=[(EVERY_MS, self._resize)])

    def _resize(self) -> None:
        env = self._env
        partitions = filter(None, map(env.partitions.get, self._rows.logs))
        rows = sum(partition.state.of(EventStateMachine).rows_in_memory for partition in partitions)
        used = self._producers.used * PRODUCER_BYTES + rows * ROW_BYTES
        left = max(SHARD_CACHES_BYTES - used / env.context.memory_share, TAIL_CACHE_BYTES_MIN)
        env.store.cache.share = min(1.0, left / TAIL_CACHE_BYTES)
