"""Packs a source's records into batches that keep their offsets. The others become gaps."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import MessageTooLarge, SourceError
from aegis_cluster.limits import BATCH_RECORDS_MAX, KIB
from aegis_cluster.wire.batch import BatchBuilder, batch_header, with_append_time, with_header
from aegis_cluster.wire.restored_batches import empty_batches

if TYPE_CHECKING:
    from aegis_cluster.migration.source import Chunk

BATCH_BYTES: Final = 256 * KIB
SPAN_MAX: Final = 2**30
"""The most offsets of a batch, whose format counts them in 31 bits."""


def batches_of(chunk: Chunk, position: int, compression: str) -> Iterator[bytes]:
    """Yield batches for all offsets from `position` to the end of a chunk."""
    builder = BatchBuilder(compression=compression)
    writer = builder.writer
    last = position - 1
    last_ms = 0
    for offset, time_ms, key, value, headers in chunk.records:
        if offset <= last:
            continue  # another importer was quicker
        is_far = offset - position >= SPAN_MAX
        if writer.count and (
            is_far
            or writer.size + len(value or b"") > BATCH_BYTES
            or writer.count >= BATCH_RECORDS_MAX
            or (chunk.has_append_times and time_ms != last_ms)
        ):
            yield _finished(builder, chunk, position, last, last_ms)
            builder = BatchBuilder(compression=compression)
            writer = builder.writer
            position = last + 1
        if is_far:
            yield from empty_batches(position, offset, has_producer=False)
            position = offset
        writer.append(offset - position, time_ms, key, value, headers)
        last = offset
        last_ms = time_ms
    if writer.count:
        yield _finished(builder, chunk, position, last, last_ms)
    yield from empty_batches(last + 1, chunk.end, has_producer=False)


def _finished(builder: BatchBuilder, chunk: Chunk, first: int, last: int, last_ms: int) -> bytes:
    try:
        batch = builder.build()
    except MessageTooLarge as error:
        raise SourceError(
            f"Cannot copy offset {last} of {chunk.partition}: it has {error.details['have']:,}"
            f" bytes, and at most {error.details['at_most']:,} are possible."
        ) from error
    header = batch_header(batch)._replace(base_offset=first, last_offset_delta=last - first)
    batch = with_header(batch, header)
    return with_append_time(batch, last_ms) if chunk.has_append_times else batch
