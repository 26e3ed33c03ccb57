"""A copy from Apache Kafka into one cluster: by `aegis kafka import`, and by MirrorMaker 2.

A rate counts from a tenth of the records on, so that the start of a JVM does not count.
"""

from __future__ import annotations

import asyncio
import contextlib
import statistics
import sys
import time
from typing import TYPE_CHECKING, Final, NamedTuple

import psutil

from aegis_cluster.errors import TopicNotFound
from aegis_cluster.node.local_cluster.node_files import bootstrap_of
from tools.benchmarks import gateway, install, kafka, load, servers
from tools.benchmarks.later import LIMIT_S, Figure

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

VERSION: Final = "4.3.1"
RECORDS: Final = 3_000_000
FEWER: Final = 4
"""The topic against which memory is compared has so many times fewer records."""
PARTITIONS: Final = 6
_POLL_S: Final = 0.1
_WORKER: Final = {
    "listeners": "http://127.0.0.1:0",
    "plugin.discovery": "service_load",
    "key.converter": "org.apache.kafka.connect.converters.ByteArrayConverter",
    "value.converter": "org.apache.kafka.connect.converters.ByteArrayConverter",
    "header.converter": "org.apache.kafka.connect.converters.ByteArrayConverter",
    "producer.enable.idempotence": "true",
    "producer.max.in.flight.requests.per.connection": 5,
    "producer.batch.size": 900_000,
    "producer.linger.ms": 100,
    "producer.max.request.size": 8_000_000,
    "producer.buffer.memory": 256_000_000,
}
_CONNECTOR: Final = {
    "name": "mirror",
    "connector.class": "org.apache.kafka.connect.mirror.MirrorSourceConnector",
    "source.cluster.alias": "old",
    "target.cluster.alias": "new",
    "replication.policy.class": "org.apache.kafka.connect.mirror.IdentityReplicationPolicy",
    "replication.factor": 3,
    "tasks.max": 2,
    "sync.topic.acls.enabled": "false",
    "sync.topic.configs.enabled": "false",
    "emit.offset-syncs.enabled": "false",
    "source.consumer.max.poll.records": 20_000,
    "source.consumer.max.partition.fetch.bytes": 4_000_000,
    "source.consumer.receive.buffer.bytes": -1,
}


class Costs(NamedTuple):
    records_per_s: float
    memory_mb: float


async def figures(
    place: Path, rounds: int, notify: Callable[[str], None], records: int = RECORDS
) -> list[Figure]:
    """Return the ratio of the rates, and that of the import's memory for two sizes."""
    kafka.prepare()
    for name in ("old", "new"):
        (place / name).mkdir()
    async with (
        kafka.running(place / "old", synced=False) as old,
        gateway.running(place / "new", synced=True) as new,
    ):
        counts = {
            "small": await _fill(old, "small", records // FEWER),
            "large": await _fill(old, "large", records),
        }

        async def copy(topic: str, command: Sequence[str | Path]) -> Costs:
            costs = await _timed(place, command, new, topic, counts[topic])
            await new.delete(topic)
            notify(f"{counts[topic]:,} records by {command[0]}: {costs}")
            return costs

        small = await copy("small", _import(old, new, "small"))
        ours, theirs = [], []
        for number in range(rounds):
            ours.append(await copy("large", _import(old, new, "large")))
            theirs.append(await copy("large", _mirror(place / f"mirror-{number}", old, new)))
    rates = {
        "import": statistics.median(costs.records_per_s for costs in ours),
        "mirror": statistics.median(costs.records_per_s for costs in theirs),
    }
    sizes = {"large": max(costs.memory_mb for costs in ours), "small": small.memory_mb}
    return [
        Figure(
            "import ÷ MirrorMaker 2, records", rates["import"] / rates["mirror"], 1, False, rates
        ),
        Figure(
            f"{FEWER} times the records, memory", sizes["large"] / sizes["small"], 1.2, True, sizes
        ),
    ]


async def _fill(old: kafka.Kafka, topic: str, count: int) -> int:
    await old.create(topic, PARTITIONS)
    records = load.real()
    for _ in range(max(1, count // len(records))):
        await old.writers["calls"](topic, records)
    await old.flush()
    return await old.stored(topic)


def _import(old: kafka.Kafka, new: gateway.Gateways, topic: str) -> list[str]:
    return [
        sys.executable, "-m", "aegis_cluster.cli", "kafka", "import", "--follow", "--topics", topic,
        "--from", old.at["bootstrap.servers"], "--bootstrap", bootstrap_of(new.stage.nodes),
    ]  # fmt: skip


def _mirror(name: Path, old: kafka.Kafka, new: gateway.Gateways) -> list[str | Path]:
    jars = install.jars(
        f"mirror-{VERSION}",
        f"org.apache.kafka:connect-mirror:{VERSION}",
        f"org.apache.kafka:connect-runtime:{VERSION}",
        "org.slf4j:slf4j-simple:1.7.36",
    )
    target = new.at["bootstrap.servers"]
    worker = {"bootstrap.servers": target, "offset.storage.file.filename": f"{name}.offsets"}
    connector = {
        "source.cluster.bootstrap.servers": old.at["bootstrap.servers"],
        "target.cluster.bootstrap.servers": target,
        "topics": "large",
    }
    return [
        *kafka.JAVA_CLIENT, "-cp", f"{jars}/*", "org.apache.kafka.connect.cli.ConnectStandalone",
        kafka.properties(name, _WORKER | worker),
        kafka.properties(name.with_name("connector"), _CONNECTOR | connector),
    ]  # fmt: skip


async def _timed(
    place: Path, command: Sequence[str | Path], new: gateway.Gateways, topic: str, count: int
) -> Costs:
    stored, memory = 0, 0
    begun: tuple[float, int] | None = None
    with servers.running(place, {"copier": command}) as copier:
        process = psutil.Process(copier.pid("copier"))
        async with asyncio.timeout(LIMIT_S):
            while stored < count:
                if begun is None and stored >= count // 10:
                    begun = time.monotonic(), stored
                await asyncio.sleep(_POLL_S)
                copier.check()
                memory = max(memory, process.memory_info().rss)
                with contextlib.suppress(TopicNotFound):
                    stored = await new.stored(topic)
    assert begun is not None, "the topic is too small to be timed"
    return Costs((count - begun[1]) / (time.monotonic() - begun[0]), memory / 1e6)
