"""A backup has the remote records too, and what is restored leaves the original's objects alone."""

import asyncio
import copy
import random

import pytest

from aegis_cluster.backup import log_copy
from aegis_cluster.backup.create import create_backup
from aegis_cluster.backup.reader import Backup
from aegis_cluster.backup.remove import plan_prune
from aegis_cluster.backup.restore.logs import SavedCluster
from aegis_cluster.backup.restore.topic import TopicRestore
from aegis_cluster.backup.verify import verify_backups
from aegis_cluster.broker.maintenance import retention
from aegis_cluster.cli import app
from aegis_cluster.cli.backup import restore as restore_command
from aegis_cluster.errors import CorruptLog, StorageFailed
from aegis_cluster.storage.types import StoreLimits
from aegis_cluster.testing import simulated
from aegis_cluster.testing.knobs import patched
from aegis_cluster.testing.simulator.machine import new_disk
from aegis_cluster.testing.simulator.memory_archive import MemoryArchive
from aegis_cluster.testing.simulator.object_store import SimulatedStore
from aegis_cluster.testing.simulator.scheduler import MS
from chaos.restore import run
from chaos.restore.run import restore, start_from
from chaos.tiering import TINY_OBJECTS
from tests.broker.tiering.tiered_cluster import TOPIC, TieredCluster


def back_up(cluster, archive):
    return cluster.call(create_backup, cluster.inner.cluster, archive, timeout_s=20)


@pytest.fixture(scope="module")
def taken():
    """Two backups, of which the second continues the first, and the objects at that time."""
    archive = MemoryArchive()
    with patched([*TINY_OBJECTS, (log_copy, "RUN_BYTES", 500)]), simulated() as world:
        cluster = TieredCluster(world)
        cluster.fill(20)
        cluster.transact(range(100, 110), aborts=True)
        back_up(cluster, archive)
        cluster.transact(range(20, 40), aborts=False)
        cluster.transact(range(110, 120), aborts=True)
        cluster.wait_until_remote()
        cluster.engine.alter_topic(TOPIC, local_retention="5s")
        cluster.publish(range(40, 50))
        back_up(cluster, archive)
        return SavedCluster(Backup(archive)), cluster.store.files


def test_a_topic_is_restored_without_the_store(taken, cluster):
    saved, _ = taken
    job = TopicRestore(saved, TOPIC, TOPIC, lambda *_: None)
    assert cluster.call(job.run, cluster.inner.cluster, 20) == 50
    cluster.wait_until_remote()
    assert cluster.numbers() == list(range(50))


def test_a_topic_stays_local_in_a_cluster_without_a_store(taken, cluster, caplog):
    for node in cluster.world.nodes:
        cluster.give_store(node, None)
    cluster.call(
        TopicRestore(taken[0], TOPIC, TOPIC, lambda *_: None).run, cluster.inner.cluster, 20
    )
    assert "all of orders stays local" in caplog.text
    assert cluster.numbers() == list(range(50))


@pytest.mark.parametrize("has_store_at_once", [True, False])
def test_a_restored_cluster_has_all_records_and_its_own_objects(taken, has_store_at_once):
    saved, originals = taken
    disk = new_disk()
    restore(saved, disk, 3)
    with patched(TINY_OBJECTS), simulated(1) as world:
        store = SimulatedStore(world.scheduler, random.Random(0))
        store.files = copy.copy(originals)
        start_from(world, disk)
        store.is_down = not has_store_at_once
        cluster = TieredCluster(world, store)
        world.nodes[0].wipe()
        world.nodes[0].start()
        cluster.wait_until(
            lambda: [it.high_watermark for it in cluster.replicas()] == [73] * 3, "it is replaced"
        )
        cluster.sleep(3)
        if not has_store_at_once:
            assert [replica.log.begin.offset for replica in cluster.replicas()] == [0] * 3
        assert cluster.numbers() == list(range(50))
        store.is_down = False
        cluster.wait_until_remote()
        assert cluster.numbers() == list(range(50))
        cluster.engine.delete_topic(TOPIC)
        cluster.wait_until(lambda: store.files == originals, "only its own objects are gone")


def test_a_restore_writes_old_records_straight_to_the_store_and_resumes(taken):
    saved, originals = taken
    disk = new_disk()
    with patched(TINY_OBJECTS), simulated(1) as world:
        store = SimulatedStore(world.scheduler, random.Random(0))
        store.files = copy.copy(originals)

        def fail_later(_name):
            store.is_down = len(store.files) > len(originals) + 2

        store.before_change = fail_later
        with pytest.raises(StorageFailed, match="run the command again"):
            restore(saved, disk, 3, remote_storage=store)
        store.before_change = lambda _: None
        store.is_down = False
        restore(saved, disk, 3, remote_storage=store)
        assert len({name.partition("/")[0] for name in store.files}) == 2
        start_from(world, disk)
        cluster = TieredCluster(world, store)
        assert all(replica.log.begin.offset > 50 for replica in cluster.replicas())
        assert any(stored.level for stored in cluster.leader().state.remote.objects)
        assert cluster.numbers() == list(range(50))
        cluster.wait_until_remote()
        archive = MemoryArchive()
        back_up(cluster, archive)
        job = TopicRestore(SavedCluster(Backup(archive)), TOPIC, "again", lambda *_: None)
        assert cluster.call(job.run, cluster.inner.cluster, 20) == 50
        cluster.engine.delete_topic("again")
        cluster.engine.alter_topic(TOPIC, retention="1s")
        cluster.wait_until(lambda: store.files == originals, "only its own objects are gone")


def test_a_restored_topic_shrinks_to_its_local_size():
    archive = MemoryArchive()
    knobs = [
        *TINY_OBJECTS,
        (log_copy, "RUN_BYTES", 500),
        (retention, "ROLL_BYTES_MIN", 500),
        (run, "SMALL_STORE", StoreLimits()),
    ]
    with patched(knobs), simulated() as world:
        cluster = TieredCluster(world)
        cluster.engine.create_topic(TOPIC, local_retention_bytes=8_000)
        cluster.publish(range(100))
        back_up(cluster, archive)
    disk = new_disk()
    with patched(knobs), simulated(1) as world:
        restore(SavedCluster(Backup(archive)), disk, 3)
        start_from(world, disk, after_us=60_000 * MS)
        cluster = TieredCluster(world)
        cluster.wait_until(lambda: cluster.leader().log.begin.offset > 50, "most is only remote")
        assert cluster.numbers() == list(range(100))


def test_records_that_expire_during_a_backup_are_in_it(cluster):
    cluster.fill(100)
    cluster.store.latency_us = 1_500 * MS
    archive = MemoryArchive()

    async def expire_meanwhile():
        has_begun = asyncio.Event()
        backup = asyncio.create_task(
            create_backup(
                cluster.inner.cluster, archive, timeout_s=20, on_progress=lambda *_: has_begun.set()
            )
        )
        await has_begun.wait()
        await cluster.inner.alter_topic(TOPIC, retention="1s")
        await asyncio.sleep(2)
        assert cluster.leader().log_start_offset == 100
        assert not backup.done()
        await backup

    cluster.call(expire_meanwhile)
    cluster.wait_until(lambda: not cluster.store.files, "all has expired")
    cluster.store.latency_us = MS
    job = TopicRestore(SavedCluster(Backup(archive)), TOPIC, "again", lambda *_: None)
    cluster.call(job.run, cluster.inner.cluster, 20)
    assert cluster.numbers("again") == list(range(100))


def test_a_missing_object_costs_a_backup_only_the_records_up_to_it_and_says_so(
    cluster, monkeypatch, tmp_path, capsys
):
    def restored(name):
        job = TopicRestore(SavedCluster(Backup(archive)), name, f"{name}-again", lambda *_: None)
        cluster.call(job.run, cluster.inner.cluster, 20)
        return cluster.numbers(f"{name}-again")

    archive = MemoryArchive()
    cluster.fill(20)
    cluster.engine.create_topic("local")
    cluster.publish(range(5), "local")
    whole = back_up(cluster, archive)
    lost = cluster.leader().state.remote.objects[1]
    content = cluster.store.files.pop(lost.name)
    cluster.sleep(35)  # its leader forgets what it has read
    lacks = f"lacks the records of orders/0 before offset {lost.end.offset}"
    for full in (True, False):
        with pytest.raises(CorruptLog, match=f"was taken, but {lacks}.*{lost.name}"):
            cluster.call(create_backup, cluster.inner.cluster, archive, timeout_s=20, full=full)
    assert list(verify_backups(archive).values()) == [None, f"it {lacks}", f"it {lacks}"]
    assert whole.name in plan_prune(archive, keep=1).kept
    monkeypatch.setattr(restore_command, "open_archive", lambda _: archive)
    command = ["backup", "restore", "backups", "--embedded", "--into", str(tmp_path / "data")]
    assert app.run(command) == 1
    said = " ".join(capsys.readouterr().err.split())
    assert f"{lacks}. To restore it without them, add `--backup 3`." in said
    assert not (tmp_path / "data").exists()
    assert app.run([*command, "--backup", "3"]) == 0
    assert restored("local") == list(range(5))
    assert restored(TOPIC) == list(range(lost.end.offset, 20))
    cluster.store.files[lost.name] = content
    newest = back_up(cluster, archive)
    assert plan_prune(archive, keep=1).kept == [newest.name]
    assert newest.logs[-2].begin.offset == newest.logs[-1].begin.offset == 0
