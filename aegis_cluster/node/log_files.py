"""Finds the files for a path or TOPIC/PARTITION, describes them, and locks out nodes meanwhile."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.basics.project import (
    NODES_DIRECTORY,
    project_directory,
)
from aegis_cluster.errors import ConfigError, Corruption, CorruptLog, NotReady
from aegis_cluster.host import system
from aegis_cluster.node.directory.identity import IDENTITY_NAME, LOCK_NAME, read_identity
from aegis_cluster.node.directory.run_file import holder_of
from aegis_cluster.node.local_cluster.node_files import load_nodes
from aegis_cluster.storage.files.manifest import PARTITIONS_DIR, SHARDS_DIR, entry_from_directory
from aegis_cluster.storage.inspect.replica import inspect_replica, lone_replica, replicas_of
from aegis_cluster.storage.inspect.salvage import Loss, SalvagedBatch, salvage
from aegis_cluster.storage.inspect.segment import DISK, SegmentReport, inspect_segment
from aegis_cluster.storage.inspect.shard import describe_shard, read_shards

if TYPE_CHECKING:
    from aegis_cluster.storage.recovery.assessment import LogFiles

__all__ = ["Loss", "SalvagedBatch", "Target", "find", "inspect", "is_in_use", "salvage", "unused"]

_NAME: Final = re.compile(r"([A-Za-z0-9._-]+)/(\d{1,5})")


class Target(NamedTuple):
    """A node's directory, one replica in it, or a single segment."""

    node_dir: Path | None
    replica: LogFiles | None = None
    segment: Path | None = None


def find(name: str, directories: list[Path]) -> list[Target]:
    """Return the targets for `name`: a path, or TOPIC/PARTITION in these nodes' directories.

    directories: empty for the nodes of the current directory.

    Raises `ConfigError`.
    """
    path = Path(name)
    if path.exists():
        return [_of_path(path)]
    named = _NAME.fullmatch(name)
    if named is None:
        raise ConfigError(f"There is no file or directory {name}, and it names no TOPIC/PARTITION.")
    topic = named[1]
    partition = int(named[2])
    node_dirs = directories or _local_directories(name)
    targets = [
        Target(node_dir, replica)
        for node_dir in node_dirs
        for replica in _replicas(node_dir)
        if (replica.entry.topic, replica.entry.partition) == (topic, partition)
    ]
    if not targets:
        looked = ", ".join(map(str, node_dirs))
        raise ConfigError(
            f"No replica of {name} lies in {looked}; name other directories by --data."
        )
    return targets


def _local_directories(name: str) -> list[Path]:
    if not (project_directory() / NODES_DIRECTORY).is_dir():
        raise ConfigError(
            f"There is no {name} here, and no ./{NODES_DIRECTORY} that says where nodes keep their"
            " data; name a node's directory by --data."
        )
    nodes = [node.config.data for node in load_nodes(project_directory())]
    return [directory for directory in nodes if directory.is_dir()]


def _of_path(path: Path) -> Target:
    path = Path(os.path.abspath(path))
    if path.is_file():
        if path.suffix != ".log":
            raise ConfigError(
                f"{path} is not a segment (….log); name a segment, a partition's directory or a"
                " node's directory."
            )
        return Target(_node_dir_above(path), segment=path)
    if _is_node_dir(path):
        return Target(path)
    entry = entry_from_directory(re.sub(r"^\d{6}-", "", path.name))
    if entry is None:
        raise ConfigError(
            f"{path} is neither a node's directory nor that of a partition: it has no"
            f" `{IDENTITY_NAME}` file and is not called TOPIC-PARTITION-gGROUP."
        )
    node_dir = _node_dir_above(path)
    if node_dir is not None:
        for replica in _replicas(node_dir):
            if Path(replica.home.directory) == path:
                return Target(node_dir, replica)
    return Target(node_dir, lone_replica(entry, str(path)))


def _is_node_dir(path: Path) -> bool:
    return (path / IDENTITY_NAME).exists() or (
        (path / PARTITIONS_DIR).is_dir() and (path / SHARDS_DIR).is_dir()
    )


def _node_dir_above(path: Path) -> Path | None:
    return next((parent for parent in path.parents if _is_node_dir(parent)), None)


def _replicas(node_dir: Path) -> list[LogFiles]:
    shards, _ = read_shards(str(node_dir))
    return replicas_of(str(node_dir), shards)


# ---- locks


def is_in_use(node_dir: Path) -> bool:
    """Whether a node, standalone or embedded in an application, has locked the directory."""
    try:
        with unused(node_dir):
            return False
    except NotReady:
        return True


@contextmanager
def unused(node_dir: Path | None) -> Iterator[None]:
    """Keep nodes from using the directory during the context. Raises `NotReady`.

    The lock is shared, because several commands may read the directory at once.
    """
    lock = None if node_dir is None else node_dir / LOCK_NAME
    if lock is None or not lock.exists():  # it is a copy, or its node never started
        yield
        return
    with lock.open("rb") as file:
        if not system.try_lock(file.fileno(), shared=True):
            holder = holder_of(str(node_dir), LOCK_NAME) or "another process"
            raise NotReady(
                f"{node_dir} is in use by {holder}. Stop it first (`aegis cluster down`), or work"
                " on a copy of the directory."
            )
        yield


# ---- reports


def inspect(target: Target, *, frames: bool = False) -> dict[str, Any]:
    """Return a report as plain values.

    frames: also list every frame.

    Raises `CorruptLog`, `OSError`.
    """
    if target.segment is not None:
        entry = entry_from_directory(target.segment.parent.name)
        log_id = entry.log_id if entry is not None else None
        try:
            report = inspect_segment(str(target.segment), log_id, frames=frames)
        except CorruptLog as error:
            raise CorruptLog(f"{target.segment}: {error}", path=str(target.segment)) from error
        return {"segment": _plain(report)}
    summary: dict[str, Any] = {}
    if target.node_dir is not None:
        summary = {"directory": str(target.node_dir), "in_use": is_in_use(target.node_dir)}
    if target.replica is not None:
        return summary | {"partitions": [_report(target.replica, frames=frames)]}
    assert target.node_dir is not None
    shards, problems = read_shards(str(target.node_dir))
    return summary | {
        "identity": _identity(target.node_dir, problems),
        "problems": problems,
        "shards": [describe_shard(shard) for shard in shards],
        "partitions": [
            _report(replica, frames=frames) for replica in replicas_of(str(target.node_dir), shards)
        ],
    }


def _report(replica: LogFiles, *, frames: bool) -> dict[str, Any]:
    report = inspect_replica(replica, frames=frames)
    return asdict(report) | {"segments": [_plain(segment) for segment in report.segments]}


def _plain(report: SegmentReport) -> dict[str, Any]:
    """Return a segment's report as plain values, with a list of frames if requested."""
    fields = asdict(report)
    if report.frame_list is None:
        del fields["frame_list"]
    return fields


def _identity(node_dir: Path, problems: list[str]) -> dict[str, Any] | None:
    try:
        identity = read_identity(DISK, str(node_dir))
    except (Corruption, CorruptLog) as error:
        problems.append(f"identity: {error}")
        return None
    if identity is None:
        return None
    return {
        "cluster_id": identity.cluster_id,
        "node": identity.node,
        "incarnation": identity.incarnation,
        "founders": [initial_member.node for initial_member in identity.initial_members],
    }
