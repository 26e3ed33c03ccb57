"""A simulated workload whose readers seek and pause while messages are in flight.

`keep` restarts a process after faults, until these end (`have_faults_ended`);

The rule it protects: a seek or a pause takes effect at once. A reader gets every offset after its
new position in order, and nothing from a paused partition. A group whose members sometimes seek
back and commit by hand handles every message.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.tasks import background_tasks
from aegis_cluster.client.message import Offset
from aegis_cluster.client.read.subscribe_config import AckMode, SubscribeConfig
from aegis_cluster.client.topics import TopicConfig
from aegis_cluster.errors import AegisError
from aegis_cluster.testing.load.workload import Workload

if TYPE_CHECKING:
    from aegis_cluster.client.read.subscriber import Subscriber
    from aegis_cluster.engine import StreamingEngine

TOPIC: Final = "pages"
PARTITIONS: Final = 2


class SeekWorkload(Workload):
    """A sender, a reader that seeks and pauses, and the members of a group."""

    async def prepare(self, engine: StreamingEngine) -> None:
        await engine.create_topic(TOPIC, TopicConfig(partitions=PARTITIONS))

    def begin(self) -> None:
        self._sent = 0
        self._stored: set[int] = set()
        self._handled: set[int] = set()
        self._read: set[int] = set()
        self.keep("sender", self._send)
        self.keep("reader", self._read_on)
        for number in range(2):
            self.keep(f"member-{number}", self._work)

    async def _send(self, engine: StreamingEngine) -> None:
        while not self.have_faults_ended:
            first = self._sent
            self._sent += self.rng.choice((1, 20))
            numbers = range(first, self._sent)
            try:
                await engine.publish_many(TOPIC, list(numbers), timeout=3)
            except AegisError:
                continue
            self._stored |= set(numbers)
            await asyncio.sleep(self.rng.random() / 10)

    # ---- a reader without a group

    async def _read_on(self, engine: StreamingEngine) -> None:
        config = SubscribeConfig(start=Offset.EARLIEST)
        next_of: defaultdict[int, int] = defaultdict(int)
        paused: set[int] = set()
        async with (
            engine.subscribe(TOPIC, config) as pages,
            background_tasks(self._move_about(pages, next_of, paused)),
        ):
            while not self._stored <= self._read or not self.have_faults_ended:
                for message in await pages.poll(self.rng.choice((1, 7, 100)), timeout=0.2):
                    partition = message.partition
                    offset = message.offset
                    if partition in paused:
                        self.report_violation(
                            f"partition {partition} is paused, and {offset} comes"
                        )
                    if offset != (wanted := next_of[partition]):
                        self.report_violation(f"{offset} of {partition} comes in place of {wanted}")
                    next_of[partition] = offset + 1
                    self._read.add(message.payload)

    async def _move_about(
        self, pages: Subscriber, next_of: defaultdict[int, int], paused: set[int]
    ) -> None:
        """Seek, pause or resume at random moments."""
        while not self.have_faults_ended:
            await asyncio.sleep(self.rng.random() / 10)
            partition = self.rng.randrange(PARTITIONS)
            if partition in paused:
                pages.resume([partition])
                paused.remove(partition)
            elif self.rng.random() < 0.5:
                pages.pause([partition])
                paused.add(partition)
            else:
                target = self.rng.randint(0, next_of[partition])
                await pages.seek(partition, target)
                next_of[partition] = target
        pages.resume()
        paused.clear()

    # ---- members of a group

    async def _work(self, engine: StreamingEngine) -> None:
        config = SubscribeConfig(
            group_id="readers", start=Offset.EARLIEST, ack_mode=AckMode.MANUAL, session_timeout="2s"
        )
        async with engine.subscribe(TOPIC, config) as pages:
            while True:
                messages = await pages.poll(self.rng.choice((1, 10)), timeout=0.5)
                for message in messages:
                    await asyncio.sleep(self.rng.random() / 200)
                    self._handled.add(message.payload)
                    await message.ack()
                if self.rng.random() < 0.3:
                    await pages.commit(timeout=3)
                if messages and not self.have_faults_ended and self.rng.random() < 0.1:
                    last = messages[-1]
                    if any(assigned.partition == last.partition for assigned in pages.assignment):
                        await pages.seek(last.partition, max(0, last.offset - 5))

    async def finish(self, engine: StreamingEngine) -> None:
        await self.until(lambda: not {"sender", "reader"} & set(self.running_programs))
        await self.until(lambda: self._stored <= self._handled)
        self.counts["pages"] = len(self._stored)
