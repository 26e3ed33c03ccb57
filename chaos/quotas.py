"""Clients of one user write or read at a quota, in a simulated cluster, beside another user.

Together they must get their rate within a fifth, without any error, although the work takes many
times their timeouts. The other user must never wait. In some seeds the controller is killed.
"""

from __future__ import annotations

import asyncio
import random
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer

from aegis_cluster import ProducerConfig, StreamingEngine
from aegis_cluster.basics.concurrency.tasks import background_tasks, map_concurrently
from aegis_cluster.client.admin.quotas import set_quotas
from aegis_cluster.client.connection.cluster import ClusterClient
from aegis_cluster.security.acl.model import ANONYMOUS, Caller
from aegis_cluster.testing import simulated
from aegis_cluster.wire.messages.quotas import DEFAULT, AskUsages, Direction, Entity, QuotaChange

if TYPE_CHECKING:
    from aegis_cluster.testing.world import World

RATE: Final = 50_000
SECONDS: Final = 20
TIMEOUT_S: Final = 3.0
OTHER_S_MAX: Final = 0.5
USER: Final = ANONYMOUS
"""The simulated gateways ask for no login."""


def engine_of(bootstrap: str, user: str) -> StreamingEngine:
    """An engine of a user. Simulated nodes have no keys, so it says who it is."""
    engine = StreamingEngine.connect(bootstrap)
    addresses = bootstrap.split(",")
    vars(engine)["_client"] = partial(ClusterClient, addresses, caller=Caller(user))
    return engine


class Run:
    """One seed. doors: "native" or "kafka" for each client."""

    def __init__(self, seed: int) -> None:
        rng = random.Random(seed)
        self.seed = seed
        self.direction = list(Direction)[seed % 2]
        self.doors = [rng.choice(["native", "kafka"]) for _ in range(rng.choice([1, 2, 4]))]
        self.size = rng.choice([1_000, 10_000, 50_000])
        self.entity = Entity(rng.choice([USER, DEFAULT]))
        self.kills = rng.random() < 0.25
        self.seconds = 0.0
        self.other_s = 0.0
        self.forgiven_s = 0.0
        """What the user owed when the controller was killed, with its ledger."""
        count = RATE * SECONDS // self.size // len(self.doors)
        self._values = [rng.randbytes(self.size) for _ in range(count)]

    def __str__(self) -> str:
        kills = ", the controller killed" if self.kills else ""
        return (
            f"seed {self.seed}: {'+'.join(self.doors)} {self.direction} messages of {self.size} in"
            f" {self.seconds:.1f} s{kills}; the other user waits {self.other_s:.2f} s at most"
        )

    def play(self) -> list[str]:
        """Return the problems."""
        with simulated(self.seed, shards=2) as world:
            try:
                world.run(self._main(world), timeout=10 * SECONDS)
            except Exception as error:  # noqa: BLE001 - every error is a finding
                return [repr(error)]
        problems = []
        if not (SECONDS - self.forgiven_s) / 1.2 <= self.seconds <= SECONDS / 0.8:
            problems.append(f"the user got {SECONDS / self.seconds:.2f} of its quota")
        if self.other_s > OTHER_S_MAX and not self.kills:
            problems.append("the other user was slowed")
        return [f"{problem} ({self})" for problem in problems]

    async def _main(self, world: World) -> None:
        async with StreamingEngine.connect(world.bootstrap) as admin:
            for topic in ("work", "other"):
                await admin.create_topic(topic, partitions=6)
            for number, value in enumerate(self._values if self.direction == "read" else ()):
                await admin.publish("work", value, key=str(number))
            changes = [QuotaChange(self.entity, self.direction, RATE)]
            changes.append(QuotaChange(Entity("other"), self.direction, 100 * RATE))
            await set_quotas(admin.cluster, changes, admin.deadline(None))
            async with background_tasks(self._other(world), self._kill(world, admin)) as (other, _):
                began = world.now
                await map_concurrently(lambda door: self._client(world, door), self.doors)
                self.seconds = world.now - began
                if other.done():
                    other.result()

    async def _kill(self, world: World, admin: StreamingEngine) -> None:
        if self.kills:
            await asyncio.sleep(SECONDS / 3)
            answer = await admin.cluster.ask_controller(AskUsages(), admin.deadline(None))
            booked = sum(usage.size for usage in answer.usages if usage.budget.rate == RATE)
            self.forgiven_s = max(0.0, booked / RATE - SECONDS / 3)
            node = world.nodes[admin.cluster.metadata.controller - 1]
            node.kill()
            await asyncio.sleep(2)
            node.start()

    async def _other(self, world: World) -> None:
        async with engine_of(world.bootstrap, "other") as engine, engine.subscribe("other") as got:
            while True:
                await asyncio.sleep(1)
                began = world.now
                await engine.publish("other", bytes(10_000))
                await anext(got)
                self.other_s = max(self.other_s, world.now - began)

    async def _client(self, world: World, door: str) -> None:
        if door == "kafka":
            await (self._produce if self.direction == "write" else self._consume)(world)
            return
        async with engine_of(world.bootstrap, USER) as engine:
            if self.direction == "read":
                async with engine.subscribe("work", start="earliest") as messages:
                    self._check([(await anext(messages)).payload for _ in self._values])
                return
            config = ProducerConfig(request_timeout=TIMEOUT_S)
            async with engine.producer(config) as producer:
                send = partial(producer.send, "work")
                sent = [await send(value, key=str(n)) for n, value in enumerate(self._values)]
            await asyncio.gather(*sent)

    async def _produce(self, world: World) -> None:
        async with AIOKafkaProducer(bootstrap_servers=world.kafka, enable_idempotence=True) as out:
            await asyncio.gather(*[await out.send("work", value) for value in self._values])

    async def _consume(self, world: World) -> None:
        options: dict[str, Any] = {"auto_offset_reset": "earliest"}
        async with AIOKafkaConsumer("work", bootstrap_servers=world.kafka, **options) as records:
            self._check([(await records.getone()).value for _ in self._values])

    def _check(self, values: list[Any]) -> None:
        if sorted(values) != sorted(self._values):
            raise ValueError("a reader got other messages than were written")
