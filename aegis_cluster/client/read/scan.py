"""Reads fixed ranges of offsets of a topic, each to its end."""

from __future__ import annotations

from collections.abc import (
    AsyncGenerator,
    Awaitable,
    Callable,
    Container,
    Iterable,
    Iterator,
    Mapping,
)
from contextlib import aclosing
from itertools import groupby
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.client.read.fetcher import Fetcher
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.errors import OffsetOutOfRange, RequestTimeout
from aegis_cluster.ids import TopicPartition
from aegis_cluster.wire.growth import end_of
from aegis_cluster.wire.protocol import Isolation

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.records import Record


type Ranges = Mapping[int, range]
"""Offsets by partition."""
type OnProgress = Callable[[int, int], object]
"""Gets the number of offsets that were read, and of all that are to be read."""
NEAR: Final = 256
"""Reading so many offsets costs about as much as another fetch."""


class ScanChunk[T](NamedTuple):
    """The batches with these offsets of a partition. They may have others at both ends."""

    partition: int
    offsets: range
    batches: list[T]


async def scan[T](
    cluster: ClusterClient,
    info: TopicInfo,
    ranges: Ranges,
    deadline: Callable[[], float],
    take: Callable[[Fetcher, float], Awaitable[tuple[TopicPartition, list[T]] | None]],
    isolation: Isolation = Isolation.COMMITTED,
    *,
    allows_gaps: bool = False,
) -> AsyncGenerator[ScanChunk[T]]:
    """Yield the chunks of these ranges, in order within each partition, and for each key.

    deadline: the deadline of the next chunk.
    take: `Fetcher.next_batches` or `Fetcher.next_stored`.
    allows_gaps: go on if retention overtakes the scan in the middle of a partition.

    Raises `OffsetOutOfRange` in that case, `RequestTimeout`, `TopicNotFound`, `CorruptRecord`.
    """
    begun: set[int] = set()
    for part in by_generation(info, ranges):
        async with aclosing(_scan(cluster, info, part, deadline, take, isolation, begun)) as chunks:
            async for chunk in chunks:
                if chunk.batches and not allows_gaps:
                    begun.add(chunk.partition)
                yield chunk


def by_generation(info: TopicInfo, ranges: Ranges) -> Iterator[Ranges]:
    """Split ranges at the boundaries of their topic, oldest first."""
    for boundary in info.growth.boundaries:
        ends = {
            n: max(rest.start, min(rest.stop, end_of(boundary, n))) for n, rest in ranges.items()
        }
        yield {number: range(rest.start, ends[number]) for number, rest in ranges.items()}
        ranges = {number: range(ends[number], rest.stop) for number, rest in ranges.items()}
    yield ranges


async def _scan[T](
    cluster: ClusterClient,
    info: TopicInfo,
    ranges: Ranges,
    deadline: Callable[[], float],
    take: Callable[[Fetcher, float], Awaitable[tuple[TopicPartition, list[T]] | None]],
    isolation: Isolation,
    begun: Container[int],
) -> AsyncGenerator[ScanChunk[T]]:
    left = {TopicPartition(info.name, number): rest for number, rest in ranges.items() if rest}
    fetcher = Fetcher(cluster, required=[info.name], isolation=isolation)
    try:
        fetcher.add(info, {partition.partition: rest.start for partition, rest in left.items()})
        while left:
            until = max(deadline(), cluster.delays.polls_until)  # a quota's delay is no timeout
            try:
                fetched = await take(fetcher, until)
            except OffsetOutOfRange as error:
                if (overtaken := fetcher.failed_partition) is None:
                    raise
                if overtaken.partition in begun:
                    raise OffsetOutOfRange(
                        f"Retention has removed messages of {overtaken} while it was read, so the"
                        " result would have a gap. Try again, or begin with later messages.",
                        **error.details,
                    ) from error
                if not await _skip_removed(cluster, fetcher, overtaken, until):
                    raise
                fetched = overtaken, []
            if fetched is None and cluster.delays.polls_until > until:
                continue
            if fetched is None or cluster.now() > max(until, cluster.delays.polls_until):
                raise RequestTimeout(
                    f"Reading {info.name} took longer than its timeout. Use a longer one."
                    + cluster.unreachable_hint()
                )
            partition, batches = fetched
            rest = left[partition]
            reached = min(fetcher.position(partition), rest.stop)
            left[partition] = range(reached, rest.stop)
            if reached == rest.stop:
                del left[partition]
                fetcher.remove_partitions([partition])
            yield ScanChunk(partition.partition, range(rest.start, reached), batches)
    finally:
        await fetcher.close()


async def records_at(
    cluster: ClusterClient,
    info: TopicInfo,
    positions: Iterable[tuple[int, int]],
    deadline: Callable[[], float],
) -> dict[tuple[int, int], Record]:
    """The records that are still at these partitions and offsets, which must have been written.
    An open transaction before them does not hide them."""
    found: dict[tuple[int, int], Record] = {}
    take = Fetcher.next_batches
    for (number, _), near in groupby(sorted(positions), lambda at: (at[0], at[1] // NEAR)):
        offsets = {offset for _, offset in near}
        span = {number: range(min(offsets), max(offsets) + 1)}
        chunks = scan(cluster, info, span, deadline, take, Isolation.UNCOMMITTED, allows_gaps=True)
        async for chunk in chunks:
            records = (record for batch in chunk.batches for record in batch.records())
            found |= {
                (number, stored.offset): stored for stored in records if stored.offset in offsets
            }
    return found


async def _skip_removed(
    cluster: ClusterClient, fetcher: Fetcher, partition: TopicPartition, deadline: float
) -> bool:
    """Go on at the start of the log, if retention has overtaken the reader."""
    offsets = await list_offsets(cluster, partition.topic, deadline)
    position = fetcher.position(partition)
    start = offsets[partition.partition].log_start
    if start <= position:
        return False
    fetcher.seek(partition, start)
    return True
