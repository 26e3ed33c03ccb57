"""Native and Kafka programs with default settings, which are started again when they fail."""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from aiokafka.errors import KafkaError

from aegis_cluster import StreamingEngine
from aegis_cluster.errors import AegisError, Corruption

if TYPE_CHECKING:
    import random
    from collections.abc import Awaitable, Callable

    from aegis_cluster.testing.simulator.program import Program
    from chaos.life.cluster import TieredCluster
    from chaos.life.ledger import Ledger, Record

TOPIC: Final = "orders"
NATIVE_GROUP: Final = "billing"
KAFKA_GROUP: Final = "shipping"
LAST_GROUP: Final = "replay"
GROUPS: Final = (NATIVE_GROUP, KAFKA_GROUP)
NATIVE_WRITER: Final = "native"
KAFKA_WRITER: Final = "kafka"
KEYS: Final = 8
PAUSE_S: Final = 0.5
METADATA_MS: Final = 15_000
"""The only setting that is no default: a consumer would find new partitions after five minutes."""

log = logging.getLogger(__name__)


def value_of(record: Record) -> bytes:
    return b"%-200d" % record.number


class Clients:
    """Each writer has keys of its own, and each group two members.

    is_kafka_stale: the Kafka producer has run since before a growth, against the command's advice.
    """

    def __init__(self, cluster: TieredCluster, ledger: Ledger, rng: random.Random) -> None:
        self.is_kafka_stale = False
        self._cluster = cluster
        self._ledger = ledger
        self._rng = rng
        self._running: dict[str, list[tuple[Program, asyncio.Task[None]]]] = defaultdict(list)
        self._wanted: set[str] = set()
        self._kept: list[Any] = []
        """A failed client of aiokafka would warn if it were collected."""

    def runs(self, name: str) -> bool:
        return name in self._wanted

    def start(self, *names: str) -> None:
        works: dict[str, list[Callable[[], Awaitable[None]]]] = {
            NATIVE_WRITER: [self._write],
            KAFKA_WRITER: [self._write_as_kafka],
            NATIVE_GROUP: [partial(self._read, NATIVE_GROUP)] * 2,
            LAST_GROUP: [partial(self._read, LAST_GROUP)] * 2,
            KAFKA_GROUP: [self._read_as_kafka] * 2,
        }
        for name in names:
            for work in () if self.runs(name) else works[name]:
                program = self._cluster.world.program(name)
                program.loop.set_exception_handler(lambda *_: None)  # aiokafka leaves futures
                self._running[name].append((program, program.start(self._keep(name, work))))
            self._wanted.add(name)

    def stop(self, *names: str) -> None:
        """Let programs end by themselves."""
        self._wanted -= {*names}
        tasks = [task for name in names for _, task in self._running.pop(name, ())]
        self._cluster.until(f"{names} have ended", lambda: all(task.done() for task in tasks))
        for task in tasks:
            task.result()

    def kill_all(self) -> None:
        for program, _ in (each for running in self._running.values() for each in running):
            program.kill()
        self._running.clear()
        self._wanted.clear()

    async def _keep(self, name: str, work: Callable[[], Awaitable[None]]) -> None:
        while self.runs(name):
            try:
                await work()
            except (AegisError, KafkaError, TimeoutError) as error:
                log.info("%s starts again after %r", name, error)
                if isinstance(error, Corruption):
                    self._ledger.problems.append(f"{name} has failed: {error}")
                await asyncio.sleep(1)

    def next_record(self, writer: str) -> Record:
        return self._ledger.add(f"{writer}-{self._rng.randrange(KEYS)}")

    async def _write(self) -> None:
        async with StreamingEngine.connect(self._cluster.bootstrap) as engine:
            while self.runs(NATIVE_WRITER):
                record = self.next_record(NATIVE_WRITER)
                receipt = await engine.publish(TOPIC, value_of(record), key=record.key)
                record.place = receipt.partition, receipt.offset
                await asyncio.sleep(self._rng.random() * PAUSE_S)

    async def _write_as_kafka(self) -> None:
        self.is_kafka_stale = False
        self._kept.append(AIOKafkaProducer(bootstrap_servers=self._cluster.world.kafka))
        async with self._kept[-1] as producer:
            while self.runs(KAFKA_WRITER):
                record = self.next_record(KAFKA_WRITER)
                record.may_be_twice = True  # by default, aiokafka's retries are not idempotent
                if self.is_kafka_stale:
                    record.may_be_late_in |= {*GROUPS, LAST_GROUP}
                receipt = await producer.send_and_wait(TOPIC, value_of(record), record.key.encode())
                record.place = receipt.partition, receipt.offset
                await asyncio.sleep(self._rng.random() * PAUSE_S)

    async def _read(self, group: str) -> None:
        async with (
            StreamingEngine.connect(self._cluster.bootstrap) as engine,
            engine.subscribe(TOPIC, group=group) as subscriber,
        ):
            while self.runs(group):
                for message in await subscriber.poll(timeout=1):
                    place = message.partition, message.offset
                    self._ledger.deliver(group, int(message.payload), place)

    async def _read_as_kafka(self) -> None:
        options = {"group_id": KAFKA_GROUP, "metadata_max_age_ms": METADATA_MS}
        servers = self._cluster.world.kafka
        self._kept.append(AIOKafkaConsumer(TOPIC, bootstrap_servers=servers, **options))
        async with self._kept[-1] as consumer:
            while self.runs(KAFKA_GROUP):
                for messages in (await consumer.getmany(timeout_ms=1_000)).values():
                    for message in messages:
                        place = message.partition, message.offset
                        self._ledger.deliver(KAFKA_GROUP, int(message.value), place)
