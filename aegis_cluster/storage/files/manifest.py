"""The names in a node's directory, and the manifest, which has one checked file per log.

The idea: `manifest/<log id>` lists the logs that this node has started and their directories. So a
listed log that is missing counts as damage and never as a new one.

The rule it protects: only logs that are marked for removal are deleted. The mark is the log's
directory in `removed/`, because moving it there needs no space. A directory in `partitions/`
without a manifest is moved to `quarantine/`.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster import versions
from aegis_cluster.basics.names import bounded_name
from aegis_cluster.errors import CorruptLog
from aegis_cluster.ids import LogId, Member
from aegis_cluster.limits import FILE_NAME_BYTES_MAX
from aegis_cluster.storage.files.checked_file import read_typed, write_all_checked

if TYPE_CHECKING:
    from aegis_cluster.storage.files.disk import Disk

MANIFEST_VERSION: Final = versions.MANIFEST.newest
MANIFEST_KIND: Final = "manifest"
MANIFEST_DIR: Final = "manifest"
PARTITIONS_DIR: Final = "partitions"
REMOVED_DIR: Final = "removed"
QUARANTINE_DIR: Final = "quarantine"
SHARDS_DIR: Final = "shards"
NODE_DIRS: Final = (MANIFEST_DIR, PARTITIONS_DIR, REMOVED_DIR, QUARANTINE_DIR)


class ManifestEntry(NamedTuple):
    """One log that was started on this node. The fields are the body of its file."""

    log_id: LogId
    topic: str
    partition: int
    voters: tuple[Member, ...]
    """The first voters. Later changes are entries in the log."""
    removing: bool = False
    """The mark of a removal, as releases up to 0.2 write it."""

    @property
    def directory_name(self) -> str:
        """The name of the log's directory in `partitions/`. A long topic name is shortened."""
        ending = f"-{self.partition}-g{self.log_id}"
        return bounded_name(self.topic, ending, bytes_max=FILE_NAME_BYTES_MAX)


def manifest_path(node_dir: str, log_id: LogId) -> str:
    """Return the path of the log's manifest file."""
    return f"{node_dir}/{MANIFEST_DIR}/{log_id:020}"


def partition_dir(node_dir: str, entry: ManifestEntry) -> str:
    """Return the directory of the log."""
    return f"{node_dir}/{PARTITIONS_DIR}/{entry.directory_name}"


def write_manifest(disk: Disk, node_dir: str, entry: ManifestEntry) -> None:
    """Write a manifest file. It is synced when this returns."""
    write_manifests(disk, node_dir, (entry,))


def write_manifests(disk: Disk, node_dir: str, entries: Iterable[ManifestEntry]) -> None:
    """Write manifest files. All are synced when this returns."""
    bodies = {manifest_path(node_dir, entry.log_id): entry for entry in entries}
    write_all_checked(disk, bodies, kind=MANIFEST_KIND, version=MANIFEST_VERSION)


def read_manifest(disk: Disk, path: str) -> ManifestEntry:
    """Read a manifest file. Raises `CorruptLog` if it is damaged."""
    return read_typed(disk, path, kind=MANIFEST_KIND, version=MANIFEST_VERSION, shape=ManifestEntry)


def list_manifest(disk: Disk, node_dir: str) -> tuple[list[ManifestEntry], dict[LogId, str]]:
    """Return all readable manifests, and the reason for each one that is not."""
    entries: list[ManifestEntry] = []
    bad: dict[LogId, str] = {}
    directory = f"{node_dir}/{MANIFEST_DIR}"
    for name in disk.list_dir(directory):
        if not name.isdecimal():
            continue  # a temporary file
        try:
            entries.append(read_manifest(disk, f"{directory}/{name}"))
        except CorruptLog as error:
            bad[LogId(int(name))] = str(error)
    return entries, bad


def entry_from_directory(name: str) -> ManifestEntry | None:
    """Return the entry that a log directory's name shows, for use if the manifest cannot be read.

    The name of a long topic is cut there.
    """
    head, mark, log_id = name.rpartition("-g")
    topic, dash, partition = head.rpartition("-")
    if not (mark and dash and topic and log_id.isdecimal() and partition.isdecimal()):
        return None
    return ManifestEntry(LogId(int(log_id)), topic, int(partition), ())
