"""The state of one idempotent producer in a partition, and the check of its sequence numbers.

`producers` keeps these states in a table, and describes the protocol.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from msgspec.structs import astuple

from aegis_cluster.basics.values import Value
from aegis_cluster.errors import (
    InvalidBatch,
    NotReady,
    OutOfOrderSequence,
    ProducerFenced,
    Refused,
    UnknownProducer,
)
from aegis_cluster.ids import NO_INDEX, LogIndex, ProducerId, RecordOffset
from aegis_cluster.limits import (
    PRODUCER_WINDOW_BATCHES,
)
from aegis_cluster.wire.layout import TRANSACTIONAL_BIT

if TYPE_CHECKING:
    from aegis_cluster.wire.batch import BatchHeader

SEQUENCES: Final = 2**31
"""Sequence numbers are int32, and wrap to 0."""
NOT_OPEN: Final = -1


class KnownBatch(Value):
    """One batch, with sequence numbers first..last (inclusive) and offsets from `offset` on."""

    first: int
    last: int
    offset: RecordOffset
    index: LogIndex
    time_ms: int


BATCH_FIELDS: Final = len(KnownBatch.__struct_fields__)


@dataclass(slots=True)
class ProducerState:
    """A producer's newest epoch in this partition, and its last batches, the oldest first."""

    epoch: int
    batches: deque[KnownBatch] = field(
        default_factory=lambda: deque(maxlen=PRODUCER_WINDOW_BATCHES)
    )
    captures: int = 0
    """The number of snapshots started before this object was created. Only later ones share it."""
    open_since: RecordOffset | None = None
    """The first offset of its open transaction in `epoch`; None if it has none here."""
    serial: int = 0
    """The number of its last ended transaction in `epoch`; 0 if each one gets a new epoch."""
    ended_ms: int = 0
    """While it has no batches, the append time of its last marker; 0 if that is not known."""
    index: LogIndex = NO_INDEX
    """The index of its newest entry, which may be uncommitted."""
    used_ms: int = 0
    """When that entry was applied, by the shard's clock."""

    def copy(self, captures: int = 0) -> ProducerState:
        batches = self.batches.copy()
        return ProducerState(
            self.epoch, batches, captures, self.open_since, self.serial, self.ended_ms
        )

    @property
    def written_ms(self) -> int:
        """The append time of its last batch, or else of its marker; 0 if that is not known."""
        return self.batches[-1].time_ms if self.batches else self.ended_ms


class BatchDecision(NamedTuple):
    """The decision on a batch.

    known: it is a repeat; return the original result.
    error: refuse it.
    wait_for: send the answer once this index is committed (0: at once).

    Without `known` and `error`, the batch is to be appended.
    """

    known: KnownBatch | None = None
    error: Refused | None = None
    wait_for: LogIndex = LogIndex(0)


APPEND: Final = BatchDecision()


def to_row(producer: ProducerId, state: ProducerState) -> list[Any]:
    """Return a producer's row in a snapshot, or in the on-disk archive of idle producers."""
    later = [state.serial] if state.serial else []
    if state.ended_ms:
        later = [state.serial, state.ended_ms]
    return [
        producer,
        state.epoch,
        [[*astuple(batch)] for batch in state.batches],
        NOT_OPEN if state.open_since is None else state.open_since,
        *later,
    ]


def from_row(row: Any) -> ProducerState:
    _, epoch, batches, *later = row
    known = [KnownBatch(*values) for values in batches]
    state = ProducerState(epoch, deque(known, PRODUCER_WINDOW_BATCHES))
    if later and later[0] != NOT_OPEN:
        state.open_since = RecordOffset(later[0])
    if len(later) > 1:
        state.serial = later[1]
    if len(later) > 2:
        state.ended_ms = later[2]
    return state


def is_idle_row(row: Any) -> bool:
    """Whether a row has no open transaction. Raises for a malformed one, as `from_row` does."""
    producer, _, batches, *later = row
    if not -(2**63) <= producer < 2**63 or any(len(values) != BATCH_FIELDS for values in batches):
        raise ValueError("a producer is malformed")
    return not later or later[0] == NOT_OPEN


def check_sequence(state: ProducerState | None, batch: BatchHeader) -> BatchDecision:
    """Decide whether a batch is the next one, a repeat, or to be refused."""
    if batch.base_sequence < 0 or batch.producer_epoch < 0:
        return BatchDecision(
            error=InvalidBatch(
                "Cannot append a batch that has a producer id, but no epoch or sequence number."
            )
        )
    if state is None:
        return APPEND if batch.base_sequence == 0 else BatchDecision(error=_unknown(batch))
    if batch.producer_epoch < state.epoch:
        return BatchDecision(error=_fenced(state, batch))
    transactional = bool(batch.attributes & TRANSACTIONAL_BIT)
    if batch.producer_epoch > state.epoch:
        if state.open_since is not None:
            return BatchDecision(error=_still_open(state, batch))
        return APPEND if batch.base_sequence == 0 else BatchDecision(error=_gap(0, batch))
    if not state.batches:  # a marker has started this epoch
        return APPEND if batch.base_sequence == 0 else BatchDecision(error=_gap(0, batch))
    if transactional != (state.open_since is not None or state.serial > 0):
        return BatchDecision(error=_mixed(batch))
    first = batch.base_sequence
    wanted = (state.batches[-1].last + 1) % SEQUENCES
    if first == wanted > state.batches[0].first:  # no known batch can begin there
        return APPEND
    for known in state.batches:
        if known.first == first and known.last == _last_sequence(batch):
            return BatchDecision(known=known, wait_for=known.index)
    return APPEND if first == wanted else BatchDecision(error=_gap(wanted, batch))


def record_batch(
    state: ProducerState, batch: BatchHeader, index: LogIndex, offset: RecordOffset, time_ms: int
) -> None:
    if batch.producer_epoch > state.epoch:
        state.epoch = batch.producer_epoch
        state.serial = 0
        state.batches.clear()
    if batch.attributes & TRANSACTIONAL_BIT and state.open_since is None:
        state.open_since = offset
    first = batch.base_sequence
    state.ended_ms = 0
    state.batches.append(KnownBatch(first, _last_sequence(batch), offset, index, time_ms))


def apply_marker(state: ProducerState, epoch: int, serial: int) -> None:
    """Apply a marker, which ends the open transaction and, without a serial, its epoch."""
    if epoch > state.epoch or not serial:
        state.batches.clear()
    state.epoch = epoch
    state.serial = serial
    state.open_since = None


def _last_sequence(batch: BatchHeader) -> int:
    return (batch.base_sequence + batch.last_offset_delta) % SEQUENCES


def _unknown(batch: BatchHeader) -> UnknownProducer:
    return UnknownProducer(
        f"Producer {batch.producer_id} is unknown here, and its batch starts at sequence"
        f" {batch.base_sequence}, so it could be a repeat. Start over with a new epoch.",
        producer_id=batch.producer_id,
    )


def _fenced(state: ProducerState, batch: BatchHeader) -> ProducerFenced:
    return ProducerFenced(
        f"Producer {batch.producer_id} has epoch {state.epoch} by now; a batch of epoch"
        f" {batch.producer_epoch} is too late.",
        have=state.epoch,
        got=batch.producer_epoch,
    )


def _still_open(state: ProducerState, batch: BatchHeader) -> NotReady:
    return NotReady(
        f"The transaction of epoch {state.epoch} of producer {batch.producer_id} has no marker here"
        " yet; it is on its way.",
        have=state.epoch,
        got=batch.producer_epoch,
    )


def _mixed(batch: BatchHeader) -> InvalidBatch:
    return InvalidBatch(
        f"Epoch {batch.producer_epoch} of producer {batch.producer_id} is a transaction, or is"
        " none; batches of both kinds do not go together.",
        producer_id=batch.producer_id,
    )


def _gap(wanted: int, batch: BatchHeader) -> OutOfOrderSequence:
    return OutOfOrderSequence(
        f"Producer {batch.producer_id} sent sequence {batch.base_sequence} where {wanted} was due;"
        " a batch before it is missing.",
        have=batch.base_sequence,
        want=wanted,
    )
