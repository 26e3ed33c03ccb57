"""How far all replicas of a partition are compacted, as its leader has written it into the log.

The idea: each replica compacts its own files, at its own time. But a tombstone, the marker of an
aborted transaction and the term of an old frame are needed as long as *any* replica has the records
or lacks the frames that they are about. So they only go once such a frame says that none does;
`maintenance/settling.py` writes it.

The rule it protects: a replica that has not confirmed a clean point does not keep its log.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgpack

from aegis_cluster.broker.replica.state_machine import SliceLoader
from aegis_cluster.errors import CorruptLog
from aegis_cluster.ids import LogIndex, RecordOffset

if TYPE_CHECKING:
    from aegis_cluster.broker.replica.log_time import LogClock
    from aegis_cluster.broker.replica.producers import ProducerTable
    from aegis_cluster.broker.replica.state_machine import RestorePoint
    from aegis_cluster.ids import ProducerId
    from aegis_cluster.wire.batch import BatchHeader
    from aegis_cluster.wire.frame import FrameHeader
    from aegis_cluster.wire.markers import Marker

SETTLED: Final = "settled"
"""The key in the payload of a POSITION frame, and the name in a snapshot."""
UNUSED_BEFORE: Final = "unused_before"
"""The key of a POSITION frame by which replicas forget producers; see `producer_expiry`."""
STEPS: Final = 4
"""Tombstones expire in at most this many sets per retention time, since each costs a pass."""


class CleanPoint(NamedTuple):
    """The progress of compaction that holds for every member of a partition.

    held: each has applied the frames up to this index, and has them on disk.
    clean_to: below this offset, none has a record that is aborted, or replaced by one below it.
    nodes: the members that have said so.
    waiting: offsets, each with the time since which the tombstones below it hide nothing.
    expired_to: tombstones below this offset have stayed for their time.
    """

    held: LogIndex
    clean_to: RecordOffset
    nodes: tuple[int, ...]
    waiting: tuple[tuple[RecordOffset, int], ...]
    expired_to: RecordOffset

    def encode(self) -> bytes:
        """Return the payload of its frame."""
        return bytes(msgpack.packb({SETTLED: self}))

    def with_tombstone_times(
        self, last_tombstone: int | None, time: LogClock, kept_ms: int
    ) -> CleanPoint:
        """Return a copy in which new tombstones begin their retention, and old ones expire."""
        waiting = self.waiting
        expired_to = self.expired_to
        while waiting and time.age(waiting[0][1]) >= kept_ms:
            expired_to = waiting[0][0]
            waiting = waiting[1:]
        counted_to = waiting[-1][0] if waiting else expired_to
        has_new = last_tombstone is not None and counted_to <= last_tombstone
        is_due = not waiting or time.age(waiting[-1][1]) >= kept_ms // STEPS
        if has_new and is_due and counted_to < self.clean_to:
            waiting = (*waiting, (self.clean_to, time.now()))
        return self._replace(waiting=waiting, expired_to=expired_to)

    def has_skipped(self, node: int, before: CleanPoint) -> bool:
        """Whether it has advanced beyond `before` without this node's confirmation."""
        has_advanced = self.held != before.held or self.clean_to != before.clean_to
        return has_advanced and node not in self.nodes


NO_CLEAN_POINT: Final = CleanPoint(LogIndex(0), RecordOffset(0), (), (), RecordOffset(0))


class CompactionStateMachine:
    """Keeps the newest of these frames; see `StateMachine`."""

    def __init__(self, producers: ProducerTable) -> None:
        self.committed = NO_CLEAN_POINT
        self.timed_since_ms = 0
        """The append time of the first `UNUSED_BEFORE` frame. Only from then on do producers keep
        the times of their markers, because replicas of earlier releases would not."""
        self.forgotten = 0
        """The producers that such frames have removed in this process."""
        self._producers = producers

    def apply(self, header: FrameHeader, batch: BatchHeader | None, data: memoryview) -> None:
        if batch is not None:
            return
        entry = msgpack.unpackb(data)
        if (before_ms := entry.get(UNUSED_BEFORE)) is not None:
            self.timed_since_ms = self.timed_since_ms or header.time_ms
            self.forgotten += self._producers.forget_unused(before_ms, self.timed_since_ms)
        if (values := entry.get(SETTLED)) is not None:
            self.committed = decode_clean_point(values)
            self._producers.forget_below(self.committed.clean_to)

    def transaction_ended(self, header: FrameHeader, marker: Marker) -> None:
        return

    def leadership_lost(self) -> None:
        return

    def open_transactions(self) -> Iterable[tuple[ProducerId, int]]:
        return ()

    def restored(self, restore: RestorePoint) -> bytes | None:
        """Compact again: a backup may have records that the old replicas had removed. Their
        tombstones stay until the new replicas have removed them, too."""
        again = NO_CLEAN_POINT._replace(held=self.committed.held)
        return None if self.committed == NO_CLEAN_POINT else again.encode()

    def slices(self) -> Iterator[list[Any]]:
        chunks: list[list[Any]] = [] if self.committed == NO_CLEAN_POINT else [list(self.committed)]
        if self.timed_since_ms:
            chunks.append([UNUSED_BEFORE, self.timed_since_ms])
        return iter(chunks)

    def loader(self) -> SliceLoader:
        loaded = CompactionStateMachine(self._producers)
        return SliceLoader(
            partial(CompactionStateMachine._add, loaded), partial(self._replace, loaded)
        )

    def _add(self, chunk: list[Any]) -> None:
        if chunk[:1] == [UNUSED_BEFORE]:
            _, self.timed_since_ms = chunk
        else:
            self.committed = decode_clean_point(chunk)

    def _replace(self, loaded: CompactionStateMachine) -> None:
        self.committed = loaded.committed
        self.timed_since_ms = loaded.timed_since_ms


def decode_clean_point(values: Any) -> CleanPoint:
    """Decode what compaction has settled. Raises `CorruptLog`."""
    try:
        held, clean_to, nodes, waiting, expired_to = values
        return CleanPoint(
            LogIndex(int(held)),
            RecordOffset(int(clean_to)),
            tuple(int(node) for node in nodes),
            tuple((RecordOffset(int(offset)), int(time_ms)) for offset, time_ms in waiting),
            RecordOffset(int(expired_to)),
        )
    except (OverflowError, TypeError, ValueError) as error:
        raise CorruptLog(f"The clean point of compaction is malformed: {error}.") from error
