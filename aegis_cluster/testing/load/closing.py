"""A simulated workload whose producers send without waiting, and are closed at any moment.

`keep` restarts the senders after faults, until these end (`have_faults_ended`); To post a message
is to send it without a result to await.

The rule it protects: after the close, each message is stored, or awaiting it raises an error that
says why not. Posted messages are stored if `flush` raises no error. Without faults, every message
is stored exactly once. A producer never changes the order.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.message import Message
from aegis_cluster.client.topics import TopicConfig
from aegis_cluster.errors import AegisError
from aegis_cluster.testing.load.workload import Workload

if TYPE_CHECKING:
    from aegis_cluster.client.publish.producer import Pending
    from aegis_cluster.engine import StreamingEngine

TOPIC: Final = "farewells"
SENT_MAX: Final = 30
POSTED_MAX: Final = 300


class ClosingWorkload(Workload):
    """Senders that close their producers at once."""

    async def prepare(self, engine: StreamingEngine) -> None:
        await engine.create_topic(TOPIC, TopicConfig(partitions=self.rng.choice((1, 2))))

    def begin(self) -> None:
        self._last = 0
        self._stored: set[int] = set()
        self._posted: list[list[int]] = []
        """The messages of each producer that has posted some."""
        for number in range(2):
            self.keep(f"sender-{number}", self._send_on)

    async def _send_on(self, _engine: StreamingEngine) -> None:
        while not self.have_faults_ended:
            if self.rng.random() < 0.5:
                await self._send_and_close()
            else:
                await self._post_and_close()
            await asyncio.sleep(self.rng.random() / 2)

    async def _send_and_close(self) -> list[int]:
        """Send some messages and close the engine; return those that are not stored."""
        sent: dict[int, Pending] = {}
        try:
            async with self.engine() as engine:
                producer = engine.producer()
                for _ in range(self.rng.randint(1, SENT_MAX)):
                    self._last = number = self._last + 1
                    sent[number] = await producer.send(TOPIC, Message(payload=number))
                await asyncio.sleep(self.rng.choice((0, 0, 0.003)))
                if self.rng.random() < 0.5:
                    await producer.close()
        finally:  # a cancelled sender must get an answer for each message, too
            missing = [number for number, call in sent.items() if not await self._is_stored(call)]
            self._stored |= sent.keys() - set(missing)
        return missing

    async def _post_and_close(self) -> list[int]:
        """Post some messages and close the engine; return all of them."""
        posted: list[int] = []
        self._posted.append(posted)
        async with self.engine() as engine:
            producer = engine.producer()
            for _ in range(self.rng.randint(1, POSTED_MAX)):
                self._last = number = self._last + 1
                if self.rng.random() < 0.05:
                    await producer.send(TOPIC, number)
                else:
                    producer.post(TOPIC, number)
                posted.append(number)
                if self.rng.random() < 0.02:
                    await asyncio.sleep(self.rng.choice((0, 0.003)))
            if self.rng.random() < 0.5:
                await producer.flush()
                self._stored |= set(posted)
        return posted

    async def _is_stored(self, message: Pending) -> bool:
        if not message.done:
            self.report_violation("everything is closed, and nobody says what became of a message")
            return False
        try:
            await message
        except AegisError:
            return False
        return True

    async def finish(self, engine: StreamingEngine) -> None:
        await self.until(lambda: not self.running_programs)
        missing = await self._send_and_close()
        if missing:
            self.report_violation(f"nothing failed, and {len(missing)} messages were not stored")
        self._stored |= set(await self._post_and_close())
        messages = await engine.history(TOPIC, 100_000)
        payloads = [message.payload for message in messages]
        if lost := self._stored - set(payloads):
            self.report_violation(f"messages were acknowledged and are not there: {sorted(lost)}")
        if len(payloads) != len(set(payloads)):
            self.report_violation("messages are stored twice")
        positions = {message.payload: (message.partition, message.offset) for message in messages}
        for posted in self._posted:
            for partition in (0, 1):
                kept = [positions[number] for number in posted if number in positions]
                kept_offsets = [offset for where, offset in kept if where == partition]
                if kept_offsets != sorted(kept_offsets):
                    self.report_violation(
                        "the messages of one producer are stored in another order"
                    )
        self.counts["sent"] = self._last
