"""A topic gets more partitions again and again, under producers, readers and faults."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
from collections import defaultdict
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster import Message
from aegis_cluster.errors import AegisError, OutcomeUnknown, Refused
from aegis_cluster.testing.load.workload import Workload
from aegis_cluster.testing.plan import draw_plan
from aegis_cluster.testing.simulation import Simulation
from aegis_cluster.testing.simulator.scheduler import MS, SECOND
from chaos.delayed_messages import patiently

if TYPE_CHECKING:
    from aegis_cluster import Pending, ReceivedMessage, StreamingEngine, Transaction
    from aegis_cluster.testing.report import Report

TOPIC: Final = "grown"
COPY: Final = "copied"
PARTITIONS_MAX: Final = 9
KEYS: Final = 6
SESSION: Final = "3s"


class AbortWanted(Exception):
    """Ends the block of a transaction without a commit."""


class KeyOrder:
    """Checks that a reader gets the numbers of each key in rising order. It may get one again."""

    def __init__(self, reader: str, workload: Workload) -> None:
        self.seen: set[int] = set()
        self._newest: dict[str, int] = defaultdict(int)
        self._reader = reader
        self._workload = workload

    def add(self, message: ReceivedMessage) -> None:
        key, number = str(message.key), message.payload
        if number not in self.seen and number < self._newest[key]:
            self._workload.report_violation(
                f"{self._reader} got {number} of {key} after {self._newest[key]}"
            )
        self.seen.add(number)
        self._newest[key] = max(number, self._newest[key])


class AddedPartitions(Workload):
    """Each message has a number that rises for its key. Each process writes keys of its own."""

    async def prepare(self, engine: StreamingEngine) -> None:
        self.partitions = self.rng.choice((1, 2, 3))
        await engine.create_topic(TOPIC, partitions=self.partitions, exist_ok=True)
        await engine.create_topic(COPY, exist_ok=True)
        self._numbers = itertools.count(1)
        self._processes = itertools.count()
        self._acknowledged: dict[int, tuple[int, int] | None] = {}
        self._refused: set[int] = set()
        self._group = KeyOrder("the group", self)

    def begin(self) -> None:
        self.keep("writer-sends", self._send)
        self.keep("writer-many", self._publish_many)
        self.keep("writer-transactions", self._transact)
        self.keep("writer-operator", self._grow)
        self.keep("reader", self._read_whole)
        for number in range(2):
            self.keep(f"member-{number}", self._read_in_group)
            self.keep(f"copier-{number}", partial(self._copy, f"copier-{number}"))

    # ---- writers

    def _messages(self, process: int, most: int) -> list[Message]:
        return [
            Message(f"{process}-{self.rng.randrange(KEYS)}", next(self._numbers))
            for _ in range(self.rng.randint(1, most))
        ]

    async def _grow(self, engine: StreamingEngine) -> None:
        while not self.have_faults_ended and self.partitions < PARTITIONS_MAX:
            await asyncio.sleep(self.rng.random() * 1.5)
            self.partitions += self.rng.choice((1, 1, 2))
            with contextlib.suppress(OutcomeUnknown, Refused):
                await engine.alter_topic(TOPIC, partitions=self.partitions, timeout=5)

    async def _send(self, engine: StreamingEngine) -> None:
        process = next(self._processes)
        async with engine.producer(batch_size=200) as producer, asyncio.TaskGroup() as waiters:
            while not self.have_faults_ended:
                for message in self._messages(process, 8):
                    try:
                        pending = await producer.send(TOPIC, message, timeout=8)
                    except AegisError:
                        self._refused.add(message.payload)
                    else:
                        waiters.create_task(self._note_outcome(message.payload, pending))
                await asyncio.sleep(self.rng.random() / 20)

    async def _note_outcome(self, number: int, pending: Pending) -> None:
        try:
            receipt = await pending
        except Refused:
            self._refused.add(number)
        except OutcomeUnknown:
            return
        else:
            self._acknowledged[number] = receipt.partition, receipt.offset

    async def _publish_many(self, engine: StreamingEngine) -> None:
        process = next(self._processes)
        while not self.have_faults_ended:
            messages = self._messages(process, 10)
            with contextlib.suppress(OutcomeUnknown, Refused):
                await engine.publish_many(TOPIC, messages, timeout=5)
                self._acknowledged |= {message.payload: None for message in messages}
            await asyncio.sleep(self.rng.random() / 10)

    async def _transact(self, engine: StreamingEngine) -> None:
        process = next(self._processes)
        async with engine.producer(transactional_id="writer") as producer:
            while not self.have_faults_ended:
                with contextlib.suppress(AbortWanted):
                    async with producer.transaction() as tx:
                        sent = await self._fill(tx, process)
                    self._acknowledged |= dict.fromkeys(sent)

    async def _fill(self, tx: Transaction, process: int) -> list[int]:
        sent = []
        for _ in range(self.rng.randint(1, 4)):
            for message in self._messages(process, 4):
                sent.append(message.payload)
                await tx.send(TOPIC, message)
            await asyncio.sleep(self.rng.random() / 10)
        if self.rng.random() < 0.2:
            self._refused.update(sent)
            raise AbortWanted
        return sent

    # ---- readers

    async def _read_whole(self, engine: StreamingEngine) -> None:
        order = KeyOrder("a reader of the whole topic", self)
        async with engine.subscribe(TOPIC, start="earliest") as subscriber:
            async for message in subscriber:
                order.add(message)

    async def _read_in_group(self, engine: StreamingEngine) -> None:
        async with engine.subscribe(
            TOPIC, group="members", start="earliest", session_timeout=SESSION
        ) as subscriber:
            async for message in subscriber:
                self._group.add(message)
                if self.rng.random() < 0.05:
                    await asyncio.sleep(self.rng.random() / 5)

    async def _copy(self, name: str, engine: StreamingEngine) -> None:
        subscriber = engine.subscribe(
            TOPIC,
            group="copiers",
            start="earliest",
            delivery_mode="exactly_once",
            session_timeout=SESSION,
        )
        async with subscriber, engine.producer(transactional_id=name) as producer:
            while True:
                if messages := await subscriber.poll(timeout=1):
                    async with producer.transaction() as tx:
                        await tx.send_many(COPY, [Message(m.key, m.payload) for m in messages])
                        await tx.send_offsets(subscriber)
                    await asyncio.sleep(self.rng.random() / 5)

    # ---- the end

    async def finish(self, engine: StreamingEngine) -> None:
        await self.until(lambda: not any(n.startswith("writer") for n in self.running_programs))
        await patiently(partial(self._end_transactions, engine))
        info = await patiently(lambda: engine.cluster.topic(TOPIC, engine.deadline(None)))
        self.counts["growths"] = len(info.growth.boundaries)
        stored = await patiently(lambda: self._stored(engine, TOPIC))
        for number, place in self._acknowledged.items():
            if number not in stored or place not in (None, stored[number]):
                self.report_violation(f"{number} is at {stored.get(number)}, and not at {place}")
        for number in sorted(self._refused & stored.keys()):
            self.report_violation(f"{number} was refused or aborted, and is stored")
        await self.until(lambda: self._group.seen >= stored.keys())
        copied: dict[int, tuple[int, int]] = {}
        while copied.keys() != stored.keys():  # a copier that never catches up fails the run
            copied = await patiently(lambda: self._stored(engine, COPY))
        self.counts["messages"] = len(stored)

    async def _end_transactions(self, engine: StreamingEngine) -> None:
        """Abort what a killed writer has left open, and let an attempt to grow end."""
        async with engine.producer(transactional_id="writer") as producer, producer.transaction():
            await engine.alter_topic(TOPIC, partitions=self.partitions)

    async def _stored(self, engine: StreamingEngine, topic: str) -> dict[int, tuple[int, int]]:
        """Read a topic from its beginning, and check order and duplicates."""
        order = KeyOrder(f"the last reader of {topic}", self)
        places: dict[int, tuple[int, int]] = {}
        async with engine.subscribe(topic, start="earliest") as subscriber:
            while messages := await subscriber.poll(timeout=5):
                for message in messages:
                    order.add(message)
                    if message.payload in places:
                        self.report_violation(f"{message.payload} is twice in {topic}")
                    places[message.payload] = message.partition, message.offset
        return places


class AddedPartitionsSimulation(Simulation):
    workload_kinds = {"added partitions": AddedPartitions}  # noqa: RUF012 - as in the base class


def run_seed(seed: int) -> Report:
    """Run one seed to its end."""
    rng = random.Random(f"added partitions {seed}")
    plan = draw_plan(rng)
    while plan.nodes != 3 or plan.shards > 2:
        plan = draw_plan(rng)
    kinds = ("kill", "power", "pause", "cut_node", "cut_leader", "reset", "step_down")
    plan.faults = dict.fromkeys(rng.sample(kinds, 3), 1)
    plan.workloads = ("added partitions",)
    plan.producers = plan.readers = plan.partitions = 1
    plan.safety_us = 7 * SECOND
    plan.fault_every_us = rng.choice((400, 1_000, 3_000)) * MS
    plan.write_every_us = 2 * SECOND
    plan.lease_us = plan.down_after_heal = 0
    return AddedPartitionsSimulation(seed, plan).run()
