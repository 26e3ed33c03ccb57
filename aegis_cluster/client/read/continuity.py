"""Checks whether a log continues at a checkpoint. All code that stores checkpoints asks here.

The rule it protects: the answer comes from the log alone, because a copied directory or a disk's
snapshot has the ids, terms and offsets of its original.

A checkpoint has a `Point` for each partition: the next offset, and a fingerprint (append time and
hash) of the batch before it. `FoundHistory` is the leader's account of that offset and of the times
of its Raft terms.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum
from typing import TYPE_CHECKING, NamedTuple

from aegis_cluster import limits
from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.connection.leaders import ask_leader, same_topic
from aegis_cluster.client.read.checkpoint import Checkpoint, Point
from aegis_cluster.client.read.offsets import TRY_S
from aegis_cluster.errors import OffsetOutOfRange, PeerViolation, Throttled, Unavailable
from aegis_cluster.wire import fingerprint
from aegis_cluster.wire.fingerprint import COMMITTED
from aegis_cluster.wire.messages.base import read_result
from aegis_cluster.wire.messages.records import FoundHistory, ListOffsets

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.connection.metadata import ShardAddress
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.descriptions import TopicInfo


class Continuity(StrEnum):
    """How a topic relates to a checkpoint.

    CONTINUES: it has every record after it.
    HOLE: retention or a truncation has removed records that were not read.
    DIVERGED: records that were read are not part of its history, as after a restore or a recovery,
        or in a topic that was created again.
    """

    CONTINUES = "continues"
    HOLE = "hole"
    DIVERGED = "diverged"


class CheckpointStatus(NamedTuple):
    """The result of `engine.check_checkpoint`.

    reason: a sentence, unless the topic continues.
    next: where to read on. After a loss, that is the oldest record that was appended after those
        that were read; None if that is unknown.
    """

    continuity: Continuity
    reason: str
    next: Checkpoint | None

    def require(self, advice: str = "") -> Checkpoint:
        """Return `next` if the topic continues. Otherwise raise `OffsetOutOfRange`, with the advice
        after the reason."""
        if self.continuity is not Continuity.CONTINUES or self.next is None:
            raise OffsetOutOfRange(f"{self.reason} {advice}".strip(), continuity=self.continuity)
        return self.next


async def check(
    cluster: ClusterClient,
    info: TopicInfo,
    checkpoint: Checkpoint,
    deadline: float,
    *,
    also: Iterable[int] = (),
) -> CheckpointStatus:
    """Compare a checkpoint with a topic.

    also: partitions that begin at their oldest record if it lacks them.

    Raises `TopicNotFound`, `RequestTimeout`.
    """

    async def classified(number: int) -> tuple[Continuity, Point | None]:
        if number >= len(info.partitions):
            return Continuity.DIVERGED, None
        point = checkpoint.points.get(number)
        log = await _history(cluster, info, number, point or Point(0), deadline)
        return (
            classify_point(point, log) if point else (Continuity.CONTINUES, _at(log.log_start, log))
        )

    numbers = sorted({*checkpoint.points, *also})
    results = dict(zip(numbers, await map_concurrently(classified, numbers), strict=True))
    points = {number: point for number, (_, point) in results.items() if point}
    following = Checkpoint(points) if len(points) == len(results) else None
    for worst in (Continuity.DIVERGED, Continuity.HOLE):
        if broken := [number for number in numbers if results[number][0] is worst]:
            reason = _reason(worst, info.name, broken, checkpoint.points[broken[0]].offset)
            return CheckpointStatus(worst, reason, following)
    return CheckpointStatus(Continuity.CONTINUES, "", following)


async def has_lost_records(
    cluster: ClusterClient, info: TopicInfo, partitions: Iterable[int], deadline: float
) -> bool:
    """Whether a reader from the beginning would miss records in these partitions."""
    status = await check(cluster, info, Checkpoint.of(dict.fromkeys(partitions, 0)), deadline)
    return status.continuity is not Continuity.CONTINUES


def classify_point(point: Point, log: FoundHistory) -> tuple[Continuity, Point | None]:
    """Compare a point with its partition. Also returns where to read on."""
    offset, seen = point
    if (
        offset > log.high_watermark
        or fingerprint.differ(seen, log.fingerprint)
        or not fingerprint.fits(log.terms, offset, seen)
    ):
        return Continuity.DIVERGED, _fork(point, log)
    if seen & COMMITTED and log.is_aborted:  # the history has lost only the commit
        return Continuity.DIVERGED, _at(offset, log)
    if offset < (log.log_start if log.removed_end is None else log.removed_end):
        return Continuity.HOLE, _at(log.log_start, log)
    if known := seen or log.fingerprint:
        return Continuity.CONTINUES, Point(offset, known)
    return Continuity.CONTINUES, _at(offset, log)


def _fork(point: Point, log: FoundHistory) -> Point | None:
    """The first offset that was appended after a point of another history."""
    time_ms = fingerprint.time_of(point.fingerprint)
    later = [span for span in log.terms if span.last_ms > time_ms]
    offset = later[0].offset if later else log.high_watermark
    is_forgotten = len(later) >= limits.TIMELINE_TERMS_MAX or log.removed_end is None
    overlaps = bool(later) and later[0].first_ms <= time_ms
    if not time_ms or is_forgotten or overlaps or offset >= point.offset:
        return None
    return _at(offset, log)


def _at(offset: int, log: FoundHistory) -> Point:
    offset = max(offset, log.log_start)
    span = fingerprint.span_before(log.terms, offset)
    return Point(offset, fingerprint.of_time(span.last_ms) if span else 0)


def _reason(continuity: Continuity, topic: str, partitions: list[int], offset: int) -> str:
    where = f"{topic}/{partitions[0]}"
    if len(partitions) > 1:
        where += f" (one of {len(partitions)} such partitions)"
    if continuity is Continuity.HOLE:
        return (
            f"Retention or a truncation has removed records of {where} that were not read, from"
            f" offset {offset} on."
        )
    return (
        f"{where} has another history than the one that was read up to offset {offset}: it was"
        " restored, recovered or created again."
    )


async def _history(
    cluster: ClusterClient, info: TopicInfo, partition: int, point: Point, deadline: float
) -> FoundHistory:
    async def ask(leader: ShardAddress, log: LogId, until: float) -> FoundHistory:
        request = ListOffsets([log], None, point.offset)
        results = (await cluster.ask(leader.endpoint, request, until, connect_s=TRY_S)).results
        try:
            found = read_result(FoundHistory, next(iter(results), None))
        except PeerViolation as error:
            raise Unavailable(f"A node's reply is malformed. {error}") from error
        is_open = point.fingerprint & COMMITTED and point.offset > found.last_stable_offset
        if is_open and classify_point(point, found)[0] is Continuity.CONTINUES:
            raise Throttled(f"A transaction before offset {point.offset} has not ended yet.")
        return found

    find = same_topic(cluster, info, deadline)
    return await ask_leader(cluster, find, partition, ask, deadline, try_s=TRY_S, is_read=True)
