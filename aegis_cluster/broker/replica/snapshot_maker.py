"""Makes the snapshots of one shard's replicas, one at a time.

The idea: capturing the state is cheap, because it is a shallow copy, and later changes are made to
copies. Each following turn of the loop encodes one slice (a chunk of the state). A helper thread
then writes the file and syncs it. So the loop is never delayed by more than one slice.

The rule it protects: a snapshot is only reported once it is durable. So a log is only cut to a
snapshot that survives a power failure.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import Corruption
from aegis_cluster.storage.files.snapshot import encode_slice

if TYPE_CHECKING:
    from aegis_cluster.broker.replica.integrity import RunInThread
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.ids import LogId, LogIndex
    from aegis_cluster.storage.journal.tickets import PendingSnapshot
    from aegis_cluster.storage.store import ShardStore

AGAIN_MS: Final = 5_000
"""The delay after a snapshot that did not fit on the disk."""


@dataclass(slots=True)
class _PendingSnapshot:
    """A snapshot that is being made."""

    partition: Partition
    index: LogIndex
    state_index: LogIndex
    ticket: PendingSnapshot
    slices: Iterator[bytes]
    blocks: list[bytes] = field(default_factory=list)
    is_written: bool = False
    """Whether the helper thread has all slices."""


class SnapshotMaker:
    """Makes snapshots. `want` requests one, and `turn` continues the current one."""

    def __init__(self, store: ShardStore, run_in_thread: RunInThread) -> None:
        self._store = store
        self._run_in_thread = run_in_thread
        self.wanted: dict[LogId, Partition] = {}
        self.making: _PendingSnapshot | None = None
        self._not_before_ms: dict[LogId, int] = {}
        """By log, because the small snapshot of another one may be what frees space."""

    def want(self, partition: Partition) -> None:
        """Request a snapshot of this replica. Its `snapshot` shows when that is durable."""
        making = self.making
        if making is None or making.partition is not partition:
            self.wanted[partition.log_id] = partition

    @property
    def is_busy(self) -> bool:
        """Whether a snapshot is being made, or will be soon."""
        return self.making is not None or not self._not_before_ms.keys() >= self.wanted.keys()

    @property
    def has_more_to_do(self) -> bool:
        """Whether slices are left. An idle shard would otherwise encode one at each tick."""
        return self.making is not None and not self.making.is_written

    def turn(self, now_ms: int) -> None:
        """Encode one slice, or start the next snapshot."""
        if self.making is not None:
            if not self.making.is_written:
                self._encode(self.making, now_ms)
        elif self.wanted:
            paused = {log_id: ms for log_id, ms in self._not_before_ms.items() if ms > now_ms}
            self._not_before_ms = paused
            due = next((log_id for log_id in self.wanted if log_id not in paused), None)
            if due is not None:
                self._begin(self.wanted.pop(due))

    def _begin(self, partition: Partition) -> None:
        """Capture the state, unless the replica can't be captured now. It then asks again."""
        if not _may_snapshot(partition):
            return
        header = partition.package()
        slices, runs = partition.state.local_slices()  # runs are SSTables that the slices refer to
        body = header.body(rebuilding=False).to_values()
        try:
            ticket = self._store.snapshots.begin(partition.log_id, partition.applied, body, runs)
        except Corruption as error:
            partition.integrity.record_corruption(error)
            return
        self.making = _PendingSnapshot(
            partition, partition.applied, header.state_index, ticket, slices
        )

    def _encode(self, making: _PendingSnapshot, now_ms: int) -> None:
        data = next(making.slices, None)
        if data is not None:
            number = len(making.blocks)
            making.blocks.append(encode_slice(making.partition.log_id, number, data))
            return
        making.is_written = True
        store = self._store
        ticket = making.ticket
        blocks = making.blocks
        self._run_in_thread(
            lambda: store.snapshots.write(ticket, blocks),
            lambda has_space: self._written(making, now_ms, has_space=has_space),
        )

    def _written(self, making: _PendingSnapshot, now_ms: int, *, has_space: bool) -> None:
        store = self._store
        ticket = making.ticket
        if not has_space:
            self._not_before_ms[ticket.log_id] = now_ms + AGAIN_MS
        if not has_space or not store.snapshots.put(ticket):
            self.making = None
            return
        self._run_in_thread(lambda: store.snapshots.sync(ticket), lambda _: self._saved(making))

    def _saved(self, making: _PendingSnapshot) -> None:
        self.making = None
        self._store.snapshots.finish(making.ticket)
        partition = making.partition
        last = making.partition.snapshot
        if not partition.integrity.is_usable:
            return  # its log was removed or replaced in the meantime
        last.size_bytes = sum(map(len, making.blocks))
        last.state_index = max(last.state_index, making.state_index)
        last.is_requested = False
        if making.index > last.index:
            last.move_to(making.index, making.ticket.snapshot.point.offset, last.state_index)


def _may_snapshot(partition: Partition) -> bool:
    """Whether the current state can be saved: the log on our own disk must reach as far."""
    log = partition.log
    durable = partition.replica.durable_index
    return (
        partition.applier.state_index > 0
        and log.begin.index <= partition.applied <= min(durable, log.durable_index)
        and partition.integrity.is_usable
        and not log.is_being_replaced
    )
