"""The public description of a backup, which is made from its manifest.

A backup's point is the instant of the cluster that it holds. Its place is the directory or bucket.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from aegis_cluster.backup.manifest import encode_manifest, number_of
from aegis_cluster.ids import is_internal_topic

if TYPE_CHECKING:
    from aegis_cluster.backup.manifest import Manifest


@dataclass(frozen=True, slots=True)
class BackupInfo:
    """One finished backup.

    time: of its point.
    size_bytes: all that a restore reads.
    written_bytes: what it has added to its place; the rest is shared with earlier backups.
    """

    number: int
    name: str
    time: datetime
    cluster_id: str
    topics: tuple[str, ...]
    size_bytes: int
    written_bytes: int


def summary_of(manifest: Manifest) -> BackupInfo:
    own_bytes = len(encode_manifest(manifest))
    topics = {log.topic for log in manifest.logs if not is_internal_topic(log.topic)}
    return BackupInfo(
        number=number_of(manifest.name),
        name=manifest.name,
        time=datetime.fromtimestamp(manifest.time_ms / 1_000, UTC),
        cluster_id=manifest.cluster_id,
        topics=tuple(sorted(topics)),
        size_bytes=manifest.size + own_bytes,
        written_bytes=manifest.written_bytes + own_bytes,
    )
