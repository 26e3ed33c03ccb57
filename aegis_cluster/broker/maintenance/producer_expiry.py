"""Lets compacted topics forget the producers that have ended.

Compaction removes their batches, but their sequence numbers would stay in every snapshot, and a
small table would keep ten thousand of them. Nothing says that a producer has ended, so it counts
as ended after a week without a write. The leader puts that time into the log, so that all replicas
forget the same producers.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgpack

from aegis_cluster.broker.replica.check_rotation import StaggeredCheck
from aegis_cluster.broker.replica.settled import UNUSED_BEFORE
from aegis_cluster.errors import Refused
from aegis_cluster.limits import PRODUCER_EXPIRY_MS

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.replica.partition import Partition

EVERY_MS = 10_000
EXPIRY_MS = PRODUCER_EXPIRY_MS
STEPS: Final = 28
"""Producers expire in at most this many sets within that time, since each costs a snapshot."""
UNTIMED_MAX: Final = 16
"""Transactional producers have no age before the first such frame, which so many are worth."""


class ProducerExpiry:
    """Checks the partitions that one shard leads."""

    def __init__(self, env: Environment) -> None:
        self._env = env
        self._rotation = StaggeredCheck(env.partitions)
        env.registry.register(jobs=[(EVERY_MS, self._check)])

    def _check(self) -> None:
        for partition in self._rotation.due():
            if self._is_due(partition):
                payload = msgpack.packb({UNUSED_BEFORE: partition.time.ago(EXPIRY_MS)})
                with suppress(Refused):  # the next check tries again
                    partition.append_state_entry(payload)

    def _is_due(self, partition: Partition) -> bool:
        topic = self._env.topic_of(partition.log_id)
        is_compacted = topic is not None and topic.settings.compacts and not partition.is_internal
        if not (is_compacted and partition.is_ready_leader):
            return False
        producers = partition.state.producers
        oldest_ms = producers.oldest_write_ms()
        if oldest_ms is None:
            return False
        if oldest_ms := oldest_ms or partition.state.settled.timed_since_ms:
            return oldest_ms < partition.time.ago(EXPIRY_MS + EXPIRY_MS // STEPS)
        return producers.in_memory + producers.archived >= UNTIMED_MAX
