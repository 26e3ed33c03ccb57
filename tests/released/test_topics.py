"""Today's nodes continue with the topics that `topics` has stored, also from their backup."""

import re
import shutil
import sqlite3
from contextlib import closing, contextmanager

import pytest

from aegis_cluster import Refused
from aegis_cluster.node.local_cluster.free_ports import free_base_port
from chaos.rolling.programs import TODAY
from tests.released import every, stopped, topics
from tests.waiting import WAIT_MAX_S

pytestmark = [pytest.mark.processes, pytest.mark.timeout(400), every("topics.tar.gz")]


@pytest.fixture
def folder(file, tmp_path):
    folder = tmp_path / "cluster"
    stopped.restore(file, folder)
    for node in (folder / "nodes").glob("*.toml"):
        setting = f'remote_storage = "{folder / "store"}"'
        node.write_text(re.sub(r"remote_storage = .*", setting, node.read_text()))
    return folder


@contextmanager
def running(folder):
    try:
        TODAY.aegis(folder, "cluster", "up")
        with topics.connect(folder) as engine:
            yield engine
    finally:
        TODAY.aegis(folder, "cluster", "down")


def read(engine, topic: str, count: int, **options) -> list:
    found = []
    with engine.subscribe(topic, start="earliest", **options) as subscriber:
        while len(found) < count:
            messages = subscriber.poll(count - len(found), timeout=WAIT_MAX_S)
            assert messages, f"{topic} has only {len(found)} of {count} messages"
            for message in messages:
                message.ack()
            found += messages
    return found


def go_on_with_grown(engine, folder) -> None:
    topics.publish_round(engine, 4)
    rounds = {key: [] for key in topics.KEYS}
    for message in read(engine, "grown", 4 * len(rounds), group="readers"):
        rounds[message.key].append(message.payload)
    assert rounds == {key: [1, 2, 3, 4] for key in rounds}
    topics.count(folder)
    with closing(sqlite3.connect(folder / "report.db")) as report:
        assert dict(report.execute("SELECT * FROM counts")) == dict.fromkeys(rounds, 5)


def go_on_with_tiered(engine) -> None:
    engine.publish("tiered", "new")
    found = read(engine, "tiered", len(topics.HISTORY) + 1)
    assert [message.payload for message in found] == [*topics.HISTORY, "new"]


def go_on_with_import(engine, topic: str, end: int) -> None:
    assert engine.publish(topic, "new").offset == end
    found = read(engine, topic, end - 5, group=f"{topic}-readers")
    assert [message.offset for message in found] == list(range(6, end + 1))


def test_grown_tiered_and_imported_topics_continue(folder):
    with running(folder) as engine:
        go_on_with_grown(engine, folder)
        go_on_with_tiered(engine)
        go_on_with_import(engine, "moved", 10)
        with pytest.raises(Refused, match="import"):
            engine.publish("moving", "too early")
        with topics.kafka(folder) as address:
            topics.produce(address, "moving", range(10, 15))
            topics.cut_over(folder, address, "moving")
        go_on_with_import(engine, "moving", 15)


def test_they_continue_from_the_backup_without_the_store(folder):
    shutil.rmtree(folder / "store")
    restored = folder / "restored"
    options = "--into", "restored", "--nodes", "1", "--base-port", str(free_base_port())
    TODAY.aegis(folder, "backup", "restore", "backups", *options)
    shutil.copy(folder / "report.db", restored)
    with running(restored) as engine:
        go_on_with_grown(engine, restored)
        go_on_with_tiered(engine)
        go_on_with_import(engine, "moved", 10)
