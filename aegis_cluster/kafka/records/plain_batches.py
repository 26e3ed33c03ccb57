"""Keeps the order of batches that have no sequence numbers, because their producer is not
idempotent.

The idea: each batch names the unanswered one ahead of it, and the leader appends it only behind
that (`broker.records.write_order`). Once a batch has failed, the next one may have been sent before
the client knew. Only its repeat proves that the client knows; otherwise the connection has to end.

The rule it protects: no batch of a connection is stored behind one that its client will repeat.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.wire.layout import batch_header

if TYPE_CHECKING:
    from aegis_cluster.wire.protocol import WireBuffer

HELD_S: Final = 30.0
"""Seconds after a failure in which a batch that was sent before it can still arrive. By then,
clients have given up its request and its connection."""
FAILURES_MAX: Final = 10_000


class _FailedBatch(NamedTuple):
    """A batch that was not stored, which later ones must not overtake.

    checksum: of the batch that has failed; None: several have.
    """

    checksum: int | None
    until: float


class PlainBatches:
    """The batches without a producer id that came on one connection."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._unanswered: dict[tuple[str, int], int] = {}
        """By partition, the number of the latest write, unless it is answered."""
        self._failures: dict[tuple[str, int], _FailedBatch] = {}

    def admit(self, partition: tuple[str, int], batch: WireBuffer) -> bool:
        """Return whether a batch may go to its leader, because it cannot overtake a failed one."""
        failure = self._failures.get(partition)
        if failure is None:
            return True
        if failure.checksum != batch_header(batch).crc and self._now() < failure.until:
            return False
        del self._failures[partition]
        return True

    def sending(self, partition: tuple[str, int], write: int) -> int:
        """Note a write. Returns the number of the unanswered one ahead of it; 0 without one."""
        ahead = self._unanswered.get(partition, 0)
        self._unanswered[partition] = write
        return ahead

    def answered(self, partition: tuple[str, int], write: int) -> None:
        if self._unanswered.get(partition) == write:
            del self._unanswered[partition]

    def failed(self, partition: tuple[str, int], batch: WireBuffer) -> None:
        """Note a batch that its client may repeat."""
        checksum = batch_header(batch).crc
        now = self._now()
        before = self._failures.pop(partition, None)
        is_alone = before is None or before.until <= now or before.checksum == checksum
        self._failures[partition] = _FailedBatch(checksum if is_alone else None, now + HELD_S)
        if len(self._failures) > FAILURES_MAX:
            del self._failures[next(iter(self._failures))]
