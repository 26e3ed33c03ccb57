"""A compacted topic whose keys come and go, in transactions too, while readers begin anew.

The rule it protects: a reader that gets from the start to the end within the tombstone retention
has no key that was deleted before it began, and no aborted value. `simulator/tables.py` checks that
the files of each replica give the same table as all that was ever committed.

In this simulated workload, `keep` restarts a process after faults, until these end
(`have_faults_ended`). `knobs` overrides constants of the product.
"""

from __future__ import annotations

import asyncio
import itertools
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.maintenance import compaction
from aegis_cluster.client.message import Message, Offset
from aegis_cluster.testing.load.workload import Workload
from aegis_cluster.testing.simulator.scheduler import MS, SECOND

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine

TOPIC: Final = "table"
TOMBSTONE_MS: Final = 1_500
IN_TIME_US: Final = TOMBSTONE_MS * MS * 2 // 3
"""The clock of a log may run faster than that of a reader."""
ABORTED: Final = "aborted"
PADDING: Final = "." * 100


class _DeliberateAbortError(Exception):
    """Aborts a transaction."""


class Tables(Workload):
    """A writer, a writer of transactions (the teller), and a slow reader."""

    fault_kinds = ("pause", "close")
    # The workload's own faults go on for this long after those of the cluster have ended.
    longer_us = 2 * SECOND
    knobs = (
        (compaction, "EVERY_MS", 150),
        (compaction, "SEGMENT_BYTES", 1_500),
        (compaction, "COMPACTION_MEMORY_BYTES", 256),
    )

    async def prepare(self, engine: StreamingEngine) -> None:
        await engine.create_topic(
            TOPIC, cleanup="compact", tombstone_retention=f"{TOMBSTONE_MS}ms", partitions=1
        )

    def begin(self) -> None:
        self._numbers = itertools.count()
        self._deleted: set[str] = set()
        """The keys whose only value and whose tombstone are both acknowledged."""
        self._end = 0
        self.counts["tables_read"] = 0
        self.keep("writer", self._write)
        self.keep("teller", self._run_teller)
        self.keep("reader", self._read_again)

    async def _write(self, engine: StreamingEngine) -> None:
        to_delete: list[str] = []
        while not self.have_faults_ended:
            number = next(self._numbers)
            if to_delete and self.rng.random() < 0.25:
                key = to_delete.pop(0)
                stored = await engine.publish(TOPIC, None, key=key, timeout=3)
                self._deleted.add(key)
            else:
                key = f"once-{number}" if self.rng.random() < 0.3 else f"price-{number % 3}"
                stored = await engine.publish(TOPIC, f"{number}{PADDING}", key=key, timeout=3)
                if key.startswith("once"):
                    to_delete += [key]
            self._end = max(self._end, stored.offset + 1)
            await asyncio.sleep(self.rng.random() / 25)

    async def _run_teller(self, engine: StreamingEngine) -> None:
        async with engine.producer(transactional_id="table", transaction_timeout="2s") as producer:
            while not self.have_faults_ended:
                number = next(self._numbers)
                aborts = self.rng.random() < 0.4
                with suppress(_DeliberateAbortError):
                    async with producer.transaction() as block:
                        for key in (f"account-{number % 2}", f"entry-{number % 20}"):
                            value = ABORTED if aborts else str(number)
                            await (await block.send(TOPIC, Message(key=key, payload=value)))
                        if aborts:
                            raise _DeliberateAbortError
                await asyncio.sleep(self.rng.random() / 10)

    async def _read_again(self, engine: StreamingEngine) -> None:
        while not self.have_faults_ended:
            await self._read(engine, pause_s=self.rng.choice((0, 0.6)))
            await asyncio.sleep(0.1)

    async def _read(self, engine: StreamingEngine, pause_s: float) -> None:
        """Read up to the present end. After a pause, go on with what the log has by then."""
        began_us = self.now_us
        deleted = set(self._deleted)
        end = self._end
        table: dict[object, object] = {}
        position = 0
        pause_at = self.rng.randint(0, end)
        async with engine.subscribe(TOPIC, start=Offset.EARLIEST) as reader:
            while position < end:
                for message in await reader.poll(5, timeout=0.2):
                    if message.payload == ABORTED or message.offset < position:
                        self.report_violation(
                            f"a reader at {position} got {message.offset}: {message.payload}"
                        )
                    table[message.key] = message.payload
                    position = message.offset + 1
                if pause_s and position > pause_at:
                    await asyncio.sleep(pause_s)
                    await reader.seek(0, position)
                    pause_s = 0
                if self.now_us - began_us >= IN_TIME_US:
                    return
        self.counts["tables_read"] += 1
        for key in sorted(key for key in deleted if table.get(key) is not None):
            self.report_violation(
                f"a reader of the table has {key}, which was deleted before it began"
            )

    async def finish(self, engine: StreamingEngine) -> None:
        await self.until(lambda: not self.running_programs)
