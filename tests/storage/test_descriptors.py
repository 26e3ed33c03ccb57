"""A store closes files before it runs out of descriptors, and loses nothing by that."""

from __future__ import annotations

import errno
import random

import pytest

from aegis_cluster.errors import StorageFailed
from aegis_cluster.storage.files.descriptors import FILES_MIN, SPARE, Descriptors
from aegis_cluster.storage.files.shard_disk import ShardDisk
from aegis_cluster.testing.plan import Plan
from aegis_cluster.testing.simulation import run_seed
from aegis_cluster.testing.simulator.disk import SimulatedDisk

LIMIT = SPARE + FILES_MIN


def limited(logs=0, limit=LIMIT):
    bare = SimulatedDisk()
    bare.make_dir("/d")
    bare.sync_dir("/")
    bare.open_files_max = limit
    disk = ShardDisk(
        bare, "/d", 0, logs=lambda: logs, on_failed_sync=lambda error: StorageFailed(str(error))
    )
    disk.count.measure()
    return bare, disk


def written(disk, name):
    file = disk.open(f"/d/{name}", create=True)
    file.pwrite(str(name).encode(), 0)
    return file


def crowd_out(disk):
    return [written(disk, number) for number in range(3 * LIMIT)]


def test_more_files_than_the_limit_are_written_read_and_durable():
    bare, disk = limited()
    files = crowd_out(disk)
    assert len(bare.open_files[None]) <= FILES_MIN
    for number, file in enumerate(files):
        assert file.pread(9, 0) == b"%d" % number
        file.pwritev([b"!"], file.size())
    for file in files:
        file.fdatasync()
    disk.sync_dir("/d")
    bare.crash(random.Random(0))
    assert bare.files() == {f"/d/{number}": b"%d!" % number for number in range(len(files))}


def test_a_sync_that_fails_before_a_file_is_closed_is_a_failure_of_the_store():
    bare, disk = limited()
    bare.fail_next("sync")
    with pytest.raises(StorageFailed, match="Input/output error"):
        crowd_out(disk)


def test_files_give_way_when_others_have_taken_the_spare_descriptors():
    bare, disk = limited(limit=4 * LIMIT)
    files = crowd_out(disk)
    others = []
    with pytest.raises(OSError, match="Too many"):  # noqa: PT012
        while True:
            others.append(bare.open("/d/0"))
    assert written(disk, "more").pread(9, 0) == b"more"
    assert [file.size() for file in files[:10]] == [1] * 10


def test_a_closed_file_is_not_mixed_up_with_the_next_one_of_its_name():
    _, disk = limited()
    removed, replaced, moved = (written(disk, name) for name in ("removed", "replaced", "moved"))
    files = crowd_out(disk)
    disk.remove("/d/removed")
    written(disk, "removed")
    disk.rename("/d/moved", "/d/replaced")
    files += crowd_out(disk)
    assert (replaced.pread(9, 0), moved.pread(9, 0)) == (b"replaced", b"moved")
    removed.fdatasync()
    with pytest.raises(FileNotFoundError):
        removed.pread(9, 0)


def test_without_any_file_to_close_the_error_is_raised():
    bare, disk = limited()
    bare.fail_next("open", error=errno.EMFILE)
    with pytest.raises(OSError, match="Too many"):
        written(disk, "one")


@pytest.mark.parametrize(("logs", "connections"), [(0, 984), (400, 584), (5_000, 500)])
def test_connections_get_what_the_logs_leave_and_at_least_half(logs, connections):
    _, disk = limited(logs, 1_000 + SPARE)
    assert disk.count.connections_max == connections
    disk.count.connections = connections
    assert disk.count.files_max == 1_000 - connections


def test_new_logs_are_counted_with_the_connections():
    _, disk = limited(400, 1_000 + SPARE)
    assert disk.count.can_open_logs(584)
    assert not disk.count.can_open_logs(585)
    disk.count.connections = 1
    assert not disk.count.can_open_logs(584)


@pytest.mark.sampled
@pytest.mark.simulation
@pytest.mark.parametrize("seed", range(3))
def test_a_cluster_keeps_its_guarantees_while_nearly_all_files_are_closed(seed, monkeypatch):
    monkeypatch.setattr(Descriptors, "files_max", 3)
    faults = {"power_all": 1, "disk_full": 1, "write_error": 1}
    report = run_seed(seed, Plan(faults=faults, passing=True, retention_ms=2_000, interrupted=0.5))
    assert report.problems == []
