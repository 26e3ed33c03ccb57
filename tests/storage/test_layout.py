"""A node directory survives the loss of its layout file or of a shard directory."""

from __future__ import annotations

import errno
import itertools
import os
import random
from typing import TYPE_CHECKING

import pytest

from aegis_cluster.errors import CorruptLog, StorageFailed
from aegis_cluster.ids import LogId, Term
from aegis_cluster.storage.files.disk import remove_tree
from aegis_cluster.storage.layout import read_layout
from aegis_cluster.storage.node_dir import prepare_node_dir
from aegis_cluster.storage.types import HardState
from aegis_cluster.testing.simulator.disk import SimulatedDisk
from tests.storage.support import (
    NODE,
    SMALL,
    VOTERS,
    commit_round,
    create_log,
    frames_after,
    new_disk,
    open_store,
    read_all,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

LAYOUT = f"{NODE}/shards/layout"


def stored_in_shards(shards: int) -> tuple[SimulatedDisk, dict[LogId, list[bytes]]]:
    """Store one log in every shard, with its frames only in the journal."""
    disk = new_disk(shards=shards)
    frames: dict[LogId, list[bytes]] = {}
    for shard in range(shards):
        store, _ = open_store(disk, shard)
        log_id = LogId(shard)
        frames[log_id] = frames_after(create_log(store, log_id, "t", shard, VOTERS), 3)
        store.append(log_id, frames[log_id])
        store.set_hard_state(log_id, HardState(Term(7), VOTERS[0]))
        commit_round(store)
    disk.crash(random.Random(shards))
    return disk, frames


def lose(disk: SimulatedDisk, path: str, how: str) -> None:
    if how == "missing":
        disk.remove(path)
    elif how == "cut":
        disk.cut(path, 20)
    else:
        disk.flip_bit(path, 20)


@pytest.mark.parametrize("now", [2, 3])
@pytest.mark.parametrize("how", ["missing", "cut", "flipped"])
def test_a_lost_layout_file_is_restored_from_the_shard_directories(how: str, now: int) -> None:
    """Treating the directory as new would lose journals, terms and votes."""
    disk, frames = stored_in_shards(2)
    lose(disk, LAYOUT, how)
    prepare_node_dir(disk, NODE, now, limits=SMALL)
    assert read_layout(disk, NODE) == now
    seen: dict[LogId, list[bytes]] = {}
    for shard in range(now):
        _, found = open_store(disk, shard)
        assert all(recovered.hard_state == (7, VOTERS[0]) for recovered in found.values())
        seen |= {log_id: read_all(recovered.log) for log_id, recovered in found.items()}
    assert seen == frames


def test_a_lost_shard_directory_damages_only_its_own_logs() -> None:
    """The node still starts, and the other shard is intact."""
    disk, frames = stored_in_shards(2)
    remove_tree(disk, f"{NODE}/shards/1")
    prepare_node_dir(disk, NODE, 2, limits=SMALL)
    _, found = open_store(disk, 0)
    assert read_all(found[LogId(0)].log) == frames[LogId(0)]
    _, found = open_store(disk, 1)
    assert found[LogId(1)].log.damage is not None


@pytest.mark.parametrize("lost", ["shards/1", "shards"])
def test_a_lost_layout_file_is_not_restored_if_shards_are_missing(lost: str) -> None:
    disk, _ = stored_in_shards(2)
    lose(disk, LAYOUT, "cut")
    remove_tree(disk, f"{NODE}/{lost}")
    with pytest.raises(CorruptLog, match="Restore the file, or move the directory away"):
        prepare_node_dir(disk, NODE, 2, limits=SMALL)


@pytest.mark.parametrize("seed", range(4))
def test_an_interrupted_first_preparation_can_be_repeated(seed: int) -> None:
    """The power fails at each step in turn. Nothing was stored yet, so nothing can be missing."""
    for steps in itertools.count():
        disk = SimulatedDisk()
        disk.make_dir(NODE)
        disk.sync_dir("/")
        left = itertools.count(steps, -1)

        def cut(_operation: str, path: str, left: Iterator[int] = left) -> None:
            if next(left) <= 0:
                raise OSError(errno.EIO, os.strerror(errno.EIO), path)

        disk.before = cut
        try:
            prepare_node_dir(disk, NODE, 3, limits=SMALL)
        except StorageFailed:
            disk.forget_faults()
            disk.crash(random.Random(seed))
            prepare_node_dir(disk, NODE, 2, limits=SMALL)
            assert read_layout(disk, NODE) == 2
        else:
            assert steps > 10
            return
