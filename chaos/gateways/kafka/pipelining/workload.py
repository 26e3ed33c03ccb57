"""Producers come and go, and write bursts of batches without waiting for the answers.

The rule it protects: every batch is acknowledged, and stored in order; that of an idempotent
producer only once. With `acks=0`, a connection loses only its last batches. And while one node's
shards or disk stand still beside its gateway, the producers go on with the others.
"""

from __future__ import annotations

import asyncio
import itertools
from contextlib import closing, suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.topics import TopicConfig
from aegis_cluster.kafka.security.access import FIRST_S as ACL_WAIT_S
from aegis_cluster.testing.simulator.scheduler import SECOND
from aegis_cluster.testing.verdicts import checkers
from aegis_cluster.testing.verdicts.history import History, Outcome, Write
from chaos.gateways.kafka.clients import EVERYTHING
from chaos.gateways.kafka.pipelining.producer import (
    BACKOFF_S,
    BROKEN,
    PipeliningProducer,
    Style,
    dial,
    leaders_of,
    packed,
    request_of,
)
from chaos.gateways.workload import GatewayWorkload

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator

    from aegis_cluster.engine import StreamingEngine

    Work = Callable[[Callable[[int], None]], Awaitable[None]]

TOPIC: Final = "kafka-pipelining"
GO_ON_US: Final = 8 * SECOND
"""The time in which each producer has to store a batch in each partition, while a node stands."""
LATE_WRITES_S: Final = 2.0
"""The time for a gateway to store writes that it should have dropped."""


class KafkaPipelining(GatewayWorkload):
    """A writer of each style, and one that asks for no acknowledgements."""

    fault_kinds = ("pause", "kill")
    fault_every_us = 3 * SECOND

    async def prepare(self, engine: StreamingEngine) -> None:
        self._partitions = self.rng.choice((2, 4, 6))
        config = TopicConfig(partitions=self._partitions, retention="unlimited")
        await engine.create_topic(TOPIC, config)

    def begin(self) -> None:
        self._history = History()
        self._styles: dict[int, Style | None] = {}
        """By the number of each producer; None stands for a connection with `acks=0`."""
        self._values = itertools.count()
        for style in Style:
            self.keep_running(style.name, partial(self._write, style))
        self.keep_running("without acks", self._write_without_acks)

    def _new_producer(self, style: Style | None) -> int:
        number = len(self._styles)
        self._styles[number] = style
        return number

    def _new_write(self, producer: int, partition: int) -> Write:
        values = tuple(b"v%d" % next(self._values) for _ in range(self.rng.choice((1, 1, 3))))
        self._history.writes.append(write := Write(producer, partition, values, self.now_us))
        return write

    async def _write(self, style: Style) -> None:
        while not self.have_faults_ended:
            await self._with_producer(style, self._write_bursts)

    async def _with_producer(self, style: Style, work: Work) -> None:
        """Let `work` send with a new producer, and wait until all of it is acknowledged."""
        number = self._new_producer(style)
        producer = PipeliningProducer(self, TOPIC, self._partitions, style)
        running = asyncio.ensure_future(producer.run())
        try:
            await work(lambda partition: producer.send(self._new_write(number, partition)))
            await self.until(lambda: producer.is_flushed or running.done())
            if running.done():
                running.result()
        finally:
            running.cancel()

    async def _write_bursts(self, send: Callable[[int], None]) -> None:
        rng = self.rng
        for _ in range(rng.choice((4, 12, 40))):
            await asyncio.sleep(rng.choice((0.01, 0.1, 0.3)))
            partition = rng.randrange(self._partitions)
            for _ in range(0 if self.have_faults_ended else rng.choice((1, 2, 5))):
                send(partition)
                await asyncio.sleep(rng.choice((0, 0.001, 0.03)))
            if self.have_faults_ended:
                return

    async def _write_without_acks(self) -> None:
        while not self.have_faults_ended:
            partition = self.rng.randrange(self._partitions)
            leader = (await leaders_of(self, TOPIC)).get(partition)
            with suppress(*BROKEN):
                if leader is not None:
                    await self._write_on_one_connection(leader[0], partition)
            await asyncio.sleep(BACKOFF_S)

    async def _write_on_one_connection(self, host: str, partition: int) -> None:
        number = self._new_producer(None)
        with closing(await dial(host)) as line:
            for _ in range(20):
                batch = packed(self._new_write(number, partition))
                line.send(request_of(TOPIC, {partition: batch}, acks=0))
                await asyncio.sleep(self.rng.choice((0, 0.001, 0.2)))

    # ---- the end

    async def finish(self, engine: StreamingEngine) -> None:
        await self.until(lambda: not self.running_programs)
        if self.can_spare_a_node:
            await self._go_on_without_a_node()
        await self._write_through_a_new_gateway()
        stored = await engine.history(TOPIC, EVERYTHING)
        self._history.final = {partition: [] for partition in range(self._partitions)}
        for message in sorted(stored, key=lambda message: message.offset):
            self._history.final[message.partition].append((message.offset, message.payload))
        self.problems += self._check()
        self.counts |= {"kafka_producers": len(self._styles), "kafka_stored": len(stored)}

    async def _go_on_without_a_node(self) -> None:
        """Producers that are connected, and maybe idle, write to each partition of which a node
        has just stopped to serve."""
        node, idle_s = self.rng.choice(self.nodes), self.rng.choice((0, 3))
        stopped = asyncio.Event()

        async def work(send: Callable[[int], None]) -> None:
            for partition in range(self._partitions):
                send(partition)
            await stopped.wait()
            for partition in 5 * list(range(self._partitions)):
                send(partition)

        before = len(self._history.writes)
        writers = asyncio.gather(*(self._with_producer(style, work) for style in Style))
        await asyncio.sleep(BACKOFF_S)
        await self.until(lambda: checkers.settled(self._history.writes[before:]))
        await asyncio.sleep(idle_s)
        if self.rng.random() < 0.5:
            node.hang_syncs(in_loop=self.rng.random() < 0.5)
        else:
            for shard in range(node.shards):
                node.pause_shard(shard)
        stopped.set()
        began_us = self.now_us
        await self.until(lambda: writers.done() or self.now_us > began_us + GO_ON_US)
        self.counts["kafka_pause_ms"] = (self.now_us - began_us) // 1_000
        if not writers.done():
            late = next(
                write for write in self._history.writes[before:] if write.outcome is Outcome.OPEN
            )
            self.report_violation(
                f"{self._styles[late.producer]} waits for {node.name} with {late}"
            )
        node.resume()
        node.end_hang()
        await writers

    async def _write_through_a_new_gateway(self) -> None:
        """A gateway starts while no shard answers, so its first write fails for lack of the ACLs.
        The shards return while the next writes of that connection could still succeed."""
        leaders = await leaders_of(self, TOPIC)
        self.restart_gateways()
        for node in self.nodes:
            for shard in range(node.shards):
                node.pause_shard(shard)

        async def write(partition: int) -> None:
            with suppress(*BROKEN):
                await self._write_on_one_connection(leaders[partition][0], partition)

        await asyncio.gather(asyncio.sleep(ACL_WAIT_S + 1), *map(write, leaders))
        for node in self.nodes:
            node.resume()
        await asyncio.sleep(LATE_WRITES_S)

    def _check(self) -> Iterator[str]:
        history = self._history
        for check in (checkers.inconsistent_offsets, checkers.lost_write, checkers.aborted_read):
            yield from check(history)
        once = self._without_repeats()
        for check in (checkers.duplicate, checkers.nonmonotonic_send, checkers.torn_batch):
            yield from check(once)
        yield from self._gaps()

    def _without_repeats(self) -> History:
        """The history with only the first copy of each record that was sent without idempotence."""
        writes = [
            Write(write.producer, write.partition, write.values, write.invoked_us)
            for write in self._history.writes
        ]
        plain = (write for write in writes if self._styles[write.producer] is Style.PLAIN)
        copies = dict.fromkeys((value for write in plain for value in write.values), 0)
        history = History(writes)
        for partition, rows in self._history.final.items():
            history.final[partition] = []
            for offset, value in rows:
                if not copies.get(value):
                    history.final[partition].append((offset, value))
                if value in copies:
                    copies[value] += 1
        return history

    def _gaps(self) -> Iterator[str]:
        stored = {value for rows in self._history.final.values() for _, value in rows}
        missing: dict[tuple[int, int], bytes] = {}
        for write in self._history.writes:
            key, value = (write.producer, write.partition), write.values[0]
            if value not in stored:
                missing.setdefault(key, value)
            elif key in missing:
                yield f"{value!r} is stored, and {missing[key]!r} before it is not"
