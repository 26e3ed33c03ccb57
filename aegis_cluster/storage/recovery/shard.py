"""Repairs a shard's files after a restart, as `assessment` has decided.

The idea: each log is restored to the state in checkpoint and journal, everything is synced,
and a new checkpoint completes the recovery. After a crash before that, recovery simply runs again.

The rule it protects: a change to a segment must not survive without the journal round (group
commit) that requires it, so nothing is changed before the journal is synced.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from aegis_cluster.ids import NO_INDEX, LogIndex, Term
from aegis_cluster.limits import FILE_NAME_BYTES_MAX
from aegis_cluster.storage.files.disk import empty_dir, make_dir_durable
from aegis_cluster.storage.files.manifest import (
    PARTITIONS_DIR,
    QUARANTINE_DIR,
    REMOVED_DIR,
    ManifestEntry,
    manifest_path,
    partition_dir,
)
from aegis_cluster.storage.files.marker import marker_path
from aegis_cluster.storage.files.reserve import NO_SPACE
from aegis_cluster.storage.journal.checkpoint import LastSegment, LogState
from aegis_cluster.storage.journal.journal import JOURNAL_NAMES, Journal
from aegis_cluster.storage.log.partition_log import PartitionLog
from aegis_cluster.storage.recovery.log import salvage_frames
from aegis_cluster.storage.types import LOG_BEGIN, HardState, LogPoint, Snapshot

if TYPE_CHECKING:
    from aegis_cluster.storage.files.disk import Disk, File
    from aegis_cluster.storage.files.reserve import SpaceReserve
    from aegis_cluster.storage.journal.replay import LogReplay
    from aegis_cluster.storage.log.tail_cache import TailCache
    from aegis_cluster.storage.recovery.assessment import LogFiles, ShardFiles
    from aegis_cluster.storage.types import StoreLimits

SHORT_JOURNAL: Final = 8
"""On a full disk, a journal may have its first size divided by this."""


@dataclass(frozen=True, slots=True)
class RecoveredLog:
    """One log after recovery."""

    entry: ManifestEntry
    log: PartitionLog
    hard_state: HardState
    snapshot: Snapshot | None
    frozen: LogState | None = None
    """The log's state for later checkpoints while it is damaged."""


def recover_shard(shard: ShardFiles, cache: TailCache) -> list[RecoveredLog]:
    """Repair all logs of a shard. The caller must then write a checkpoint."""
    for entry in shard.removing:
        finish_removal(shard.disk, shard.node_dir, entry)
    for name in shard.strays:  # log directories without a manifest
        quarantine(shard.disk, shard.node_dir, name)
    index_files: list[File] = []
    logs = [_recover_log(shard.files_of(entry), cache, index_files) for entry in shard.entries]
    _sync(shard.disk, logs, index_files)
    if shard.file_problems:
        _set_aside_journals(shard.disk, shard.directory)
    return logs


def _recover_log(files: LogFiles, cache: TailCache, index_files: list[File]) -> RecoveredLog:
    decided = files.decide()
    home = files.home
    state = files.state
    journal = files.journal
    snapshot = files.snapshot
    log = PartitionLog(home, cache)
    if decided.damage is not None:
        salvage_frames(home, journal)
    index_files += decided.apply(log)
    if state is not None:
        log.commit_index = min(state.commit_index, log.last_index)
    if snapshot is not None and log.damage is None:
        log.commit_index = max(log.commit_index, snapshot.at)
    hard_state = _at_least(journal.hard_state, log.last_term)
    return RecoveredLog(
        files.entry, log, hard_state, snapshot, _frozen(log, hard_state, state, journal)
    )


def _sync(disk: Disk, logs: list[RecoveredLog], index_files: list[File]) -> None:
    for recovered in logs:
        if recovered.log.damage is None:
            sync_log(disk, recovered.log)
            recovered.log.durable_index = recovered.log.last_index
    for file in index_files:
        file.fdatasync()


def _set_aside_journals(disk: Disk, directory: str) -> None:
    """Rename a damaged shard's journals, because new ones will be written."""
    for name in JOURNAL_NAMES:
        path = f"{directory}/{name}"
        if disk.exists(path):
            disk.rename(path, f"{directory}/damaged-{name}")
    disk.sync_dir(directory)


def _at_least(state: HardState, term: Term) -> HardState:
    """Raise the term to that of the last frame. This voter has not voted in that term."""
    return state if state.term >= term else HardState(term, None)


def _frozen(
    log: PartitionLog, hard_state: HardState, state: LogState | None, journal: LogReplay
) -> LogState | None:
    """Return the state of a damaged log for later checkpoints: what was durable before."""
    damage = log.damage
    if damage is None:
        return None
    old = state or LogState(log.log_id, hard_state, LOG_BEGIN, LogIndex(1), NO_INDEX)
    last = old.last._replace(watermark=max(journal.durable, damage.index))
    return old._replace(hard_state=hard_state, last=last, damage=damage)


def log_state(log: PartitionLog, hard_state: HardState) -> LogState:
    """Return the state of a healthy log for a checkpoint: what its segments contain."""
    durable: LogPoint = log.written
    last = LastSegment(durable.index)
    if log.segments:
        last = last._replace(base_index=log.segments[-1].base_index, size=log.segments[-1].end)
    return LogState(
        log.log_id,
        hard_state,
        durable,
        log.first_index,
        min(log.commit_index, durable.index),
        log.log_starts,
        last,
        memberships=log.memberships,
    )


def sync_log(disk: Disk, log: PartitionLog) -> None:
    """Sync all files of one log and their names."""
    taken = log.take_everything()
    for file in (*taken.files.values(), *taken.indexes):
        file.fdatasync()
    disk.sync_dir(log.directory)
    log.checkpointed(taken)


def open_journal(shard: ShardFiles, limits: StoreLimits) -> Journal:
    """Open both journal files, after creating and preallocating missing ones."""
    disk = shard.disk
    files = []
    sizes = []
    least = min(limits.new_journal_bytes, limits.journal_bytes)
    for name in JOURNAL_NAMES:
        file = disk.open(f"{shard.directory}/{name}", create=True)
        size = file.size()
        if size < least:
            size = _extended(file, least, disk.free_bytes(shard.directory) - limits.reserve_bytes)
        files.append(file)
        sizes.append(size)
    disk.sync_dir(shard.directory)
    journal = Journal(files, sizes, limits.journal_bytes)
    journal.last_round = shard.rounds.round_max
    journal.start_generation(shard.rounds.generation_max + 1)
    return journal


def _extended(journal: File, size: int, free_bytes: int) -> int:
    """Extend a journal, and return its size. A short one is enough while the disk is full."""
    have = journal.size()
    is_enough = have >= size // SHORT_JOURNAL
    if is_enough and free_bytes < size:
        return have
    try:
        journal.allocate(size, written=size)
    except OSError as error:
        if error.errno not in NO_SPACE or not is_enough:
            raise
        journal.truncate(have)
    journal.fdatasync()
    return journal.size()


def shorten_journals(shard: ShardFiles, limits: StoreLimits, reserve: SpaceReserve) -> None:
    """Give the journals' unused space to the reserve (the ballast file for a full disk), as a last
    resort at a start. The journals grow again when there is space."""
    short = min(limits.new_journal_bytes, limits.journal_bytes) // SHORT_JOURNAL
    for path, used in shard.journal_ends.items():
        file = shard.disk.open(path)
        reserve.take_from(file, max(short, used))
        file.fdatasync()


def remove_marker(disk: Disk, directory: str) -> None:
    """Remove the record of a failed sync, once a checkpoint that reflects it is durable."""
    if disk.exists(marker_path(directory)):
        disk.remove(marker_path(directory))
        disk.sync_dir(directory)


def quarantine(disk: Disk, node_dir: str, name: str) -> None:
    """Move a directory without a manifest to `quarantine/`, where nothing is ever deleted."""
    number = f"{len(disk.list_dir(f'{node_dir}/{QUARANTINE_DIR}')):06}-"
    end = name[len(number) - FILE_NAME_BYTES_MAX :]  # keeps partition and log
    disk.rename(f"{node_dir}/{PARTITIONS_DIR}/{name}", f"{node_dir}/{QUARANTINE_DIR}/{number}{end}")
    disk.sync_dir(f"{node_dir}/{QUARANTINE_DIR}")
    disk.sync_dir(f"{node_dir}/{PARTITIONS_DIR}")


def move_to_removed(disk: Disk, node_dir: str, entry: ManifestEntry) -> None:
    """Move the log's directory out of `partitions/`, which marks it as removed."""
    source = partition_dir(node_dir, entry)
    target = removed_dir(node_dir, entry)
    if disk.exists(source):
        disk.rename(source, target)
        disk.sync_dir(f"{node_dir}/{PARTITIONS_DIR}")
    make_dir_durable(disk, target)  # a damaged log may have had none


def removed_dir(node_dir: str, entry: ManifestEntry) -> str:
    """Return the directory of a removed log until it is deleted."""
    return f"{node_dir}/{REMOVED_DIR}/{entry.directory_name}"


def finish_removal(disk: Disk, node_dir: str, entry: ManifestEntry) -> None:
    """Delete a removed log's files, then its manifest, and last the directory that marks it."""
    if disk.exists(partition_dir(node_dir, entry)):  # the manifest is marked first
        move_to_removed(disk, node_dir, entry)
    target = removed_dir(node_dir, entry)
    if disk.exists(target):
        empty_dir(disk, target)
    path = manifest_path(node_dir, entry.log_id)
    if disk.exists(path):
        disk.remove(path)
        disk.sync_dir(path.rpartition("/")[0])
    if disk.exists(target):
        disk.remove_dir(target)
        disk.sync_dir(f"{node_dir}/{REMOVED_DIR}")
