"""Tracks the idempotent producers of a partition, so that a retry never stores a duplicate.

The idea (KIP-98, KIP-360): every batch has a producer id, an epoch and a first sequence number. All
replicas build the same table from committed frames. The leader decides on this table and on the
*overlay*, which holds its uncommitted batches. An answer that depends on the overlay, even a
refusal, waits for the commit of that entry (`BatchDecision.wait_for`).

Transactions (KIP-98, KIP-890): the first transactional batch of an epoch opens a transaction here,
and a marker with the next epoch ends it. Readers of committed records get everything up to the
start of the oldest open transaction, with a list of the aborted ranges. A producer that keeps its
epoch has several transactions in it, numbered by their *serial*, and its sequence numbers run on
through their markers.

The table is ordered by last use. Its older part may be in an archive on disk, which changes neither
its contents nor its snapshots; see `producer_memory`.

The rule it protects: a repeated batch gets its original offset, after any number of leader changes.
A batch that may be a repeat is refused, and never silently accepted. An epoch accepts nothing after
the marker that ends it, and no marker is appended twice.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from itertools import chain, islice, starmap, takewhile
from operator import attrgetter, itemgetter
from typing import TYPE_CHECKING, Any, Final

import msgspec

from aegis_cluster.broker.replica.producer_archive import ProducerArchive
from aegis_cluster.broker.replica.producer_state import (
    APPEND,
    SEQUENCES,
    BatchDecision,
    ProducerState,
    apply_marker,
    check_sequence,
    from_row,
    is_idle_row,
    record_batch,
    to_row,
)
from aegis_cluster.errors import (
    Throttled,
    invariant,
)
from aegis_cluster.ids import NO_INDEX, LogIndex, ProducerId, RecordOffset
from aegis_cluster.limits import (
    ABORTED_PER_FETCH_MAX,
    OPEN_TRANSACTIONS_PER_PARTITION_MAX,
    PRODUCERS_PER_PARTITION_MAX,
)
from aegis_cluster.wire.layout import CONTROL_BIT, TRANSACTIONAL_BIT
from aegis_cluster.wire.markers import Aborted as Aborted
from aegis_cluster.wire.markers import serial_of

if TYPE_CHECKING:
    from aegis_cluster.broker.replica.producer_archive import Row
    from aegis_cluster.broker.replica.producer_memory import ProducerMemory
    from aegis_cluster.wire.batch import BatchHeader
    from aegis_cluster.wire.markers import Marker


NO_PRODUCER: Final = -1
SLICE_PRODUCERS = 200
"""The producers in one slice of a snapshot, which take about a millisecond."""
SLICE_ABORTED = 2_000
PRODUCERS_MAX = PRODUCERS_PER_PARTITION_MAX


_LAST: Final = attrgetter("last")
_FIRST: Final = attrgetter("first")


def aborted_between(ranges: Sequence[Aborted], offset: int, end: int) -> list[Aborted]:
    """Return the ranges that overlap the offsets `offset` to `end`. They are ordered by `last`."""
    start = bisect_left(ranges, offset, key=_LAST)
    return [aborted for aborted in ranges[start:] if aborted.first < end]


def aborted_for_fetch(
    ranges: Sequence[Aborted], offset: RecordOffset, end: RecordOffset
) -> tuple[list[Aborted], RecordOffset]:
    """Return `aborted_between` up to a limit, and the offset up to which that list is complete."""
    if not ranges or ranges[-1].last < offset:
        return [], end
    found = aborted_between(ranges, offset, end)
    # A reader that lacked one of those around its offset would take it for committed.
    count = max(ABORTED_PER_FETCH_MAX, sum(aborted.first <= offset for aborted in found))
    if len(found) <= count:
        return found, end
    nearest = heapq.nsmallest(count + 1, found, key=_FIRST)
    return nearest[:-1], nearest[-1].first


class ProducerTable:
    """The producers of one partition.

    Leaders call `decide` and `appended`, and every replica calls `apply`.

    producers_max: the limit; None means `PRODUCERS_MAX`.
    memory: the shard's budget; None keeps all producers in memory.
    """

    def __init__(
        self, producers_max: int | None = None, memory: ProducerMemory | None = None
    ) -> None:
        self._producers_max = producers_max or PRODUCERS_MAX
        self.memory = memory
        self.applied_states: OrderedDict[ProducerId, ProducerState] = OrderedDict()
        """The committed producers that are in memory, the least recently used first."""
        self._archive: ProducerArchive | None = None
        """The producers that were used before those in memory. None has an open transaction."""
        self._overlay: dict[ProducerId, ProducerState] = {}
        self._open: dict[ProducerId, RecordOffset] = {}
        """The first offsets of open transactions in the committed table, the oldest first."""
        self.aborted_ranges: list[Aborted] = []
        """Ordered by `last`."""
        self._captures = 0
        """The number of snapshots started so far; see `slices`."""
        self._unknown_producers: dict[int, tuple[int, int]] = {}
        """The epoch and sequence that unknown producers have last sent to this leader."""

    def decide(self, batch: BatchHeader, any_sequence: bool = False) -> BatchDecision:
        """Decide on a client's batch, by the committed and uncommitted state.

        any_sequence: a producer that is unknown here may begin with any sequence number.
        """
        if batch.producer_id == NO_PRODUCER:
            return APPEND
        producer = ProducerId(batch.producer_id)
        ahead = self._overlay.get(producer)
        state = ahead or self.committed(producer)
        decision = APPEND if any_sequence and state is None else check_sequence(state, batch)
        if batch.attributes & TRANSACTIONAL_BIT and decision is APPEND:
            decision = self._admit_another(producer)
        if decision.error is None or ahead is None:
            return decision
        return decision._replace(wait_for=ahead.index)

    def is_retrying(self, batch: BatchHeader) -> bool:
        """Note the batch of an unknown producer, and return whether it is sent again.

        Producers repeat their batches from the oldest on, so then no earlier one is under way.
        """
        last = self._unknown_producers.pop(batch.producer_id, None)
        epoch, sequence = last or (-1, 0)
        is_not_later = (sequence - batch.base_sequence) % SEQUENCES < SEQUENCES // 2
        if epoch == batch.producer_epoch and is_not_later:
            return True
        self._unknown_producers[batch.producer_id] = batch.producer_epoch, batch.base_sequence
        if len(self._unknown_producers) > self._producers_max:
            del self._unknown_producers[next(iter(self._unknown_producers))]
        return False

    def _admit_another(self, producer: ProducerId) -> BatchDecision:
        full = len(self._open) >= OPEN_TRANSACTIONS_PER_PARTITION_MAX
        if not full or producer in self._open:
            return APPEND
        return BatchDecision(
            error=Throttled(
                "Cannot open another transaction: this partition has reached its limit of"
                f" {len(self._open)}. Try again when one has ended."
            )
        )

    def opens(self, batch: BatchHeader) -> bool:
        """Whether a transactional batch would be the first of its transaction here."""
        producer = ProducerId(batch.producer_id)
        state = self._overlay.get(producer) or self.committed(producer)
        if state is None or batch.producer_epoch > state.epoch:
            return True
        return batch.producer_epoch == state.epoch and state.open_since is None

    def decide_marker(self, marker: Marker) -> LogIndex | None:
        """Return None if the marker should be appended.

        Otherwise it or a later one is already there, and the result is the index that must be
        committed before that is certain.
        """
        producer = ProducerId(marker.producer_id)
        ahead = self._overlay.get(producer)
        state = ahead or self.committed(producer)
        if state is None or (state.epoch, state.serial) < (marker.producer_epoch, marker.serial):
            return None
        return ahead.index if ahead is not None else NO_INDEX

    def has_ended(self, producer: ProducerId, epoch: int, serial: int) -> bool:
        """Whether this transaction or a later one has its marker here, committed or not."""
        state = self._overlay.get(producer) or self.committed(producer)
        if state is None:
            return False
        return state.epoch > epoch or (state.epoch == epoch and 0 < serial <= state.serial)

    def serial_in(self, producer: ProducerId, epoch: int) -> int:
        """Return the serial of a producer's last committed marker in this epoch; 0 without one."""
        state = self.committed(producer)
        return state.serial if state is not None and state.epoch == epoch else 0

    def epoch_of(self, producer: ProducerId) -> tuple[int, LogIndex]:
        """Return a producer's newest epoch here (-1: unknown), and the index that it depends on.

        This is for logs whose part in a transaction is not a record.
        """
        ahead = self._overlay.get(producer)
        state = ahead or self.committed(producer)
        index = ahead.index if ahead is not None else NO_INDEX
        return (-1 if state is None else state.epoch), index

    def appended(
        self, batch: BatchHeader, *, index: LogIndex, offset: RecordOffset, time_ms: int
    ) -> None:
        """Record a batch that the leader has appended but that is not committed yet."""
        if batch.producer_id == NO_PRODUCER:
            return
        producer = ProducerId(batch.producer_id)
        state = self._overlay.get(producer)
        if state is None:
            committed = self.committed(producer)
            state = committed.copy() if committed else ProducerState(batch.producer_epoch)
            self._overlay[producer] = state
        state.index = index
        if batch.attributes & CONTROL_BIT:
            apply_marker(state, batch.producer_epoch, serial_of(batch))
        else:
            record_batch(state, batch, index, offset, time_ms)

    def apply(
        self, batch: BatchHeader, *, index: LogIndex, offset: RecordOffset, time_ms: int
    ) -> None:
        """Apply one committed batch."""
        if batch.producer_id == NO_PRODUCER:
            return
        producer = ProducerId(batch.producer_id)
        is_new = producer not in self.applied_states
        state = self._own_state(producer, batch.producer_epoch)
        invariant(batch.producer_epoch >= state.epoch, "an old epoch was committed", at=index)
        record_batch(state, batch, index, offset, time_ms)
        if state.open_since is not None and producer not in self._open:
            self._open[producer] = state.open_since
        self._applied(producer, state, index, may_archive=is_new)

    def end_transaction(
        self, marker: Marker, *, index: LogIndex, offset: RecordOffset, time_ms: int = 0
    ) -> None:
        """Apply one committed marker."""
        producer = ProducerId(marker.producer_id)
        state = self._own_state(producer, marker.producer_epoch)
        invariant(marker.producer_epoch >= state.epoch, "an old marker was committed", at=index)
        first = self._open.pop(producer, None)
        if first is not None and not marker.committed:
            self.aborted_ranges.append(Aborted(producer, first, offset))
        apply_marker(state, marker.producer_epoch, marker.serial)
        state.ended_ms = 0 if state.batches else time_ms
        self._applied(producer, state, index, may_archive=True)

    def _own_state(self, producer: ProducerId, epoch: int) -> ProducerState:
        """Return a producer's state for a change, copied if a snapshot still needs the old one."""
        state = self.applied_states.get(producer)
        if state is None:
            archived = None if self._archive is None else self._archive.pop(producer)
            state = ProducerState(epoch) if archived is None else _unpacked(archived)
            state.captures = self._captures
            self.applied_states[producer] = state
        elif state.captures != self._captures:  # a snapshot may still have to write it
            state = self.applied_states[producer] = state.copy(self._captures)
        return state

    def _applied(
        self, producer: ProducerId, state: ProducerState, index: LogIndex, *, may_archive: bool
    ) -> None:
        self.applied_states.move_to_end(producer)
        while len(self.applied_states) + self.archived > self._producers_max and self._forgot_one():
            pass
        ahead = self._overlay.get(producer)
        if ahead is not None and ahead.index <= index:  # no later batch of it is uncommitted
            del self._overlay[producer]
        if self.memory is not None:
            state.used_ms = self.memory.now_ms
            if may_archive:
                self.memory.changed(self)

    def _forgot_one(self) -> bool:
        """Remove the least recently used producer without an open transaction."""
        if self._archive is not None and self._archive.size:
            self._archive.drop_oldest()
            return True
        for producer in self.applied_states:
            if producer not in self._open:
                del self.applied_states[producer]
                return True
        return False

    def oldest_write_ms(self) -> int | None:
        """Return `written_ms` of the next producer to forget; None if there is none."""
        return next(self._idle_write_times(), None)

    def forget_unused(self, before_ms: int, unknown_ms: int) -> int:
        """Remove the oldest producers without an open transaction that last wrote before a time,
        and return their number.

        unknown_ms: the time of those whose own is not known.
        """
        times = (time_ms or unknown_ms for time_ms in self._idle_write_times())
        count = sum(1 for _ in takewhile(lambda time_ms: time_ms < before_ms, times))
        for _ in range(count):
            self._forgot_one()
        if not self.applied_states:
            self.applied_states.clear()  # a dictionary keeps its largest size otherwise
        if self.memory is not None:
            self.memory.changed(self)
        return count

    def _idle_write_times(self) -> Iterator[int]:
        archived = () if self._archive is None else _unpacked_rows(self._archive.rows())
        for _, state in chain(archived, self.applied_states.items()):
            if state.open_since is None:
                yield state.written_ms

    def known(self) -> list[tuple[ProducerId, ProducerState]]:
        """Return the committed table, for reading."""
        archived = () if self._archive is None else _unpacked_rows(self._archive.rows())
        return [*archived, *self.applied_states.items()]

    def committed(self, producer: ProducerId) -> ProducerState | None:
        """Return a producer's committed state, for reading."""
        state = self.applied_states.get(producer)
        if state is not None or self._archive is None:
            return state
        archived = self._archive.get(producer)
        return None if archived is None else _unpacked(archived)

    # ---- the archive

    @property
    def in_memory(self) -> int:
        """The number of producers in memory."""
        return len(self.applied_states)

    @property
    def archived(self) -> int:
        """The number of producers that are not in memory."""
        return 0 if self._archive is None else self._archive.size

    def oldest_use_ms(self) -> int | None:
        """Return the last use of the next producer to archive; None if there is none."""
        for state in self.applied_states.values():
            return state.used_ms if state.open_since is None else None
        return None

    def archive(self, used_by_ms: int, limit: int) -> int:
        """Archive up to `limit` producers that were not used after a time, and return how many."""
        idle: list[tuple[ProducerId, ProducerState]] = []
        for producer, state in islice(self.applied_states.items(), limit):
            if state.used_ms > used_by_ms or state.open_since is not None:
                break
            idle.append((producer, state))
        if idle:
            self._add_archived([to_row(producer, state) for producer, state in idle])
        for producer, _ in idle:
            del self.applied_states[producer]
        if idle and not self.applied_states:
            self.applied_states.clear()  # a dictionary keeps its largest size otherwise
        return len(idle)

    def _add_archived(self, rows: list[Any]) -> None:
        assert self.memory is not None
        if self._archive is None:
            self._archive = ProducerArchive(self.memory.scratch)
        self._archive.add([(row[0], msgspec.msgpack.encode(row)) for row in rows])

    # ---- transactions, for readers

    def last_stable_offset(self, high_watermark: RecordOffset) -> RecordOffset:
        """Return the start of the oldest open transaction, or else the high watermark."""
        for first in self._open.values():  # they are in the order of their first offsets
            return min(first, high_watermark)
        return high_watermark

    @property
    def open_transactions(self) -> dict[ProducerId, tuple[int, RecordOffset]]:
        """The epoch and first offset of each open transaction by producer, the oldest first."""
        return {
            producer: (self.applied_states[producer].epoch, first)
            for producer, first in self._open.items()
        }

    def aborted_from(
        self, offset: RecordOffset, end: RecordOffset
    ) -> tuple[list[Aborted], RecordOffset]:
        """See `aborted_for_fetch`."""
        return aborted_for_fetch(self.aborted_ranges, offset, end)

    @property
    def aborted(self) -> tuple[Aborted, ...]:
        """All aborted ranges of which some replica may still have records."""
        return tuple(self.aborted_ranges)

    def forget_below(self, offset: RecordOffset) -> None:
        """Remove the aborted ranges below an offset, because their records are gone."""
        if self.aborted_ranges and self.aborted_ranges[0].last < offset:
            self.aborted_ranges = [
                aborted for aborted in self.aborted_ranges if aborted.last >= offset
            ]

    # ---- snapshots

    def drop_overlay(self) -> None:
        """Discard the uncommitted state, after a loss of leadership."""
        self._overlay.clear()
        self._unknown_producers.clear()

    def slices(self) -> Iterator[list[Any]]:
        """Yield the committed table as it is at the time of the call, in chunks of limited size.

        The least recently used producers come first. A producer that changes in the meantime is
        copied.
        """
        self._captures += 1
        in_memory = starmap(to_row, list(self.applied_states.items()))
        archived = () if self._archive is None else self._archive.rows()
        decoded = map(msgspec.msgpack.decode, map(itemgetter(1), archived))
        return _slices(chain(decoded, in_memory))

    def aborted_slices(self) -> Iterator[list[Any]]:
        """Yield the aborted ranges as they are at the time of the call."""
        return _aborted_slices(list(self.aborted_ranges))

    def clear(self) -> None:
        self._overlay.clear()
        self.applied_states.clear()
        self._archive = None
        self._open.clear()
        self.aborted_ranges.clear()

    def add(self, chunk: list[Any]) -> None:
        """Add one chunk of a snapshot, in order."""
        is_idle = all(map(is_idle_row, chunk))
        if self.memory is not None and is_idle and not self.applied_states:
            self._add_archived(chunk)
            return
        for row in chunk:
            producer = ProducerId(row[0])
            state = from_row(row)
            state.captures = self._captures
            state.used_ms = 0 if self.memory is None else self.memory.now_ms
            self.applied_states[producer] = state
            if state.open_since is not None:
                self._open[producer] = state.open_since

    def add_aborted(self, chunk: list[Any]) -> None:
        """Add one chunk of `aborted_slices`."""
        self.aborted_ranges.extend(Aborted(*values) for values in chunk)

    def take_over(self, other: ProducerTable) -> None:
        """Replace this table with another one, which must not be used afterwards."""
        self._overlay.clear()
        self.applied_states = other.applied_states
        self._archive = other._archive
        self._captures = other._captures
        self._open = dict(sorted(other._open.items(), key=lambda item: item[1]))
        self.aborted_ranges = other.aborted_ranges
        if self.memory is not None:
            self.memory.changed(self)


def _slices(rows: Iterator[list[Any]]) -> Iterator[list[Any]]:
    while some := list(islice(rows, SLICE_PRODUCERS)):
        yield some


def _unpacked(state: bytes) -> ProducerState:
    return from_row(msgspec.msgpack.decode(state))


def _unpacked_rows(rows: Iterator[Row]) -> Iterator[tuple[ProducerId, ProducerState]]:
    for producer, state in rows:
        yield ProducerId(producer), _unpacked(state)


def _aborted_slices(aborted: list[Aborted]) -> Iterator[list[Any]]:
    for start in range(0, len(aborted), SLICE_ABORTED):
        yield aborted[start : start + SLICE_ABORTED]
