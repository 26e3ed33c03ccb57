"""The identity of data directories: initial members, wiped disks that become new members, and
formatting that was interrupted."""

from __future__ import annotations

import errno
import os
from dataclasses import replace
from typing import TYPE_CHECKING

import psutil
import pytest

from aegis_cluster import versions
from aegis_cluster.config import NodeAddress
from aegis_cluster.errors import ConfigError, CorruptLog, NotReady
from aegis_cluster.ids import NodeId
from aegis_cluster.node.directory.format_plan import format_joining, format_nodes
from aegis_cluster.node.directory.identity import (
    Identity,
    load_identity,
    note_release,
    read_identity,
    write_identity,
)
from aegis_cluster.node.directory.lock import lock_directory
from aegis_cluster.node.directory.run_file import write_run_file
from aegis_cluster.node.processes import process_identity
from aegis_cluster.node_config import NodeConfig
from aegis_cluster.storage.files.checked_file import write_checked
from aegis_cluster.storage.files.disk import RealDisk, RealFile, remove_tree

if TYPE_CHECKING:
    from pathlib import Path


class StoppingDisk(RealDisk):
    """A disk that fails at the n-th change of the directory tree and at every later one."""

    def __init__(self, changes_left: int) -> None:
        self.changes_left = changes_left

    def _change(self) -> None:
        if self.changes_left == 0:
            raise OSError(errno.EIO, "stopped here")
        self.changes_left -= 1

    def open(self, path: str, *, create: bool = False) -> RealFile:
        if create:
            self._change()
        return super().open(path, create=create)

    def make_dir(self, path: str) -> None:
        self._change()
        super().make_dir(path)

    def rename(self, old: str, new: str) -> None:
        self._change()
        super().rename(old, new)

    def remove(self, path: str) -> None:
        self._change()
        super().remove(path)

    def sync_dir(self, path: str) -> None:
        self._change()
        super().sync_dir(path)


def configs_in(directory: Path, count: int = 3) -> list[NodeConfig]:
    peers = tuple(NodeAddress("127.0.0.1", 7000 + 100 * n) for n in range(1, count + 1))
    return [
        NodeConfig(f"node-{n}", peer.base_port, directory / "data" / f"node-{n}", peers)
        for n, peer in enumerate(peers, start=1)
    ]


def plan_in(directory: Path) -> str:
    return str(directory / "format-plan")


def check_founded(identities: list[Identity]) -> None:
    """Check that all are initial members of one cluster and that each has its own incarnation."""
    assert len({identity.cluster_id for identity in identities}) == 1
    assert len({identity.incarnation for identity in identities}) == len(identities)
    members = [(identity.node, identity.incarnation) for identity in identities]
    for identity in identities:
        assert [
            (initial_member.node, initial_member.incarnation)
            for initial_member in identity.initial_members
        ] == members


def test_empty_directories_become_initial_members(tmp_path: Path) -> None:
    disk, configs = RealDisk(), configs_in(tmp_path)
    identities = format_nodes(disk, configs, plan_in(tmp_path))
    check_founded(identities)
    assert [read_identity(disk, str(config.data)) for config in configs] == identities
    assert [initial_member.base_port for initial_member in identities[0].initial_members] == [
        7100,
        7200,
        7300,
    ]
    assert not disk.exists(plan_in(tmp_path))


def test_formatting_twice_changes_nothing(tmp_path: Path) -> None:
    disk, configs = RealDisk(), configs_in(tmp_path)
    first = format_nodes(disk, configs, plan_in(tmp_path))
    assert format_nodes(disk, configs, plan_in(tmp_path)) == first


def test_a_wiped_directory_becomes_a_new_member_and_not_an_initial_member(tmp_path: Path) -> None:
    disk, configs = RealDisk(), configs_in(tmp_path)
    first = format_nodes(disk, configs, plan_in(tmp_path))
    remove_tree(disk, str(configs[1].data))
    second = format_nodes(disk, configs, plan_in(tmp_path))
    assert second[0] == first[0]
    assert second[2] == first[2]
    assert second[1].cluster_id == first[1].cluster_id
    assert second[1].node == first[1].node
    assert second[1].incarnation != first[1].incarnation
    assert second[1].initial_members == ()


def test_interrupted_formatting_is_completed_by_the_next_attempt(tmp_path: Path) -> None:
    """Whichever step fails, all nodes become initial members of one cluster, never of two."""
    stopped = 0
    for changes in range(100):
        directory = tmp_path / str(changes)
        directory.mkdir()
        configs = configs_in(directory)
        try:
            format_nodes(StoppingDisk(changes), configs, plan_in(directory))
        except OSError:
            stopped += 1
        identities = format_nodes(RealDisk(), configs, plan_in(directory))
        check_founded(identities)
        assert not RealDisk().exists(plan_in(directory))
        if stopped <= changes:
            break
    assert stopped > 20


def test_the_plan_is_removed_when_formatting_succeeds(tmp_path: Path) -> None:
    """Otherwise a directory that is wiped later would get its old incarnation again."""
    disk, configs = RealDisk(), configs_in(tmp_path)
    for changes in range(100):
        remove_tree(disk, str(tmp_path))
        tmp_path.mkdir()
        try:
            format_nodes(StoppingDisk(changes), configs, plan_in(tmp_path))
        except OSError:
            continue
        break
    assert not disk.exists(plan_in(tmp_path))


def test_a_plan_for_other_nodes_is_refused(tmp_path: Path) -> None:
    with pytest.raises(OSError, match="stopped here"):
        format_nodes(StoppingDisk(4), configs_in(tmp_path), plan_in(tmp_path))
    assert RealDisk().exists(plan_in(tmp_path))
    with pytest.raises(ConfigError, match="names other nodes than the configuration files do"):
        format_nodes(RealDisk(), configs_in(tmp_path, count=5), plan_in(tmp_path))


def test_a_plan_never_overwrites_an_identity(tmp_path: Path) -> None:
    configs = configs_in(tmp_path)
    with pytest.raises(OSError, match="stopped here"):
        format_nodes(StoppingDisk(4), configs, plan_in(tmp_path))
    format_joining(RealDisk(), configs[2], "elsewhere")
    with pytest.raises(ConfigError, match="which has its own identity"):
        format_nodes(RealDisk(), configs, plan_in(tmp_path))


def test_directories_of_two_clusters_do_not_mix(tmp_path: Path) -> None:
    disk, configs = RealDisk(), configs_in(tmp_path)
    format_nodes(disk, configs, plan_in(tmp_path))
    remove_tree(disk, str(configs[0].data))
    format_joining(disk, configs[0], "elsewhere")
    with pytest.raises(ConfigError, match="belong to different clusters"):
        format_nodes(disk, configs, plan_in(tmp_path))


def test_the_directory_of_another_node_is_refused(tmp_path: Path) -> None:
    disk, configs = RealDisk(), configs_in(tmp_path)
    format_nodes(disk, configs, plan_in(tmp_path))
    with pytest.raises(ConfigError, match="belongs to node 2, but node-1 is node 1"):
        load_identity(disk, replace(configs[0], data=configs[1].data))


def test_data_without_an_identity_is_not_a_new_directory(tmp_path: Path) -> None:
    (tmp_path / "manifest").mkdir()
    with pytest.raises(CorruptLog, match="holds manifest but no `identity` file"):
        read_identity(RealDisk(), str(tmp_path))


def test_log_lock_and_temporary_files_do_not_count_as_data(tmp_path: Path) -> None:
    for name in ("node.log", "node.log.1", "lock", "node.run", "identity.tmp"):
        (tmp_path / name).write_bytes(b"x")
    assert read_identity(RealDisk(), str(tmp_path)) is None


def test_a_damaged_identity_is_reported_with_a_remedy(tmp_path: Path) -> None:
    disk, configs = RealDisk(), configs_in(tmp_path)
    format_nodes(disk, configs, plan_in(tmp_path))
    file = configs[0].data / "identity"
    content = bytearray(file.read_bytes())
    content[-1] ^= 1
    file.write_bytes(content)
    with pytest.raises(CorruptLog, match=r"identity.*\. Restore the file, or move"):
        read_identity(disk, str(configs[0].data))


def test_only_one_process_can_lock_a_directory(tmp_path: Path) -> None:
    disk = RealDisk()
    lock = lock_directory(disk, str(tmp_path))
    with pytest.raises(NotReady, match="is in use by another engine of this process"):
        lock_directory(disk, str(tmp_path))
    lock.release()
    lock_directory(disk, str(tmp_path)).release()


def test_removing_the_lock_file_admits_no_second_writer(tmp_path: Path) -> None:
    lock = lock_directory(RealDisk(), str(tmp_path))
    (tmp_path / "lock").unlink()
    with pytest.raises(NotReady, match="is in use"):
        lock_directory(RealDisk(), str(tmp_path))
    lock.release()


def test_the_process_that_holds_a_directory_is_named(tmp_path: Path) -> None:
    disk = RealDisk()
    some_word = psutil.Process().cmdline()[0]
    write_run_file(tmp_path, process_identity(os.getpid(), some_word), boot_id="b")
    lock = lock_directory(disk, str(tmp_path))
    with pytest.raises(NotReady, match=rf"process {os.getpid()} \(`aegis node run`, since 20"):
        lock_directory(disk, str(tmp_path))
    lock.release()


# ---- releases


def identity_of(release: int) -> Identity:
    return Identity("c" * 32, NodeId(1), "one", (), release)


def test_the_identity_stores_the_release_of_the_cluster(tmp_path: Path) -> None:
    disk, directory = RealDisk(), str(tmp_path / "data")
    write_identity(disk, directory, identity_of(1))
    assert read_identity(disk, directory) == identity_of(versions.FLOOR)
    note_release(disk, directory, versions.NEWEST)
    assert read_identity(disk, directory) == identity_of(versions.NEWEST)


def test_a_new_cluster_starts_at_the_newest_release_and_a_joining_node_at_the_oldest(
    tmp_path: Path,
) -> None:
    configs = configs_in(tmp_path)
    founded = format_nodes(RealDisk(), configs, plan_in(tmp_path))
    assert {identity.release for identity in founded} == {versions.NEWEST}
    joined = format_joining(RealDisk(), configs_in(tmp_path / "other")[0], "c" * 32)
    assert joined.release == versions.FLOOR


@pytest.mark.parametrize("release", [versions.FLOOR, versions.NEWEST])
def test_the_directory_of_every_release_is_opened(tmp_path: Path, release: int) -> None:
    disk, directory = RealDisk(), str(tmp_path / "data")
    write_identity(disk, directory, identity_of(release))
    assert read_identity(disk, directory) == identity_of(release)


def test_data_of_a_newer_release_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk, directory = RealDisk(), str(tmp_path / "data")
    monkeypatch.setattr(versions, "RELEASES", versions.RELEASES | {99: "9.9"})
    write_identity(disk, directory, identity_of(99))
    with pytest.raises(
        ConfigError, match=r"finalized at release 9\.9.* install aegis-cluster 9\.9"
    ):
        read_identity(disk, directory)
    write_checked(disk, f"{directory}/identity", kind="identity", version=9, body={})
    with pytest.raises(CorruptLog, match=r"version 9 is newer than this release, 0\."):
        read_identity(disk, directory)
