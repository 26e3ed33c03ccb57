"""A process's engine outlasts failures of its directory, and begins no empty one unnoticed."""

import errno
import logging
import shutil

import pytest

from aegis_cluster import sync
from aegis_cluster.errors import AegisError, LeaseHeld, LeaseLost, StorageFailed
from aegis_cluster.host import system
from tests.waiting import wait_until

pytestmark = pytest.mark.slow


def fails(engine):
    try:
        engine.list_topics()
    except AegisError as error:
        return isinstance(error, StorageFailed)
    return False


def stored(engine):
    return [message.payload for message in engine.history("t", 99)]


def test_it_and_its_objects_work_again_once_the_directory_is_back(tmp_path):
    data, aside = tmp_path / "data", tmp_path / "aside"
    with sync.LazyEngine(data) as engine:
        engine.create_topic("t")
        channel, producer = engine.channel("t"), engine.producer()
        for number in (0, 2):
            data.rename(aside)
            wait_until(lambda: fails(engine), "it has noticed")
            assert fails(engine)
            assert not data.exists()
            aside.rename(data)
            channel.publish(number)
            producer.send("t", number + 1)
            producer.flush()
        assert stored(engine) == [0, 1, 2, 3]


def test_it_opens_a_directory_that_has_replaced_its_own(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with sync.StreamingEngine.open("restored") as other:
        other.create_topic("t")
        other.publish("t", "restored")
    with sync.LazyEngine("./data") as engine:
        engine.create_topic("t")
        engine.publish("t", "own")
        monkeypatch.chdir(tmp_path.parent)
        (tmp_path / "data").rename(tmp_path / "old")
        wait_until(lambda: fails(engine), "it has noticed")
        shutil.move(tmp_path / "restored", tmp_path / "data")
        assert stored(engine) == ["restored"]


def test_it_works_again_after_an_error_of_the_disk(tmp_path, monkeypatch):
    def broken(_descriptor):
        raise OSError(errno.EIO, "Input/output error")

    with sync.LazyEngine(tmp_path) as engine:
        engine.create_topic("t")
        engine.publish("t", "before")
        with monkeypatch.context() as patch:
            patch.setattr(system, "sync_data", broken)
            with pytest.raises(AegisError):
                engine.publish("t", "during")
        engine.publish("t", "after")
        assert [payload for payload in stored(engine) if payload != "during"] == ["before", "after"]


@pytest.mark.parametrize("opened", [sync.StreamingEngine.connect, sync.StreamingEngine.open])
def test_only_a_new_directory_at_a_relative_path_is_a_warning(
    tmp_path, monkeypatch, caplog, opened
):
    monkeypatch.chdir(tmp_path)
    for path in ("./data", "./data", tmp_path / "other"):
        opened(path).start().close()
    (warning,) = [record.message for record in caplog.records if record.levelno >= logging.WARNING]
    assert warning.startswith(f"{tmp_path / 'data'} is a new, empty directory.")


def test_a_lease_has_one_holder_until_its_block_ends(tmp_path):
    with sync.LazyEngine(tmp_path) as engine:
        with engine.lease("report", ttl="5m", holder="ann") as lease:
            lease.renew()
            assert (lease.is_valid, lease.ttl) == (True, 300)
            with pytest.raises(LeaseHeld, match="ann"):
                engine.lease("report")
        with pytest.raises(LeaseLost):
            lease.check()
        with engine.lease("report") as later:
            assert later.token > lease.token
