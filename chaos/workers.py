"""Workers, and events with their messages, under faults.

A seed has the plan of `chaos.delayed_messages`. Workers are also killed, paused and cancelled.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter, defaultdict
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.errors import OutcomeUnknown, Refused
from aegis_cluster.event import Event, EventStore, Outgoing
from aegis_cluster.testing.load.workload import Workload
from aegis_cluster.testing.simulation import Simulation
from aegis_cluster.testing.simulator.network import NetworkFaults
from chaos.delayed_messages import LATE_US, patiently, plan_for

if TYPE_CHECKING:
    from aegis_cluster import LeasedMessage, StreamingEngine
    from aegis_cluster.testing.report import Report

TRIES: Final = 4
KINDS_OF_JOBS: Final = ("quick", "slow", "fails twice", "fails", "hangs")
LOCK, SLOW_S, LIMIT_S = "1s", 1.5, 2.0


class Jobs(Workload):
    """Every job is done, or is one dead letter after all its tries."""

    async def prepare(self, engine: StreamingEngine) -> None:
        await engine.create_topic("jobs", partitions=2, exist_ok=True)
        await engine.create_topic("dead", exist_ok=True)
        self._kinds = [self.rng.choice(KINDS_OF_JOBS) for _ in range(30)]
        await engine.publish_many("jobs", range(len(self._kinds)))

    def begin(self) -> None:
        self._tries: defaultdict[int, set[int]] = defaultdict(set)
        self._done: set[int] = set()
        for number in range(3):
            self.keep(f"worker-{number}", self._work)

    def _queue(self, engine: StreamingEngine) -> Any:
        rules: Any = {"ack_timeout": LOCK, "max_deliveries": TRIES, "dead_letter": "dead"}
        return engine.persistent_subscription("jobs", "workers", **rules)

    async def _work(self, engine: StreamingEngine) -> None:
        async with self._queue(engine) as jobs:
            await jobs.run(self._handle, concurrency=4, time_limit=LIMIT_S, retry_delay=0.1)

    async def _handle(self, job: LeasedMessage) -> None:
        number, kind, count = job.payload, self._kinds[job.payload], job.delivery_count
        self._tries[number].add(count)
        await asyncio.sleep({"slow": SLOW_S, "hangs": 1_000}.get(kind, 0.01))
        if kind == "fails" or (kind == "fails twice" and count <= 2):
            raise ValueError(f"try {count} of job {number}")
        self._done.add(number)

    async def finish(self, engine: StreamingEngine) -> None:
        queue, until_us, lag = self._queue(engine), self.now_us + 2 * LATE_US, 1
        while lag and self.now_us < until_us:
            await asyncio.sleep(1)
            lag = sum((await patiently(queue.lag)).values())
        await asyncio.sleep(1)  # for the marker of the last letter's transaction
        letters = await patiently(queue.dead_letters)
        dead = Counter(letter.message.payload for letter in letters)
        if lost := set(range(len(self._kinds))) - self._done - dead.keys():
            self.report_violation(
                f"jobs {sorted(lost)} are neither done nor dead; the lag is {lag}"
            )
        if twice := [number for number, count in dead.items() if count > 1]:
            self.report_violation(f"jobs {twice} have two letters")
        if beyond := [number for number, tries in self._tries.items() if max(tries) > TRIES]:
            self.report_violation(f"jobs {beyond} had more than {TRIES} tries")
        for letter in letters:
            self._check(letter)
        self.counts |= {"jobs": len(self._done), "letters": len(letters)}
        self.counts["tracebacks"] = sum(bool(letter.traceback) for letter in letters)

    def _check(self, letter: Any) -> None:
        number = letter.message.payload
        if letter.delivery_count != TRIES:
            self.report_violation(f"job {number} died after {letter.delivery_count} tries")
        if not letter.error:
            self.report_violation(f"the letter of job {number} has no error")
        if letter.error.startswith("ValueError") and not (
            letter.error.endswith(f"of job {number}") and "_handle" in letter.traceback
        ):
            self.report_violation(
                f"the letter of job {number} has another one's error: {letter.error}"
            )


class SingleTries(Workload):
    """With one try for each job, failovers and graceful stops of workers fail none, and run none
    twice. Its plan only has faults that end a coordinator, since a consumer whose own connection
    is closed counts as dead."""

    fault_kinds = ()
    faults = ("kill", "power", "power_all", "step_down")

    async def prepare(self, engine: StreamingEngine) -> None:
        await engine.create_topic("jobs", partitions=2, exist_ok=True)
        self._count = 600
        await engine.publish_many("jobs", range(self._count))

    def begin(self) -> None:
        self._runs: Counter[int] = Counter()
        for number in range(3):
            self.keep(f"worker-{number}", self._work)

    def _queue(self, engine: StreamingEngine) -> Any:
        return engine.persistent_subscription(
            "jobs", "workers", max_deliveries=1, ack_timeout="15s"
        )

    async def _work(self, engine: StreamingEngine) -> None:
        while len(self._runs) < self._count:
            async with self._queue(engine) as jobs:
                asyncio.get_running_loop().call_later(3 * self.rng.random(), jobs.stop)
                await jobs.run(self._handle, concurrency=2)
            self.counts["stops"] = self.counts.get("stops", 0) + 1

    async def _handle(self, job: LeasedMessage) -> None:
        self._runs[job.payload] += 1
        await asyncio.sleep(0.04)

    async def finish(self, engine: StreamingEngine) -> None:
        queue, until_us, lag = self._queue(engine), self.now_us + 2 * LATE_US, 1
        while lag and self.now_us < until_us:
            await asyncio.sleep(1)
            lag = sum((await patiently(queue.lag)).values())
        if never := set(range(self._count)) - self._runs.keys():
            self.report_violation(f"jobs {sorted(never)} have never run; the lag is {lag}")
        if twice := [number for number, count in self._runs.items() if count > 1]:
            self.report_violation(f"jobs {twice} have run twice")
        if parked := await patiently(queue.parked):
            self.report_violation(f"{len(parked)} jobs are parked")


class Orders(Workload):
    """Each stored event has its two messages once, and no other event has any."""

    async def prepare(self, engine: StreamingEngine) -> None:
        await engine.create_topic("mails", partitions=2, exist_ok=True)
        await EventStore(engine, partitions=2).info()

    def begin(self) -> None:
        self._count = 0
        self._promised: set[int] = set()
        for number in range(2):
            self.keep(f"shop-{number}", self._sell)

    async def _sell(self, engine: StreamingEngine) -> None:
        store = EventStore(engine)
        while not self.have_faults_ended:
            number = self._count = self._count + 1
            placed = Event("Placed", {"number": number})
            mails = [Outgoing("mails", number), Outgoing("mails", -number, delay=0.3)]
            for _ in range(self.rng.choice((1, 2))):
                with contextlib.suppress(OutcomeUnknown, Refused):
                    await store.append("orders", placed, publish=mails, timeout=3)
                    self._promised.add(number)
            await asyncio.sleep(self.rng.random() / 5)

    async def finish(self, engine: StreamingEngine) -> None:
        await self.until(lambda: not self.running_programs)
        events = await patiently(partial(EventStore(engine).load, "orders"))
        stored = [event.data["number"] for event in events]
        if missing := self._promised - set(stored):
            self.report_violation(f"orders {sorted(missing)} are lost")
        wanted = Counter([*stored, *(-number for number in stored)])
        until_us, mails = self.now_us + LATE_US, Counter[int]()
        while self.now_us < until_us:
            await asyncio.sleep(2)
            found = await patiently(partial(engine.history, "mails", 100_000))
            if (mails := Counter(mail.payload for mail in found)) >= wanted:
                break
        if mails != wanted:
            self.report_violation(
                f"mails {[*wanted - mails]} are missing, {[*mails - wanted]} too many"
            )
        self.counts["orders"] = len(stored)


KINDS: Final[dict[str, type[Workload]]] = {
    "jobs": Jobs,
    "single tries": SingleTries,
    "orders": Orders,
}


class WorkerSimulation(Simulation):
    workload_kinds = KINDS


def run_seed(seed: int, workload: str = "jobs") -> Report:
    """Run one seed to its end."""
    plan = plan_for(seed, workload)
    if workload == "single tries":
        plan.faults = dict.fromkeys(SingleTries.faults, 1)
        plan.network, plan.interrupted = NetworkFaults(), 0
    return WorkerSimulation(seed, plan).run()
