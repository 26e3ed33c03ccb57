"""One run: starts nodes and clients, goes through the rounds, and judges."""

from __future__ import annotations

import asyncio
import random
import time
from contextlib import AsyncExitStack, suppress
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.client.admin.status import SHARD_TIMEOUT_S, take_status_snapshot
from aegis_cluster.errors import AegisError
from aegis_cluster.ids import ShardId
from aegis_cluster.wire.messages.moves import ElectPreferred
from chaos.kafka.producers.running import NumberedProducer
from chaos.outages.clients import BUSY, EVENTS, EVERYTHING, IDLE, PARTITIONS, Clients
from chaos.outages.faults import FAULTS, Target
from chaos.outages.nodes import HOSTS, KAFKA_BOOTSTRAP, name_of
from chaos.outages.pauses import Progress, Table

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Sequence

    from chaos.outages.faults import Round
    from chaos.outages.nodes import Nodes

WAIT_MAX_S: Final = 90.0
"""The longest wait for progress, which is enough for a busy machine."""
LOOK_S: Final = 0.1
QUIET_S: Final = 2.0
"""The time before a fault in which idle partitions and the controller fall quiet."""
LATE_S: Final = 2.5
"""Progress counts from this time into a fault, when what was under way has drained."""
KAFKA: Final = "kafka"
KAFKA_PAUSE_MS: Final = 60
KAFKA_SETTINGS: Final[dict[str, dict[str, object]]] = {
    "librdkafka": {
        "socket.timeout.ms": 3_000,
        "socket.connection.setup.timeout.ms": 3_000,
        "topic.metadata.refresh.interval.ms": 2_000,
    },
    "Java": {
        "request.timeout.ms": 3_000,
        "socket.connection.setup.timeout.ms": 3_000,
        "metadata.max.age.ms": 2_000,
        "delivery.timeout.ms": 300_000,
    },
}
"""With their defaults, these clients wait 30 or 60 s for a broker that has fallen silent."""


class Failed(Exception):
    """The run cannot go on. Its arguments are sentences."""


class Run:
    """notify: gets a line about each round. kafka: which of `KAFKA_SETTINGS` take part."""

    def __init__(self, nodes: Nodes, kafka: Sequence[str], notify: Callable[[str], None]) -> None:
        self.table = Table()
        self.problems: list[str] = []
        self._nodes = nodes
        self._kafka = kafka
        self._notify = notify
        self._progress = Progress()
        self._whole_at = 0.0
        self._controller = 0
        self._producers: dict[str, NumberedProducer] = {}
        self._heard = dict.fromkeys(kafka, 0)
        """The outcomes of each of them that `_progress` has."""

    async def run(self, rounds: Sequence[Round]) -> None:
        async with AsyncExitStack() as stack:
            addresses = [node.config.endpoint for node in self._nodes.nodes.values()]
            self._clients = Clients(stack, addresses, self._progress, 3 * WAIT_MAX_S)
            try:
                async with asyncio.TaskGroup() as tasks:
                    await self._start(stack, tasks)
                    for each in rounds:
                        await self._round(each, tasks)
                    await self._finish()
            except* Failed as failed:
                self.problems += [what for error in failed.exceptions for what in error.args]

    async def _start(self, stack: AsyncExitStack, tasks: asyncio.TaskGroup) -> None:
        await self._require(
            "the nodes do not start", lambda: asyncio.to_thread(self._nodes.unhealthy)
        )
        await self._clients.prepare()
        await self._clients.admin.create_topic(KAFKA, partitions=len(PARTITIONS))
        for name in self._kafka:
            options: dict[str, Any] = {"pause_ms": KAFKA_PAUSE_MS, "settings": KAFKA_SETTINGS[name]}
            producer = NumberedProducer(name.lower(), KAFKA_BOOTSTRAP, KAFKA, name, **options)
            self._producers[name] = stack.enter_context(producer)
            for partition in PARTITIONS:
                self._progress.expect(name, partition)
        await self._clients.start(tasks)
        await asyncio.gather(*self._clients.errands(0).values())
        await self._require("no progress without a fault", self._behind(time.monotonic()))
        await self._require("the cluster does not become whole", self._unbalanced)
        self._whole_at = time.monotonic()
        self._nodes.note_processes()

    # ---- a round

    async def _round(self, this: Round, tasks: asyncio.TaskGroup) -> None:
        await asyncio.sleep(self._whole_at + QUIET_S - time.monotonic())
        await self._require("the cluster does not stay whole", self._unbalanced)
        host, pauses = self._controller, dict[str, float]()
        target = Target(self._nodes, host, random.Random(this.seed))

        async def timed(name: str, errand: Coroutine[Any, Any, None]) -> None:
            await errand
            pauses[name] = time.monotonic() - begun

        async with FAULTS[this.fault][this.variant](target):
            begun = time.monotonic()
            errands = self._clients.errands(HOSTS.index(host))
            for name, errand in errands.items():
                tasks.create_task(timed(name, errand))

            async def waiting(since: float) -> list[str]:
                return [*(errands.keys() - pauses.keys()), *await self._behind(since)()]

            if this.seconds is not None:
                await asyncio.sleep(this.seconds)
            elif stuck := await self._wait(lambda: waiting(begun + LATE_S)):
                self.problems.append(f"{this}: no progress in {WAIT_MAX_S:g} s: {', '.join(stuck)}")
        healed = time.monotonic()
        await self._require(f"{this}: no progress after its end", lambda: waiting(healed))
        await self._require(f"{this}: the cluster does not become whole", self._unbalanced)
        self._whole_at = whole = time.monotonic()
        await self._require(f"{this}: no progress after its end", self._behind(whole))
        pauses |= self._progress.longest(begun)
        self.table.note(this.fault, pauses)
        figures = ", ".join(f"{name} {seconds:.1f}" for name, seconds in pauses.items())
        self._notify(
            f"{time.strftime('%X')} {name_of(host)}: {this}; lasted {healed - begun:.1f} s, whole"
            f" {whole - healed:.1f} s later; {figures}"
        )

    def _behind(self, since: float) -> Callable[[], Awaitable[list[str]]]:
        async def find_problems() -> list[str]:
            for name, producer in self._producers.items():
                news = producer.deliveries[self._heard[name] :]
                self._heard[name] += len(news)
                for delivery in news:
                    if not delivery.error:
                        self._progress.note(name, delivery.partition, delivery.at, delivery.at)
            return self._progress.behind(since)

        return find_problems

    async def _unbalanced(self) -> list[str]:
        """What keeps the next fault from hitting a node that leads a part of everything."""
        cluster = self._clients.admin.cluster
        try:
            await cluster.refresh(None, cluster.deadline(SHARD_TIMEOUT_S))
        except AegisError as error:
            return [str(error)]
        snapshot = await take_status_snapshot(cluster, cluster.deadline(SHARD_TIMEOUT_S))
        rows = {
            f"{t}/{n}": row
            for t, partitions in snapshot.topics.items()
            for n, row in enumerate(partitions)
        }
        if astray := [row.log for row in rows.values() if row.leader != row.replicas[0]]:
            for node in self._nodes.nodes.values():
                with suppress(AegisError):  # leaders also return by themselves, only later
                    at = node.config.control_endpoint(ShardId(0))
                    await cluster.ask(at, ElectPreferred(astray), cluster.deadline(SHARD_TIMEOUT_S))
        found = [f"{name} is led elsewhere" for name, row in rows.items() if row.log in astray]
        rows["the metadata"] = snapshot.metadata
        found += [
            f"{name} lacks a replica" for name, row in rows.items() if row.is_under_replicated
        ]
        found += [f"node-{node} does not answer" for node in snapshot.reached_by]
        self._controller = int(snapshot.metadata.leader or 0)
        return found or [
            f"{name_of(self._controller)} leads no part of {topic}"
            for topic in (BUSY, IDLE, EVENTS, KAFKA)
            if all(row.leader != self._controller for row in snapshot.topics[topic])
        ]

    async def _wait(self, lacking: Callable[[], Awaitable[list[str]]]) -> list[str]:
        """Return as soon as nothing lacks, or what still does after `WAIT_MAX_S`."""
        deadline = time.monotonic() + WAIT_MAX_S
        while True:
            found = await lacking()
            ended = [
                f"{name} has ended"
                for name, producer in self._producers.items()
                if not producer.is_running
            ]
            if deaths := [*self._nodes.deaths(), *ended]:
                raise Failed(*deaths)
            if not found or time.monotonic() > deadline:
                return found
            await asyncio.sleep(LOOK_S)

    async def _require(self, otherwise: str, lacking: Callable[[], Awaitable[list[str]]]) -> None:
        if found := await self._wait(lacking):
            raise Failed(f"{otherwise}: {', '.join(found)}")

    # ---- the end

    async def _finish(self) -> None:
        async def unread() -> list[str]:
            return self._clients.unread()

        await self._clients.stop_writing()
        self.problems += await self._wait(unread)
        self._clients.stop_reading()
        self.problems += await self._clients.problems()
        for producer in self._producers.values():
            await asyncio.to_thread(producer.finish, WAIT_MAX_S)
        stored = await self._clients.admin.history(KAFKA, EVERYTHING)
        self.problems += [
            what for producer in self._producers.values() for what in producer.problems(stored)
        ]
        self.problems += self._nodes.deaths()
