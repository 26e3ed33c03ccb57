"""A simulated workload for a queue (a persistent subscription), with some very slow jobs.

A job's lock is its visibility timeout, and a parked job is set aside until a replay. `keep` runs a
function in a process with its own cluster client, and restarts the process after faults.

The rule it protects: an acknowledged job is not delivered again, any other one is delivered until
it is handled, and no job is parked that no program has seen. Without faults, every job is delivered
exactly as often as its handler needs.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.message import Message
from aegis_cluster.client.subscriptions.persistent import PersistentConfig
from aegis_cluster.client.topics import TopicConfig
from aegis_cluster.errors import AegisError, LockLost, PartlyPublished
from aegis_cluster.limits import RAFT_TICK_MS
from aegis_cluster.testing.load.workload import PAUSES_US, Workload
from aegis_cluster.testing.simulator.scheduler import MS, SECOND

if TYPE_CHECKING:
    from aegis_cluster.client.subscriptions.persistent import LeasedMessage, PersistentSubscription
    from aegis_cluster.engine import StreamingEngine

TOPIC: Final = "work"
DEAD: Final = "work.dead"
KINDS: Final = ("quick",) * 8 + ("slow", "slow", "again", "odd", "poison")
"""The kinds of jobs. slow: takes several lock times; again: succeeds at the second attempt; odd: is
parked; poison: never succeeds."""
KEYS: Final = ("a", "b", "c", None)
JOBS_MAX: Final = 30
"""The limit for jobs while faults happen, since a single consumer may have to handle all of
them."""
CALM_JOBS: Final = 15
TRIES_MAX: Final = 5
"""The number of deliveries that is enough although each failed coordinator or consumer may cost
one."""
DRIFT: Final = 0.9
"""The shortest share of a delay that may pass, since nodes' clocks may be faster."""


@dataclass(slots=True)
class JobHistory:
    """The deliveries of one job that consumers have seen."""

    number: int
    kind: str
    shown: int = 0
    settled: str = ""
    """"acknowledged" or "parked", once that is confirmed."""
    is_unsure: bool = False
    """A consumer has tried to settle it, so it may be settled although no reply came."""
    not_before_us: int = 0

    def __str__(self) -> str:
        return (
            f"job {self.number} ({self.kind}, shown {self.shown} times, {self.settled or 'open'})"
        )


class Subscription(Workload):
    """A sender and the consumers of a persistent subscription."""

    async def prepare(self, engine: StreamingEngine) -> None:
        rng = self.rng
        # By a wrong clock, a limited retention might seem to end before the delay of a `nack`.
        config = TopicConfig(partitions=rng.choice((1, 2)), retention="unlimited")
        await engine.create_topic(TOPIC, config)
        self._lock_s = rng.choice((1.2, 1.5))
        self._rules = PersistentConfig(
            ack_timeout=f"{round(self._lock_s * 1000)}ms",
            max_deliveries=rng.choice((2, 3, TRIES_MAX)),
            dead_letter=rng.choice((None, DEAD)),
            ordered=rng.random() < 0.5,
            # "pinned" sends all messages with one key to the same consumer.
            strategy=rng.choice(("round_robin", "round_robin", "pinned")),
            max_in_flight=rng.choice((1, 5, 1_000, 1_000)),
        )
        async with engine.persistent_subscription(TOPIC, "workers", self._rules):
            pass  # this creates the subscription

    def begin(self) -> None:
        self._jobs: dict[int, JobHistory] = {}
        self._stored: set[int] = set()
        self._newest: dict[tuple[int, str | bytes], int] = {}
        """By partition and key, the last offset that a consumer got."""
        self._is_exact = False
        """Set when all faults have ended, so that each job must be delivered exactly as often as
        needed."""
        self._doubts: list[str] = []
        """Problems that count only if the coordinator has not changed meanwhile."""
        self._miscounts: list[str] = []
        """Wrong numbers of deliveries, which count under the same condition."""
        self.keep("sender", self._send)
        for number in range(self.rng.choice((1, 2, 3))):
            self.keep(f"consumer-{number}", self._consume)

    # ---- sending

    async def _send(self, engine: StreamingEngine) -> None:
        while not self.have_faults_ended and len(self._jobs) < JOBS_MAX:
            await self._send_some(engine, self.rng.choice((1, 1, 10)))
            await asyncio.sleep(self.rng.random() / 2)

    async def _send_some(self, engine: StreamingEngine, count: int) -> None:
        first = len(self._jobs)
        sent = range(first, first + count)
        kinds = self.rng.choices(KINDS, k=count)
        self._jobs |= {
            number: JobHistory(number, kind) for number, kind in zip(sent, kinds, strict=True)
        }
        messages = [Message(self.rng.choice(KEYS), number) for number in sent]
        try:
            await engine.publish_many(TOPIC, messages, timeout=3)
        except PartlyPublished as error:
            missing = {*error.failed, *error.unknown}
            self._stored |= {number for number in sent if number - first not in missing}
        except AegisError:
            return
        else:
            self._stored |= set(sent)

    # ---- handling

    async def _consume(self, engine: StreamingEngine) -> None:
        batch = self.rng.choice((0, 0, 5, 100))
        async with engine.persistent_subscription(TOPIC, "workers", self._rules) as work:
            if not batch:
                async for message in work:
                    self._show(message)
                    await self._handle(message)
            while True:
                messages = await work.poll(batch)
                for message in messages:
                    self._show(message)
                for message in messages:
                    await self._handle(message)

    def _show(self, message: LeasedMessage) -> None:
        """Check whether a consumer may get this message now."""
        number = message.payload
        offset = message.offset
        job = self._jobs[number]
        job.shown += 1
        if job.settled:
            self.report_violation(f"{job} comes again")
        if self.now_us < job.not_before_us:
            early_ms = (job.not_before_us - self.now_us) // 1000
            self.report_violation(f"{job} comes again {early_ms} ms too early")
        if self._is_exact and message.delivery_count != job.shown:
            self._miscounts.append(f"{job} comes as delivery {message.delivery_count}")
        if self._rules.ordered and message.key is not None:
            key_queue = message.partition, message.key
            if offset < self._newest.get(key_queue, 0):
                self.report_violation(f"{job} comes after a later one of its key, {message.key!r}")
            self._newest[key_queue] = offset

    async def _handle(self, message: LeasedMessage) -> None:
        job = self._jobs[message.payload]
        is_strict = self._is_exact
        try:
            if job.kind == "slow":
                for _ in range(3):
                    await asyncio.sleep(self._lock_s * 0.4)
                    await message.extend()
            else:
                await asyncio.sleep(self.rng.random() * self._lock_s / 10)
            await self._settle(message, job)
        except LockLost as error:
            if is_strict:
                self._doubts.append(f"{job} was not late: {error}")

    async def _settle(self, message: LeasedMessage, job: JobHistory) -> None:
        if job.kind == "poison" or (job.kind == "again" and job.shown == 1):
            delay = self.rng.choice((0.0, 0.2))
            before = self.now_us
            await message.nack(delay)
            job.not_before_us = before + int(delay * SECOND * DRIFT) - RAFT_TICK_MS * MS
            return
        job.is_unsure = True
        if job.kind == "odd":
            await message.park("for a person")
            job.settled = "parked"
        else:
            await message.ack()
            job.settled = "acknowledged"

    # ---- the end

    async def finish(self, engine: StreamingEngine) -> None:
        await self.until(lambda: "sender" not in self.running_programs)
        subscription = engine.persistent_subscription(TOPIC, "workers")
        await self._all_settled(engine, subscription)
        await asyncio.sleep(max(PAUSES_US) / SECOND)  # paused consumers continue
        first = len(self._jobs)
        coordinator = (await subscription.describe()).coordinator
        self._is_exact = True
        await self._send_some(engine, CALM_JOBS)
        await self._all_settled(engine, subscription)
        for number in range(first, len(self._jobs)):
            job = self._jobs[number]
            if job.shown != self._expected(job):
                self._miscounts.append(f"{job} should have come {self._expected(job)} times")
        if coordinator == (await subscription.describe()).coordinator:
            self.problems += self._doubts + self._miscounts
        self.counts["jobs"] = len(self._jobs)

    async def _all_settled(
        self, engine: StreamingEngine, subscription: PersistentSubscription
    ) -> None:
        """Wait until every job is settled, and check the parked ones."""
        while any((await subscription.lag()).values()):  # noqa: ASYNC110 - consumers settle them
            await asyncio.sleep(0.1)
        while True:
            given_up = [
                parked.message.payload for parked in await subscription.parked() if parked.message
            ]
            if self._rules.dead_letter:
                given_up += [letter.payload for letter in await engine.history(DEAD, 10_000)]
            settled = {n for n, job in self._jobs.items() if job.is_unsure} | set(given_up)
            if self._stored <= settled:
                break
            await asyncio.sleep(0.1)  # a message reaches the dead-letter topic a little later
        for number, job in self._jobs.items():
            times = given_up.count(number)
            if times > 1:
                self.report_violation(f"{job} was put aside {times} times")
            elif job.settled and times != (job.settled == "parked"):
                self.report_violation(
                    f"{job} was put aside" if times else f"{job} is not among the parked"
                )
            elif times and not job.shown and self._rules.max_deliveries == TRIES_MAX:
                self.report_violation(f"{job} was put aside, and no program has seen it")

    def _expected(self, job: JobHistory) -> int:
        """The number of deliveries of a job without faults."""
        return {"again": 2, "poison": self._rules.max_deliveries or 0}.get(job.kind, 1)
