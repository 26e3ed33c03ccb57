"""Programs that keep a checkpoint in their own database."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from aegis_cluster import Checkpoint, Misuse, ProducerConfig, StreamingEngine
from aegis_cluster.errors import OffsetOutOfRange
from aegis_cluster.wire import fingerprint
from chaos.application.cluster import Cluster
from tests.client.checkpoints.conftest import expire
from tests.planted import assert_found, replacing

pytestmark = pytest.mark.slow


async def publish(engine, *payloads):
    await engine.create_topic("t", partitions=1, exist_ok=True)
    await engine.publish_many("t", payloads)


async def read(engine, stored, count):
    async with engine.subscribe("t", start="earliest") as subscriber:
        await subscriber.seek_checkpoint(stored)
        payloads = [(await anext(subscriber)).payload for _ in range(count)]
        return payloads, str(subscriber.checkpoint)


async def status_of(engine, stored):
    return await engine.check_checkpoint("t", stored)


@pytest.mark.parametrize("new", [["x"], ["x", "y", "z"]])
def test_a_directory_that_is_put_back_continues_only_before_its_fork(directory, new):
    directory(publish, "a", "b")
    _, early = directory(read, None, 1)
    directory.copy()
    directory(publish, "c", "d")
    payloads, late = directory(read, early, 3)
    assert payloads == ["b", "c", "d"]
    directory.put_back()

    async def work(engine):
        await publish(engine, *new)
        assert (await read(engine, early, 2))[0] == ["b", "x"]
        with pytest.raises(OffsetOutOfRange, match=r"another history.*check_checkpoint.*next"):
            await read(engine, late, 1)
        assert (await read(engine, (await status_of(engine, late)).next, len(new)))[0] == new

    directory(work)


def test_only_records_make_a_hole(place):
    async def work(engine):
        await publish(engine, "a")
        _, early = await read(engine, None, 1)
        async with engine.producer(ProducerConfig(transactional_id="p")) as producer:
            async with producer.transaction() as transaction:
                await transaction.send("t", "b")
            _, late = await read(engine, early, 1)
            for _ in range(2):
                with suppress(ZeroDivisionError):
                    async with producer.transaction() as transaction:
                        await (await transaction.send("t", "aborted"))
                        raise ZeroDivisionError
                await expire(engine, "t")
        assert (await engine.offsets("t"))[0].log_start == 7
        await publish(engine, "c")
        for stored in (late, {0: 2}):
            assert (await read(engine, stored, 1))[0] == ["c"]
        status = await status_of(engine, early)
        assert status.continuity == "hole"
        assert (await read(engine, status.next, 1))[0] == ["c"]

    place.run_with_engine(work)


def test_a_topic_that_is_created_again_diverges_also_once_its_records_are_gone(place):
    async def work(engine):
        await publish(engine, "a")
        _, stored = await read(engine, None, 1)
        await engine.delete_topic("t")
        await publish(engine, "a")
        assert (await status_of(engine, stored)).continuity == "diverged"
        await expire(engine, "t")
        await asyncio.sleep(5)  # simulated time, in which the segment is deleted
        return stored

    stored = place.run_with_engine(work)
    for node in place.world.nodes:
        node.kill()
        node.start()
    assert place.run_with_engine(lambda e: status_of(e, stored)).continuity == "diverged"


def test_a_member_of_a_group_continues_at_its_checkpoint(place):
    async def work(engine):
        await publish(engine, "a", "b", "c")
        _, stored = await read(engine, None, 1)
        subscriber = engine.subscribe("t", group_id="g", ack_mode="none")
        subscriber.on_assigned = lambda _: subscriber.seek_checkpoint(stored)
        async with subscriber:
            assert (await anext(subscriber)).payload == "b"
            assert str(subscriber.checkpoint) == (await read(engine, stored, 1))[1]
        other = engine.subscribe("t", group_id="g", start="earliest")
        other.on_assigned = lambda _: other.seek_checkpoint({0: 9})
        with pytest.raises(Misuse, match="another history"):
            await anext(other)

    place.run_with_engine(work)


def test_a_restore_that_loses_only_the_commit_diverges():
    cluster = Cluster()
    with cluster.running(0, 1):
        engine = cluster.engine
        cluster.run(publish(engine, "a"))

        async def begin():
            producer = await engine.producer(ProducerConfig(transactional_id="p")).__aenter__()
            transaction = await producer.transaction().__aenter__()
            await (await transaction.send("t", "b"))
            return transaction

        transaction = cluster.run(begin())
        archive = cluster.back_up("backup")
        cluster.run(transaction.__aexit__(None, None, None))
        early, late = (cluster.run(read(engine, None, count))[1] for count in (1, 2))
        cluster.restore(archive, 1)
        verdicts = [cluster.run(status_of(cluster.engine, at)).continuity for at in (early, late)]
        assert verdicts == ["continues", "diverged"]


def reader_passes_into_a_recovered_history():
    cluster, seen = Cluster(), []

    async def follow():
        async with StreamingEngine.connect(cluster.bootstrap) as engine, engine.subscribe("t") as s:
            await s.seek_checkpoint(Checkpoint.of({0: 0}))
            while len(seen) < 3:
                seen.append((await anext(s)).payload)

    with cluster.running(0, 3):
        cluster.run(publish(cluster.engine, "kept"))
        program = cluster.world.program("reader")
        reader = program.start(follow())
        cluster.until("all have it", lambda: seen and cluster.is_whole())
        survivor, *lost = cluster.nodes
        survivor.kill()
        cluster.run(publish(cluster.engine, "lost"))
        cluster.until("it is read", lambda: "lost" in seen)
        program.pause()  # until the new history reaches its offset
        for node in lost:
            node.destroy("it is lost")
        survivor.start()
        cluster.sleep(5)
        cluster.aegis("cluster recover --yes")
        cluster.run(publish(cluster.engine, "new", "new"))
        program.resume()
        cluster.until("the reader ends", reader.done)
        assert isinstance(reader.exception(), OffsetOutOfRange) != ("new" in seen)
        return "new" in seen


def test_a_running_reader_does_not_pass_into_a_recovered_history():
    mistake = replacing(fingerprint, "time_of", lambda _: 0)
    assert_found(mistake, reader_passes_into_a_recovered_history)
