"""Random programs with default options lose no work, whatever happens to them.

The judge is a list: each accepted piece of work is done in the end, unless a command has removed
it. In a queue it is done once, unless its worker was killed meanwhile. No log is consulted.
"""

import asyncio
import itertools
import random
from collections import Counter
from contextlib import asynccontextmanager, suppress
from functools import partial

import pytest

from aegis_cluster import (
    Background,
    ConfigError,
    Offset,
    StreamingEngine,
    SubscribeConfig,
    TaskQueue,
    Worker,
)
from aegis_cluster.broker.subscriptions import holds
from aegis_cluster.broker.subscriptions.live import LiveSubscriptions
from aegis_cluster.broker.subscriptions.tasks.table import TaskTable
from aegis_cluster.client.read.buffer import ReadBuffer
from aegis_cluster.client.subscriptions import renaming
from aegis_cluster.testing import simulated
from tests.edits.programs import Deployments
from tests.edits.rollouts import seeds
from tests.planted import fails, find

pytestmark = pytest.mark.simulation

STEPS = 14
WEEK_US = 7 * 86_400 * 10**6
ANSWER_S = 10
"""Enough for retention to ask the queues, and for a killed worker to count as gone."""


class Broken(Exception):
    pass


class Line:
    """A topic, the application's part that handles it, and the list of its work."""

    events = ("send", "send", "deploy", "stop", "kill", "grow")

    def __init__(self, topic, chance, deployments):
        self.topic, self.chance, self.deployments = topic, chance, deployments
        self.name = "first"
        self.version = None
        self.accepted, self.removed, self.failing = [], set(), {}
        self.done = Counter()
        self.may_repeat = set()
        self._numbers = itertools.count()

    @property
    def open(self):
        return [n for n in self.accepted if n not in self.done and n not in self.removed]

    def handle(self, number):
        assert number not in self.removed, "it is done after its removal"
        if self.failing.get(number, 0) > 0:
            self.failing[number] -= 1
            raise Broken(number)
        self.done[number] += 1

    def numbers(self, failures):
        numbers = [next(self._numbers) for _ in range(self.chance.randint(1, 4))]
        self.failing |= {number: self.chance.choice(failures) for number in numbers}
        return numbers

    async def publish(self, engine, numbers):
        topic = self.topic
        match self.chance.choice(["publish", "many", "channel", "send", "post", "tx", "later"]):
            case "many":
                await engine.publish_many(topic, numbers)
            case "channel":
                await engine.channel(topic).publish_many(numbers)
            case "send":
                async with engine.producer() as producer:
                    for number in numbers:
                        await producer.send(topic, number, key=f"{number}")
            case "post":
                async with engine.producer() as producer:
                    for number in numbers:
                        producer.post(topic, number)
            case "tx":
                async with engine.producer(transactional_id=topic) as p, p.transaction() as tx:
                    await tx.send_many(topic, numbers)
            case way:
                for number in numbers:
                    await engine.publish(topic, number, delay=1 if way == "later" else None)
                await asyncio.sleep(2)
        self.accepted += numbers

    async def deploy(self, _engine):
        await self.stop(None)
        self.version = await self.deployments.start(self.running)

    async def stop(self, _engine):
        if self.version is not None:
            await self.version.end()
        self.version = None

    async def kill(self, _engine):
        if self.version is not None:
            await self.version.end("killed")
            self.may_repeat |= {*self.done}
            await asyncio.sleep(ANSWER_S + 5)
        self.version = None

    async def grow(self, engine):
        count = (await engine.describe_topic(self.topic)).partitions
        await engine.alter_topic(self.topic, partitions=count + 1)

    async def finish(self, engine):
        self.failing = {number: count for number, count in self.failing.items() if count < 3}
        await self.deploy(engine)
        for _ in range(40):
            if not self.open:
                break
            await self.replay(engine)
            await asyncio.sleep(2)
        assert not self.open, f"{self.topic} has lost work"

    async def replay(self, engine):
        pass

    async def before_weeks(self, engine):
        await self.stop(engine)

    async def judge(self, _engine):
        assert not self.removed & {*self.done}, f"{self.topic} has done removed work"


class Group(Line):
    """It works at least once. A topic keeps no message for a group, so that catches up in time."""

    async def send(self, engine):
        await self.publish(engine, self.numbers([0, 0, 1, 2]))

    async def before_weeks(self, engine):
        await self.finish(engine)
        await self.stop(engine)

    async def read(self, engine):
        way = self.chance.choice(["each", "poll", "batches", "object", "manual"])
        catches_inside = self.chance.random() < 0.5
        while True:
            if way in ("object", "manual"):
                mode = "manual" if way == "manual" else "auto"
                reader = engine.subscribe(self.topic, SubscribeConfig("all", ack_mode=mode))
            else:
                reader = engine.subscribe(self.topic, group="all")
            with suppress(Broken):
                async with reader:
                    while catches_inside and way in ("each", "poll", "object"):
                        with suppress(Broken):
                            await self.loop(reader, way)
                    await self.loop(reader, way)

    async def loop(self, reader, way):
        while way == "poll":
            for message in await reader.poll(3):
                self.handle(message.payload)
        if way == "batches":
            async for batch in reader.batches():
                for number in batch.values:
                    self.handle(number)
        async for message in reader:
            self.handle(message.payload)
            if way == "manual":
                await message.ack()

    @asynccontextmanager
    async def running(self, engine):
        async with asyncio.TaskGroup() as group:
            reading = group.create_task(self.read(engine))
            yield
            reading.cancel()


class Queue(Line):
    """Plain messages, for a worker or a loop."""

    events = (*Line.events, "rename", "replay", "dismiss", "purge")

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.kind = self.chance.choice(self.kinds)
        self.options = self.chance.choice([{}, {}, {"dead_letter": f"{self.topic}.dead"}])
        self.exists = False
        self.handler = self.chance.randrange(4)
        self.earlier_name = self.renamed_from = None
        self._names = (f"name-{number}" for number in itertools.count())

    kinds = ("worker", "worker", "run", "loop")

    def queue(self, engine):
        return engine.persistent_subscription(self.topic, self.name, **self.options)

    async def send(self, engine):
        await self.publish(engine, self.numbers([0, 0, 1, 99, 99]))

    async def before_weeks(self, engine):
        if not self.exists:  # only a queue makes a plain message a piece of work
            await self.deploy(engine)
        await self.stop(engine)

    async def deploy(self, engine):
        await super().deploy(engine)
        self.exists = True

    def part(self, engine):
        Queue.current = self

        async def function(job):
            """As in the guide, it has no state but its engine."""
            assert engine is not None
            Queue.current.handle(job.payload)

        async def closure(job):
            self.handle(job.payload)

        return [function, closure, self.method, partial(Queue.method, self)][self.handler]

    async def method(self, job):
        self.handle(job.payload)

    @asynccontextmanager
    async def running(self, engine):
        if self.kind == "worker":
            options = {**self.options, "renamed_from": self.renamed_from}
            async with Background(
                engine, Worker(self.topic, self.name, self.part(engine), **options)
            ):
                yield
            return
        async with self.queue(engine) as queue, asyncio.TaskGroup() as group:
            stopping = asyncio.Event()
            working = (
                queue.run(self.part(engine)) if self.kind == "run" else self.loop(queue, stopping)
            )
            group.create_task(working)
            yield
            stopping.set()
            queue.stop()

    async def loop(self, queue, stopping):
        while not stopping.is_set():
            for job in await queue.poll():
                try:
                    self.handle(job.payload)
                except Broken as error:
                    await job.nack(reason=error)
                else:
                    await job.ack()

    async def rename(self, engine):
        if self.kind in ("run", "loop") or not self.exists:
            return
        await self.stop(engine)
        old, self.name = self.name, self.earlier_name or next(self._names)
        self.renamed_from = self.chance.choice([old, old, None])
        try:
            await self.deploy(engine)
        except ConfigError:  # a refusal loses nothing
            self.name, self.renamed_from = old, None
        else:
            self.earlier_name = old
            if self.chance.random() < 0.5:  # or else the next renaming is a rollback
                await self.delete_earlier(engine)

    async def delete_earlier(self, engine):
        if self.earlier_name:
            await engine.persistent_subscription(self.topic, self.earlier_name).delete()
            self.earlier_name = None

    async def replay(self, engine):
        if self.exists:
            await self.queue(engine).replay_parked()
            if self.options:
                await self.queue(engine).replay_dead_letters()

    def number_of(self, payload):
        return payload

    async def dismiss(self, engine):
        if self.exists:
            parked = await self.queue(engine).parked()
            assert all(it.message for it in parked), f"{self.topic} has lost failed work"
            await self.queue(engine).dismiss_parked(parked)
            self.removed |= {self.number_of(it.message.payload) for it in parked}

    async def purge(self, engine):
        """A purge says that it drops what waits, and spares what has failed."""
        if not self.exists:
            return
        await self.stop(engine)
        queue = self.queue(engine)
        await queue.purge()
        failed = [it.message for it in await queue.parked()]
        failed += [it.message for it in await queue.dead_letters()] if self.options else []
        self.removed |= {*self.open} - {self.number_of(it.payload) for it in failed if it}

    async def judge(self, engine):
        await super().judge(engine)
        repeated = {number for number, count in self.done.items() if count > 1}
        assert repeated <= self.may_repeat, f"{self.topic} has repeated work"


class Tasks(Queue):
    events = (*Queue.events, "cancel", "delete", "second_queue")
    kinds = ("worker", "typed")

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.ids, self.named = {}, set()

    before_weeks = Line.before_weeks

    def number_of(self, payload):
        return payload["number"]

    def typed(self):
        tasks = TaskQueue(self.topic, self.name, **self.options)

        @tasks.task
        async def work(number: int) -> int:
            self.handle(number)
            return number

        return tasks, work

    def part(self, _engine):
        async def work(job):
            self.handle(job.payload["number"])
            return job.payload["number"]

        return work

    def running(self, engine):
        if self.kind == "typed":
            return Background(engine, self.typed()[0])
        return super().running(engine)

    async def enqueue(self, engine, number, transaction=None, **options):
        if self.kind == "typed":
            self.exists = True
            options["transaction" if transaction else "engine"] = transaction or engine
            return await self.typed()[1].using(**options).enqueue(number)
        if not options and not transaction and self.chance.random() < 0.3:
            return (await engine.enqueue_many(self.topic, [{"number": number}]))[0]
        return await (transaction or engine).enqueue(self.topic, {"number": number}, **options)

    async def send(self, engine):
        for number in self.numbers([0, 0, 1, 99, 99]):
            named = [{"id": f"n{number}"}, {"unique": f"u{number}"}, {"delay": 1}]
            options = self.chance.choice([{}, {}, {}, *named])
            is_transactional = self.chance.random() < 0.2
            if is_transactional:
                async with engine.producer(transactional_id="tasks") as p, p.transaction() as tx:
                    task = await self.enqueue(engine, number, tx, **options)
            else:
                task = await self.enqueue(engine, number, **options)
            if options or is_transactional:
                self.named.add(number)
            self.ids[number] = task.id
            self.accepted.append(number)

    async def cancel(self, engine):
        for number in self.open[:2]:
            if await engine.task(self.ids[number]).cancel() and number not in self.done:
                self.removed.add(number)

    async def delete(self, engine):
        """The next deployment comes before retention takes what the deletion has released."""
        if self.exists:
            await self.stop(engine)
            await self.queue(engine).delete()
            self.name = self.chance.choice([self.name, next(self._names)])
            await self.deploy(engine)

    async def second_queue(self, engine):
        async def answer(_job):
            return "the answer of another queue"

        if self.exists:
            with suppress(ConfigError):
                second = Worker(self.topic, "audit", answer)
                version = await self.deployments.start(lambda its: Background(its, second))
                await asyncio.sleep(2)
                with suppress(Exception):
                    await version.end()
                await engine.persistent_subscription(self.topic, "audit").delete()

    async def judge(self, engine):
        await super().judge(engine)
        for number in self.done:
            status = await engine.task(self.ids[number]).status()
            is_forgotten = number in self.named and status.state == "unknown"
            assert status.state == "succeeded" or is_forgotten, f"{self.topic} hides done work"
            assert status.result in (number, None)


def run(kind, seed):
    chance = random.Random(seed)

    def do(*steps):
        async def main():
            async with StreamingEngine.connect(world.bootstrap) as engine:
                for step in steps:
                    await step(engine)

        world.run(main(), timeout=900)

    def wait(seconds):
        world.run(asyncio.sleep(seconds))

    with simulated(seed, nodes=1) as world:
        line = kind(kind.__name__.lower(), chance, Deployments(world))
        do(lambda engine: engine.create_topic(line.topic))
        for event in chance.choices([*line.events, "weeks", "restart"], k=STEPS):
            if event == "weeks":
                do(line.before_weeks)
                wait(1)
                world.scheduler.skip(chance.randint(2, 9) * WEEK_US)
                wait(ANSWER_S)
            elif event == "restart":
                world.nodes[0].kill()
                world.nodes[0].start()
                line.may_repeat |= {*line.accepted}
            else:
                do(getattr(line, event))
            wait(chance.choice([0, 0.1, 3, 20]))
        do(line.send, line.finish, lambda _: asyncio.sleep(3), line.judge, line.stop)


@seeds(6)
@pytest.mark.parametrize("kind", [Group, Queue, Tasks])
def test_accepted_work_is_done_or_was_removed_by_a_command(kind, seed):
    run(kind, seed)


def queues_hold_nothing(patch):
    patch.setattr(holds, "_needed_by", lambda *_: ())


def tasks_without_a_queue_expire(patch):
    patch.setattr(TaskTable, "awaits_queue", False)


def a_new_group_begins_at_the_end(patch):
    patch.setattr(SubscribeConfig, "first", Offset.LATEST)


def a_caught_error_acknowledges(patch):
    patch.setattr(ReadBuffer, "to_repeat", lambda self: self.delivery.take_back())


def a_renamed_worker_begins_anew(patch):
    async def unrelated(*_):
        return renaming.Succession()

    patch.setattr(renaming, "_without_tasks", unrelated)


def a_successor_forgets_finished_tasks(patch):
    patch.setattr(LiveSubscriptions, "note_finished", lambda *_: None)


@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("kind", "mistake"),
    [
        (Queue, queues_hold_nothing),
        (Tasks, tasks_without_a_queue_expire),
        (Group, a_new_group_begins_at_the_end),
        (Group, a_caught_error_acknowledges),
        (Queue, a_renamed_worker_begins_anew),
        (Tasks, a_successor_forgets_finished_tasks),
    ],
)
def test_a_planted_mistake_is_found(kind, mistake):
    find(mistake, fails(partial(run, kind), match="work"), seeds=100)
