"""Asks the coordinators of queues before retention or compaction removes records.

No record is removed without a fresh answer from every partition of `__subscriptions`, since a queue
may be in any of them. One question covers all logs of this shard that have something to remove.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.broker.transactions.leaders import LeaderCache
from aegis_cluster.errors import AegisError, NotLeader, NotReady, PeerViolation
from aegis_cluster.ids import DELAYED_TOPIC, SUBSCRIPTIONS_TOPIC
from aegis_cluster.versions import FULL_TOPICS, supports_feature
from aegis_cluster.wire.messages.base import read
from aegis_cluster.wire.messages.subscription_admin import (
    AgedLog,
    AskRetentionHolds,
    NoteFullLog,
    RetentionHolds,
)
from aegis_cluster.wire.partitioner import partition_for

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

log = logging.getLogger(__name__)


class Hold(NamedTuple):
    """The answer about one log.

    needed: the lowest offset that a queue needs; None if no queue reads the log.
    end: where the log ended at the question. A queue that is newer may need what follows.
    backlog: where the work begins that counts toward a limit of size.
    """

    needed: int | None
    end: int
    backlog: int | None = None

    @property
    def free_to(self) -> int:
        return self.end if self.needed is None else min(self.needed, self.end)


@dataclass(slots=True, eq=False)
class _Round:
    """One question to all coordinators."""

    partitions: list[Partition]
    ends: list[int]
    unanswered: int
    lowest: dict[LogId, int] = field(default_factory=dict)
    backlogs: dict[LogId, int] = field(default_factory=dict)
    error: AegisError | None = None


class HoldChecker:
    """Collects the logs that have old records, and asks about them together.

    on_answer: gets a partition with its hold. Returns whether to wait before the next question.
    """

    def __init__(self, env: Environment, on_answer: Callable[[Partition, Hold], bool]) -> None:
        self._env = env
        self._on_answer = on_answer
        self._leaders = LeaderCache(env)
        self._wanted: dict[LogId, Partition] = {}
        self._held_until_ms: dict[LogId, int] = {}
        self._warn_ms: int | None = None
        self.is_asking = False

    @property
    def is_needed(self) -> bool:
        """Whether the cluster may have a queue that holds records."""
        return SUBSCRIPTIONS_TOPIC in self._env.metadata.topics

    def add(self, partition: Partition) -> None:
        """Have the next `ask` include a log."""
        if self._held_until_ms.get(partition.log_id, 0) <= self._env.now_ms:
            self._wanted[partition.log_id] = partition

    def hurry(self, partition: Partition) -> None:
        """End the pause for a log, whose settings have changed."""
        self._held_until_ms.pop(partition.log_id, None)

    def ask(self) -> None:
        """Ask about the collected logs, unless a question is under way."""
        if self.is_asking or not self._wanted:
            return
        partitions = [self._wanted.pop(log_id) for log_id in list(self._wanted)[:LOGS_AT_ONCE]]
        logs = tuple(map(_aged, partitions))
        coordinators = self._env.metadata.topics[SUBSCRIPTIONS_TOPIC].partitions
        asking = _Round(partitions, [p.high_watermark for p in partitions], len(coordinators))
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
                for held, offset in holds.backlogs or holds.lowest:
                    asking.backlogs[held] = min(offset, asking.backlogs.get(held, offset))
            except PeerViolation as error:
                asking.error = error
        asking.unanswered -= 1
        if not asking.unanswered:
            self.is_asking = False
            self._conclude(asking)

    def _conclude(self, asking: _Round) -> None:
        now_ms = self._env.now_ms
        if asking.error is not None:
            self._warn(asking.error)
            return
        self._warn_ms = None
        self._held_until_ms = {at: ms for at, ms in self._held_until_ms.items() if ms > now_ms}
        for partition, end in zip(asking.partitions, asking.ends, strict=True):
            log_id = partition.log_id
            was_full = partition.admission.full_at is not None
            hold = Hold(asking.lowest.get(log_id), end, asking.backlogs.get(log_id))
            if self._on_answer(partition, hold):
                self._held_until_ms[log_id] = now_ms + HELD_MS
            if was_full or partition.admission.full_at is not None:
                self._tell_scheduler(partition)

    def _tell_scheduler(self, partition: Partition) -> None:
        """Have delayed messages refused while a log is full. The next round repeats this."""
        metadata = self._env.metadata
        delayed = metadata.topics.get(DELAYED_TOPIC)
        if delayed is None or not supports_feature(FULL_TOPICS, metadata.release):
            return
        number = partition_for(partition.name.topic.encode(), len(delayed.partitions))
        log_id = delayed.partitions[number].log_id

        def answered(reply: Reply | AegisError) -> None:
            if isinstance(reply, AegisError):
                self._leaders.failed(log_id, reply)

        if (leader := self._leaders.of(log_id)) is not None:
            request = NoteFullLog(log_id, _aged(partition))
            self._env.call(leader, request, answered, wait_ms=CALL_MS)

    def _warn(self, error: AegisError) -> None:
        """Log a failure that lasts longer than an election."""
        now_ms = self._env.now_ms
        if self._warn_ms is not None and now_ms < self._warn_ms:
            return
        if self._warn_ms is not None:
            log.warning(
                "Nothing is deleted or compacted, because a partition of %s does not say what its"
                " queues still need. `aegis explain topic %s` says why. %s",
                SUBSCRIPTIONS_TOPIC,
                SUBSCRIPTIONS_TOPIC,
                error,
            )
        self._warn_ms = now_ms + WARN_MS


def _aged(partition: Partition) -> AgedLog:
    is_full = partition.admission.full_at is not None
    return AgedLog(partition.name.topic, partition.log_id, partition.log_start_offset, is_full)
