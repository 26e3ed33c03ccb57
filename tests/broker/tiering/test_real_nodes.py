"""Three real nodes with keys, and MinIO: through kills, a lost node and an outage of the store."""

import asyncio
import json
import os
import random
import shutil
import time
import zlib
from contextlib import closing
from typing import NamedTuple

import confluent_kafka
import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.broker.tiering.marked_store import LOCATIONS, MARK
from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.node.local_cluster.node_files import bootstrap_of
from aegis_cluster.stream import Count, StreamProcessor, Sum
from chaos.servers.minio_server import BUCKET, MinioServer, environment_for
from tests import cluster_directory
from tests.cluster_directory import Directory
from tests.needs import needs_minio
from tests.ports import free_ports
from tests.waiting import WAIT_MAX_S, wait_until

pytestmark = [needs_minio, pytest.mark.slow, pytest.mark.timeout(3_000)]

TOPIC = "history"
KEY = "shop"
MB = 1_000_000
RECORD_BYTES = 10_000
NOISE = random.Random(0).randbytes(MB)


class Size(NamedTuple):
    megabytes: int
    local_megabytes: int
    outage_s: float


def value_of(number):
    start = number * 7_919 % (len(NOISE) - RECORD_BYTES)
    return number.to_bytes(8) + NOISE[start : start + RECORD_BYTES - 8]


class Shop:
    """A cluster, and the number of records in its one partition."""

    def __init__(self, directory):
        self.directory = directory
        self.count = 0

    def run(self, work):
        async def connected():
            address = bootstrap_of(self.directory.nodes())
            async with StreamingEngine.connect(address, request_timeout=WAIT_MAX_S) as engine:
                return await work(engine)

        return asyncio.run(connected())

    def write(self, megabytes, *, meanwhile=None):
        """meanwhile: runs once half is written."""

        async def write(engine):
            beside = None
            for step in range(megabytes):
                if meanwhile and step == megabytes // 2:
                    beside = asyncio.create_task(asyncio.to_thread(meanwhile))
                numbers = range(self.count, self.count + MB // RECORD_BYTES)
                await engine.publish_many(
                    TOPIC, list(map(value_of, numbers)), keys=[KEY] * len(numbers)
                )
                self.count = numbers.stop
            if beside:
                await beside

        self.run(write)

    def partition(self):
        described = json.loads(self.directory.run("topic", "describe", TOPIC, "--json"))
        return described["partitions"][0]

    def disk_megabytes(self):
        folders = (node.config.data for node in self.directory.nodes())
        files = ([*folder.glob(f"partitions/{TOPIC}-*/*.log")] for folder in folders)
        return max(sum(map(_size_of, some)) for some in files) / MB

    def kill_leader(self):
        name = self.partition()["leader"]
        self.directory.run("cluster", "kill", name)
        self.directory.run("cluster", "up")

    def replace(self, name):
        self.directory.run("cluster", "kill", name)
        shutil.rmtree(next(n for n in self.directory.nodes() if n.name == name).config.data)
        self.directory.run("cluster", "up")
        wait_until(lambda: self.directory.in_sync(TOPIC), "the new node has caught up")


def _size_of(file):
    try:
        return file.stat().st_size
    except FileNotFoundError:
        return 0


@pytest.fixture
def store(tmp_path, monkeypatch):
    with MinioServer(tmp_path / "store", *free_ports(1)) as server:
        kept = {k: v for k, v in cluster_directory.ENVIRONMENT.items() if "AWS_" not in k}
        direct = {name: text for name, text in kept.items() if not name.upper().endswith("_PROXY")}
        monkeypatch.setattr(cluster_directory, "ENVIRONMENT", direct | environment_for(server.port))
        yield server
    shutil.rmtree(tmp_path / "store")


@pytest.fixture
def shop(store, tmp_path, monkeypatch):
    directory = Directory(tmp_path / "shop", free_base_port())
    monkeypatch.chdir(directory.path)  # for the keys
    place = f"s3://{BUCKET}/shop"
    try:
        base = str(directory.base_port)
        directory.run("cluster", "up", "--secure", "--base-port", base, "--remote-storage", place)
        directory.run("kafka", "up", "--port", str(directory.base_port + 150))
        yield Shop(directory)
    finally:
        directory.run("cluster", "down")


async def read_natively(engine, count):
    async with engine.subscribe(TOPIC, start="earliest") as reader:
        for number in range(count):
            message = await asyncio.wait_for(anext(reader), WAIT_MAX_S)
            assert (message.offset, message.payload) == (number, value_of(number))


def read_with_kafka(shop):
    address = str(shop.directory.nodes()[0].config.kafka_reached_at)
    settings = {"bootstrap.servers": address, "group.id": "replay", "check.crcs": True}
    settings |= shop.directory.kafka_login()
    with closing(confluent_kafka.Consumer(settings | {"fetch.queue.backoff.ms": 10})) as consumer:
        consumer.assign([confluent_kafka.TopicPartition(TOPIC, 0, 0)])
        for number in range(shop.count):
            message = consumer.poll(WAIT_MAX_S)
            assert (message.offset(), message.value()) == (number, value_of(number))


async def process(engine, *, has_new_step):
    """Run a processor until it has read the topic, and return the totals of its steps."""
    processor = StreamProcessor(engine, "audit")
    source = processor.source(TOPIC)
    source.aggregate(Count(), name="records")
    if has_new_step:
        source.map(zlib.crc32).aggregate(Sum(), name="checksums")
    await (await processor.start()).finish()
    running = await processor.start()
    try:
        return await running.query(KEY)
    finally:
        await running.stop()


def restore_beside(shop, tmp_path):
    """Restore a backup as a cluster of one node, with a directory as its store."""
    backups, history = (str(tmp_path / name) for name in ("backups", "history"))
    shop.directory.run("backup", "create", backups)
    new = Directory(tmp_path / "restored", free_base_port(1))
    options = ("--nodes", "1", "--base-port", str(new.base_port), "--remote-storage", history)
    new.run("backup", "restore", backups, *options)
    assert Shop(new).disk_megabytes() < 15
    try:
        new.run("cluster", "up")
        query = f"select count(*) as records from {TOPIC}"
        assert str(shop.count) in new.run("sql", query)
    finally:
        new.run("cluster", "down")


@pytest.mark.parametrize(
    "size",
    [Size(60, 4, 0), pytest.param(Size(5_000, 200, 120), marks=pytest.mark.release)],
    ids=["60MB", "5GB"],
)
def test_all_history_is_read_back_from_small_disks(shop, store, size, tmp_path):
    aegis = shop.directory.run
    local = f"{size.local_megabytes}MB"
    aegis("topic", "create", TOPIC, "--retention", "365d", "--local-retention-bytes", local)
    quarter = size.megabytes // 4

    def has_small_disks():
        return shop.disk_megabytes() < 1.5 * size.local_megabytes + 2

    for _ in range(2):
        shop.write(quarter, meanwhile=shop.kill_leader)
    wait_until(has_small_disks, "the disks have only the local part")
    shop.run(lambda engine: process(engine, has_new_step=False))

    store.kill()
    back_at = time.monotonic() + size.outage_s
    shop.write(quarter)
    wait_until(lambda: "cannot upload" in aegis("cluster", "status"), "the status names the outage")
    assert "cannot upload" in shop.directory.start("doctor").communicate()[0].decode()
    assert shop.disk_megabytes() >= quarter
    time.sleep(max(0, back_at - time.monotonic()))  # the length of the outage
    store.start()

    shop.write(quarter, meanwhile=lambda: shop.replace("node-2"))
    wait_until(has_small_disks, "the uploads have caught up")
    assert shop.partition()["remote_bytes"] > (size.megabytes - 2 * size.local_megabytes) * MB
    shop.run(lambda engine: read_natively(engine, shop.count))
    read_with_kafka(shop)
    totals = shop.run(lambda engine: process(engine, has_new_step=True))
    checksums = sum(zlib.crc32(value_of(number)) for number in range(shop.count))
    assert totals == {"records": shop.count, "checksums": checksums}

    if size.megabytes < 100:
        restore_beside(shop, tmp_path)

    aegis("topic", "delete", TOPIC, "--yes")

    def objects():
        folders = os.walk(store.bucket)  # unlike `rglob`, it skips what is deleted meanwhile
        paths = (path for path, _, files in folders if "xl.meta" in files)
        return [os.path.basename(path) for path in paths if f"/{LOCATIONS}/" not in path]

    wait_until(lambda: objects() == [MARK], "its objects are deleted")
