"""One topic of a backup comes into a running cluster, at its old offsets."""

from __future__ import annotations

from contextlib import suppress
from unittest.mock import AsyncMock, Mock

import pytest

from aegis_cluster import Message, StreamingEngine
from aegis_cluster.backup.create import create_backup
from aegis_cluster.backup.reader import Backup
from aegis_cluster.backup.restore import topic
from aegis_cluster.backup.restore.logs import SavedCluster
from aegis_cluster.errors import InvalidBatch, InvalidTopic
from aegis_cluster.ids import SCHEMAS_TOPIC
from aegis_cluster.testing import simulated
from aegis_cluster.testing.simulator.memory_archive import MemoryArchive
from aegis_cluster.wire.batch import check_client_batch, encode_batch, with_header
from aegis_cluster.wire.descriptions import settings_to_fields
from aegis_cluster.wire.layout import CONTROL_BIT, TRANSACTIONAL_BIT, batch_header
from aegis_cluster.wire.messages.records import DeleteRecords, RestoreBatches
from aegis_cluster.wire.restored_batches import RESTORE_TOKEN, empty_batches
from chaos.restore.shop import records


def contents(read):
    return [(r.offset, r.key, r.payload, r.headers, r.timestamp) for r in read]


def in_cluster(work):
    async def connected(bootstrap):
        async with StreamingEngine.connect(bootstrap) as engine:
            await engine.create_topic("orders")
            await work(engine, engine.cluster.metadata.topic("orders"))

    with simulated(nodes=1) as world:
        world.run(connected(world.bootstrap))


async def restorer(engine, progress=lambda *_: None):
    archive = MemoryArchive()
    await create_backup(engine.cluster, archive, timeout_s=10)
    saved = SavedCluster(Backup(archive))
    return lambda: topic.TopicRestore(saved, "orders", "again", progress).run(engine.cluster, 10)


def test_only_committed_records_from_the_start_of_the_log_come_and_keep_their_offsets():
    async def work(engine, info):
        await engine.publish_many("orders", range(5))
        await topic._ask(engine.cluster, info, 0, 10, lambda log: DeleteRecords(log, 3))
        async with engine.producer(transactional_id="a", compression="gzip") as producer:
            for payload in ("aborted", "committed", "aborted"):
                with suppress(KeyError):
                    async with producer.transaction() as transaction:
                        message = Message(key="k", payload=payload * 50, headers={"h": "v"})
                        await (await transaction.send("orders", message))
                        assert {"committed": True}[payload]
            await engine.publish("orders", "plain")
            wanted = contents(await records(engine, "orders"))
            async with producer.transaction() as transaction:
                await (await transaction.send("orders", "open"))
                end = (await engine.offsets("orders"))[0].high_watermark
                restore = await restorer(engine)
        assert [await restore(), await restore()] == [4, 4]
        assert contents(await records(engine, "again")) == wanted
        offsets = (await engine.offsets("again"))[0]
        assert (offsets.log_start, offsets.high_watermark) == (3, end)
        await engine.publish("again", "new")
        assert await restore() == 4

    in_cluster(work)


def test_a_record_of_somebody_else_stops_the_restore_instead_of_hiding_one(monkeypatch):
    monkeypatch.setattr(topic, "REQUEST_BYTES", 1)
    ask = topic._ask

    async def work(engine, _):
        for number in range(3):
            await engine.publish("orders", number)

        async def and_publish(*arguments):
            reply = await ask(*arguments)
            if reply.end == 1:
                monkeypatch.setattr(topic, "_ask", ask)
                await engine.publish("again", "foreign")
            return reply

        restore = await restorer(engine)
        monkeypatch.setattr(topic, "_ask", and_publish)
        for _ in range(2):
            with pytest.raises(InvalidTopic, match="Somebody has published"):
                await restore()

    in_cluster(work)


@pytest.mark.parametrize("can_be_cut", [True, False])
@pytest.mark.parametrize("start", range(5))
def test_the_log_may_start_anywhere_in_a_batch(start, can_be_cut, monkeypatch):
    if not can_be_cut:  # as with records that have no timestamp
        monkeypatch.setattr(topic, "with_records", lambda *_: None)

    async def work(engine, info):
        for batch in ([0, 1], [2, 3]):
            await engine.publish_many("orders", batch)
        await topic._ask(engine.cluster, info, 0, 10, lambda log: DeleteRecords(log, start))
        assert await (await restorer(engine))() == 4 - start or not can_be_cut
        assert [record.payload for record in await records(engine, "again")] == [*range(start, 4)]

    in_cluster(work)


def test_a_leader_that_does_not_take_the_batches_stops_the_restore(monkeypatch):
    async def work(engine, _):
        await engine.publish("orders", 0)
        with pytest.raises(InvalidTopic, match="has changed while"):
            await (await restorer(engine))()

    monkeypatch.setattr(topic, "_ask", AsyncMock(return_value=Mock(end=0)))
    in_cluster(work)


def test_offsets_may_begin_far_beyond_the_sequence_numbers():
    async def work(engine, orders):
        cluster, deadline = engine.cluster, engine.deadline(None)
        settings = settings_to_fields(orders.settings)
        index = await cluster.request_creation("far", 1, 1, settings, deadline, RESTORE_TOKEN)
        await cluster.await_metadata(["far"], deadline, index)
        batches = list(empty_batches(0, 2**34))
        for _ in range(2):
            info = cluster.metadata.topic("far")
            reply = await topic._ask(cluster, info, 0, 10, RestoreBatches, batches)
            assert reply.end == 2**34
        await engine.publish("far", "next")
        assert [record.offset for record in await records(engine, "far")] == [2**34]

    in_cluster(work)


@pytest.mark.parametrize(
    "wrong",
    [
        {"attributes": CONTROL_BIT},
        {"attributes": TRANSACTIONAL_BIT},
        {"count": 2},
        {"count": -1},
        {"count": 0, "last_offset_delta": -1},
    ],
)
def test_a_restored_batch_is_checked(wrong):
    batch = encode_batch([(0, None, b"x", [])], producer_id=0, producer_epoch=0, base_sequence=0)
    check_client_batch(batch, was_stored=True)
    with pytest.raises(InvalidBatch):
        check_client_batch(with_header(batch, batch_header(batch)._replace(**wrong)), True)


def test_the_command_names_what_it_cannot_restore(orders):
    with orders.open(orders.old) as engine:
        engine.create_topic("events", kind="eventstore")
        engine.backup(orders.backups)
    there = ("--bootstrap", orders.old, "--topic")
    assert "is an event store" in orders.restore(*there, "events", "--as", "other", code=1)
    assert "Did you mean 'orders'" in orders.restore(*there, "order", code=1)
    assert "schema registry" in orders.restore(*there, "orders", "--as", SCHEMAS_TOPIC, code=1)
    assert "exists already" in orders.restore(*there, "orders", code=1)
    output = orders.restore(*there, "orders", "--as", "again", "--backup", 1)
    assert "as again: 1 record" in output
    assert "even finished and cancelled ones" in output
    assert "exists already" in orders.restore(*there, "orders", "--as", "again", code=1)
