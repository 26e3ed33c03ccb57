"""Messages for later, and long delays of `nack`, under faults.

A seed has the ordinary plan of its number, with more power cuts and clocks that jump. The checks
use the simulator's true time.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections import Counter
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.broker.delayed import clock, planning, space
from aegis_cluster.broker.subscriptions import dispatcher, spilling
from aegis_cluster.client.message import from_ms, now_ms
from aegis_cluster.errors import AegisError, OutcomeUnknown
from aegis_cluster.testing.load.workload import Workload
from aegis_cluster.testing.plan import add_wrong_clocks, draw_plan
from aegis_cluster.testing.simulation import Simulation
from aegis_cluster.testing.simulator.scheduler import MS, SECOND

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from aegis_cluster import Receipt, StreamingEngine
    from aegis_cluster.testing.plan import Plan
    from aegis_cluster.testing.report import Report

TOPIC: Final = "reminders"
DELAYS_S: Final = (0, 0.05, 0.3, 1, 2.5, 5)
NEXT_YEAR_S: Final = 366 * 86_400
LATE_US: Final = 25 * SECOND
"""What has not come so long after the faults have ended is never going to."""
DRIFT: Final = 1.06
"""A coordinator's own clock may run so much too fast; see `MachineTraits`."""


class Later(Workload):
    """Every message comes once and not before its time, unless it was cancelled or aborted."""

    needs_right_clocks = True
    knobs = (
        (planning, "BATCH_MESSAGES", 3),
        (planning, "KEEP_BYTES", 300),
        (space, "SLACK_BYTES", 0),
        (clock, "NOTE_MS", 500),
    )

    async def prepare(self, engine: StreamingEngine) -> None:
        await engine.create_topic(TOPIC, partitions=2, exist_ok=True)
        self._distant = await engine.publish(TOPIC, -1, delay=NEXT_YEAR_S)

    def begin(self) -> None:
        self._due_us: dict[int, int] = {-1: NEXT_YEAR_S * SECOND}
        self._promised: set[int] = set()
        self._forbidden: set[int] = set()
        self._receipts: dict[int, Receipt] = {}
        """Those that may be cancelled."""
        self._arrived: dict[int, tuple[int, int]] = {}
        self.keep("sender", self._send)
        self.keep("teller", self._send_in_transactions)
        self.keep("canceller", self._cancel)
        self.keep("reader", self._read)

    def _next(self) -> tuple[int, dict[str, Any]]:
        number, delay_s = len(self._due_us), self.rng.choice(DELAYS_S)
        self._due_us[number] = self.now_us // MS * MS + int(delay_s * SECOND)
        at = from_ms(now_ms()) + timedelta(seconds=delay_s)
        when: dict[str, Any] = self.rng.choice(({"delay": delay_s}, {"at": at}))
        return number, {"key": self.rng.choice((None, str(number))), **when}

    async def _send(self, engine: StreamingEngine) -> None:
        while not self.have_faults_ended:
            number, options = self._next()
            try:
                self._receipts[number] = await engine.publish(TOPIC, number, timeout=3, **options)
                self._promised.add(number)
            except OutcomeUnknown:
                pass
            except AegisError:
                self._forbidden.add(number)
            await asyncio.sleep(self.rng.random() / 10)

    async def _send_in_transactions(self, engine: StreamingEngine) -> None:
        async with engine.producer(transactional_id="teller", transaction_timeout="2s") as producer:
            while not self.have_faults_ended:
                numbers: set[int] = set()
                with contextlib.suppress(InterruptedError):
                    async with producer.transaction() as transaction:
                        for _ in range(2):
                            number, options = self._next()
                            numbers.add(number)
                            self._forbidden.add(number)
                            await transaction.send(TOPIC, number, **options)
                        await asyncio.sleep(self.rng.random() / 3)
                        if self.rng.random() < 0.3:
                            raise InterruptedError
                        self._forbidden -= numbers
                    self._promised |= numbers

    async def _cancel(self, engine: StreamingEngine) -> None:
        while not self.have_faults_ended:
            await asyncio.sleep(self.rng.random() / 10)
            if self._receipts and self.rng.random() < 0.5:  # the one whose time is nearest
                number = min(self._receipts, key=lambda n: abs(self._due_us[n] - self.now_us))
                self._promised.discard(number)
                in_time = await engine.cancel(self._receipts.pop(number).id, timeout=3)
                (self._forbidden if in_time else self._promised).add(number)
                self.counts[f"cancel {in_time}"] = self.counts.get(f"cancel {in_time}", 0) + 1

    async def _read(self, engine: StreamingEngine) -> None:
        options: Any = {"start": "earliest", "isolation": "read_uncommitted"}
        async with engine.subscribe(TOPIC, **options) as messages:
            async for message in messages:
                number, position = message.payload, (message.partition, message.offset)
                if (early_us := self._due_us[number] - self.now_us) > 0:
                    self.report_violation(f"message {number} came early, by {early_us // MS} ms")
                if self._arrived.setdefault(number, position) != position:
                    self.report_violation(f"message {number} came twice")

    async def finish(self, engine: StreamingEngine) -> None:
        await self.until(lambda: self.running_programs == ["reader"])
        until_us = self.now_us + LATE_US
        while self.now_us < until_us and not await self._is_drained(engine):  # noqa: ASYNC110
            await asyncio.sleep(0.5)
        if missing := self._promised - self._arrived.keys():
            self.report_violation(f"messages {sorted(missing)} never came")
        if unwanted := self._forbidden & self._arrived.keys():
            self.report_violation(
                f"messages {sorted(unwanted)} came, though cancelled, aborted or refused"
            )
        waiting = await patiently(partial(engine.list_delayed, TOPIC))
        if [message.id for message in waiting] != [self._distant.id]:
            self.report_violation(
                f"one message should wait for next year, but these never came: {waiting}"
            )
        self.counts["later"] = len(self._arrived)

    async def _is_drained(self, engine: StreamingEngine) -> bool:
        counts = await patiently(engine.count_delayed)
        ends = (await patiently(partial(engine.offsets, TOPIC))).values()
        is_read = len(self._arrived) == sum(offsets.high_watermark for offsets in ends)
        is_all = is_read and self._promised <= self._arrived.keys()
        return is_all and sum(count.messages for count in counts) <= 1


class Retries(Workload):
    """Jobs with long delays come again once, not early, and with the count of their tries."""

    knobs = (
        (dispatcher, "SUBSCRIPTION_UNSETTLED_MAX", 12),
        (spilling, "LONG_MS", 500),
        (spilling, "RETURNED_AT_ONCE", 2),
        (space, "SLACK_BYTES", 0),
    )
    JOBS: Final = 30

    async def prepare(self, engine: StreamingEngine) -> None:
        await engine.create_topic("jobs", partitions=2, exist_ok=True)
        await engine.publish_many("jobs", range(self.JOBS), map(str, range(self.JOBS)))

    def begin(self) -> None:
        self._due_us: dict[int, int] = {}
        self._nacks: Counter[int] = Counter()
        self._acknowledged: set[int] = set()
        self._handled: set[int] = set()
        for number in range(2):
            self.keep(f"worker-{number}", self._work)

    def _queue(self, engine: StreamingEngine) -> Any:
        options: Any = {"start": "earliest", "ack_timeout": "2s", "max_deliveries": 1_000}
        return engine.persistent_subscription("jobs", "workers", **options)

    async def _work(self, engine: StreamingEngine) -> None:
        async with self._queue(engine) as jobs:
            async for job in jobs:
                number, got_us = job.payload, self.now_us
                is_done, delay_s = self._nacks[number] >= 2, self.rng.choice((1, 2, 3))
                if is_done:
                    self._handled.add(number)
                # Only a delivery that can be settled is known to be the newest one.
                due_us, was_acknowledged = self._due_us.get(number, 0), number in self._acknowledged
                nacks = self._nacks[number]
                await (job.ack() if is_done else job.nack(delay_s))
                if got_us < due_us:
                    self.report_violation(
                        f"job {number} came early, by {(due_us - got_us) // MS} ms"
                    )
                if was_acknowledged:
                    self.report_violation(f"job {number} came twice")
                if job.delivery_count <= nacks:
                    self.report_violation(
                        f"job {number} has {job.delivery_count} tries after {nacks} nacks"
                    )
                if is_done:
                    self._acknowledged.add(number)
                else:
                    self._nacks[number] += 1
                    self._due_us[number] = got_us + int(delay_s * SECOND / DRIFT)

    async def finish(self, engine: StreamingEngine) -> None:
        until_us, lag = self.now_us + LATE_US, 1
        while lag and self.now_us < until_us:
            await asyncio.sleep(1)
            lag = sum((await patiently(self._queue(engine).lag)).values())
        if lag or len(self._handled) < self.JOBS:
            self.report_violation(
                f"{self.JOBS - len(self._handled)} jobs never came; the lag is {lag}"
            )
        self.counts["retries"] = self._nacks.total()


async def patiently(call: Callable[[], Awaitable[Any]]) -> Any:
    while True:
        with contextlib.suppress(AegisError):
            return await call()
        await asyncio.sleep(0.2)


KINDS: Final[dict[str, type[Workload]]] = {"later": Later, "retries": Retries}


class LaterSimulation(Simulation):
    workload_kinds = KINDS


def plan_for(seed: int, workload: str) -> Plan:
    rng = random.Random(f"later {seed}")
    plan = draw_plan(rng)
    add_wrong_clocks(plan, rng)
    plan.faults |= {kind: rng.choice((1, 3)) for kind in ("kill", "power_all", "step_down")}
    plan.workloads, plan.producers, plan.readers, plan.partitions = (workload,), 1, 1, 1
    plan.safety_us, plan.fault_every_us = 6 * SECOND, max(plan.fault_every_us, 400 * MS)
    plan.interrupted, plan.slice_rows = rng.choice((0, 0, 0, 0.02)), rng.choice((0, 1))
    plan.write_every_us = 500 * MS
    return plan


def run_seed(seed: int, workload: str = "later", plan: Plan | None = None) -> Report:
    """Run one seed to its end."""
    return LaterSimulation(seed, plan or plan_for(seed, workload)).run()
