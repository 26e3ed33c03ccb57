"""Removes backups, and then the chunks that no other one uses.

The rules it protects: manifests go first, so a kill leaves only chunks that nobody needs, and the
next removal takes them. Only files that a backup has written are removed.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections import Counter
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.backup.archive import UNFINISHED
from aegis_cluster.backup.chunks import Chunks
from aegis_cluster.backup.manifest import CHUNKS, MANIFESTS, NAME, number_of
from aegis_cluster.backup.presence import CREATING, DEAD_S, LOOK_S, REMOVING, Presence
from aegis_cluster.backup.reader import backup_names, choose, read_manifest
from aegis_cluster.errors import BackupDamaged, CorruptLog, NotReady

if TYPE_CHECKING:
    from collections.abc import Callable

    from aegis_cluster.backup.archive import Archive
    from aegis_cluster.backup.manifest import Manifest

_ASIDE: Final = rf"\.[0-9a-f]{{8}}{re.escape(UNFINISHED)}"
_OURS: Final = re.compile(
    rf"{CHUNKS}/[0-9a-f]{{2}}/[0-9a-f]{{32}}({_ASIDE})?|{MANIFESTS}/{NAME.pattern}{_ASIDE}"
)

log = logging.getLogger(__name__)


class Removed(NamedTuple):
    names: list[str]
    freed_bytes: int


async def prune_backups(
    archive: Archive, keep: int, on_progress: Callable[[int, int], None] | None = None
) -> Removed:
    """Remove all but the newest backups of each cluster. Raises `BackupDamaged` if one that would
    stay lacks a file, and the errors of `delete_backup`."""

    def old_names() -> list[str]:
        chunks, counts, old = Chunks(archive), Counter[str](), []
        for name in reversed(backup_names(archive)):
            manifest = _manifest(archive, name)
            counts[manifest.cluster_id] += 1
            if counts[manifest.cluster_id] > keep:
                old.append(name)
            elif not all(map(chunks.has, manifest.chunks())):
                raise _damaged(archive, name, "a file of it is missing or cut off")
        return old[::-1]

    await asyncio.to_thread(choose, archive, None)
    return await _remove(archive, old_names, on_progress)


async def delete_backup(
    archive: Archive, wanted: str | int, on_progress: Callable[[int, int], None] | None = None
) -> Removed:
    """Remove one backup. Raises `NotReady` while another is being taken; `ConfigError`,
    `StorageFailed`."""
    names = await asyncio.to_thread(choose, archive, wanted)
    return await _remove(archive, lambda: names, on_progress)


async def _remove(
    archive: Archive,
    find: Callable[[], list[str]],
    on_progress: Callable[[int, int], None] | None,
) -> Removed:
    async with Presence(archive, REMOVING).kept() as presence:
        await _be_alone(archive, presence)
        names = await asyncio.to_thread(find)
        for name in names:
            await asyncio.to_thread(archive.delete, f"{MANIFESTS}/{name}")
        unused, freed_bytes = await asyncio.to_thread(_unused, archive), 0
        total_bytes = sum(unused.values())
        for path, size in unused.items():
            await asyncio.to_thread(_delete, archive, presence, path)
            freed_bytes += size
            if on_progress is not None:
                on_progress(freed_bytes, total_bytes)
        return Removed(names, freed_bytes)


def _delete(archive: Archive, presence: Presence, path: str) -> None:
    if presence.has_lapsed:  # a new backup may use the file by now
        raise NotReady(f"The removal from {archive} was paused for too long. Run it again.")
    archive.delete(path)


async def _be_alone(archive: Archive, presence: Presence) -> None:
    """Wait until the files of killed commands are old. Raises `NotReady` if one is alive."""
    first = await asyncio.to_thread(presence.others, CREATING)
    if first:
        log.warning("Waiting up to %.0f s to see if an unfinished backup is still running.", DEAD_S)
    while others := await asyncio.to_thread(presence.others, CREATING):
        if any(time_s > first.setdefault(name, time_s) for name, time_s in others.items()):
            raise NotReady(
                f"A backup is being taken into {archive}, so nothing was removed. Try again when"
                " it has ended."
            )
        await asyncio.sleep(LOOK_S)


def _unused(archive: Archive) -> dict[str, int]:
    """Return the files that no backup needs, with their sizes. While a manifest cannot be read,
    that is not known of any."""
    entries = (entry for folder in (CHUNKS, MANIFESTS) for entry in archive.entries(folder))
    unused = {entry.name: entry.size for entry in entries if _OURS.fullmatch(entry.name)}
    for name in backup_names(archive):
        try:
            for chunk in read_manifest(archive, name).chunks():
                unused.pop(chunk.path, None)
        except CorruptLog:
            return {}
    return unused


def _manifest(archive: Archive, name: str) -> Manifest:
    try:
        return read_manifest(archive, name)
    except CorruptLog as error:
        raise _damaged(archive, name, error.message) from error


def _damaged(archive: Archive, name: str, why: str) -> BackupDamaged:
    return BackupDamaged(
        f"Nothing was removed, because backup {number_of(name)} is damaged: {why}. Take a new one,"
        f" and remove this one with `aegis backup delete {archive} {name}`.",
        backup=name,
    )
