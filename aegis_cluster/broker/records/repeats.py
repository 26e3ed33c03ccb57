"""Checks that a producer's retry (a repeat) equals the stored batch with its sequence numbers.

The idea: repeats are rare, so the stored batch is read in a helper thread, and no table has to keep
anything about its records. Their times do not count, since some clients set them for each attempt.

The rule it protects: a batch is not acknowledged because other records were stored.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from aegis_cluster.errors import AegisError, OutOfOrderSequence
from aegis_cluster.wire.batch import BATCH_HEADER_BYTES, batch_header, decode_batch
from aegis_cluster.wire.frame import FrameKind, decode_header, frame_payload

if TYPE_CHECKING:
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.ids import LogIndex
    from aegis_cluster.storage.types import ReadResult


def confirm_repeat(
    partition: Partition,
    index: LogIndex,
    batch: bytes,
    then: Callable[[], None],
    otherwise: Callable[[AegisError], None],
) -> None:
    """Call `then` if the committed frame at `index` has this batch, and else `otherwise`.

    Where retention or compaction has removed the records, the sequence numbers alone decide.
    """
    differs = False

    def compare() -> ReadResult:
        nonlocal differs
        result = partition.log.read(index, index, 1)
        frame = decode_header(result.data)
        if frame.kind is FrameKind.DATA:
            differs = not is_same(batch, bytes(frame_payload(result.data, frame)))
        return result

    def answer(_: ReadResult | None) -> None:
        if differs:
            otherwise(_reused(batch))
        else:
            then()

    partition.integrity.read_in_thread(compare, answer)


def is_same(sent: bytes, stored: bytes) -> bool:
    """Whether each record of a stored batch is in the same place of a client's."""
    if sent[BATCH_HEADER_BYTES:] == stored[BATCH_HEADER_BYTES:]:
        return True
    try:
        records = _contents(sent)
        kept = _contents(stored)
    except AegisError:
        return False
    return all(records.get(place) == content for place, content in kept.items())


def _contents(batch: bytes) -> dict[int, object]:
    first = batch_header(batch).base_offset
    return {
        record.offset - first: (record.key, record.value, list(record.headers))
        for record in decode_batch(batch)
    }


def _reused(batch: bytes) -> OutOfOrderSequence:
    header = batch_header(batch)
    return OutOfOrderSequence(
        f"Producer {header.producer_id} has used sequence {header.base_sequence} for other records"
        " before, so these are not stored. Start over with a new epoch.",
        have=header.base_sequence,
    )
