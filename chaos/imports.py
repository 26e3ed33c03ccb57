"""Two imports copy the same source under faults, and a cutover opens its topics."""

from __future__ import annotations

import asyncio
import contextlib
import random
from typing import TYPE_CHECKING, Final

from aegis_cluster import Message
from aegis_cluster.client.connection import coordinators
from aegis_cluster.client.message import now_ms
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.errors import AegisError, SourceError
from aegis_cluster.migration.cutover import Cutover
from aegis_cluster.migration.importer import KafkaImport
from aegis_cluster.migration.options import ImportOptions
from aegis_cluster.migration.source import SourceGroup
from aegis_cluster.migration.target import copied_records
from aegis_cluster.testing.load.workload import Workload
from aegis_cluster.testing.plan import draw_plan
from aegis_cluster.testing.simulation import Simulation
from aegis_cluster.testing.simulator.scheduler import MS, SECOND
from chaos.delayed_messages import patiently
from chaos.model_kafka import ModelKafka, ModelLog

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.testing.report import Report

TOPIC: Final = "old.orders"
LATE_TOPIC: Final = "old.refunds"
OPTIONS: Final = ImportOptions(("old.*",))
GROUP: Final = "billing"


class Imports(Workload):
    """The source has gaps of all lengths, and gets a topic and partitions meanwhile."""

    async def prepare(self, engine: StreamingEngine) -> None:
        self._kafka = ModelKafka(random.Random(self.rng.random()), failures=0.05)
        self._kafka.create(TOPIC, 2)
        first = self._kafka.log(TOPIC)
        first.skip(self.rng.choice((0, 7, 2**33)))
        first.trim(first.end)

    def begin(self) -> None:
        self.keep("writer-kafka", self._write_source)
        self.keep("writer-early", self._write_too_early)
        for number in range(2):
            self.keep(f"importer-{number}", self._import)

    async def _write_source(self, engine: StreamingEngine) -> None:
        kafka, rng = self._kafka, self.rng
        while not self.have_faults_ended:
            log = rng.choice(list(kafka.logs.values()))
            for _ in range(rng.randint(0, 20)):
                key = rng.choice((None, b"", b"key"))
                log.append(key, str(log.end).encode(), now_ms(), [("h", None)] * rng.randrange(3))
            log.skip(rng.choice((0, 0, 1, 5)))
            if rng.random() < 0.01 and LATE_TOPIC in kafka.topic_configs:
                kafka.grow(TOPIC, 1)
            elif rng.random() < 0.02 and LATE_TOPIC not in kafka.topic_configs:
                kafka.create(LATE_TOPIC, 1)
            await asyncio.sleep(rng.random() / 10)

    async def _write_too_early(self, engine: StreamingEngine) -> None:
        while not self.have_faults_ended:
            with contextlib.suppress(AegisError):
                await engine.publish_many(TOPIC, [Message(None, "early")], timeout=2)
                self.report_violation("a topic took a message before its cutover")
            await asyncio.sleep(0.5)

    async def _import(self, engine: StreamingEngine) -> None:
        try:
            await KafkaImport(self._kafka, OPTIONS).copy(engine)
        except SourceError as error:
            self.report_violation(f"the import has stopped: {error}")

    async def finish(self, engine: StreamingEngine) -> None:
        await self.until(lambda: not any(n.startswith("writer") for n in self.running_programs))
        kafka = self._kafka
        kafka.failures = 0
        offsets = {p: self.rng.randint(log.start, log.end) for p, log in kafka.logs.items()}
        kafka.known_groups[GROUP] = SourceGroup(GROUP, {p: (at, "") for p, at in offsets.items()})
        if not await patiently(lambda: self._cut_over(engine)):
            return
        for partition, log in kafka.logs.items():
            await self._check(engine, partition, log)
        stored = await coordinators.positions_of(
            engine.cluster, GROUP, offsets, engine.deadline(60)
        )
        if {partition: position.offset for partition, position in stored.items()} != offsets:
            self.report_violation(f"the group is at {stored}, and not at {offsets}")
        self.counts["records"] = sum(len(log.records) for log in kafka.logs.values())

    async def _cut_over(self, engine: StreamingEngine) -> bool:
        try:
            await Cutover(engine, self._kafka, OPTIONS, quiet_s=0.1).run()
        except SourceError as error:
            self.report_violation(f"the cutover has failed: {error}")
            return False
        return True

    async def _check(self, engine: StreamingEngine, place: TopicPartition, log: ModelLog) -> None:
        cluster = engine.cluster
        info = await cluster.topic(place.topic, engine.deadline(60))
        found = (await list_offsets(cluster, place.topic, engine.deadline(60)))[place.partition]
        offsets = range(log.start, found.high_watermark)
        chunks = copied_records(cluster, info, place.partition, offsets)
        records = [(*record[:4], list(record[4])) async for some in chunks for record in some]
        if (records, offsets.stop) != (log.records, log.end):
            self.report_violation(f"the copy of {place} differs from its source")


class ImportsSimulation(Simulation):
    workload_kinds = {"imports": Imports}  # noqa: RUF012 - as in the base class


def run_seed(seed: int) -> Report:
    """Run one seed to its end."""
    rng = random.Random(f"imports {seed}")
    plan = draw_plan(rng)
    while plan.nodes != 3 or plan.shards > 2:
        plan = draw_plan(rng)
    kinds = ("kill", "power", "pause", "cut_node", "cut_leader", "reset", "step_down")
    plan.faults = dict.fromkeys(rng.sample(kinds, 3), 1)
    plan.workloads = ("imports",)
    plan.producers = plan.readers = plan.partitions = 1
    plan.safety_us = 12 * SECOND
    plan.fault_every_us = rng.choice((400, 1_000, 3_000)) * MS
    plan.write_every_us = 2 * SECOND
    plan.lease_us = plan.down_after_heal = 0
    return ImportsSimulation(seed, plan).run()
