"""Keeps the timetable of one replica up to date, and runs work on it in the helper thread.

Followers keep theirs, too, so that a new leader need not read a million messages first.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

from aegis_cluster.broker.delayed.timetable import HoldsDeleted
from aegis_cluster.broker.index_file import IndexDamaged, IndexUnavailable
from aegis_cluster.errors import AegisError, Corruption, NotReady
from aegis_cluster.ids import LogId, LogIndex

if TYPE_CHECKING:
    from aegis_cluster.broker.delayed.timetable import TargetTopic, Timetable
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.replica.partition import Partition

T = TypeVar("T")

EVERY_MS: Final = 250
"""How long new frames may wait. A few large transactions cost less than many small ones."""
AGAIN_MS: Final = 1_000

log = logging.getLogger(__name__)


class TimetableReplica:
    """One open replica and its timetable."""

    def __init__(self, env: Environment, partition: Partition, timetable: Timetable) -> None:
        self.partition = partition
        self.timetable = timetable
        self.reached = 0
        """The last frame that the timetable is known to have."""
        self.problem = ""
        """Why the timetable cannot be used now."""
        self.dropped: list[TargetTopic] | None = None
        """The deleted topics that a leader's timetable was discarded for, until that is logged."""
        self._env = env
        self._checked_index = 0
        """The metadata that was last searched for deleted topics."""
        self._jobs = 0
        self._next_ms = 0

    def tick(self) -> None:
        # Otherwise delayed messages would evict entries that consumers read from the cache.
        if self._is_intact:
            self.partition.log.uncache(LogIndex(self.reached))
        is_due = not self._jobs and self._env.now_ms >= self._next_ms
        has_work = self.reached < self.partition.applied or self._should_check or self.problem
        if is_due and has_work and self._is_intact:
            self._next_ms = self._env.now_ms + EVERY_MS
            self.run(lambda _: None, lambda _: None)

    @property
    def _is_intact(self) -> bool:
        partition = self.partition
        return (
            self._env.has(partition)
            and partition.integrity.is_usable
            and not partition.log.is_being_replaced
        )

    @property
    def _should_check(self) -> bool:
        return self._env.store.space.is_full and self._checked_index != self._env.metadata.index

    def _deleted_topics(self) -> Callable[[LogId], bool]:
        """Return a test by the current metadata, which the helper thread must not read itself."""
        table = self._env.metadata
        self._checked_index = table.index
        known = table.next_log_id
        logs = set(table.logs())
        return lambda target: target < known and target not in logs

    def run(self, work: Callable[[Timetable], T], done: Callable[[T | AegisError], None]) -> None:
        """Run `work` once the timetable has all frames that are applied now."""
        self._jobs += 1
        self._go_on(self.partition.applied, work, done)

    def _go_on(
        self, upto: LogIndex, work: Callable[[Timetable], Any], done: Callable[[Any], None]
    ) -> None:
        def finish(outcome: tuple[int, Any] | Exception) -> None:
            if isinstance(outcome, Exception):
                result = self._failed(outcome)
            elif not self._is_intact:
                result = self.partition.not_leader()
            else:
                self.problem = ""
                (self.reached, result) = outcome
                if self.reached < upto:
                    self._go_on(upto, work, done)
                    return
            self._jobs -= 1
            done(result)

        is_deleted = self._deleted_topics() if self._should_check else None
        self._env.transport.run_in_thread(partial(self._step, upto, work, is_deleted), finish)

    def _step(
        self,
        upto: LogIndex,
        work: Callable[[Timetable], Any],
        is_deleted: Callable[[LogId], bool] | None,
    ) -> tuple[int, Any] | Exception:
        """Runs in the helper thread."""
        try:
            try:
                if is_deleted is not None:
                    self.timetable.leave_out(is_deleted)
                reached = self._follow(upto)
                return reached, work(self.timetable) if reached >= upto else None
            except IndexDamaged as error:
                self.timetable.file.delete()
                return error
        except (IndexUnavailable, AegisError) as error:
            return error

    def _follow(self, upto: LogIndex) -> int:
        """Read a chunk of the log, which may cancel messages, so it may use reserved space."""
        space = self._env.store.space
        while True:
            try:
                reached = self.timetable.follow(self.partition.log, upto)
                self.timetable.file.shrink(at_once=space.is_full)
            except IndexUnavailable:
                if not space.lend():
                    raise
            else:
                return reached

    def _failed(self, error: Exception) -> AegisError:
        name = self.partition.name
        if isinstance(error, Corruption) and self._is_intact:
            return self.partition.integrity.unreadable(error)
        if isinstance(error, IndexDamaged):
            log.info("The timetable of %s is built again from its log: %s.", name, error)
            self.reached = 0
            if isinstance(error, HoldsDeleted) and self.partition.is_ready_leader:
                self.dropped = [*(self.dropped or ()), *error.targets]
        else:
            self.problem = str(error)
            self._next_ms = self._env.now_ms + AGAIN_MS
        return NotReady(f"The timetable of {name} cannot be used now: {error}. Try again.")
