"""The batches that restore a topic from a backup, with the offsets that they had.

The idea: they belong to a producer id that no client gets, and their sequence numbers are their
offsets. So a partition's table of producers says how far it is restored, on every replica.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from aegis_cluster.ids import ProducerId
from aegis_cluster.wire.batch import with_header
from aegis_cluster.wire.layout import (
    BATCH_HEADER_BYTES,
    BATCH_LENGTH_END,
    MAGIC,
    TRANSACTIONAL_BIT,
    BatchHeader,
    batch_header,
)
from aegis_cluster.wire.records import NO_TIMESTAMP

RESTORE_PRODUCER_ID: Final = ProducerId(0)
RESTORE_TOKEN: Final = "backup "
"""Begins the token with which a restore creates its topic."""
SEQUENCES: Final = 2**31
BATCHES_MAX: Final = 256
"""The most batches in one request."""
_OFFSETS_MAX: Final = 10**9
"""The most offsets of a batch without records. With a divisor of `SEQUENCES`, it could look like
a repeat of an earlier one."""


def as_restored(batch: bytes) -> bytes:
    """Return a stored batch without its producer and its transaction."""
    header = batch_header(batch)
    return with_header(
        batch,
        header._replace(
            attributes=header.attributes & ~TRANSACTIONAL_BIT,
            producer_id=RESTORE_PRODUCER_ID,
            producer_epoch=0,
            base_sequence=header.base_offset % SEQUENCES,
        ),
    )


def empty_batches(first: int, end: int, *, has_producer: bool = True) -> Iterator[bytes]:
    """Yield batches without records, which take the offsets from `first` to below `end`."""
    for offset in range(first, end, _OFFSETS_MAX):
        head = (offset, BATCH_HEADER_BYTES - BATCH_LENGTH_END, 0, MAGIC, 0, 0)
        delta = min(end - offset, _OFFSETS_MAX) - 1
        producer = (RESTORE_PRODUCER_ID, 0, offset % SEQUENCES) if has_producer else (-1, -1, -1)
        header = BatchHeader(*head, delta, NO_TIMESTAMP, NO_TIMESTAMP, *producer, 0)
        yield with_header(b"", header)
