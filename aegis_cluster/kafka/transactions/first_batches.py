"""Decides whether a batch is the first that its idempotent producer still has to get stored.

Kafka's producers send five batches without waiting. If one fails for a transient reason, those
behind it must fail likewise. A partition that does not know the producer would otherwise store the
second in the place of the first, and librdkafka would count both as stored. One that knows it would
answer that a batch is missing, at which librdkafka numbers all its batches anew, also the stored
ones.

The idea: a producer repeats its batches from the oldest on. So a batch whose sequence goes back is
the first, even if the producer has given up an earlier one.

The rule it protects: only the first batch may begin a sequence, or get an error for a gap before
it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from aegis_cluster.wire.layout import BatchHeader

MISSING_MAX: Final = 10_000
_SEQUENCES: Final = 2**31


class FirstBatches:
    """The batches of idempotent producers that came on one connection, and are not stored yet."""

    def __init__(self) -> None:
        self._missing: dict[tuple[tuple[str, int], int], BatchHeader] = {}
        """By partition and producer id, the latest batch, if it is under way or has failed."""
        self._gaps: dict[tuple[tuple[str, int], int, int, int], None] = {}
        """The partition, producer id, epoch and sequence of batches that came after a gap."""

    def sending(self, partition: tuple[str, int], batch: BatchHeader) -> BatchHeader | None:
        """Note a batch. Returns the one ahead of it that may be missing; None: it is the first."""
        key = (partition, batch.producer_id)
        ahead = self._missing.pop(key, None)
        self._missing[key] = batch
        if len(self._missing) > MISSING_MAX:
            del self._missing[next(iter(self._missing))]
        if ahead is None or ahead.producer_epoch != batch.producer_epoch:
            return None
        distance = (batch.base_sequence - ahead.base_sequence) % _SEQUENCES
        return ahead if 0 < distance < _SEQUENCES // 2 else None

    def settled(self, partition: tuple[str, int], batch: BatchHeader) -> None:
        """Note that no later batch has to wait for this one, or for any before it."""
        key = (partition, batch.producer_id)
        if self._missing.get(key) is batch:
            del self._missing[key]

    def note_gap(self, partition: tuple[str, int], batch: BatchHeader) -> bool:
        """Note that a batch is out of sequence, and return whether that is the first time."""
        key = (partition, batch.producer_id, batch.producer_epoch, batch.base_sequence)
        if key in self._gaps:
            return False
        self._gaps[key] = None
        if len(self._gaps) > MISSING_MAX:
            del self._gaps[next(iter(self._gaps))]
        return True


def follows(batch: BatchHeader, ahead: BatchHeader | None) -> bool:
    """Whether the producer has left no gap between two batches."""
    if ahead is None:
        return False
    return batch.base_sequence == (ahead.base_sequence + ahead.last_offset_delta + 1) % _SEQUENCES
