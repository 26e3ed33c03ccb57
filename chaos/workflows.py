"""Checkouts with durable steps under faults, which are checked against a record of their effects.

Workers are killed, paused and replaced while they are paused, so that two run one workflow. Half of
them have newer code, in which a step is renamed. Some runs continue with a new history. An operator
cancels, retries and purges.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster import Background, TaskQueue
from aegis_cluster.broker.subscriptions.tasks import store, table
from aegis_cluster.errors import OutcomeUnknown, Refused, RequestTimeout
from aegis_cluster.testing.load.workload import Workload
from aegis_cluster.testing.simulation import Simulation
from aegis_cluster.testing.simulator.scheduler import MS, SECOND
from chaos.delayed_messages import LATE_US, patiently, plan_for

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine, TaskStatus
    from aegis_cluster.testing.report import Report

TOPIC: Final = "orders"
RECEIPTS: Final = "receipts"
SLEEP_S: Final = 1.5
FINISH_US: Final = 45 * SECOND
LIMITS: Final[tuple[dict[str, Any], ...]] = (
    {},
    {"limit": 2},
    {"ordered": True},
    {"dead_letter": "dead", "result_ttl": "1h"},
)


class OutOfPaper(Exception):
    pass


@dataclass
class Order:
    """The effects of one checkout.

    charges: the keys with which its charge has run.
    seen: the results of its charge that any attempt has gone on with.
    """

    charges: set[str] = field(default_factory=set)
    seen: set[int] = field(default_factory=set)
    charged_us: int = 0
    woken_us: int = 0
    is_stored: bool = False
    is_signalled: bool = False
    may_be_cancelled: bool = False
    is_refunded: bool = False
    has_left: bool = False


class Workflows(Workload):
    """A step has one result and one key, and its message is published once. No sleep ends early,
    no signal or end of a child is lost, and no child outlives its cancelled parent."""

    fault_kinds = ("pause", "close", "kill", "replace")
    knobs = ((store, "EVERY_MS", 150), (table, "PAGE_BYTES", 300), (table, "PAGE_ROWS", 1))
    drift = 0.0

    async def prepare(self, engine: StreamingEngine) -> None:
        self._label_topic = self.rng.choice((TOPIC, "labels"))
        for topic in (TOPIC, "labels", RECEIPTS):
            await engine.create_topic(topic, partitions=2, exist_ok=True)
        self._limits = self.rng.choice(LIMITS)
        self._purges = self.rng.random() < 0.3
        self._has_purged = False
        self._orders: defaultdict[int, Order] = defaultdict(Order)

    def begin(self) -> None:
        for number in range(3):
            self.keep(f"worker-{number}", partial(self._work, is_new=number == 0))
        self.keep("client", self._order)
        self.keep("client-signals", self._signal)
        self.keep("client-operator", self._operate)

    # ---- processes

    async def _work(self, engine: StreamingEngine, *, is_new: bool) -> None:
        options: dict[str, Any] = {"concurrency": 3, "ack_timeout": "2s", "retry_delay": 0.1}
        tasks = TaskQueue(TOPIC, engine=engine, max_deliveries=50, **options, **self._limits)
        labels = tasks if self._label_topic == TOPIC else TaskQueue("labels", **options)

        async def charge(number: int) -> int:
            step = tasks.current_step
            self._orders[number].charges.add(step.idempotency_key)
            await asyncio.sleep(self.rng.choice((0.005, 0.4)))
            if self.rng.random() < 0.2:
                raise ConnectionError
            charged_us = self.now_us
            await step.publish(RECEIPTS, [number, charged_us])
            return charged_us

        @labels.workflow
        async def label(number: int, item: int) -> str:
            if number % 5 == 4 and item:
                await labels.current_job.nack(retry=False, reason=OutOfPaper())
            elif number % 7 == 6:  # only the cancellation of its parent ends it
                await labels.current_job.wait_for("never")
            return f"{number}/{item}"

        async def refund(number: int) -> None:
            self._orders[number].is_refunded = True

        @tasks.workflow
        async def checkout(number: int, street: str | None = None) -> list[str]:
            job = tasks.current_job
            try:
                if street is None:
                    await pay(number)
                    street = await job.wait_for("address")
                    if number % 2:
                        job.continue_with(number, street)
                city = await job.wait_for("address")
                spawning = (job.spawn(f"label-{item}", label, number, item) for item in range(2))
                return [street, city, *await job.join(await asyncio.gather(*spawning))]
            except asyncio.CancelledError:
                await job.step("refund", refund, number)
                raise
            finally:
                self._orders[number].has_left = True

        async def pay(number: int) -> None:
            job = tasks.current_job
            order = self._orders[number]
            if is_new:
                charged_us = await job.step("pay", charge, number, renamed_from="charge")
            else:
                charged_us = await job.step("charge", charge, number)
            order.seen.add(charged_us)
            order.charged_us = charged_us
            await job.sleep("cooling-off", SLEEP_S)
            order.woken_us = order.woken_us or self.now_us

        async with Background(engine, *dict.fromkeys([tasks, labels])) as background:
            await background.wait()

    async def _order(self, engine: StreamingEngine) -> None:
        while not self.have_faults_ended:
            number = len(self._orders)
            order = self._orders[number]
            with contextlib.suppress(OutcomeUnknown, Refused):
                options: dict[str, Any] = {"id": str(number), "key": str(number), "timeout": 3}
                headers = {"function": "checkout"}
                await engine.enqueue(TOPIC, {"number": number}, headers=headers, **options)
                order.is_stored = True
            await asyncio.sleep(self.rng.random() / 2)

    async def _signal(self, engine: StreamingEngine) -> None:
        while not self.have_faults_ended:
            waiting = [n for n, o in self._orders.items() if o.is_stored and not o.is_signalled]
            if waiting:
                with contextlib.suppress(OutcomeUnknown, Refused):
                    await self._send_address(engine, self.rng.choice(waiting))
            await asyncio.sleep(self.rng.random())

    async def _send_address(self, engine: StreamingEngine, number: int) -> None:
        for part in ("street", "city"):
            await engine.task(f"{TOPIC}:{number}").signal("address", part, id=part, timeout=3)
        self._orders[number].is_signalled = True

    async def _operate(self, engine: StreamingEngine) -> None:
        while not self.have_faults_ended:
            await asyncio.sleep(2 * self.rng.random())
            number = self.rng.randrange(len(self._orders) or 1)
            with contextlib.suppress(OutcomeUnknown, Refused):
                if self._purges and self.rng.random() < 0.2:
                    self._has_purged = True
                    await engine.persistent_subscription(self._label_topic, "workers").purge()
                elif self.rng.random() < 0.5:
                    await engine.task(f"{TOPIC}:{number}").retry(timeout=3)
                else:
                    self._orders[number].may_be_cancelled = True
                    await engine.task(f"{TOPIC}:{number}").cancel(timeout=3)

    # ---- checks

    async def finish(self, engine: StreamingEngine) -> None:
        await self.until(lambda: not any(n.startswith("client") for n in self.running_programs))
        stored = [number for number, order in self._orders.items() if order.is_stored]
        await asyncio.gather(*(patiently(partial(self._send_address, engine, n)) for n in stored))
        endless = [number for number in stored if number % 7 == 6 and number % 5 != 4]
        await self._until_final(engine, [f"{TOPIC}:{n}" for n in stored if n not in endless])
        if self.problems:
            return
        await asyncio.sleep(SLEEP_S + 2)
        for number in endless:
            self._orders[number].may_be_cancelled = True
            with contextlib.suppress(RequestTimeout, OutcomeUnknown):
                await patiently(engine.task(f"{TOPIC}:{number}").cancel)
        statuses = await self._until_final(engine, [f"{TOPIC}:{number}" for number in stored])
        for number, status in zip(stored, statuses, strict=True):
            self.counts[status.state] = self.counts.get(status.state, 0) + 1
            self._check_order(number, status)
        cancelled = [engine.task(status.id) for status in statuses if status.state == "cancelled"]
        timelines = await asyncio.gather(*(patiently(task.steps) for task in cancelled))
        await asyncio.sleep(1)
        children = [step.child for steps in timelines for step in steps if step.child]
        await self._until_final(engine, children, "outlive their cancelled parents")
        await self._check_receipts(engine)

    async def _until_final(
        self, engine: StreamingEngine, ids: list[str], what: str = "wait for ever"
    ) -> list[TaskStatus]:
        until_us = self.now_us + FINISH_US
        while True:
            statuses = await asyncio.gather(*(patiently(engine.task(id).status) for id in ids))
            left = {status.id: status.waiting_reason for status in statuses if not status.is_final}
            if not left or self.now_us >= until_us:
                break
            await asyncio.sleep(1)
        if left:
            self.report_violation(f"the tasks {left} {what}")
        return statuses

    def _check_order(self, number: int, status: TaskStatus) -> None:
        order = self._orders[number]
        if len(order.seen) > 1:
            self.report_violation(f"a step of order {number} has several results: {order.seen}")
        if len(order.charges) > 1:
            self.report_violation(f"order {number} was charged with several keys")
        slept_us = (order.woken_us - order.charged_us) * (1 + self.drift)
        if order.woken_us and len(order.seen) == 1 and slept_us < SLEEP_S * SECOND - 2 * MS:
            self.report_violation(f"the sleep of order {number} has ended early")
        if status.state == "cancelled" and order.seen and not order.has_left:
            self.report_violation(f"order {number} was cancelled without its clean-up")
        if order.is_refunded and status.state != "cancelled":
            self.report_violation(f"order {number} was refunded, and is {status.state}")
        error = status.error or ""
        is_possible = {
            "succeeded": status.result == ["street", "city", f"{number}/0", f"{number}/1"],
            "failed": ("OutOfPaper" in error and number % 5 == 4)
            or (self._has_purged and "The child" in error),
            "cancelled": order.may_be_cancelled or self._has_purged,
            "expired": self._has_purged and not order.charges,
        }
        if status.is_final and not is_possible.get(status.state):
            self.report_violation(f"order {number} is {status.state}: {status.result} {error}")

    async def _check_receipts(self, engine: StreamingEngine) -> None:
        expected = {(n, at_us) for n, order in self._orders.items() for at_us in order.seen}
        found: Counter[tuple[int, int]] = Counter()
        async with engine.subscribe(RECEIPTS, start="earliest") as receipts:
            until_us = self.now_us + LATE_US
            while (batch := await receipts.poll(timeout=2)) or (
                expected - found.keys() and self.now_us < until_us
            ):
                found.update((message.payload[0], message.payload[1]) for message in batch)
        by_order = Counter(number for number, _ in found.elements())
        if repeated := [number for number, count in by_order.items() if count > 1]:
            self.report_violation(f"the orders {repeated} have several receipts")
        if missing := expected - found.keys():
            self.report_violation(f"the receipts {sorted(missing)} are missing")


class WorkflowSimulation(Simulation):
    workload_kinds = {"workflows": Workflows}  # noqa: RUF012 - as in the base class

    def _new_workload(self, name: str) -> Workload:
        workload = super()._new_workload(name)
        if isinstance(workload, Workflows):
            workload.drift = max(0.0, *(machine.drift for machine in self.plan.machines))
        return workload


def run_seed(seed: int) -> Report:
    """Run one seed to its end."""
    plan = plan_for(seed, "workflows")
    plan.safety_us = 9 * SECOND
    plan.heal_us = max(plan.heal_us, 2 * FINISH_US)  # so that the checks can name what is stuck
    plan.fault_every_us = max(plan.fault_every_us, 1_500 * MS)  # so that steps run in between
    return WorkflowSimulation(seed, plan).run()
