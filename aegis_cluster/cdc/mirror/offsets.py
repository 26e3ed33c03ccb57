"""The checkpoints of a mirror, as rows of numbers in the target's table of offsets.

Beside a partition's offset, two rows with negative numbers have its fingerprint, and the offset
that this belongs to. Releases up to 0.3 pass over both, and may move the offset alone."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from aegis_cluster.cdc.feed_log import FeedLog
from aegis_cluster.client.read.checkpoint import Checkpoint, Point
from aegis_cluster.client.topics import TOPIC_KIND
from aegis_cluster.ids import origin_of
from aegis_cluster.wire.feed_writers import restored_of

if TYPE_CHECKING:
    from aegis_cluster.cdc.targets.target import Target
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.wire.descriptions import TopicInfo

type Rows = Mapping[tuple[str, int], int]
"""Stored offsets, by the name or pattern of tables, and a partition's or another number."""

_FEED = -3
_CLUSTER = -5
"""With these numbers, releases up to 0.3 note whose offsets they are."""
_FINGERPRINTS: Final = -100


def checkpoint_in(rows: Rows, name: str) -> Checkpoint:
    points = {}
    for (of, partition), offset in rows.items():
        if of == name and partition >= 0:
            number = _FINGERPRINTS - 2 * partition
            has_one = rows.get((name, number - 1)) == offset
            points[partition] = Point(offset, rows.get((name, number), 0) if has_one else 0)
    return Checkpoint(points)


def store(target: Target, key: str, partition: int, point: Point) -> None:
    target.move_offset(key, partition, point.offset)
    if point.fingerprint:
        target.move_offset(key, _FINGERPRINTS - 2 * partition, point.fingerprint)
        target.move_offset(key, _FINGERPRINTS - 2 * partition - 1, point.offset)


def identities(cluster: ClusterClient, info: TopicInfo) -> dict[int, int]:
    """The rows by which releases up to 0.3 know this feed."""
    cluster_id = cluster.metadata.cluster_id
    names = {_FEED: f"{origin_of(cluster_id)}/{info.identity}", _CLUSTER: cluster_id}
    digests = {n: hashlib.blake2b(name.encode(), digest_size=7) for n, name in names.items()}
    return {number: int.from_bytes(digest.digest()) for number, digest in digests.items()}


async def old_objection(
    cluster: ClusterClient, info: TopicInfo, rows: Rows, deadline: float
) -> str | None:
    """Why offsets without fingerprints are of another history, as far as these rows show."""
    now = identities(cluster, info)
    if rows.get(("*", _FEED), now[_FEED]) != now[_FEED]:
        return f"The target has rows of another feed {info.name}, which was deleted since."
    if rows.get(("*", _CLUSTER)) == now[_CLUSTER] or info.settings.kind == TOPIC_KIND:
        return None
    # A restore records each partition's end offset in the name of its writer.
    restored = (restored_of(point.writer) for point in await FeedLog(cluster, info).read(deadline))
    ends = {number: then.end_offset for number, then in enumerate(restored) if then}
    if any(offset > ends.get(number, offset) for (_, number), offset in rows.items()):
        return f"The feed {info.name} is from a backup, and the target has later changes."
    return None
