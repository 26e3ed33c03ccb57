"""Prepares a node's directory for the shards that are about to start.

The idea: the number of shards may differ between starts, but journals and checkpoints belong to
shards. So the supervisor calls `prepare_node_dir` once, before any shard starts. `recovery` does
the work for one shard.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from aegis_cluster.errors import StorageFailed
from aegis_cluster.storage.files.reserve import retry_with_reserve
from aegis_cluster.storage.layout import finish_change, make_node_dirs, settle_layout, write_layout
from aegis_cluster.storage.store import ShardStore

if TYPE_CHECKING:
    from aegis_cluster.storage.files.disk import Disk
    from aegis_cluster.storage.journal.checkpoint import LogState
    from aegis_cluster.storage.types import StoreLimits


def prepare_node_dir(
    disk: Disk, node_dir: str, shards: int, *, limits: StoreLimits | None = None
) -> None:
    """Prepare a node's directory for this number of shards. Call this before any shard starts.

    This is fast if the number has not changed. Otherwise every old shard is recovered first, so
    that its journal is empty when the logs are divided again. After a crash at any step, call it
    again.

    Raises `StorageFailed` if the disk refuses a write or a sync, and `CorruptLog` if the old number
    of shards cannot be determined.
    """
    try:
        retry_with_reserve(disk, node_dir, partial(_prepare, disk, node_dir, shards, limits))
    except OSError as error:
        raise StorageFailed(
            f"{node_dir} cannot be laid out for {shards} shards: {error}", errno=error.errno
        ) from error


def _prepare(disk: Disk, node_dir: str, shards: int, limits: StoreLimits | None) -> None:
    make_node_dirs(disk, node_dir)
    finish_change(disk, node_dir)
    old = settle_layout(disk, node_dir)
    if old == shards:
        return
    states: list[LogState] = []
    for shard in range(old or 0):
        store = ShardStore(disk, node_dir, shard, clock_ms=lambda: 0, limits=limits)
        store.recover()
        states += [stored.state() for stored in store.logs.all.values()]
        store.close()
    write_layout(disk, node_dir, shards, states)
