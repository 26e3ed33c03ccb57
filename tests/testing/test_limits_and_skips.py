"""The simulator can skip time, and limit the open files of a process."""

from __future__ import annotations

import asyncio
import errno

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.testing import simulated
from aegis_cluster.testing.simulator.disk import SimulatedDisk
from aegis_cluster.testing.simulator.scheduler import SECOND, Scheduler

DAY_US = 86_400 * SECOND


def test_what_was_planned_for_skipped_time_happens_after_it_in_its_order():
    scheduler, seen = Scheduler(), []
    for delay_us in (30, 10, 200, 20):
        scheduler.after(delay_us, lambda at=delay_us: seen.append((at, scheduler.now_us)))
    scheduler.skip(100)
    scheduler.run(1_000)
    assert seen == [(10, 100), (20, 100), (30, 100), (200, 200)]


def test_retention_believes_skipped_time():
    async def write(world):
        async with StreamingEngine.connect(world.bootstrap) as engine:
            await engine.create_topic("orders", retention="7d")
            await engine.publish("orders", 1)

    async def stored(world):
        await asyncio.sleep(3)
        async with StreamingEngine.connect(world.bootstrap) as engine:
            return len(await engine.history("orders", 10))

    with simulated(nodes=1) as world:
        world.run(write(world))
        world.scheduler.skip(6 * DAY_US)
        assert world.run(stored(world)) == 1
        world.scheduler.skip(2 * DAY_US)
        assert world.run(stored(world)) == 0


def test_a_file_has_a_descriptor_until_it_is_closed_or_dropped():
    disk = SimulatedDisk()
    disk.open_files_max = 2
    files = [disk.open(f"/{name}", create=True) for name in "ab"]
    with pytest.raises(OSError, match="Too many open files") as refused:
        disk.open("/a")
    assert refused.value.errno == errno.EMFILE
    files[0].close()
    assert list(disk.open_files[None].values()) == ["/b"]
    files.clear()
    assert not disk.open_files[None]


def test_each_process_has_its_own_limit():
    disk = SimulatedDisk()
    disk.open_files_max = 5
    file = disk.open("/a", create=True)
    assert disk.descriptors(1) == (1, 5)
    disk.user = 1
    assert disk.descriptors(1) == (0, 5)
    file.close()


def test_the_files_of_a_shard_are_closed_when_it_ends():
    with simulated(nodes=1, shards=2) as world:
        node = world.nodes[0]
        node.kill_shard(1)
        assert node.disk.open_files[0]
        assert not node.disk.open_files[1]
