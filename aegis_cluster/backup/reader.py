"""Reads a backup, in chunks of a few megabytes.

The rule it protects: every byte is checked before it is given out, and a damaged backup is never
passed over for an earlier one unless the caller names that."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from aegis_cluster.backup.manifest import (
    MANIFESTS,
    NAME,
    decode_manifest,
    decode_slices,
    digest_of,
    number_of,
)
from aegis_cluster.backup.read_ahead import ReadAhead
from aegis_cluster.broker.replica.snapshots import decode_transfer_header
from aegis_cluster.errors import (
    BackupDamaged,
    ConfigError,
    Corruption,
    CorruptLog,
    PeerViolation,
    StorageFailed,
    UnsupportedVersion,
)
from aegis_cluster.ids import origin_of
from aegis_cluster.storage.objects.frame_runs import checked_frames

if TYPE_CHECKING:
    from aegis_cluster.archives.archive import Archive, ArchiveSource
    from aegis_cluster.backup.manifest import BackupChunk, FrameRun, Manifest, SavedLog
    from aegis_cluster.broker.replica.snapshots import SnapshotTransferHeader
    from aegis_cluster.storage.types import LogPoint

logger = logging.getLogger(__name__)


def backup_names(archive: Archive) -> list[str]:
    """Return the names of all finished backups, the oldest first."""
    names = (entry.name.removeprefix(f"{MANIFESTS}/") for entry in archive.entries(MANIFESTS))
    return sorted(filter(NAME.fullmatch, names), key=lambda name: (number_of(name), name))


def choose(archive: Archive, wanted: str | int | None) -> list[str]:
    """Return the name of the backup with this number or name; for None, those of all.
    Raises `ConfigError` if there is none."""
    names = backup_names(archive)
    if not names:
        raise ConfigError(
            f"There is no finished backup in {archive}. `aegis backup create` makes one."
        )
    if wanted is None:
        return names
    chosen = [name for name in names if str(wanted).lstrip("0") in _spellings(name)]
    if len(chosen) > 1:
        raise ConfigError(f"Backup {wanted} may be {' or '.join(chosen)}. Give the whole name.")
    if not chosen:
        raise ConfigError(f"{archive} has no backup {wanted}. `aegis backup list` shows them all.")
    return chosen


def require_backups(archive: Archive) -> list[str]:
    """Return the names in an archive that has just had some. Raises `StorageFailed` without any,
    because a file that is missing from an empty mount point proves nothing."""
    if names := backup_names(archive):
        return names
    raise StorageFailed(
        f"The backups in {archive} have all disappeared while they were read. Check that it is"
        " mounted, and run the command again."
    )


def _spellings(name: str) -> tuple[str, str]:
    return str(number_of(name)), name.lstrip("0")


def read_manifest(archive: ArchiveSource, name: str) -> Manifest:
    """Read a backup's manifest. Raises `CorruptLog`, `UnsupportedVersion`."""
    data = archive.read(f"{MANIFESTS}/{name}")
    if data is None:
        raise CorruptLog(f"{MANIFESTS}/{name} is missing")
    return decode_manifest(data, name)


def read_manifests(
    archive: Archive, names: Sequence[str]
) -> Iterator[tuple[str, Manifest | CorruptLog]]:
    """Yield each name with its manifest or its damage. Raises `UnsupportedVersion`."""
    ahead = ReadAhead(archive, (f"{MANIFESTS}/{name}" for name in names), archive.parallel_reads)
    for name in names:
        try:
            yield name, read_manifest(ahead, name)
        except CorruptLog as error:
            yield name, error


def clusters_of(archive: Archive, names: Sequence[str]) -> dict[str, str]:
    """Return the cluster id of each of these backups whose manifest can be read."""
    ahead = ReadAhead(archive, (f"{MANIFESTS}/{name}" for name in names), archive.parallel_reads)
    clusters = {}
    for name in names:
        with suppress(CorruptLog, UnsupportedVersion):
            clusters[name] = read_manifest(ahead, name).cluster_id
    return clusters


def newest(archive: Archive, cluster: str | None) -> str:
    """Return the name of the newest backup of a cluster. One that cannot be read may be of any.

    cluster: its id, or the beginning of it; None for the only one.

    Raises `ConfigError`.
    """
    names = choose(archive, None)
    clusters = clusters_of(archive, names)
    last = {cluster_id: number_of(name) for name, cluster_id in clusters.items()}
    listed = ", ".join(f"{cluster_id} (newest: {number})" for cluster_id, number in last.items())
    meant = [cluster] if cluster in last else [c for c in last if c.startswith(cluster or "")]
    if cluster is not None and not meant:
        raise ConfigError(f"{archive} has no backup of cluster {cluster!r}, only of {listed}.")
    several = f"{archive} has backups of {len(last)} clusters: {listed}."
    if len(set(map(origin_of, meant))) > 1:
        raise ConfigError(f"{several} Choose one with --cluster ID or --backup NUMBER.")
    if len(meant) > 1:  # a restored cluster usually continues the backups of its original
        logger.warning("%s They have one origin, so the newest is used; see --cluster.", several)
    return next(name for name in reversed(names) if name not in clusters or clusters[name] in meant)


def read_chunk(archive: ArchiveSource, chunk: BackupChunk) -> bytes:
    """Read and check a chunk. Raises `CorruptLog`."""
    data = archive.read(chunk.path)
    if data is None:
        raise CorruptLog(f"{chunk.path} is missing")
    if len(data) != chunk.size:
        raise CorruptLog(f"{chunk.path} has {len(data):,} bytes instead of {chunk.size:,}")
    if digest_of(data) != chunk.digest:
        raise CorruptLog(f"{chunk.path} has changed since it was written")
    return data


def read_run(archive: ArchiveSource, log: SavedLog, before: LogPoint, run: FrameRun) -> bytes:
    """Return frames that lead from `before` to the end of the run. Raises `Corruption`."""
    data = read_chunk(archive, run)
    deque(checked_frames(log.log_id, data, before, run.end, run.path), maxlen=0)
    return data


class Backup:
    """One backup. Everything here raises `BackupDamaged`, and the errors of its archive.

    wanted: its number or name; None: the newest.
    accepts_lacks: whether it may lack records that remote storage had lost.

    Raises `ConfigError` if there is none.
    """

    def __init__(
        self, archive: Archive, wanted: str | int | None = None, *, accepts_lacks: bool = True
    ) -> None:
        self.archive = archive
        self._source: ArchiveSource = archive
        self._on_used: Callable[[FrameRun], None] | None = None
        self.name = choose(archive, wanted)[-1]
        with self.checking():
            self.manifest = read_manifest(archive, self.name)
        number = number_of(self.name)
        if (lacks := " and ".join(self.manifest.lacks)) and not accepts_lacks:
            raise BackupDamaged(
                f"Backup {number} in {archive} lacks {lacks}. To restore it without them, add"
                f" `--backup {number}`. {self._advice()}",
                backup=self.name,
            )
        if lacks:
            logger.warning("Backup %s lacks %s.", number, lacks)

    @contextmanager
    def reading(
        self,
        logs: Iterable[SavedLog],
        source: ArchiveSource,
        on_used: Callable[[FrameRun], None] | None = None,
    ) -> Iterator[None]:
        """Read chunks from `source` during the block, and those of these logs ahead, in order.

        on_used: gets each run that the caller of `frames` has finished with.
        """
        paths = (chunk.path for log in logs for chunk in log.chunks())
        self._source = ReadAhead(source, paths, self.archive.parallel_reads)
        self._on_used = on_used
        try:
            yield
        finally:
            self._source = self.archive
            self._on_used = None

    def package(self, log: SavedLog) -> SnapshotTransferHeader:
        """Return the start of the log, and what describes its state. The state may be older than
        the cut; no frame after `state_index` has then been changed by compaction.
        """
        with self.checking(log):
            package = decode_transfer_header(log.state.package)
            begin = log.begin
        return package._replace(
            index=begin.index, term=begin.term, chain=begin.chain, next_offset=begin.offset
        )

    def slices(self, log: SavedLog) -> Iterator[bytes]:
        """Yield the state, as `PartitionState.slices` does."""
        for chunk in log.state.chunks:
            with self.checking(log):
                slices = decode_slices(read_chunk(self._source, chunk))
            yield from slices

    def frames(self, log: SavedLog) -> Iterator[bytes]:
        """Yield runs of whole frames, from the start of the log to the cut."""
        before = log.begin
        for run in log.runs:
            with self.checking(log):
                data = read_run(self._source, log, before, run)
            yield data
            before = run.end
            if self._on_used is not None:
                self._on_used(run)

    @contextmanager
    def checking(self, log: SavedLog | None = None) -> Iterator[None]:
        """Turn damage that the block meets into an error that says what to do."""
        try:
            yield
        except BackupDamaged:
            raise
        except (Corruption, PeerViolation) as error:
            where = "" if log is None else f" at {log.name}"
            raise BackupDamaged(
                f"Backup {number_of(self.name)} in {self.archive} is damaged{where}:"
                f" {error.message}. {self._advice()}",
                backup=self.name,
            ) from error

    def _advice(self) -> str:
        """Name the backup before this one, of the same cluster."""
        names = [n for n in require_backups(self.archive) if number_of(n) < number_of(self.name)]
        clusters = clusters_of(self.archive, [*names, self.name])
        if self.name in clusters:
            names = [name for name in names if clusters.get(name) == clusters[self.name]]
        elif len(set(clusters.values())) > 1:
            return "`aegis backup list` shows the earlier ones, which are of several clusters."
        if not names:
            return "There is no earlier one of its cluster."
        return (
            f"The one before it is `--backup {number_of(names[-1])}`; `aegis backup verify` shows"
            " which are whole."
        )
