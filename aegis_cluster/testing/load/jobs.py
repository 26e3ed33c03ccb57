"""A simulated workload: a consumer group handles each job at least once, as members come and go.

`keep` runs a process and restarts it after faults, and `have_faults_ended` is set once these have
ended.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.message import Message, Offset
from aegis_cluster.client.read.subscribe_config import AckMode, SubscribeConfig
from aegis_cluster.client.topics import TopicConfig
from aegis_cluster.errors import AegisError
from aegis_cluster.testing.load.workload import Workload

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine

TOPIC: Final = "jobs"
PARTITIONS: Final = 2
MEMBERS: Final = 2


class Jobs(Workload):
    """Checks that the group handles every acknowledged job."""

    async def prepare(self, engine: StreamingEngine) -> None:
        await engine.create_topic(TOPIC, TopicConfig(partitions=PARTITIONS), exist_ok=True)

    def begin(self) -> None:
        self._sent = 0
        self._stored: set[int] = set()
        self._handled: set[int] = set()
        self.keep("sender", self._send)
        for number in range(MEMBERS):
            self.keep(f"member-{number}", self._handle)

    async def _send(self, engine: StreamingEngine) -> None:
        while not self.have_faults_ended:
            self._sent = number = self._sent + 1
            try:
                await engine.publish(TOPIC, Message(payload=number), timeout=3)
            except AegisError:
                continue
            self._stored.add(number)
            await asyncio.sleep(self.rng.random() / 20)

    async def _handle(self, engine: StreamingEngine) -> None:
        config = SubscribeConfig(
            group_id="workers", start=Offset.EARLIEST, ack_mode=AckMode.AUTO, session_timeout="2s"
        )
        async with engine.subscribe(TOPIC, config) as jobs:
            async for job in jobs:
                await asyncio.sleep(self.rng.random() / 2)  # often longer than the commit interval
                self._handled.add(job.payload)

    async def finish(self, engine: StreamingEngine) -> None:
        await self.until(lambda: "sender" not in self.running_programs)
        await self.until(lambda: self._stored <= self._handled)
        self.counts["jobs"] = len(self._stored)
