"""Slowly rereads all stored data, to find damage while other replicas can still repair it.

The idea: frames that nobody reads can be damaged unnoticed, until the last good copy is gone. So
each shard checks its durable, committed frames again and again: the checksum, batch, chain (running
hash of the log) and index of each, and then the runs (SSTables) of the log's snapshot. Damage is
handled as if a client's read had found it: a leader hands over, and the replica is rebuilt
(`repair`).

The rule it protects: other work has priority. There is at most one small read at a time, in the
helper thread, and the bytes per second are limited.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.broker.events.table import EventStateMachine
from aegis_cluster.errors import Corruption, OffsetOutOfRange
from aegis_cluster.ids import LogId, LogIndex
from aegis_cluster.limits import SCRUB_BYTES_PER_READ, SCRUB_EVERY_MS

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.storage.files.runs import SortedRun
    from aegis_cluster.storage.shard.run_files import RunFiles
    from aegis_cluster.storage.types import ReadResult, RunRef

log = logging.getLogger(__name__)

NO_LOG: Final = LogId(-1)
"""The position before the first log."""
REST_MS: Final = 60_000
"""The pause between two passes, so that a small log is not read all day."""


class Scrub:
    """Reads the logs of one shard in order, frame by frame, then starts again."""

    def __init__(self, env: Environment) -> None:
        self._env = env
        self._rest_until_ms = 0
        self._log_id = NO_LOG
        self._next = LogIndex(0)
        self._later: list[LogId] = []
        """The logs that this pass reads next, from the end of the list."""
        self._runs: list[RunRef] = []
        """The runs of the present log that are left, from the end of the list."""
        self._run: SortedRun | None = None
        self._block = 0
        self._busy = False
        self._passes = 0
        self._damages = 0
        self._checked_bytes = 0
        self._last_bytes = 0
        self._last_ms: int | None = None
        env.registry.register(jobs=[(SCRUB_EVERY_MS, self.tick)])

    def tick(self) -> None:
        """Start the next read if it is due."""
        if self._busy or self._env.now_ms < self._rest_until_ms:
            return
        partition = self._partition()
        if partition is not None and self._next <= _last(partition):
            self._read(partition)
        elif partition is not None:
            self._busy = True
            read = partial(self._read_run, self._env.store.logs.get(self._log_id).runs)
            self._env.transport.run_in_thread(read, partial(self._run_done, partition))

    def report(self) -> dict[str, Any]:
        """Return the progress of this pass and the result of the last one, for a status answer."""
        return {
            "passes": self._passes,
            "checked_bytes": self._checked_bytes,
            "stored_bytes": sum(
                segment.end
                for partition in self._env.partitions.values()
                for segment in partition.log.segments
            ),
            "last_pass_bytes": self._last_bytes,
            "last_pass_ended_s_ago": (
                None if self._last_ms is None else (self._env.now_ms - self._last_ms) // 1_000
            ),
            "damage_found": self._damages,
        }

    def _partition(self) -> Partition | None:
        """Return the partition to read next, or None at the end of a pass."""
        partitions = self._env.partitions
        if self._log_id in partitions and self._next <= _last(partitions[self._log_id]):
            return partitions[self._log_id]
        if self._log_id in partitions and self._runs and _last(partitions[self._log_id]):
            return partitions[self._log_id]
        self._runs = []
        self._run = None
        while self._later or self._list_later():
            self._log_id = self._later.pop()
            partition = partitions.get(self._log_id)
            if partition is not None:
                self._next = partition.log.first_index
                if _last(partition):
                    # This deletes unused runs, and returns those of the log's snapshot.
                    self._runs = self._env.store.snapshots.tidied_runs(self._log_id)
                if self._next <= _last(partition) or self._runs:
                    return partition
        self._end_pass()
        return None

    def _list_later(self) -> bool:
        """List the logs after the present one. Returns whether there are any."""
        later = (log_id for log_id in self._env.partitions if log_id > self._log_id)
        self._later = sorted(later, reverse=True)
        return bool(self._later)

    def _end_pass(self) -> None:
        self._log_id = NO_LOG
        self._rest_until_ms = self._env.now_ms + REST_MS
        if self._checked_bytes == 0:
            return  # nothing is stored yet
        self._passes += 1
        self._last_bytes = self._checked_bytes
        self._checked_bytes = 0
        self._last_ms = self._env.now_ms

    def _read(self, partition: Partition) -> None:
        first = LogIndex(max(self._next, partition.log.first_index))
        last = _last(partition)
        frames = partition.log
        if first > last:
            return
        try:
            planned_read = frames.plan_read(first, last, SCRUB_BYTES_PER_READ)
        except OffsetOutOfRange:
            self._next = LogIndex(last + 1)
            return
        self._busy = True
        partition.integrity.read_in_thread(planned_read.read, partial(self._done, partition, last))

    def _done(self, partition: Partition, last: LogIndex, result: ReadResult | None) -> None:
        self._busy = False
        if result is not None:
            self._checked_bytes += len(result.data)
            last = result.last
        elif partition.integrity.damage is not None and self._env.has(partition):
            self._damages += 1
            log.error("Reading the stored frames again found damage in %s.", partition.name)
        self._next = LogIndex(last + 1)  # what follows damage will be rebuilt or is lost

    def _read_run(self, files: RunFiles) -> Corruption | OSError | None:
        """Check the next blocks of a run, in the helper thread."""
        try:
            if self._run is None:
                self._run = files.reopen(self._runs[-1])
                self._block = 0
            size = 0
            while self._block < self._run.ref.blocks and size < SCRUB_BYTES_PER_READ:
                size += len(self._run.read_block(self._block))
                self._block += 1
        except (Corruption, OSError) as error:
            return error
        return None

    def _run_done(self, partition: Partition, error: Corruption | OSError | None) -> None:
        self._busy = False
        if self._run is not None and error is None and self._block < self._run.ref.blocks:
            return
        self._run = None
        ref = self._runs.pop()
        if error is None or not self._env.has(partition):
            return
        backing = partition.state.of(EventStateMachine).backing
        if backing is not None and ref in backing.files.kept:
            self._damages += 1
            backing.failed(error)


def _last(partition: Partition) -> LogIndex:
    """Return the last durable, committed frame that is in a file, or 0 for a damaged replica."""
    log_ = partition.log
    if (
        partition.replica.damaged
        or partition.integrity.damage is not None
        or log_.is_being_replaced
    ):
        return LogIndex(0)
    return LogIndex(min(log_.durable_index, partition.applied, log_.written.index))
