"""The division of a node's logs among its shards, and changes of it.

The idea: segments belong to the node and not to a shard; only journals and checkpoints belong to
shards. To change the number of shards, every old shard is recovered, which empties its journal.
Then a complete new `shards` directory is written under a temporary name and replaces the old one.
One of the two is complete at every moment, so after a crash the change is simply repeated.

The rule it protects: a directory with logs is never treated as new, because its journals, terms
and votes would be lost. The number of shards is also stored in their checkpoints.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from aegis_cluster import versions
from aegis_cluster.errors import CorruptLog, invariant
from aegis_cluster.storage.files.checked_file import read_checked, write_checked
from aegis_cluster.storage.files.disk import make_dir_durable, remove_tree
from aegis_cluster.storage.files.manifest import MANIFEST_DIR, NODE_DIRS, PARTITIONS_DIR, SHARDS_DIR
from aegis_cluster.storage.journal.checkpoint import (
    SLOT_NAMES,
    CheckpointSlots,
    CheckpointState,
    encode_checkpoint,
    slot_of,
)

if TYPE_CHECKING:
    from aegis_cluster.storage.files.disk import Disk
    from aegis_cluster.storage.journal.checkpoint import LogState

LAYOUT_VERSION: Final = versions.LAYOUT.newest
LAYOUT_KIND: Final = "layout"
_NEXT: Final = "shards.next"
_OLD: Final = "shards.old"


def shard_dir(node_dir: str, shard: int) -> str:
    """Return the directory of a shard's journal and checkpoints."""
    return f"{node_dir}/{SHARDS_DIR}/{shard}"


def _layout_path(node_dir: str) -> str:
    return f"{node_dir}/{SHARDS_DIR}/layout"


def read_layout(disk: Disk, node_dir: str) -> int | None:
    """Return the number of shards in the directory, or None before the first layout."""
    path = _layout_path(node_dir)
    if not disk.exists(path):
        return None
    version, shards = read_checked(disk, path, kind=LAYOUT_KIND)
    return _checked_count(path, version, shards)


def _checked_count(path: str, version: int, shards: object) -> int:
    if version != LAYOUT_VERSION or not isinstance(shards, int) or shards < 1:
        raise CorruptLog(f"{path}: unknown layout", version=version, shards=shards)
    return shards


def settle_layout(disk: Disk, node_dir: str) -> int | None:
    """Return the number of shards, and write the layout file again if it is damaged or missing.

    A shard whose directory is missing gets an empty one, and its recovery then finds the damage.
    Raises `CorruptLog` if the shards' own files do not clearly show their number.
    """
    path = _layout_path(node_dir)
    try:
        version, recorded = read_checked(disk, path, kind=LAYOUT_KIND)
    except FileNotFoundError:
        if not _holds_logs(disk, node_dir):
            return None
        reason = f"{path}: it is missing"
    except CorruptLog as error:
        reason = error.message
    else:
        count = _checked_count(path, version, recorded)
        for directory in [shard_dir(node_dir, shard) for shard in range(count)]:
            if not disk.exists(directory):
                make_dir_durable(disk, directory)
        return count
    shards = count_shards(disk, node_dir)
    if shards is None:
        raise CorruptLog(
            f"{reason}. It says how many shards {node_dir} is divided among, and their own files do"
            " not tell for certain. Restore the file, or move the directory away to start this"
            " node with an empty one, which loses all data that no other node has",
            path=path,
        )
    write_checked(disk, path, kind=LAYOUT_KIND, version=LAYOUT_VERSION, body=shards)
    return shards


def _holds_logs(disk: Disk, node_dir: str) -> bool:
    """Whether the directory has logs. After an interrupted first layout, only `shards` exists."""
    directories = (f"{node_dir}/{name}" for name in (MANIFEST_DIR, PARTITIONS_DIR))
    return any(disk.exists(path) and disk.list_dir(path) for path in directories)


def count_shards(disk: Disk, node_dir: str) -> int | None:
    """Return the number of shards from their own files, or None if these disagree."""
    directory = f"{node_dir}/{SHARDS_DIR}"
    names = disk.list_dir(directory) if disk.exists(directory) else []
    shards = sorted(int(name) for name in names if name.isdecimal())
    checkpoints = [CheckpointSlots(disk, shard_dir(node_dir, shard)).load() for shard in shards]
    counts = {checkpoint.shards for checkpoint in checkpoints if checkpoint is not None}
    return len(shards) if counts == {len(shards)} and shards == list(range(len(shards))) else None


def make_node_dirs(disk: Disk, node_dir: str) -> None:
    """Create the directories that all shards use, and sync them."""
    for name in NODE_DIRS:
        if not disk.exists(f"{node_dir}/{name}"):
            disk.make_dir(f"{node_dir}/{name}")
    disk.sync_dir(node_dir)


def finish_change(disk: Disk, node_dir: str) -> None:
    """Complete an interrupted change of layout, or undo it."""
    current, following, old = (f"{node_dir}/{name}" for name in (SHARDS_DIR, _NEXT, _OLD))
    if disk.exists(current):
        leftovers = [path for path in (following, old) if disk.exists(path)]
        for path in leftovers:
            remove_tree(disk, path)
    elif disk.exists(following):  # it was complete before the old one was renamed
        disk.rename(following, current)
        disk.sync_dir(node_dir)
        finish_change(disk, node_dir)
    elif disk.exists(old):
        disk.rename(old, current)
        disk.sync_dir(node_dir)


def write_layout(disk: Disk, node_dir: str, shards: int, logs: Sequence[LogState]) -> None:
    """Divide the logs among the shards atomically: a crash leaves the old or the new layout."""
    invariant(shards >= 1, "a node has a shard", shards=shards)
    following = f"{node_dir}/{_NEXT}"
    if disk.exists(following):
        remove_tree(disk, following)
    disk.make_dir(following)
    for shard in range(shards):
        shard_logs = tuple(state for state in logs if state.log_id % shards == shard)
        _write_shard(
            disk, f"{following}/{shard}", CheckpointState(1, shard, shards, 0, 0, shard_logs)
        )
    write_checked(
        disk, f"{following}/layout", kind=LAYOUT_KIND, version=LAYOUT_VERSION, body=shards
    )
    disk.sync_dir(following)
    _swap(disk, node_dir)


def _write_shard(disk: Disk, directory: str, state: CheckpointState) -> None:
    disk.make_dir(directory)
    file = disk.open(f"{directory}/{SLOT_NAMES[slot_of(state.sequence)]}", create=True)
    file.pwrite(encode_checkpoint(state), 0)
    file.fdatasync()
    disk.sync_dir(directory)


def _swap(disk: Disk, node_dir: str) -> None:
    current = f"{node_dir}/{SHARDS_DIR}"
    disk.sync_dir(node_dir)
    if disk.exists(current):
        disk.rename(current, f"{node_dir}/{_OLD}")
        disk.sync_dir(node_dir)
    disk.rename(f"{node_dir}/{_NEXT}", current)
    disk.sync_dir(node_dir)
    finish_change(disk, node_dir)
