"""This project's cluster with the client of Apache Kafka, which has the same settings as there."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Final

import confluent_kafka

from aegis_cluster.bench import data_path
from aegis_cluster.bench.figures import FSYNC, MEMORY
from aegis_cluster.bench.stage import family, running_stage
from aegis_cluster.cli.connection import cluster_status
from aegis_cluster.node.gateways import KAFKA_MODULE
from peers.kafka import PRODUCER, KafkaClient
from peers.ours import OurNodes
from peers.rows import write_for
from peers.system import SINGLE, SMALL, TOPICS

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from aegis_cluster.bench.stage import Stage

BATCH_RECORDS: Final = 1_000
QUEUED_BATCHES: Final = 3


def prepare() -> str:
    """Return the version."""
    return f"the gateway with confluent-kafka {confluent_kafka.version()}"


@contextlib.asynccontextmanager
async def running(place: Path, *, synced: bool) -> AsyncIterator[Gateways]:
    """Run a cluster in a directory. synced: each write is synced before it is acknowledged."""
    durability = FSYNC if synced else MEMORY
    async with running_stage(
        place, durability, TOPICS[SINGLE], probe=cluster_status, kafka=True
    ) as stage:
        for name, partitions in TOPICS.items():
            await stage.make_topic(name, partitions)
        with contextlib.closing(Gateways(stage)) as system:
            yield system


class Gateways(KafkaClient, OurNodes):
    """A cluster and its client."""

    def __init__(self, stage: Stage) -> None:
        addresses = (str(node.config.kafka_reached_at) for node in stage.nodes)
        KafkaClient.__init__(self, ",".join(addresses))
        OurNodes.__init__(self, stage)

    def use_batches_of(self, records: int) -> None:
        """Let the producer send only full batches of so many records, and queue a few of them.

        With hundreds of such batches queued, librdkafka needs four times the processor time. It
        then keeps both cores busy, and the gateway finds nothing of its own in their caches.
        """
        self._queued_max = QUEUED_BATCHES * records
        full = {"batch.num.messages": records, "linger.ms": 100}
        self._producer = confluent_kafka.Producer({**self.at, **PRODUCER, **full})

    def cpu_s(self) -> float:
        """User and system time of the gateways' processes."""
        processes = [one for node in self.stage.nodes for one in family(node)]
        times = [one.cpu_times() for one in processes if KAFKA_MODULE in one.cmdline()]
        return sum(one.user + one.system for one in times)


async def own_time(place: Path, seconds: float) -> dict[str, float]:
    """Return the microseconds that the gateways need for a record, in batches of 1,000."""
    values = data_path.values_of(data_path.SMALL, BATCH_RECORDS)
    (place / "gateways").mkdir()
    async with running(place / "gateways", synced=True) as system:
        system.use_batches_of(BATCH_RECORDS)
        write = system.writers["batches"]
        first = await write_for(system, write, SMALL, values, 0.5)  # first requests build codecs
        begun = system.cpu_s()
        count = await write_for(system, write, SMALL, values, seconds)
        written = system.cpu_s()
        async for _ in system.read(SMALL, first + count):
            pass
        read = system.cpu_s()
    return {
        "written": (written - begun) / count * 1e6,
        "read": (read - written) / (first + count) * 1e6,
    }
