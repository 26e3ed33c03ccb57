"""Generates workflows from all calls and forms of control flow, with what happens around them."""

import asyncio
import random
from collections import defaultdict
from dataclasses import dataclass, field

from aegis_cluster import PermanentError, TaskQueue
from tests.background.workflows.memory import TOPIC, now_ms

SIGNALS = ("a", "b")
LEAVES = ("step", "step", "step", "sleep", "nap", "wait", "child")
BLOCKS = {"loop": 1, "timeout": 1, "try": 3, "gather": 2, "group": 2, "race": 2, "poll": 2}
"""With the number of their bodies."""


@dataclass
class Node:
    """name: that of its durable call, which others share. variant: chooses among its forms."""

    kind: str
    id: int
    name: str
    seconds: float
    variant: int
    bodies: list[list[Node]] = field(default_factory=list)
    is_marked: bool = False


def node_of(rng, kind, depth=0):
    bodies = [body_of(rng, depth + 1) for _ in range(BLOCKS.get(kind, 0))]
    seconds = rng.randrange(10_000, 9_000_000) / 1000
    return Node(kind, rng.getrandbits(30), rng.choice(SIGNALS), seconds, rng.randrange(6), bodies)


def body_of(rng, depth=0):
    kinds = LEAVES + tuple(BLOCKS) * (depth < 3)
    return [node_of(rng, rng.choice(kinds), depth) for _ in range(rng.randint(1, 4 - bool(depth)))]


def bodies_in(body):
    return [body, *(found for node in body for inner in node.bodies for found in bodies_in(inner))]


class Declined(PermanentError):
    pass


class Label:
    """Counts by its class among the arguments of a step, as the model of an ORM does."""

    def __init__(self, node, branch, text):
        self.node, self.branch, self.text = node, branch, text


class World:
    """The provider that all steps call, which knows a call by its idempotency key."""

    def __init__(self):
        self.effects = defaultdict(list)
        """By branch: the place of each call, all that its branch had seen, and its key."""
        self.reached_ms = {}
        """When the code has first come to each place."""
        self._tries = {}

    async def call(self, label, key):
        if key not in self._tries:
            self.effects[label.branch].append((*label.text, key))
        number, ends_ms = self._tries.get(key, (0, 0))
        if ends_ms < now_ms() - 10:  # otherwise a crash has interrupted this very try
            seconds = random.Random(f"{label.text[0]} {number}").uniform(1, label.node.seconds)
            number, ends_ms = self._tries[key] = number + 1, now_ms() + round(seconds * 1000)
        await asyncio.sleep((ends_ms - now_ms()) / 1000)
        if label.node.variant == 0:
            raise Declined
        if number <= {1: 1, 2: 3}.get(label.node.variant, 0):
            raise ConnectionError
        return label.text[0]


def queue_of(program, world):
    tasks = TaskQueue(TOPIC)

    async def act(label: Label) -> str:
        return await world.call(label, tasks.current_step.idempotency_key)

    @tasks.task
    def child(seconds: float, fails: bool) -> None:
        pass

    @tasks.workflow
    async def run() -> list:
        branch = Branch(tasks.current_job, act, child, world, "")
        await branch.play(program, "")
        return branch.seen

    return tasks


class Branch:
    def __init__(self, job, act, child, world, name):
        self._parts = job, act, child, world
        self.job, self.act, self.child, self.world = self._parts
        self.name = name
        self.seen = []

    async def play(self, body, turn):
        """turn: the rounds of the loops around it."""
        for node in body:
            place = f"{node.id}{turn}"
            self.world.reached_ms.setdefault(place, now_ms())
            if node.is_marked and not self.job.changed(str(node.id)):
                continue
            try:
                self.seen.append(await getattr(self, f"_{node.kind}")(node, place, turn))
            except Exception as error:
                self.seen.append(type(error).__name__)
                if node.variant == 5:
                    raise

    def _branches(self, node, turn):
        for number, body in enumerate(node.bodies):
            yield Branch(*self._parts, f"{self.name}/{node.id}{turn}-{number}").play(body, turn)

    async def _place(self, node, place, turn):
        """Marks where an edit will add a call."""

    async def _step(self, node, place, turn):
        label = Label(node, self.name, (place, str(self.seen)))
        return await self.job.step(node.name, self.act, label)

    async def _detached(self, node, place, turn):
        self.seen.append(bool(asyncio.create_task(self._step(node, place, turn))))

    async def _sleep(self, node, place, turn):
        await self.job.sleep(node.name, node.seconds)

    async def _nap(self, node, place, turn):
        await asyncio.sleep(node.seconds)

    async def _wait(self, node, place, turn):
        return await self.job.wait_for(node.name, node.seconds if node.variant else None, type=int)

    async def _child(self, node, place, turn):
        child = await self.job.spawn(node.name, self.child, node.seconds, node.variant < 2)
        return await self.job.join([child])

    async def _loop(self, node, place, turn):
        for number in range(3):
            await self.play(node.bodies[0], f"{turn}.{number}")

    async def _timeout(self, node, place, turn):
        async with asyncio.timeout(node.seconds):
            await self.play(node.bodies[0], turn)

    async def _try(self, node, place, turn):
        try:
            await self.play(node.bodies[0], turn)
        except Exception:  # noqa: BLE001
            await self.play(node.bodies[1], turn)
        finally:
            await self.play(node.bodies[2], turn)

    async def _gather(self, node, place, turn):
        await asyncio.gather(*self._branches(node, turn))

    async def _group(self, node, place, turn):
        async with asyncio.TaskGroup() as group:
            for branch in self._branches(node, turn):
                group.create_task(branch)

    async def _race(self, node, place, turn):
        branches = list(map(asyncio.create_task, self._branches(node, turn)))
        _, others = await asyncio.wait(
            branches, timeout=node.seconds, return_when="FIRST_COMPLETED"
        )
        for other in others if node.variant % 2 else ():
            other.cancel()
        return [branch.done() for branch in branches]

    async def _poll(self, node, place, turn):
        """Wait for one branch again and again, with a timeout."""
        branch = Branch(*self._parts, f"{self.name}/{place}")
        awaited = asyncio.create_task(branch.play(node.bodies[0], turn))
        for number in range(3):
            if (await asyncio.wait([awaited], timeout=node.seconds))[0]:
                return number
            await self.play(node.bodies[1], f"{turn}.{number}")
        return None
