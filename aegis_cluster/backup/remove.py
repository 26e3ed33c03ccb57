"""Removes backups, and then the chunks (data files) that no other one uses.

The idea: a plan says what goes, before anything does. A dry run ends there.

The rules it protects: manifests go first, so a kill leaves only chunks that nobody needs, and the
next removal takes them. Only files that a backup has written are removed. A removal works in an
archive that is too full for any write.

Running commands see each other by their `ArchiveLockFile`, a heartbeat file in the archive. A
command is announced if it could write that file, and has lapsed if others may take it for dead.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.backup.manifest import CHUNKS, MANIFESTS, NAME, number_of
from aegis_cluster.backup.presence import CREATING, DEAD_S, LOOK_S, REMOVING, ArchiveLockFile
from aegis_cluster.backup.reader import backup_names, choose, read_manifests, require_backups
from aegis_cluster.backup.verify import verify_backups
from aegis_cluster.errors import BackupDamaged, CorruptLog, NotReady
from aegis_cluster.host.replacing import PARTIAL_SUFFIX

if TYPE_CHECKING:
    from aegis_cluster.archives.archive import Archive

_TEMPORARY_SUFFIX: Final = rf"\.[0-9a-f]{{8}}{re.escape(PARTIAL_SUFFIX)}"
_OURS: Final = re.compile(
    rf"{CHUNKS}/[0-9a-f]{{2}}/[0-9a-f]{{32}}({_TEMPORARY_SUFFIX})?|{MANIFESTS}/{NAME.pattern}{_TEMPORARY_SUFFIX}"
)
BATCH_FILES = 1_000
"""S3 deletes so many objects with one request."""
ATTEMPTS: Final = 5

log = logging.getLogger(__name__)


class RemovalPlan(NamedTuple):
    """The backups and files that a removal deletes.

    removed, kept: names of backups, the oldest first.
    files: those that no kept backup needs, with their sizes.
    unreadable: kept backups whose manifest is damaged; any file may be theirs.
    """

    removed: list[str]
    kept: list[str]
    files: dict[str, int]
    unreadable: list[str]

    @property
    def freed_bytes(self) -> int:
        return sum(self.files.values())


class Verifier:
    """Reads each backup once, however often a removal is planned."""

    def __init__(
        self, archive: Archive, on_progress: Callable[[int, int], None] = lambda _done, _total: None
    ) -> None:
        self._archive = archive
        self._on_progress = on_progress
        self._whole: set[str] = set()

    def require_whole(self, name: str) -> None:
        """Raises `BackupDamaged`."""
        if name not in self._whole:
            verdicts = verify_backups(self._archive, name, self._on_progress)
            if damage := verdicts.get(name, "it was removed meanwhile"):
                raise _damaged(self._archive, name, damage)
            self._whole.add(name)


def plan_prune(archive: Archive, keep: int, verifier: Verifier | None = None) -> RemovalPlan:
    """Plan to keep the newest backups of each cluster.

    Raises `BackupDamaged` if a manifest cannot be read, if a backup that would stay lacks a file,
    or if any byte is wrong in the newest backup of a cluster that would lose older ones.
    """
    verifier = verifier or Verifier(archive)
    try:
        return _plan_prune(archive, keep, verifier)
    except BackupDamaged:
        require_backups(archive)
        return _plan_prune(archive, keep, verifier)  # the archive may have been away


def _plan_prune(archive: Archive, keep: int, verifier: Verifier) -> RemovalPlan:
    newest: dict[str, str] = {}
    names = backup_names(archive)  # before the files, as `remove` lists them again after those
    sizes = _files(archive)
    counts = Counter[str]()
    plan = RemovalPlan([], [], dict(sizes), [])
    for name, manifest in read_manifests(archive, names[::-1]):
        if isinstance(manifest, CorruptLog):
            raise _damaged(archive, name, manifest.message)
        if counts[manifest.cluster_id] >= keep:
            verifier.require_whole(newest[manifest.cluster_id])
            plan.removed.insert(0, name)
            continue
        plan.kept.insert(0, name)
        if not manifest.lacks:  # or an older one may have the only copy of some records
            counts[manifest.cluster_id] += 1
            newest.setdefault(manifest.cluster_id, name)
        for chunk in manifest.chunks():
            if sizes.get(chunk.path) != chunk.size:
                raise _damaged(archive, name, "a file of it is missing or cut off")
            plan.files.pop(chunk.path, None)
    return plan


def plan_delete(archive: Archive, names: Collection[str]) -> RemovalPlan:
    """Plan to remove these backups."""
    kept = [name for name in backup_names(archive) if name not in names]
    plan = RemovalPlan(list(names), kept, _files(archive), [])
    for name, manifest in read_manifests(archive, kept):
        if isinstance(manifest, CorruptLog):
            plan.unreadable.append(name)
            plan.files.clear()
        else:
            for chunk in manifest.chunks():
                plan.files.pop(chunk.path, None)
    return plan


def _files(archive: Archive) -> dict[str, int]:
    entries = (entry for folder in (CHUNKS, MANIFESTS) for entry in archive.entries(folder))
    return {entry.name: entry.size for entry in entries if _OURS.fullmatch(entry.name)}


def require_content(archive: Archive) -> None:
    """Raise `ConfigError` if there is no backup, and nothing that an unfinished one has left."""
    if not backup_names(archive) and not _files(archive):
        choose(archive, None)


# ---- carrying a plan out


async def remove(
    archive: Archive,
    make_plan: Callable[[Archive], RemovalPlan],
    on_progress: Callable[[int, int], None] = lambda _done, _total: None,
) -> RemovalPlan:
    """Make a plan while no backup is being taken, and carry it out. Returns what was done.

    Raises `NotReady` while a backup is being taken; `StorageFailed`.
    """
    removed: list[str] = []
    deleted: dict[str, int] = {}
    async with ArchiveLockFile(archive, REMOVING).kept(is_optional=True) as presence:
        for _ in range(ATTEMPTS):
            await _wait_for_exclusive_access(archive, presence)
            plan = await asyncio.to_thread(make_plan, archive)
            # A plan from an empty mount point would take every file for unused.
            if {*await asyncio.to_thread(backup_names, archive)} - {*plan.removed} != {*plan.kept}:
                continue
            await asyncio.to_thread(archive.delete, *(f"{MANIFESTS}/{n}" for n in plan.removed))
            removed += [name for name in plan.removed if name not in removed]
            with suppress(_Outdated):
                async for batch in _delete_files(archive, presence, plan, on_progress):
                    deleted |= batch
                return plan._replace(removed=removed, files=deleted)
            await asyncio.to_thread(presence.begin_again)
    raise NotReady(f"The removal from {archive} was interrupted too often. Run it again.")


class _Outdated(Exception):
    """A new backup may use the files of a plan by now."""


async def _delete_files(
    archive: Archive,
    presence: ArchiveLockFile,
    plan: RemovalPlan,
    on_progress: Callable[[int, int], None],
) -> AsyncIterator[dict[str, int]]:
    """Delete the files of a plan, and yield them in batches. Raises `_Outdated`."""

    def check() -> None:
        if presence.is_announced:
            if presence.has_lapsed:
                raise _Outdated
        # A backup cannot see this removal, and may begin as soon as there is space.
        elif presence.others(CREATING) or not {*backup_names(archive)} <= {*plan.kept}:
            raise _Outdated

    files = iter(plan.files.items())
    done_bytes = 0
    total_bytes = plan.freed_bytes
    while batch := dict(islice(files, BATCH_FILES)):
        await asyncio.to_thread(archive.delete, *batch, check=check)
        done_bytes += sum(batch.values())
        on_progress(done_bytes, total_bytes)
        yield batch


async def _wait_for_exclusive_access(archive: Archive, presence: ArchiveLockFile) -> None:
    """Wait until the files of killed commands are old. Raises `NotReady` if one is alive."""
    first = await asyncio.to_thread(presence.others, CREATING)
    if first:
        log.warning("Waiting up to %.0f s to see if an unfinished backup is still running.", DEAD_S)
    while others := await asyncio.to_thread(presence.others, CREATING):
        if any(time_s > first.setdefault(name, time_s) for name, time_s in others.items()):
            raise NotReady(
                f"A backup is being taken into {archive}, so no files can be removed. Try again"
                " when it has ended."
            )
        await asyncio.sleep(LOOK_S)


def _damaged(archive: Archive, name: str, why: str) -> BackupDamaged:
    require_backups(archive)
    return BackupDamaged(
        f"Nothing was removed, because backup {number_of(name)} is damaged: {why.rstrip('.')}. Take"
        " a new one with `aegis backup create --full`, and remove this one with"
        f" `aegis backup delete {archive} {name}`.",
        backup=name,
    )
