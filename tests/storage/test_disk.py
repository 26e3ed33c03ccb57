"""The real and the simulated disk keep one contract; further tests cover simulated crashes."""

from __future__ import annotations

import errno
import multiprocessing
import os
import random
from typing import TYPE_CHECKING

import pytest

from aegis_cluster.errors import NotReady
from aegis_cluster.storage.files.disk import RealDisk, remove_tree
from aegis_cluster.testing.simulator.disk import SimulatedCrash, SimulatedDisk
from tests.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.storage.files.disk import Disk


@pytest.fixture(params=["real", "simulated"])
def place(request: pytest.FixtureRequest, tmp_path: Path) -> tuple[Disk, str]:
    """A disk and a directory on it."""
    if request.param == "real":
        return RealDisk(), str(tmp_path)
    disk = SimulatedDisk()
    disk.make_dir("/d")
    return disk, "/d"


def test_written_bytes_can_be_read_back(place: tuple[Disk, str]) -> None:
    disk, root = place
    file = disk.open(f"{root}/f", create=True)
    file.pwritev([b"ab", bytearray(b"cd"), memoryview(b"ef")], 3)
    assert file.pread(100, 0) == b"\0\0\0abcdef"
    assert file.pread(2, 4) == b"bc"
    assert file.pread(2, 50) == b""
    assert file.size() == 9


def test_many_buffers_are_written_contiguously(place: tuple[Disk, str]) -> None:
    disk, root = place
    parts = [bytes([number % 256]) for number in range(3_000)]
    file = disk.open(f"{root}/f", create=True)
    file.pwritev(parts, 0)
    assert file.pread(5_000, 0) == b"".join(parts)


def test_dropping_pages_from_the_cache_changes_no_data(place: tuple[Disk, str]) -> None:
    """This holds for synced and for unsynced pages."""
    disk, root = place
    file = disk.open(f"{root}/f", create=True)
    file.pwrite(b"a" * 10_000, 0)
    file.fdatasync()
    file.pwrite(b"b" * 10_000, 10_000)
    file.forget(0, 20_000)
    file.forget(4_096, 50_000)
    assert file.pread(30_000, 0) == b"a" * 10_000 + b"b" * 10_000
    assert file.size() == 20_000


def test_starting_a_sync_changes_no_data(place: tuple[Disk, str]) -> None:
    disk, root = place
    file = disk.open(f"{root}/f", create=True)
    file.pwrite(b"a" * 10_000, 0)
    file.start_sync()
    file.pwrite(b"b" * 10_000, 10_000)
    file.fdatasync()
    assert file.pread(30_000, 0) == b"a" * 10_000 + b"b" * 10_000


def test_truncate_and_allocate_set_the_size_of_a_file(place: tuple[Disk, str]) -> None:
    disk, root = place
    file = disk.open(f"{root}/f", create=True)
    file.pwrite(b"abcdef", 0)
    file.truncate(2)
    file.allocate(5)
    file.allocate(3)
    file.fdatasync()
    assert file.pread(10, 0) == b"ab\0\0\0"
    file.allocate(9, written=7)
    assert file.pread(10, 0) == b"ab" + bytes(7)


def test_a_directory_is_not_created_without_its_parent(place: tuple[Disk, str]) -> None:
    disk, root = place
    with pytest.raises(FileNotFoundError):
        disk.make_dir(f"{root}/gone/log")
    assert not disk.exists(f"{root}/gone")


def test_files_and_directories_can_be_created_renamed_and_removed(place: tuple[Disk, str]) -> None:
    disk, root = place
    disk.make_dir(f"{root}/a")
    disk.make_dir(f"{root}/a")
    disk.open(f"{root}/a/one", create=True)
    disk.open(f"{root}/a/two", create=True).pwrite(b"2", 0)
    disk.rename(f"{root}/a/two", f"{root}/a/one")
    assert disk.list_dir(f"{root}/a") == ["one"]
    assert disk.open(f"{root}/a/one").pread(9, 0) == b"2"
    disk.rename(f"{root}/a", f"{root}/b")
    disk.sync_dir(root)
    assert disk.exists(f"{root}/b/one")
    assert not disk.exists(f"{root}/a")
    remove_tree(disk, f"{root}/b")
    assert disk.list_dir(root) == []


def test_operations_on_unsuitable_paths_raise_the_system_s_errors(place: tuple[Disk, str]) -> None:
    disk, root = place
    for call in (disk.open, disk.list_dir, disk.remove, disk.sync_dir):
        with pytest.raises(FileNotFoundError):
            call(f"{root}/missing")
    disk.open(f"{root}/f", create=True)
    with pytest.raises(NotADirectoryError):
        disk.list_dir(f"{root}/f")
    disk.make_dir(f"{root}/d")
    disk.open(f"{root}/d/f", create=True)
    with pytest.raises(OSError, match="not empty"):
        disk.remove_dir(f"{root}/d")


def test_a_removed_file_stays_readable_while_it_is_open(place: tuple[Disk, str]) -> None:
    disk, root = place
    file = disk.open(f"{root}/f", create=True)
    file.pwrite(b"abc", 0)
    disk.remove(f"{root}/f")
    assert file.pread(3, 0) == b"abc"
    file.close()
    file.close()
    with pytest.raises(OSError, match=r"Bad file descriptor|closed"):
        file.pread(3, 0)


def test_a_lock_has_one_holder(place: tuple[Disk, str]) -> None:
    disk, root = place
    lock = disk.lock(f"{root}/lock")
    with pytest.raises(NotReady):
        disk.lock(f"{root}/lock")
    assert lock.holds()
    lock.release()
    lock.release()
    disk.lock(f"{root}/lock").release()
    assert disk.free_bytes(root) > 0


# Crashes and faults of the simulated disk


def simulated() -> SimulatedDisk:
    disk = SimulatedDisk()
    disk.make_dir("/d")
    disk.sync_dir("/")
    return disk


def test_a_crash_keeps_synced_writes_and_any_part_of_the_others() -> None:
    seen = set()
    for seed in range(60):
        disk = simulated()
        file = disk.open("/d/f", create=True)
        disk.sync_dir("/d")
        file.pwrite(b"a" * 512, 0)
        file.fdatasync()
        file.pwrite(b"b" * 512, 512)
        file.pwrite(b"c" * 512, 1024)
        disk.crash(random.Random(seed))
        data = disk.files()["/d/f"]
        assert data[:512] == b"a" * 512
        seen.add((data[512:513], data[1024:1025]))
    assert seen >= {(b"", b""), (b"b", b""), (b"b", b"c"), (b"\0", b"c")}


def test_a_crash_can_tear_a_write_at_sector_boundaries() -> None:
    seen = set()
    for seed in range(60):
        disk = simulated()
        file = disk.open("/d/f", create=True)
        file.allocate(1024)
        file.fdatasync()
        disk.sync_dir("/d")
        file.pwrite(b"x" * 600, 100)
        disk.crash(random.Random(seed))
        data = disk.files()["/d/f"]
        seen.add((data[100:101], data[600:601]))
    assert seen == {(b"x", b"x"), (b"x", b"\0"), (b"\0", b"x"), (b"\0", b"\0")}


def test_a_crash_can_lose_a_new_file_if_its_directory_is_not_synced() -> None:
    kept = 0
    for seed in range(40):
        disk = simulated()
        disk.open("/d/f", create=True).fdatasync()
        disk.crash(random.Random(seed))
        kept += disk.exists("/d/f")
    assert 0 < kept < 40


def test_a_rename_is_atomic() -> None:
    for seed in range(40):
        disk = simulated()
        disk.open("/d/old", create=True)
        disk.sync_dir("/d")
        disk.rename("/d/old", "/d/new")
        disk.crash(random.Random(seed))
        assert len(disk.list_dir("/d")) == 1


def test_a_restart_loses_nothing_and_closes_handles() -> None:
    disk = simulated()
    file = disk.open("/d/f", create=True)
    file.pwrite(b"abc", 0)
    disk.lock("/d/lock")
    disk.restart()
    assert disk.files()["/d/f"] == b"abc"
    disk.lock("/d/lock")
    with pytest.raises(OSError, match="closed"):
        file.pread(1, 0)


def test_pages_that_a_failed_sync_lost_stay_readable_until_a_crash() -> None:
    disk = simulated()
    file = disk.open("/d/f", create=True)
    disk.sync_dir("/d")
    file.pwrite(b"abc", 0)
    disk.fail_next("sync", "/f")
    with pytest.raises(OSError, match="Input/output"):
        file.fdatasync()
    file.fdatasync()
    assert file.pread(3, 0) == b"abc"
    disk.crash(random.Random(0))
    assert disk.files()["/d/f"] == b""


def test_a_full_disk_refuses_writes_beyond_its_capacity() -> None:
    disk = simulated()
    disk.capacity = 10
    file = disk.open("/d/f", create=True)
    file.pwrite(b"12345678", 0)
    with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
        file.pwrite(b"abcd", 8)
    assert disk.free_bytes("/d") < 10
    file.pwrite(b"over", 0)


def test_the_simulated_disk_can_flip_bits_and_crash_on_request() -> None:
    disk = simulated()
    disk.open("/d/f", create=True).pwrite(b"\0\0", 0)
    disk.flip_bit("/d/f", 1, 3)
    assert disk.files()["/d/f"] == b"\0\x08"

    def stop(operation: str, path: str) -> None:
        raise SimulatedCrash

    disk.before = stop
    with pytest.raises(SimulatedCrash):
        disk.open("/d/f")


@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
def test_a_forked_process_does_not_hold_its_parent_s_lock(tmp_path: Path) -> None:
    """A pool of workers can outlive the files that its parent had open at the fork."""
    disk, path = RealDisk(), str(tmp_path / "lock")
    lock = disk.lock(path)
    fork = multiprocessing.get_context("fork")
    end = fork.Event()
    child = fork.Process(target=end.wait)
    child.start()
    try:
        with pytest.raises(NotReady):
            disk.lock(path)
        lock.release()
        wait_until(lambda: _is_free(disk, path), "the lock is free")
    finally:
        end.set()
        child.join()


def _is_free(disk: RealDisk, path: str) -> bool:
    try:
        disk.lock(path).release()
    except NotReady:
        return False
    return True
