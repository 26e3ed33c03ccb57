"""Three stopped nodes with a grown, a tiered and two imported topics, their store, and a backup.

The topic `moved` is cut over, and `moving` is still being imported. The engine in `kafka` is their
source. `test_topics.py` continues.
"""

from __future__ import annotations

import asyncio
import json
import sys
from contextlib import contextmanager
from pathlib import Path

from confluent_kafka import Consumer, Producer, TopicPartition

from aegis_cluster import Message, StreamingEngine, sync
from aegis_cluster.node.local_cluster.node_files import bootstrap_of, load_nodes
from aegis_cluster.stream import Count, StreamProcessor, TableSink
from tests.released import stopped
from tests.released.outputs import aegis
from tests.waiting import WAIT_MAX_S, wait_until

KEYS = [f"key-{number}" for number in range(20)]
HISTORY = [f"{number:04}" * 250 for number in range(300)]


def command(folder: Path, *words: object):
    at = "--bootstrap", bootstrap_of(load_nodes(folder))
    code, output = aegis([*map(str, words), *at, "--json"])
    assert code == 0, words
    return output


def connect(folder: Path) -> sync.StreamingEngine:
    return sync.StreamingEngine.connect(bootstrap_of(load_nodes(folder)))


def publish_round(engine: sync.StreamingEngine, number: int) -> None:
    engine.publish_many("grown", [Message(key=key, payload=number) for key in KEYS])


def count(folder: Path) -> None:
    """Count the messages of each key of `grown`, up to its end."""

    async def run() -> None:
        async with StreamingEngine.connect(bootstrap_of(load_nodes(folder))) as engine:
            app = StreamProcessor(engine, "counts", state_dir=folder / "state")
            counts = app.source("grown").aggregate(Count(), name="count")
            counts.sink(TableSink(str(folder / "report.db"), "counts"))
            await (await app.start()).finish()

    asyncio.run(run())


def store_grown(folder: Path) -> None:
    """The group has read the first round, and the processor has passed the first boundary."""
    with connect(folder) as engine:
        engine.create_topic("grown", partitions=2, retention="unlimited")
        publish_round(engine, 0)
        command(folder, "consume", "grown", "--group", "readers", "--from", "earliest", "--to-end")
        count(folder)
        for number, partitions in (1, 3), (2, 6):
            publish_round(engine, number)
            if partitions == 6:
                count(folder)
            command(folder, "topic", "alter", "grown", "--partitions", partitions)
        publish_round(engine, 3)


def store_tiered(folder: Path) -> None:
    def has_left_the_nodes() -> bool:
        (partition,) = command(folder, "topic", "describe", "tiered")["partitions"]
        return partition["local_start"] >= len(HISTORY)

    with connect(folder) as engine:
        engine.create_topic("tiered", retention="unlimited", local_retention="1s")
        for start in range(0, len(HISTORY), 100):
            engine.publish_many("tiered", HISTORY[start : start + 100])
        wait_until(has_left_the_nodes, "the history is only in the store")


@contextmanager
def kafka(folder: Path):
    """Serve the source of the imports, and yield its address."""
    with sync.StreamingEngine.open(folder / "kafka", kafka="127.0.0.1:0") as engine:
        for topic in "moved", "moving":
            engine.create_topic(topic, retention="unlimited", exist_ok=True)
        yield engine.kafka_address


def produce(address: str, topic: str, numbers: range) -> None:
    producer = Producer({"bootstrap.servers": address})
    for number in numbers:
        producer.produce(topic, json.dumps(number))
    assert producer.flush(WAIT_MAX_S) == 0


def store_imported(folder: Path) -> None:
    with kafka(folder) as address:
        for topic in "moved", "moving":
            produce(address, topic, range(10))
            consumer = Consumer({"bootstrap.servers": address, "group.id": f"{topic}-readers"})
            consumer.commit(offsets=[TopicPartition(topic, 0, 6)], asynchronous=False)
            consumer.close()
        command(folder, "kafka", "import", "--from", address, "--topics", "moved,moving")
        cut_over(folder, address, "moved")


def cut_over(folder: Path, address: str, topic: str) -> None:
    options = "--from", address, "--topics", topic, "--quiet-time", "100ms"
    command(folder, "kafka", "cutover", *options)


def fill(folder: Path) -> None:
    store_grown(folder)
    store_tiered(folder)
    store_imported(folder)
    command(folder, "backup", "create", folder / "backups")


def store(program, folder: Path) -> None:
    from tests.released.record import run

    (folder / "store").mkdir()
    options = "--base-port", str(stopped.BASE_PORT), "--remote-storage", str(folder / "store")
    try:
        program.aegis(folder, "cluster", "up", *options)
        run(program, "tests.released.topics", folder)
    finally:
        program.aegis(folder, "cluster", "down")


if __name__ == "__main__":
    fill(Path(sys.argv[1]))
