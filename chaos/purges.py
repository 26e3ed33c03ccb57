"""Purges of a task queue while its coordinator and the leaders of its topics fail over."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections import Counter
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster import Worker
from aegis_cluster.errors import OutcomeUnknown, Refused
from aegis_cluster.testing.load.workload import Workload
from aegis_cluster.testing.plan import draw_plan
from aegis_cluster.testing.simulation import Simulation
from aegis_cluster.testing.simulator.scheduler import MS, SECOND
from chaos.delayed_messages import patiently

if TYPE_CHECKING:
    from aegis_cluster import LeasedMessage, StreamingEngine
    from aegis_cluster.testing.report import Report

TOPIC: Final = "tasks"
QUEUE: Final = "workers"
LOADING_S: Final = 10
OPTIONS: Final[tuple[dict[str, Any], ...]] = ({}, {}, {"unique": "u"}, {"delay": 0.2}, {"delay": 2})


class Purges(Workload):
    """A purge cancels each task that was stored before it, unless the task has begun.

    A task may be on its way to a worker during one purge. It outlives a second one only if that
    worker still waits for its message, and begins it as soon as it can.
    """

    fault_kinds = ()

    async def prepare(self, engine: StreamingEngine) -> None:
        await engine.create_topic(TOPIC, partitions=2, exist_ok=True)
        await engine.persistent_subscription(TOPIC, QUEUE).create()
        self._has_worker = self.rng.random() < 0.75
        self._unfinished: dict[str, None] = {}
        self._begun: dict[str | None, int] = {}
        self._outlived: Counter[str] = Counter()

    def begin(self) -> None:
        if self._has_worker:
            self.keep("worker", Worker(TOPIC, QUEUE, self._handle, concurrency=2).run)
        self.keep("client", self._enqueue)
        self.keep("client-operator", self._operate)

    async def _handle(self, job: LeasedMessage) -> None:
        self._begun.setdefault(job.task_id, job.delivery_count)
        await asyncio.sleep(job.payload)

    async def _enqueue(self, engine: StreamingEngine) -> None:
        rng = self.rng
        while not self.have_faults_ended:
            seconds = rng.choice((0, 0, 0, 0.3))
            with contextlib.suppress(OutcomeUnknown, Refused):
                task = await engine.enqueue(TOPIC, seconds, timeout=3, **rng.choice(OPTIONS))
                self._unfinished[task.id] = None
            await asyncio.sleep(rng.random() / 10)

    async def _operate(self, engine: StreamingEngine) -> None:
        while not self.have_faults_ended:
            await asyncio.sleep(self.rng.random())
            with contextlib.suppress(OutcomeUnknown, Refused):
                await self._purge(engine)

    async def _purge(self, engine: StreamingEngine) -> None:
        earlier = list(self._unfinished)
        await engine.persistent_subscription(TOPIC, QUEUE).purge(timeout=10)
        self.counts["purges"] = self.counts.get("purges", 0) + 1
        unstarted = [task_id for task_id in earlier if task_id not in self._begun]
        for task_id in earlier:
            self._unfinished.pop(task_id, None)
        statuses = await asyncio.gather(*(patiently(engine.task(at).status) for at in unstarted))
        for status in statuses:
            if status.state in ("cancelled", "expired"):
                self.counts["purged"] = self.counts.get("purged", 0) + 1
                continue
            self._unfinished[status.id] = None
            self._outlived[status.id] += 1
            count = self._outlived[status.id]
            if count > self._has_worker and not await self._begins_soon(status.id):
                self.report_violation(
                    f"task {status.id} has not begun, and is {status.state} after {count} purges"
                )

    async def _begins_soon(self, task_id: str) -> bool:
        for _ in range(LOADING_S * 10):
            if task_id in self._begun:
                return self._begun[task_id] == 1
            await asyncio.sleep(0.1)
        return False

    async def finish(self, engine: StreamingEngine) -> None:
        await self.until(
            lambda: not any(name.startswith("client") for name in self.running_programs)
        )
        for _ in range(2):
            await patiently(lambda: self._purge(engine))


class PurgeSimulation(Simulation):
    workload_kinds = {"purges": Purges}  # noqa: RUF012 - as in the base class


def run_seed(seed: int) -> Report:
    """Run one seed to its end."""
    rng = random.Random(f"purges {seed}")
    plan = draw_plan(rng)
    while (plan.nodes, plan.shards) != (3, 1):
        plan = draw_plan(rng)
    plan.faults = {"kill": rng.choice((1, 3)), "step_down": 3}
    plan.workloads = ("purges",)
    plan.producers = plan.readers = plan.partitions = 1
    plan.safety_us = 4 * SECOND
    plan.fault_every_us = rng.choice((400, 1_000)) * MS
    plan.write_every_us = 2 * SECOND
    plan.lease_us = plan.down_after_heal = 0
    return PurgeSimulation(seed, plan).run()
