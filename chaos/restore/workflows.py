"""One seed: checkouts with durable steps are backed up under faults, and go on after a restore.

The backup becomes a new cluster a month later, or its topic is restored into an empty cluster.
"""

from __future__ import annotations

import asyncio
import copy
import itertools
import random
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster import AegisError, Background, StreamingEngine, TaskQueue
from aegis_cluster.backup.create import create_backup
from aegis_cluster.backup.reader import Backup
from aegis_cluster.backup.restore.logs import SavedCluster
from aegis_cluster.backup.restore.topic import TopicRestore
from aegis_cluster.broker.subscriptions.tasks import store, table
from aegis_cluster.errors import TaskNotFound
from aegis_cluster.testing import simulated
from aegis_cluster.testing.knobs import patched
from aegis_cluster.testing.simulator.machine import new_disk
from aegis_cluster.testing.simulator.memory_archive import MemoryArchive
from chaos.restore.run import FAULTS, ask, restore, start_from
from chaos.restore.shop import CALL_S, Broken, payloads, require

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from aegis_cluster.testing.world import World

TOPIC: Final = "orders"
RECEIPTS: Final = "receipts"
EARLY_FLUSHES: Final = ((store, "EVERY_MS", 150), (table, "PAGE_BYTES", 300))


@dataclass
class Acknowledged:
    """The writes that programs know to be stored.

    steps: the orders and names of the steps after which a workflow has gone on.
    signals: their orders and names.
    """

    orders: set[int] = field(default_factory=set)
    steps: set[tuple[int, str]] = field(default_factory=set)
    signals: set[tuple[int, str]] = field(default_factory=set)


class Checkouts:
    """The programs. At any time, some orders wait at each of their calls."""

    def __init__(self, rng: random.Random, label_topic: str) -> None:
        self.known = Acknowledged()
        self.ran: set[tuple[int, str]] = set()
        self._rng = rng
        self._label_topic = label_topic
        self._numbers = itertools.count()

    async def prepare(self, engine: StreamingEngine) -> None:
        for topic in (TOPIC, "labels", RECEIPTS):
            await engine.create_topic(topic, partitions=2, exist_ok=True)

    async def work(self, engine: StreamingEngine, *, has_receipts: bool = True) -> None:
        options: dict[str, Any] = {"concurrency": 5, "ack_timeout": "2s", "max_deliveries": 50}
        tasks = TaskQueue(TOPIC, engine=engine, **options)
        labels = tasks if self._label_topic == TOPIC else TaskQueue("labels", **options)

        async def act(number: int, name: str) -> None:
            self.ran.add((number, name))
            await asyncio.sleep(self._rng.choice((0.005, 0.2)))
            if name == "charge" and has_receipts:
                await tasks.current_step.publish(RECEIPTS, number)

        async def step(number: int, name: str) -> None:
            await tasks.current_job.step(name, act, number, name)
            self.known.steps.add((number, name))

        @labels.workflow
        async def label(number: int, item: int) -> int:
            await step(number, f"print-{item}")
            await labels.current_job.sleep("drying", 2 * item)
            return item

        @tasks.workflow
        async def checkout(number: int) -> list[Any]:
            job = tasks.current_job
            await step(number, "charge")
            await job.sleep("cooling-off", number % 3)
            children = [await job.spawn(f"label-{item}", label, number, item) for item in range(2)]
            parts = [*await job.join(children), await job.wait_for("early")]
            await step(number, "ship")
            return [*parts, await job.wait_for("late")]

        async with Background(engine, *dict.fromkeys([tasks, labels])) as background:
            await background.wait()

    async def order(self, engine: StreamingEngine) -> None:
        for number in self._numbers:
            headers = {"function": "checkout"}
            await engine.enqueue(TOPIC, {"number": number}, headers=headers, id=str(number))
            self.known.orders.add(number)
            if number % 4:
                await engine.task(f"{TOPIC}:{number}").signal("early", "early")
                self.known.signals.add((number, "early"))
            await asyncio.sleep(self._rng.random() / 2)

    async def finish(self, engine: StreamingEngine, before: Acknowledged) -> None:
        """Send the signals that the backup may lack, and check the ends. Raises `Broken`."""

        async def finish_order(number: int) -> None:
            task = engine.task(f"{TOPIC}:{number}")
            for name in ("early", "late"):
                if (number, name) not in before.signals:
                    require(await task.signal(name, name), f"order {number} takes no signal")
            with suppress(TimeoutError):
                await task.wait(2 * CALL_S)
            status = await task.status()
            why = status.error or status.waiting_reason
            require(status.result == [0, 1, "early", "late"], f"order {number} is stuck: {why}")

        await asyncio.gather(*map(finish_order, sorted(before.orders)))


def run_seed(seed: int) -> list[str]:
    """Return a sentence for each problem."""
    rng = random.Random(f"restored workflows {seed}")
    is_whole = seed % 2 == 0
    checkouts = Checkouts(rng, rng.choice((TOPIC, "labels")) if is_whole else TOPIC)
    try:
        with patched(rng.choice(((), EARLY_FLUSHES))):
            saved, before = _back_up(seed, rng, checkouts)
            _restore_and_go_on(seed, saved, checkouts, before, rng.choice((1, 3)), is_whole)
    except Broken as error:
        return [str(error)]
    return []


def _back_up(
    seed: int, rng: random.Random, checkouts: Checkouts
) -> tuple[SavedCluster, Acknowledged]:
    """Return a backup that was taken while all programs ran, and what was known before it."""
    archive = MemoryArchive()
    with simulated(seed, nodes=rng.choice((1, 3)), faults=rng.choice((None, FAULTS))) as world:
        ask(world, checkouts.prepare)
        workers = [world.start(_keep_running(world, checkouts.work)) for _ in range(2)]
        world.start(_keep_running(world, checkouts.order))
        world.run(asyncio.sleep(rng.uniform(1, 3)))
        workers[0].kill()
        world.run(asyncio.sleep(rng.uniform(1, 3)))
        world.heal()
        for _ in range(30):
            if any(name == "ship" for _, name in checkouts.known.steps):
                break
            world.run(asyncio.sleep(1))
        else:
            raise Broken("no order is shipped before the backup")
        before = copy.deepcopy(checkouts.known)
        ask(world, lambda engine: create_backup(engine.cluster, archive, timeout_s=CALL_S))
    return SavedCluster(Backup(archive)), before


def _restore_and_go_on(
    seed: int,
    saved: SavedCluster,
    checkouts: Checkouts,
    before: Acknowledged,
    nodes: int,
    is_whole: bool,
) -> None:
    disk = new_disk()
    if is_whole:
        restore(saved, disk, nodes)
    checkouts.ran.clear()
    with simulated(-1 - seed, nodes=nodes) as world:
        if is_whole:
            start_from(world, disk)
        else:
            ask(world, partial(_restore_topic, saved))
        stored = before.steps | ask(world, partial(_stored_steps, before))
        world.start(_keep_running(world, partial(checkouts.work, has_receipts=is_whole)))
        world.run(asyncio.sleep(3))
        try:
            ask(world, lambda engine: checkouts.finish(engine, before))
        finally:  # it explains a stuck order best
            again = sorted(stored & checkouts.ran)
            require(not again, f"steps of the backup have run again: {again}")
        if is_whole:
            receipts = Counter(ask(world, lambda engine: payloads(engine, RECEIPTS)))
            wrong = [number for number in before.orders if receipts[number] != 1]
            require(not wrong, f"the orders {wrong} have no receipt, or several")


async def _restore_topic(saved: SavedCluster, engine: StreamingEngine) -> None:
    await engine.create_topic("other")  # so that the topic gets other logs than it had
    command = TopicRestore(saved, TOPIC, TOPIC, lambda *_: None)
    await command.run(engine.cluster, CALL_S, tasks=await command.read_tasks(engine.session))
    await engine.persistent_subscription(TOPIC, "workers").resume()


async def _stored_steps(before: Acknowledged, engine: StreamingEngine) -> set[tuple[int, str]]:
    """Return the finished steps of orders, with those that were stored during the backup."""
    stored = set()
    for number in sorted(before.orders):
        with suppress(TaskNotFound):  # a restored topic learns other IDs from its workers
            steps = await engine.task(f"{TOPIC}:{number}").steps()
            stored |= {(number, s.name) for s in steps if (s.kind, s.state) == ("step", "done")}
    return stored


async def _keep_running(
    world: World, program: Callable[[StreamingEngine], Awaitable[None]]
) -> None:
    while True:
        with suppress(AegisError):
            async with StreamingEngine.connect(world.bootstrap) as engine:
                await program(engine)
        await asyncio.sleep(0.1)
