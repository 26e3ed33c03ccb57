"""Reads backups back, and checks every byte as a restore does."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

from aegis_cluster.backup.manifest import decode_slices
from aegis_cluster.backup.read_ahead import ReadAhead
from aegis_cluster.backup.reader import choose, read_chunk, read_manifest, read_run, require_backups
from aegis_cluster.broker.replica.snapshots import decode_transfer_header
from aegis_cluster.errors import Corruption, PeerViolation

if TYPE_CHECKING:
    from aegis_cluster.archives.archive import Archive, ArchiveSource
    from aegis_cluster.backup.manifest import BackupChunk, SavedLog


def verify_backups(
    archive: Archive,
    wanted: str | int | None = None,
    on_progress: Callable[[int, int], None] = lambda _done, _total: None,
) -> dict[str, str | None]:
    """Return the damage of each backup by its name, or None if it is whole.

    wanted: the number or name of one backup; None: all. A chunk that several backups share is read
    once.
    """
    names = choose(archive, wanted)
    sizes: dict[str, int] = {}
    for name in names:
        with suppress(Corruption):
            sizes |= {chunk.path: chunk.size for chunk in read_manifest(archive, name).chunks()}
    ahead = ReadAhead(archive, sizes, archive.parallel_reads)
    reading = _Verification(ahead, sum(sizes.values()), on_progress)
    verdicts = {}
    for name in names:
        damage = reading.damage_of(name)
        if damage is not None:
            if name not in require_backups(archive):
                continue  # it was deleted meanwhile
            damage = reading.damage_of(name)  # the archive may have been away
        verdicts[name] = damage
    if not verdicts:
        choose(archive, wanted)
    return verdicts


class _Verification:
    def __init__(
        self, archive: ArchiveSource, total_bytes: int, on_progress: Callable[[int, int], None]
    ) -> None:
        self._archive = archive
        self._total_bytes = total_bytes
        self._done_bytes = 0
        self._on_progress = on_progress
        self._sound: set[BackupChunk] = set()

    def damage_of(self, name: str) -> str | None:
        try:
            manifest = read_manifest(self._archive, name)
        except Corruption as error:
            return error.message
        for log in manifest.logs:
            try:
                self._check(log)
            except (Corruption, PeerViolation) as error:
                return f"{log.name}: {error.message}"
        return f"it lacks {' and '.join(manifest.lacks)}" if manifest.lacks else None

    def _check(self, log: SavedLog) -> None:
        decode_transfer_header(log.state.package)
        for chunk in log.state.chunks:
            if chunk not in self._sound:
                decode_slices(read_chunk(self._archive, chunk))
                self._report_progress(chunk)
        before = log.begin
        for run in log.runs:
            if run not in self._sound:
                read_run(self._archive, log, before, run)
                self._report_progress(run)
            before = run.end

    def _report_progress(self, chunk: BackupChunk) -> None:
        self._sound.add(chunk)
        self._done_bytes += chunk.size
        self._on_progress(self._done_bytes, max(self._done_bytes, self._total_bytes))
