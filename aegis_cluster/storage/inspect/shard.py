"""Describes the journals and checkpoints of a stopped node, as recovery assesses them.

A shard's journal consists of rounds (group commits). Each checkpoint starts a new generation of
rounds, and is written to one of two alternating files, the slots.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.errors import Corruption
from aegis_cluster.storage.inspect.segment import DISK
from aegis_cluster.storage.journal.checkpoint import CheckpointState
from aegis_cluster.storage.journal.journal import JOURNAL_NAMES, read_journal, scan_journal
from aegis_cluster.storage.layout import count_shards, read_layout
from aegis_cluster.storage.log.segment import HandleCache
from aegis_cluster.storage.recovery.assessment import ShardFiles
from aegis_cluster.storage.types import StoreLimits

if TYPE_CHECKING:
    from aegis_cluster.errors import CorruptLog

LIMITS: Final = StoreLimits()
HANDLES: Final = HandleCache(LIMITS.open_segments)


def read_shards(node_dir: str) -> tuple[list[ShardFiles], list[str]]:
    """Return the files of all shards, and the problems that keep the node from starting."""
    problems: list[str] = []
    count: int | None = None
    try:
        count = read_layout(DISK, node_dir)
    except Corruption as error:
        problems.append(str(error))
    if count is None:
        count = count_shards(DISK, node_dir) or 0
    shards: list[ShardFiles] = []
    try:
        for shard in range(count):
            files = ShardFiles(DISK, node_dir, shard, count, limits=LIMITS, handles=HANDLES)
            shards.append(files)
    except Corruption as error:
        return [], [*problems, str(error)]
    return shards, problems


def describe_shard(files: ShardFiles) -> dict[str, Any]:
    """Return a shard's checkpoints, journals and problems for a report."""
    problems = files.slots.errors + [file_problem.reason for file_problem in files.file_problems]
    if files.marker is not None:
        reason = files.marker.reason
        last = files.marker.synced_round
        problems.append(f"the disk failed: {reason}; nothing after round {last}")
    # Recovery of a damaged shard renames its journals.
    names = (*JOURNAL_NAMES, *(f"damaged-{name}" for name in JOURNAL_NAMES))
    return {
        "shard": files.shard,
        "checkpoints": [_describe_slot(name, slot) for name, slot in files.slots.contents.items()],
        "journals": [
            _describe_journal(files, name)
            for name in names
            if DISK.exists(f"{files.directory}/{name}")
        ],
        "problems": problems,
    }


def _describe_slot(name: str, content: CheckpointState | CorruptLog | None) -> dict[str, Any]:
    if content is None:
        return {"file": name, "state": "empty"}
    if not isinstance(content, CheckpointState):
        return {"file": name, "state": "damaged", "reason": str(content)}
    return {
        "file": name,
        "state": "ok",
        "sequence": content.sequence,
        "generation": content.generation,
        "round": content.round,
        "groups": len(content.logs),
    }


def _describe_journal(files: ShardFiles, name: str) -> dict[str, Any]:
    path = f"{files.directory}/{name}"
    file = DISK.open(path)
    rounds = scan_journal(read_journal(file), file=path, generation_min=0)
    newest = max((scanned.header.generation for scanned in rounds), default=None)
    current = [scanned for scanned in rounds if scanned.header.generation == newest]
    return {
        "file": name,
        "bytes": file.size(),
        "generation": newest,
        "first_round": min((scanned.header.number for scanned in current), default=None),
        "last_round": max((scanned.header.number for scanned in current), default=None),
        "rounds": len(current),
        "rounds_to_replay": sum(
            scanned.header.number > files.checkpoint.round for scanned in current
        ),
        "unreadable_rounds": sum(scanned.body is None for scanned in current),
        "synced_up_to": max((scanned.header.synced_up_to for scanned in current), default=None),
    }
