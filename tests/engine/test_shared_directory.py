"""Several engines share a directory, and take over from each other."""

import asyncio
import errno
import shutil
import stat

import pytest

from aegis_cluster import ConfigError, Refused, StreamingEngine
from aegis_cluster.broker.network.sockets import Sockets
from aegis_cluster.client.admin.status import cluster_status
from aegis_cluster.client.leases import Leases
from aegis_cluster.errors import AegisError, CorruptLog, LeaseHeld, NotReady, StorageFailed

pytestmark = pytest.mark.slow


async def stored(engine):
    return [message.payload for message in await engine.history("t", 10_000)]


def test_calls_transactions_and_leases_outlive_the_server(tmp_path):
    path = tmp_path.joinpath(*["a very long name é" * 5] * 4)

    async def work():
        first = await StreamingEngine.connect(path).start()
        async with StreamingEngine.open(path, shared=True) as second:
            await first.create_topic("t")
            lease = await Leases(second.cluster).acquire("job", ttl=300, timeout=30)
            async with (
                second.producer(transactional_id="x") as producer,
                producer.transaction() as txn,
            ):
                await (await txn.send("t", 0))
                await asyncio.gather(first.close(), *(second.publish("t", n) for n in range(1, 50)))
            assert await stored(second) == list(range(50))
            await lease.renew(timeout=30)
            status = await cluster_status(str(path), 30, client=second.cluster)
            assert [held["token"] for held in status["view"]["leases"]] == [lease.token]
            with pytest.raises(LeaseHeld):
                await Leases(second.cluster).acquire("job", timeout=30)
        async with StreamingEngine.open(path) as alone:
            assert (await Leases(alone.cluster).acquire("job", timeout=30)).token > lease.token

    asyncio.run(work())
    assert stat.S_IMODE((path / "shared").stat().st_mode) == 0o700
    shutil.copytree(path, tmp_path / "copy")  # it fails at a socket


def test_engines_that_create_a_directory_together_get_the_same_one(tmp_path):
    async def work():
        engines = [StreamingEngine.connect(tmp_path / "a" / "b") for _ in range(4)]
        await asyncio.gather(*(engine.start() for engine in engines))
        assert len({engine.cluster.metadata.cluster_id for engine in engines}) == 1
        await asyncio.gather(*(engine.close() for engine in engines))

    asyncio.run(work())


@pytest.mark.parametrize("shared", [False, True])
def test_an_exclusive_engine_and_a_shared_one_exclude_each_other(tmp_path, shared):
    async def work():
        async with StreamingEngine.open(tmp_path, shared=shared):
            with pytest.raises(NotReady, match="shared=True"):
                await StreamingEngine.open(tmp_path, shared=not shared).start()

    asyncio.run(work())


def test_nothing_is_added_to_a_directory_with_other_files(tmp_path):
    (tmp_path / "notes.txt").touch()
    with pytest.raises(CorruptLog, match="notes"):
        asyncio.run(StreamingEngine.connect(tmp_path).start())
    assert [path.name for path in tmp_path.iterdir()] == ["notes.txt"]


def test_a_removed_directory_is_not_begun_again(tmp_path, caplog):
    async def work():
        first = await StreamingEngine.connect(tmp_path / "d").start()
        async with StreamingEngine.connect(tmp_path / "d") as second:
            (tmp_path / "d").rename(tmp_path / "gone")
            await first.close()
            with pytest.raises((StorageFailed, Refused), match="removed or replaced"):
                await second.list_topics()

    asyncio.run(work())
    assert not (tmp_path / "d" / "identity").exists()
    assert "removed or replaced. Close the engine" in caplog.text


@pytest.mark.parametrize("shared", [False, True])
def test_writes_to_a_removed_directory_end(tmp_path, shared):
    async def publish_on(engine):
        async with asyncio.timeout(30):
            while True:
                await engine.publish("t", 1, timeout=600)

    async def work():
        async with StreamingEngine.open(tmp_path / "d", shared=shared) as engine:
            await engine.create_topic("t")
            await engine.publish("t", 0)
            (tmp_path / "d").rename(tmp_path / "gone")
            with pytest.raises(AegisError, match="removed or replaced") as raised:
                await publish_on(engine)
            assert "not lost" not in str(raised.value)

    asyncio.run(work())
    assert not (tmp_path / "d").exists()


def test_without_sockets_one_process_still_opens_it(tmp_path, monkeypatch, caplog):
    def refuse(*_):
        raise OSError(errno.EOPNOTSUPP, "Operation not supported")

    async def work():
        async with StreamingEngine.connect(tmp_path) as engine:
            assert engine.is_exclusive
            assert await engine.list_topics() == []

    monkeypatch.setattr(Sockets, "listen_also", refuse)
    asyncio.run(work())
    assert "cannot be shared" in caplog.text


@pytest.mark.parametrize("option", [{"durability": "memory"}, {"kafka": "127.0.0.1:0"}])
def test_options_of_one_process_are_rejected(tmp_path, option):
    with pytest.raises(ConfigError, match="shared"):
        StreamingEngine.open(tmp_path, shared=True, **option)
