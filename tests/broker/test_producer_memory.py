"""Idle producers leave memory, and nothing that a client or a replica sees depends on that."""

from __future__ import annotations

import io
import random
from contextlib import closing

import pytest

from aegis_cluster.broker.replica import last_snapshot, producer_archive, producer_memory
from aegis_cluster.broker.replica.producer_archive import ProducerArchive
from aegis_cluster.broker.replica.producer_memory import ProducerMemory
from aegis_cluster.broker.replica.producers import ProducerTable
from aegis_cluster.storage.files.scratch import ScratchDamaged, ScratchFile
from aegis_cluster.wire.batch import batch_header
from aegis_cluster.wire.layout import TRANSACTIONAL_BIT
from aegis_cluster.wire.markers import Marker
from chaos.age.memory import held_bytes
from tests.broker.harness import Client, Cluster, Listener, batch
from tests.planted import assert_found, fails, replacing

HEADER = batch_header(batch(b"x", producer=(1, 0, 0)))


@pytest.fixture
def scratch(tmp_path):
    with closing(ScratchFile(str(tmp_path))) as file:
        yield file


def header(producer, epoch=0, sequence=0, attributes=0):
    return HEADER._replace(
        producer_id=producer, producer_epoch=epoch, base_sequence=sequence, attributes=attributes
    )


def restarted(table, limit):
    loaded = ProducerTable(memory=table.memory)
    for chunk in table.slices():
        loaded.add(chunk)
    fresh = ProducerTable(limit, table.memory)
    fresh.take_over(loaded)
    return fresh


def compare_with_plain_tables(seed, monkeypatch, scratch):
    """Give the same frames to tables with a tiny budget and to tables without any."""
    monkeypatch.setattr(producer_archive, "PAGE_PRODUCERS", 7)
    monkeypatch.setattr(producer_memory, "CAPACITY", 12)
    rng = random.Random(seed)
    limit = 30
    memory = ProducerMemory(scratch, 0)
    tables = [ProducerTable(limit, memory) for _ in range(2)]
    models = [ProducerTable(limit) for _ in tables]
    snapshot = (iter(()), [])
    for index in range(1, 2_500):
        number = rng.randrange(2)
        both = (tables[number], models[number])
        producer = int(rng.triangular(0, 45, 0))
        state = both[1].committed(producer)
        epoch = state.epoch if state else 0
        last = state.batches[-1].last if state and state.batches else -1
        place = {"index": index, "offset": index}
        assert both[0].epoch_of(producer) == both[1].epoch_of(producer)
        if opened := [*both[1].open_transactions.items()][: rng.random() < 0.4]:
            producer, (epoch, _) = opened[0]
            serial = rng.choice((0, index))
            for table in both:
                table.end_transaction(Marker(producer, epoch + 1, True, 1, serial), **place)
        else:
            sent = header(
                producer,
                epoch + (rng.random() < 0.05),
                max(0, last + rng.choice((1, 1, 1, 0, -1, 2))),
                TRANSACTIONAL_BIT * (producer % 9 == 0),
            )
            found, wanted = (table.decide(sent) for table in both)
            assert (found.known, repr(found.error)) == (wanted.known, repr(wanted.error))
            for table in both if not (wanted.known or wanted.error) else ():
                table.appended(sent, time_ms=index, **place)
                table.apply(sent, time_ms=index, **place)
        assert memory.used <= 12
        if rng.random() < 0.1:
            memory.tick(memory.now_ms + producer_memory.IDLE_MS // 2)
        if rng.random() < 0.03:
            assert list(snapshot[0]) == snapshot[1]
            snapshot = (both[0].slices(), list(both[1].slices()))
        if rng.random() < 0.01:
            tables[number] = restarted(both[0], limit)
    assert all(table.archived for table in tables)
    assert memory.scratch.size


@pytest.mark.parametrize("seed", range(4))
def test_a_table_with_an_archive_answers_as_one_without(seed, monkeypatch, scratch):
    compare_with_plain_tables(seed, monkeypatch, scratch)


def test_the_comparison_notices_an_archive_that_forgets(monkeypatch, scratch):
    is_found = fails(lambda: compare_with_plain_tables(0, monkeypatch, scratch))
    assert_found(replacing(ProducerArchive, "get", lambda *_: None), is_found)


def test_ended_producers_leave_memory_and_their_file_stops_growing(scratch, tmp_path):
    memory = ProducerMemory(scratch, 0)
    table = ProducerTable(2_000, memory)
    sizes = []
    for producer in range(12_000):
        table.apply(header(producer), index=2**20 + producer, offset=2**20, time_ms=2**40)
        if producer % 100 == 99:
            memory.tick(memory.now_ms + producer_memory.IDLE_MS)
            sizes.append(memory.scratch.size)
    assert (memory.used, table.archived) == (0, 2_000)
    assert held_bytes(table) < 20_000
    assert sizes[-1] == sizes[len(sizes) // 2]
    assert not list(tmp_path.iterdir())


def test_data_stays_in_memory_if_the_disk_does_not_take_it(tmp_path):
    data = bytes(range(256)) * 4
    for scratch in (ScratchFile(str(tmp_path / "gone")), ScratchFile(str(tmp_path), lambda: True)):
        assert scratch.store(data).read() == data
        assert not scratch.size


def test_damage_of_the_file_is_noticed(monkeypatch):
    file = io.BytesIO()
    monkeypatch.setattr(ScratchFile, "_open", lambda _: file)
    blob = ScratchFile(None).store(bytes(1_000))
    file.seek(500)
    file.write(b"x")
    with pytest.raises(ScratchDamaged, match="Check the disk"):
        blob.read()


def test_a_batch_without_an_answer_is_recognised_by_any_later_leader(monkeypatch):
    monkeypatch.setattr(producer_memory, "IDLE_MS", 200)
    monkeypatch.setattr(last_snapshot, "SNAPSHOT_FRAMES", 20)
    cluster = Cluster(3)
    cluster.registered()
    log = cluster.topic("t", partitions=1, replicas=3).partitions[0].log_id
    batches = [batch(b"%d" % producer, producer=(producer, 0, 0)) for producer in range(50)]

    def send_all():
        client = Client(cluster, cluster.elect(log), Listener.DATA)
        return [client.stored(log, data) for data in batches]

    assert send_all() == list(range(50))
    for _ in range(3):
        cluster.tick(20)
        leader = cluster.elect(log)
        assert leader.partition(log).state.producers.archived == 50
        assert send_all() == list(range(50))
        cluster.kill(leader)
        cluster.elect(log)
        leader.start()
    assert cluster.elect(log).partition(log).high_watermark == 50
