"""Tracks whether a replica's log can be trusted, and the error that its clients get if not.

The rule it protects: a replica that has met damage waits to be rebuilt (`reconcile/repair.py`).
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, Protocol, TypeVar

from aegis_cluster.errors import (
    AegisError,
    Corruption,
    CorruptLog,
    NotLeader,
    OffsetOutOfRange,
)
from aegis_cluster.storage.types import ReadResult

if TYPE_CHECKING:
    from aegis_cluster.broker.replica.settled import CleanPoint
    from aegis_cluster.ids import (
        TopicPartition,
    )
    from aegis_cluster.raft.replica import Replica
    from aegis_cluster.storage.log.partition_log import PartitionLog

COPYING_AS_NEW_MEMBER: Final = "it joins a partition that was compacted without it"
"""The damage text of a replica that copies its log anew, although nothing is wrong with it."""

log_ = logging.getLogger(__name__)
T = TypeVar("T")


class RunInThread(Protocol):
    """Runs a blocking job in a helper thread. `done` gets its result on the shard's thread."""

    def __call__(self, job: Callable[[], T], done: Callable[[T], None]) -> None: ...


class Integrity:
    """The damage of one replica."""

    def __init__(
        self,
        name: TopicPartition,
        replica: Replica,
        log: PartitionLog,
        run_in_thread: RunInThread,
        on_damage: Callable[[], None],
    ) -> None:
        self.damage: str | None = None
        """A description of the damage; None while the replica is intact."""
        self.has_new_corruption = False
        """Whether bad bytes were found that the shard has not counted yet."""
        self.is_closed = False
        self._name = name
        self._replica = replica
        self._log = log
        self._run_in_thread = run_in_thread
        self._on_damage: Callable[[], None] | None = on_damage

    def close(self) -> None:
        self.is_closed = True
        self._on_damage = None  # it refers to the partition, which would never be freed

    @property
    def is_usable(self) -> bool:
        """Whether the replica is open and its log intact, so that pending jobs are still valid."""
        return not self.is_closed and not self._replica.damaged

    @property
    def is_alone(self) -> bool:
        """Whether no other replica could repair this one."""
        replica = self._replica
        return (
            set(replica.membership.voters) <= {replica.me} and not replica.predates_forced_recovery
        )

    def not_serving_error(self) -> AegisError:
        """Return the error for a request that only a leader can handle."""
        if self.damage is None or not self.is_alone:
            return not_leader(self._name, self._replica)
        return CorruptLog(
            f"The only replica of {self._name} is damaged, so the partition is stopped:"
            f" {self.damage}. Offsets {self._log.log_start_offset} to {self._log.end_offset} stand"
            " before the damage; restore the files from a backup, or delete the topic.",
            log_start=self._log.log_start_offset,
            readable_to=self._log.end_offset,
        )

    def record_corruption(self, error: Corruption) -> None:
        """Record damage in stored data. From now on this replica waits to be rebuilt."""
        if self.damage is None:
            self.damage = str(error)
            self.has_new_corruption = True
            log_.error("The replica of %s on this node is damaged: %s", self._name, error)
            self._report()

    def start_over(self) -> None:
        """Give up this log and have it rebuilt, because the other replicas have compacted without
        it.

        The others may have removed tombstones and markers that its records need.
        """
        log_.info("%s was compacted without this replica, which copies it anew.", self._name)
        self.damage = self.damage or COPYING_AS_NEW_MEMBER
        self._replica.mark_damaged()
        self._report()

    def unreadable(self, error: Corruption) -> AegisError:
        """Record damage, and return the error for the reader.

        If there are other replicas, the error is `NotLeader`, because one of them will lead soon.
        """
        self.record_corruption(error)
        return error if self.is_alone else not_leader(self._name, self._replica)

    def check_settled(self, now: CleanPoint, before: CleanPoint) -> None:
        """Start over if the replicas have recorded ("settled") a compaction without this one."""
        if now.has_skipped(self._replica.me.node, before) and not self.is_alone:
            self.start_over()

    def read_in_thread(
        self, read: Callable[[], ReadResult], done: Callable[[ReadResult | None], None]
    ) -> None:
        """Read frames in a helper thread. `done` gets None if they are damaged or were deleted."""

        def attempt() -> ReadResult | AegisError:
            try:
                return read()
            except (Corruption, OffsetOutOfRange) as error:
                return error

        def finish(result: ReadResult | AegisError) -> None:
            if isinstance(result, Corruption):
                self.record_corruption(result)
            done(result if isinstance(result, ReadResult) else None)

        self._run_in_thread(attempt, finish)

    def _report(self) -> None:
        if self._on_damage is not None:
            self._on_damage()


def not_leader(name: TopicPartition, replica: Replica) -> NotLeader:
    """Return the error that sends a client to the leader, if another replica is known to lead."""
    leader = replica.connected_leader
    return NotLeader(
        f"This node does not lead {name}; ask the leader.",
        leader=None if leader is None or replica.leadership is not None else leader.node,
    )
