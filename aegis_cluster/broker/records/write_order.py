"""Keeps the order of batches that the Kafka gateway pipelines for non-idempotent producers.

A shard may refuse one batch and be ready for the next, which is on its way already.

The rule it protects: such a batch is appended only in the same term as the one ahead of it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import NotReady

if TYPE_CHECKING:
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.messages.records import WriteSequence

KEPT_MS: Final = 10_000
"""The least time for which an append is remembered, unless there are more than `WRITES_MAX`. After
it, the batch behind it is refused, and its client repeats it."""
WRITES_MAX: Final = 20_000


class WriteOrder:
    """The last write that was appended, with its term, by link, connection and log."""

    def __init__(self) -> None:
        self._recent: dict[tuple[bytes, int, LogId], tuple[int, int]] = {}
        self._older: dict[tuple[bytes, int, LogId], tuple[int, int]] = {}

    def last(self, key: tuple[bytes, int, LogId]) -> tuple[int, int] | None:
        return self._recent.get(key) or self._older.get(key)

    def note(self, key: tuple[bytes, int, LogId], write: int, term: int) -> None:
        if len(self._recent) >= WRITES_MAX:
            self.age()
        self._recent[key] = write, term

    def age(self) -> None:
        """Forget what was appended before the last call."""
        self._older = self._recent
        self._recent = {}


class OrderedWrite:
    """The place of one request among the writes of its connection.

    origin: the link on which it has come.
    """

    def __init__(self, order: WriteOrder, origin: bytes, sequence: WriteSequence) -> None:
        self._order = order
        self._origin = origin
        self._sequence = sequence

    def check(self, slot: int, partition: Partition) -> None:
        """Raise `NotReady` unless the batch ahead of this one was appended."""
        # The number of the write that this batch must follow; 0 if there is none.
        ahead = self._sequence.ahead[slot]
        if ahead and self._order.last(self._key(partition)) != (ahead, partition.replica.term):
            raise NotReady("An earlier batch of this connection is missing.")

    def appended(self, partition: Partition) -> None:
        self._order.note(self._key(partition), self._sequence.write, partition.replica.term)

    def _key(self, partition: Partition) -> tuple[bytes, int, LogId]:
        return self._origin, self._sequence.connection, partition.log_id
