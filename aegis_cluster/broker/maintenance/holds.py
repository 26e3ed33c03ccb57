"""Asks the coordinators of queues before retention deletes records.

A queue with `keep_unfinished` holds back the deletion of its unacknowledged messages by age, and a
workflow that of its message by age and size. A queue may be in any partition of `__subscriptions`,
so all are asked, once for all logs of this shard that have something to delete.

The rule it protects: no record is deleted by age without a fresh answer from every coordinator.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.transactions.leaders import LeaderCache
from aegis_cluster.errors import AegisError, NotLeader, NotReady, PeerViolation
from aegis_cluster.ids import SUBSCRIPTIONS_TOPIC
from aegis_cluster.wire.messages.base import read
from aegis_cluster.wire.messages.subscription_admin import (
    AgedLog,
    AskRetentionHolds,
    RetentionHolds,
)

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.protocol import Reply

CALL_MS: Final = 2_000
REDIRECTS_MAX: Final = 3
HELD_MS: Final = 5_000
"""The pause before the coordinators are asked again about a log that a queue holds."""
LOGS_AT_ONCE: Final = 1_000
WARN_MS: Final = 60_000
SIZE_WAIT_MS: Final = 600_000
"""After so long without an answer, a limit of size applies regardless of workflows."""

log = logging.getLogger(__name__)


@dataclass(slots=True, eq=False)
class _Round:
    """One question to all coordinators."""

    partitions: list[Partition]
    unanswered: int
    lowest: dict[LogId, int] = field(default_factory=dict)
    workflows: dict[LogId, int] = field(default_factory=dict)
    error: AegisError | None = None


class HoldChecker:
    """Collects the logs that have old records, and asks about them together.

    delete: gets a partition, and the lowest offsets that a queue and a workflow need there, or
        None. Returns whether old records remain.
    """

    def __init__(
        self, env: Environment, delete: Callable[[Partition, int | None, int | None], bool]
    ) -> None:
        self._env = env
        self._delete = delete
        self._leaders = LeaderCache(env)
        self._wanted: dict[LogId, Partition] = {}
        self._held_until_ms: dict[LogId, int] = {}
        self._warn_ms: int | None = None
        self._failing_since_ms: int | None = None
        self.is_asking = False

    @property
    def holds_by_size(self) -> bool:
        """Whether a deletion by size waits for the answer too. It must not cost the node's disk."""
        env = self._env
        since_ms = self._failing_since_ms
        is_in_time = since_ms is None or env.now_ms < since_ms + SIZE_WAIT_MS
        return is_in_time and not env.store.space.is_full

    @property
    def is_needed(self) -> bool:
        """Whether the cluster may have a queue that holds records."""
        return SUBSCRIPTIONS_TOPIC in self._env.metadata.topics

    def add(self, partition: Partition) -> None:
        """Have the next `ask` include a log."""
        if self._held_until_ms.get(partition.log_id, 0) <= self._env.now_ms:
            self._wanted[partition.log_id] = partition

    def ask(self) -> None:
        """Ask about the collected logs, unless a question is under way."""
        if self.is_asking or not self._wanted:
            return
        partitions = [self._wanted.pop(log_id) for log_id in list(self._wanted)[:LOGS_AT_ONCE]]
        logs = tuple(AgedLog(p.name.topic, p.log_id, p.log_start_offset) for p in partitions)
        coordinators = self._env.metadata.topics[SUBSCRIPTIONS_TOPIC].partitions
        asking = _Round(partitions, len(coordinators))
        self.is_asking = True
        for placed in coordinators:
            self._call(
                asking, placed.log_id, AskRetentionHolds(placed.partition, logs), REDIRECTS_MAX
            )

    def _call(
        self, asking: _Round, log_id: LogId, request: AskRetentionHolds, redirects: int
    ) -> None:
        answered = partial(self._answered, asking, log_id, request, redirects)
        if (leader := self._leaders.of(log_id)) is None:
            answered(NotReady("This node does not know the partition."))
        else:
            self._env.call(leader, request, answered, wait_ms=CALL_MS)

    def _answered(
        self,
        asking: _Round,
        log_id: LogId,
        request: AskRetentionHolds,
        redirects: int,
        reply: Reply | AegisError,
    ) -> None:
        if isinstance(reply, AegisError):
            self._leaders.failed(log_id, reply)
            if isinstance(reply, NotLeader) and redirects:
                self._call(asking, log_id, request, redirects - 1)
                return
            asking.error = reply
        else:
            try:
                holds = read(RetentionHolds, reply.fields)
                for held, offset in holds.lowest:
                    asking.lowest[held] = min(offset, asking.lowest.get(held, offset))
                for held, offset in holds.workflows:
                    asking.workflows[held] = min(offset, asking.workflows.get(held, offset))
            except PeerViolation as error:
                asking.error = error
        asking.unanswered -= 1
        if not asking.unanswered:
            self.is_asking = False
            self._conclude(asking)

    def _conclude(self, asking: _Round) -> None:
        now_ms = self._env.now_ms
        if asking.error is not None:
            self._failing_since_ms = self._failing_since_ms or now_ms
            self._warn(asking.error)
            return
        self._warn_ms = None
        self._failing_since_ms = None
        self._held_until_ms = {at: ms for at, ms in self._held_until_ms.items() if ms > now_ms}
        for partition in asking.partitions:
            log_id = partition.log_id
            if self._delete(partition, asking.lowest.get(log_id), asking.workflows.get(log_id)):
                self._held_until_ms[log_id] = now_ms + HELD_MS

    def _warn(self, error: AegisError) -> None:
        """Log a failure that lasts longer than an election."""
        now_ms = self._env.now_ms
        if self._warn_ms is not None and now_ms < self._warn_ms:
            return
        if self._warn_ms is not None:
            log.warning(
                "Retention deletes nothing by age, because a partition of %s does not say what its"
                " queues still need. `aegis explain topic %s` says why. %s",
                SUBSCRIPTIONS_TOPIC,
                SUBSCRIPTIONS_TOPIC,
                error,
            )
        self._warn_ms = now_ms + WARN_MS
