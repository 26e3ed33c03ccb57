"""Machines that fail by halves, and stay so, while every kind of native client works.

Each seed has two episodes. In each, one node gets a lasting fault, with logs that are quiet or
busy. Clients that reach the healthy majority must finish every step within `PAUSE_S_MAX`, also new
ones, and no process may end. Some seeds begin with overload instead, which must change no leader.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster import Message, StreamingEngine
from aegis_cluster.basics.concurrency.tasks import background_tasks, map_concurrently
from aegis_cluster.bench.data_path import keys_of
from aegis_cluster.event import Event, EventStore
from aegis_cluster.testing import simulated
from aegis_cluster.testing.simulator.scheduler import MS

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Sequence

    from aegis_cluster import ReceivedMessage
    from aegis_cluster.testing.simulator.node import SimulatedNode
    from aegis_cluster.testing.world import World

    Step = Callable[[], Awaitable[object]]

FAULTS: Final = ("hung loop", "hung sync", "blocked connections", "bridge", "cut", "pause", "loss")
OVERLOADS: Final = ("starved", "narrow network")
PAUSE_S_MAX: Final = 5.0
OVERLOADED_S_MAX: Final = 60.0
FAULT_S: Final = 6.0
REST_S: Final = 8.0
"""Time for leaders to return to their nodes, and for logs to become quiet."""
LOOK_S: Final = 0.5
PARTITIONS: Final = 5
KEYS: Final = keys_of(PARTITIONS)
LARGE_BYTES: Final = 150_000
NARROW_BYTES_PER_S: Final = 100_000


class Clients:
    """One client of each kind. A step of each uses every partition of its topic."""

    def __init__(self, bootstrap: str) -> None:
        self._bootstrap = bootstrap
        self._numbers = itertools.count()
        self._written: dict[str, list[int]] = {"plain": [], "new": [], "ledger": []}
        self._appends = 0
        self._undone: set[int] = set()
        """The jobs that were published and not acknowledged."""
        self.steps: dict[str, Step] = {
            "a producer": self._produce,
            "a new client": self._come_and_go,
            "a new topic": self._create_topic,
            "a transaction with its reader": self._transact,
            "a group": self._consume,
            "a queue": self._work,
            "an event append": self._append,
        }

    async def open(self, stack: AsyncExitStack) -> None:
        """Each has its own engine, so that none learns of a fault from another."""
        enter = stack.enter_async_context
        self._admin, self.writer, bank, auditor, member, worker, events = [
            await enter(StreamingEngine.connect(self._bootstrap)) for _ in range(7)
        ]
        for topic in (*self._written, "news", "jobs", "large"):
            await self._admin.create_topic(topic, partitions=PARTITIONS)
        self._teller = await enter(bank.producer(transactional_id="teller"))
        committed: dict[str, Any] = {"start": "earliest", "isolation": "read_committed"}
        self._audited = await enter(auditor.subscribe("ledger", **committed))
        self._member = member
        self._news = await enter(member.subscribe("news", group="readers", start="earliest"))
        self._worker = worker
        self._jobs = await enter(worker.persistent_subscription("jobs", "workers"))
        self._store = EventStore(events, "events", partitions=PARTITIONS)

    def _messages(self) -> list[Message]:
        return [Message(key, next(self._numbers)) for key in KEYS]

    async def _publish(self, engine: StreamingEngine, topic: str) -> set[int]:
        messages = self._messages()
        await engine.publish_many(topic, messages, timeout=OVERLOADED_S_MAX)
        self._written.get(topic, []).extend(message.payload for message in messages)
        return {message.payload for message in messages}

    async def _produce(self) -> None:
        await self._publish(self.writer, "plain")

    async def _come_and_go(self) -> None:
        async with StreamingEngine.connect(self._bootstrap) as engine:
            await self._publish(engine, "new")

    async def _create_topic(self) -> None:
        name = f"topic-{next(self._numbers)}"
        await self._admin.create_topic(name)
        await self._admin.delete_topic(name)

    async def _transact(self) -> None:
        messages = self._messages()
        async with self._teller.transaction() as transaction:
            for message in messages:
                await transaction.send("ledger", message)
        self._written["ledger"] += [message.payload for message in messages]
        await _receive(self._audited, {message.payload for message in messages})

    async def _consume(self) -> None:
        await _receive(self._news, await self._publish(self._member, "news"))
        await self._news.commit()

    async def _work(self) -> None:
        """A job whose delivery is lost comes again after `ack_timeout`. Later ones do not wait."""
        fresh: set[int] = set()
        lacking = set(range(PARTITIONS))
        while lacking:
            published = await self._publish(self._worker, "jobs")
            fresh |= published
            self._undone |= published
            while lacking and (jobs := await self._work_off(LOOK_S)):
                lacking -= {job.partition for job in jobs if job.payload in fresh}

    async def _work_off(self, timeout_s: float) -> Sequence[ReceivedMessage[Any]]:
        jobs = await self._jobs.poll(timeout=timeout_s)
        await self._jobs.ack(jobs)
        self._undone -= {job.payload for job in jobs}
        return jobs

    async def _append(self) -> None:
        streams = [f"stream-{number}" for number in range(2 * PARTITIONS)]
        await map_concurrently(lambda name: self._store.append(name, Event("Counted", 1)), streams)
        self._appends += 1

    async def problems(self) -> list[str]:
        """Compare what is stored with what was acknowledged."""
        problems = []
        while self._undone and await self._work_off(OVERLOADED_S_MAX):
            pass
        if self._undone:
            problems.append(f"{len(self._undone)} jobs were never delivered")
        for topic, written in self._written.items():
            stored = await self._admin.history(topic, 2 * len(written) + 1)
            if sorted(message.payload for message in stored) != sorted(written):
                problems.append(f"{topic} does not have each acknowledged message once")
        if len(await self._store.load("stream-0")) != self._appends:
            problems.append("a stream does not have each acknowledged event once")
        return problems


async def _receive(messages: AsyncIterator[Any], wanted: set[int]) -> None:
    while wanted:
        wanted.discard((await anext(messages)).payload)


class Run:
    """One seed. episodes: the faults in their order, in the place of those that it draws."""

    def __init__(self, seed: int, episodes: tuple[str, ...] = ()) -> None:
        self.seed = seed
        self._rng = rng = random.Random(f"partial failures {seed}")
        self._nodes, self._shards = rng.choice(((3, 1), (3, 1), (3, 1), (3, 2), (5, 1)))
        first = rng.choice((*OVERLOADS, *FAULTS))
        self.episodes = episodes or (first, rng.choice(FAULTS))
        self.pauses: dict[tuple[str, str], float] = {}
        """By fault and client, the longest step in seconds."""
        self._problems: list[str] = []

    def play(self) -> list[str]:
        """Return the problems."""
        with simulated(self.seed, nodes=self._nodes, shards=self._shards) as world:
            try:
                world.run(self._main(world))
            except Exception as error:  # noqa: BLE001 - every error is a finding
                self._problems.append(repr(error))
            self._problems += [f"{node.name}: {end}" for node in world.nodes for end in node.ends]
        where = f"seed {self.seed}, {self._nodes} nodes with {self._shards} shards"
        return [f"{problem} ({where}: {', '.join(self.episodes)})" for problem in self._problems]

    async def _main(self, world: World) -> None:
        clients = Clients(world.bootstrap)
        async with AsyncExitStack() as stack:
            await clients.open(stack)
            await map_concurrently(lambda step: step(), clients.steps.values())
            for episode in self.episodes:
                await asyncio.sleep(REST_S + self._rng.random())
                if episode in OVERLOADS:
                    await self._overload(world, clients, episode)
                else:
                    await self._fail(world, clients, episode)
            self._problems += await clients.problems()

    async def _keep_working(
        self, world: World, clients: Clients, episode: str, seconds: float
    ) -> None:
        limit_s = OVERLOADED_S_MAX if episode in OVERLOADS else PAUSE_S_MAX
        until = world.now + seconds

        async def repeat(name: str) -> None:
            while world.now < until:
                began = world.now
                await asyncio.wait_for(clients.steps[name](), OVERLOADED_S_MAX)
                took = world.now - began
                self.pauses[episode, name] = max(took, self.pauses.get((episode, name), 0))
                if took > limit_s:
                    self._problems.append(f"{episode}: {name} has waited for {took:.1f} s")
                await asyncio.sleep(3 * self._rng.random())

        await map_concurrently(repeat, clients.steps)

    # ---- faults of one node

    async def _fail(self, world: World, clients: Clients, fault: str) -> None:
        node = self._rng.choice(world.nodes)

        async def strike(after_s: float) -> None:
            await asyncio.sleep(after_s)
            self._strike(world, node, fault)

        if self._rng.random() < 0.5:  # while the logs are quiet
            await strike(0)
            await asyncio.sleep(self._rng.choice((0, 0, 1, 4)))
            await self._keep_working(world, clients, fault, FAULT_S)
        else:
            async with background_tasks(strike(1 + self._rng.random())):
                await self._keep_working(world, clients, fault, FAULT_S)
        world.network.mend()
        node.end_hang()
        node.resume()

    def _strike(self, world: World, node: SimulatedNode, fault: str) -> None:
        network = world.network
        others = [other.number for other in world.nodes if other is not node]
        if fault == "bridge":
            others = [self._rng.choice(others)]
        outwards = [(node.number, other) for other in others]
        if fault in ("hung loop", "hung sync"):
            node.hang_syncs(in_loop=fault == "hung loop")
        elif fault == "blocked connections":
            inwards = [pair[::-1] for pair in outwards]
            network.block(self._rng.choice((outwards, inwards)))
        elif fault == "pause":
            node.pause()
        elif fault == "loss":
            network.lossy.add(node.number)
        else:
            network.block([*outwards, *(pair[::-1] for pair in outwards)])
            if fault == "cut" and self._rng.random() < 0.5:
                network.hidden.add(node.number)

    # ---- overload

    async def _overload(self, world: World, clients: Clients, kind: str) -> None:
        before = _terms(world)
        load = self._starve(world) if kind == "starved" else self._saturate(world, clients)
        async with background_tasks(load):
            await self._keep_working(world, clients, kind, 2 * FAULT_S)
        world.network.bytes_per_s = 0
        changed = sum(term != before.get(log, term) for log, term in _terms(world).items())
        if changed:
            self._problems.append(f"{kind}: {changed} logs have had an election")

    async def _starve(self, world: World) -> None:
        """Give some shards a fifth of each period of a CPU limit. A large piece of work takes many
        periods."""
        nodes = self._rng.sample(world.nodes, self._rng.choice((1, len(world.nodes))))
        for period in itertools.count():
            for node in nodes:
                is_large = period > 10 and self._rng.random() < 0.03
                node.stall_loops((self._rng.randrange(500, 900) if is_large else 80) * MS)
            await asyncio.sleep(0.1)

    async def _saturate(self, world: World, clients: Clients) -> None:
        """Write messages that each take longer between two nodes than an election timeout."""
        world.network.bytes_per_s = NARROW_BYTES_PER_S
        while True:
            message = Message(KEYS[0], self._rng.randbytes(LARGE_BYTES))
            await clients.writer.publish("large", message, timeout=OVERLOADED_S_MAX)


def _terms(world: World) -> dict[int, int]:
    """The highest term of each log."""
    terms: dict[int, int] = {}
    for node in world.nodes:
        for log_id, partition in node.partitions():
            terms[log_id] = max(partition.replica.term, terms.get(log_id, 0))
    return terms
