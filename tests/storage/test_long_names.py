"""Topics with names of the maximum length can be stored on a real file system."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from aegis_cluster.ids import LogId
from aegis_cluster.limits import TOPIC_NAME_CHARS_MAX, TOPIC_PARTITIONS_MAX
from aegis_cluster.storage.files.disk import RealDisk
from aegis_cluster.storage.files.manifest import ManifestEntry, entry_from_directory
from aegis_cluster.storage.node_dir import prepare_node_dir
from tests.storage.support import (
    SMALL,
    commit_round,
    create_log,
    frames_after,
    open_store,
    run_checkpoint,
)

if TYPE_CHECKING:
    from pathlib import Path

TOPIC = "x" * TOPIC_NAME_CHARS_MAX
LAST = TOPIC_PARTITIONS_MAX - 1
LATE = LogId(2**63 - 1)


@pytest.fixture
def node_dir(tmp_path: Path) -> str:
    prepare_node_dir(RealDisk(), str(tmp_path), 1, limits=SMALL)
    return str(tmp_path)


@pytest.mark.parametrize("log_id", [LogId(1), LogId(1_000), LATE])
def test_a_partition_with_the_longest_name_can_be_stored_recovered_and_removed(
    node_dir: str, log_id: LogId
) -> None:
    store, _ = open_store(RealDisk(), node_dir=node_dir)
    log = create_log(store, log_id, TOPIC, LAST, ())
    frames = frames_after(log, 3)
    store.append(log_id, frames)
    commit_round(store)
    store.close()
    store, found = open_store(RealDisk(), node_dir=node_dir)
    assert (found[log_id].entry.topic, found[log_id].entry.partition) == (TOPIC, LAST)
    assert found[log_id].log.damage is None
    assert found[log_id].log.last_index == 3
    store.remove_log(log_id)
    run_checkpoint(store)
    store.close()
    assert open_store(RealDisk(), node_dir=node_dir)[1] == {}


def test_directories_that_release_0_1_0_left_for_too_long_names_are_quarantined(
    node_dir: str,
) -> None:
    """That release left partition directories without manifests. Quarantine adds seven characters
    to a name, which can exceed the limit of the file system."""
    left = [f"{TOPIC}-{number}-g{number + 1}" for number in range(9)]
    for name in left:
        RealDisk().make_dir(f"{node_dir}/partitions/{name}")
    _, found = open_store(RealDisk(), node_dir=node_dir)
    assert found == {}
    aside = RealDisk().list_dir(f"{node_dir}/quarantine")
    entries = [entry_from_directory(name.partition("-")[2]) for name in aside]
    assert [entry and entry.partition for entry in entries] == list(range(9))


def test_a_directory_name_identifies_its_partition_and_log() -> None:
    entry = ManifestEntry(LATE, TOPIC, LAST, ())
    found = entry_from_directory(entry.directory_name)
    assert found is not None
    assert (found.partition, found.log_id) == (LAST, LATE)
    assert found.directory_name == entry.directory_name, (
        "an entry without a manifest has another directory"
    )
