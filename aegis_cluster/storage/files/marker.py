"""The marker that a shard writes after the disk has refused a write or a sync.

The idea: after a failed fsync, the page cache may have bytes that never reach the disk. So a file
that can be read after a restart is not proof that it is durable. The marker stores what was durable
at the failure, and recovery ignores everything above. If even the marker cannot be written, the
normal rules of recovery apply.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster import versions
from aegis_cluster.ids import LogId, LogIndex  # noqa: TC001 - msgspec reads types
from aegis_cluster.storage.files.checked_file import read_typed, write_checked

if TYPE_CHECKING:
    from aegis_cluster.storage.files.disk import Disk

MARKER_VERSION: Final = versions.MARKER.newest
MARKER_KIND: Final = "damage-marker"
MARKER_NAME: Final = "failed"


class DiskFailureMarker(NamedTuple):
    """The durable state when the disk failed."""

    synced_round: int
    """The number of the last durable group commit in the shard's write-ahead journal."""
    durable: Mapping[LogId, LogIndex]
    reason: str


class _Body(NamedTuple):
    synced_round: int
    durable: list[tuple[LogId, LogIndex]]
    reason: str


def marker_path(directory: str) -> str:
    """Return the path of the marker in a shard's directory."""
    return f"{directory}/{MARKER_NAME}"


def write_marker(disk: Disk, directory: str, marker: DiskFailureMarker) -> None:
    """Write and sync the marker. Raises `OSError` if the failed disk refuses it."""
    body = _Body(marker.synced_round, sorted(marker.durable.items()), marker.reason)
    write_checked(disk, marker_path(directory), kind=MARKER_KIND, version=MARKER_VERSION, body=body)


def read_marker(disk: Disk, directory: str) -> DiskFailureMarker | None:
    """Return the marker, or None if the disk has not failed. Raises `CorruptLog`."""
    path = marker_path(directory)
    if not disk.exists(path):
        return None
    synced_round, durable, reason = read_typed(
        disk, path, kind=MARKER_KIND, version=MARKER_VERSION, shape=_Body
    )
    return DiskFailureMarker(synced_round, dict(durable), reason)
