"""Each consumer loop is interrupted at every message, in every way. After a restart, or when the
loop is entered again, every message has been handled.

Signals need the main thread and real time, so the engine is embedded.
"""

from __future__ import annotations

import asyncio
import contextvars
import itertools
import signal
import sqlite3
import sys
from contextlib import ExitStack, closing, suppress
from typing import NamedTuple

import pytest

import aegis_cluster
from aegis_cluster import cdc, event, sync
from aegis_cluster.errors import Misuse
from tests.engine.interruptions.loops import BLOCKING, Async
from tests.waiting import WAIT_MAX_S

VALUES = [0, 1, 2, 3]
"""The last one is never interrupted, and shows that a reader has come to the end."""
CAUGHT = (KeyboardInterrupt, SystemExit, asyncio.CancelledError, TimeoutError, ZeroDivisionError)
NAMES = (f"job-{number}" for number in itertools.count())


class LoopHarness(NamedTuple):
    engine: object
    store: object
    changes: object
    producer: object


class Source(NamedTuple):
    """open: returns a reader for a job, in a world."""

    open: object
    loops: str
    is_acknowledged: bool = False


def group(**options):
    return lambda world, job: world.engine.subscribe(
        "numbers", group=job.name, start="earliest", **options
    )


def feed(**options):
    return lambda world, job: world.changes.subscribe(
        "numbers", cdc.CDCConfig(name=job.name, **options)
    )


LISTS = "poll poll_and_sort"
SOURCES = {
    "group": Source(
        group(), f"iterate step {LISTS} poll_and_commit poll_in_a_generator batches poll_batch"
    ),
    "typed": Source(group(type=int), "iterate poll"),
    "manual": Source(group(ack_mode="manual"), "iterate poll batches", is_acknowledged=True),
    "exactly once": Source(group(delivery_mode="exactly_once"), "poll_in_transactions"),
    "checkpoint": Source(
        lambda world, job: world.engine.subscribe("numbers", start="earliest"),
        "iterate step poll poll_batch",
    ),
    "queue": Source(
        lambda world, job: world.engine.persistent_subscription("numbers", job.name),
        "iterate step poll",
        is_acknowledged=True,
    ),
    "events": Source(
        lambda world, job: world.store.subscribe(position=job.checkpoint), f"iterate step {LISTS}"
    ),
    "event queue": Source(
        lambda world, job: world.store.persistent_subscription(job.name),
        "iterate poll",
        is_acknowledged=True,
    ),
    "changes": Source(feed(), "iterate step"),
    "change transactions": Source(feed(ack_mode="manual"), "transactions"),
}
WITHOUT_OWN_ITERATOR = {"step", "poll_and_sort", "poll_batch"}
"""Nothing shows these loops an ordinary error that the program catches within the block."""


class Job:
    """A program with its results, which is interrupted once."""

    def __init__(self, world, source, kind, at):
        self.name = next(NAMES)
        self.producer = world.producer
        self.source = source
        self.handled = []
        self.checkpoint = None
        self.is_stopped = False
        self.kind = kind
        self._at = at

    @property
    def is_done(self):
        if self.is_stopped:
            return True
        if "queue" in self.source:  # it has no order
            return set(self.handled) == set(VALUES)
        return self.handled[-1:] == VALUES[-1:]

    @staticmethod
    def value_of(item):
        if isinstance(item, int):
            return item
        if isinstance(item, event.Event):
            return item.data["number"]
        return item.new_row["id"] if isinstance(item, cdc.Insert) else item.payload

    def is_due(self, item):
        is_due = self.value_of(item) == self._at
        if is_due:
            self._at = None
        return is_due

    def interrupt(self):
        if self.kind == "break":
            self.is_stopped = True
        elif self.kind == "error":
            raise ZeroDivisionError
        else:
            signal.raise_signal(signal.SIGINT if self.kind == "Ctrl-C" else signal.SIGTERM)

    def finish(self, item):
        self.handled.append(self.value_of(item))
        if SOURCES[self.source].is_acknowledged and not isinstance(item, int):
            return item.ack()
        return None

    def handle(self, item):
        if self.is_due(item):
            self.interrupt()
        self.finish(item)

    def save_checkpoint(self, reader):
        if self.source in ("checkpoint", "events"):
            self.checkpoint = str(reader.checkpoint)


class AsyncJob(Job):
    async def handle(self, item):
        if self.is_due(item):
            if self.kind == "cancel":
                self.outside.run(asyncio.current_task().get_loop().call_soon, self.task.cancel)
            elif self.kind == "timeout":
                self.outside.run(self.timeout.reschedule, 0)
            else:
                self.interrupt()
            if not self.is_stopped:
                await asyncio.Event().wait()
        if acknowledging := self.finish(item):
            await acknowledging


def endings(loop, kind):
    """Where the program catches the exception, and whether it then enters the loop again."""
    if kind != "error":
        return ["inside", "outside", "again"]
    return ["outside"] if loop in WITHOUT_OWN_ITERATOR else ["inside", "outside"]


def cases(source, loop, kinds, is_complete):
    """Every kind at every message with each ending. Otherwise the endings take turns, and beyond
    groups so do the messages."""
    for number, kind in enumerate(kinds):
        places = VALUES[:-1]
        for at in places if is_complete or source == "group" else [places[number % len(places)]]:
            possible = endings(loop, kind)
            for ending in possible if is_complete else [possible[(number + at) % len(possible)]]:
                yield kind, at, ending


def check(job, loop, case, results):
    assert sorted(set(job.handled)) == VALUES, case
    if job.kind == "break" or loop in ("iterate", "step"):
        assert sorted(job.handled) == VALUES, case
    if job.source == "exactly once":
        assert [message.payload for message in results if message.key == job.name] == VALUES, case


@pytest.fixture(autouse=True)
def handlers():
    """Ctrl-C as in a terminal, and the usual handler of SIGTERM. They are unchanged at the end."""
    wanted = {signal.SIGINT: signal.default_int_handler, signal.SIGTERM: lambda *_: sys.exit(0)}
    before = {number: signal.signal(number, handler) for number, handler in wanted.items()}
    yield
    found = {number: signal.signal(number, handler) for number, handler in before.items()}
    assert found == wanted


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    """The same values as messages in two batches, as events, and as changes."""
    path = tmp_path_factory.mktemp("interruptions")
    with (
        closing(sqlite3.connect(path / "db", isolation_level=None)) as database,
        sync.StreamingEngine.open(path / "log", request_timeout=WAIT_MAX_S) as engine,
    ):
        database.execute("CREATE TABLE numbers (id INTEGER PRIMARY KEY)")
        engine.create_topic("numbers")
        engine.create_topic("results")
        store = sync.EventStore(engine)
        with (
            sync.CDCEngine(engine, cdc.SQLiteSource(path / "db")) as changes,
            changes.subscribe("numbers") as captured,
        ):
            for values in (VALUES[:3], VALUES[3:]):
                engine.publish_many("numbers", values)
                store.append("a", [event.Event("Counted", {"number": n}) for n in values])
                for value in values:
                    database.execute("INSERT INTO numbers VALUES (?)", [value])
                    next(captured)
    return path


every_loop = pytest.mark.parametrize(
    ("source", "loop"),
    [(name, loop) for name, source in SOURCES.items() for loop in source.loops.split()],
)
completely = pytest.mark.parametrize(
    "is_complete", [False, pytest.param(True, marks=pytest.mark.release)], ids=["some", "all"]
)


class TestBlocking:
    @pytest.fixture(scope="class")
    @staticmethod
    def world(directory):
        with ExitStack() as stack:
            engine = sync.StreamingEngine.open(directory / "log", request_timeout=WAIT_MAX_S)
            stack.enter_context(engine)
            changes = sync.CDCEngine(engine, cdc.SQLiteSource(directory / "db"), connector=False)
            producer = stack.enter_context(engine.producer(transactional_id="blocking"))
            yield LoopHarness(
                engine, sync.EventStore(engine), stack.enter_context(changes), producer
            )

    @staticmethod
    def run(world, job, loop, ending):
        reader = SOURCES[job.source].open(world, job)
        with suppress(*CAUGHT), reader:
            if job.source == "checkpoint":
                reader.seek_checkpoint(job.checkpoint)
            with suppress(*(() if ending == "outside" else CAUGHT)):
                loop(reader, job)
            job.is_stopped = False
            if ending == "again" and not job.is_done:
                loop(reader, job)
        job.is_stopped = False
        job.save_checkpoint(reader)

    @every_loop
    @completely
    def test_every_message_is_handled(self, world, source, loop, is_complete):
        for case in cases(source, loop, ["Ctrl-C", "SIGTERM", "error", "break"], is_complete):
            kind, at, ending = case
            job = Job(world, source, kind, at)
            self.run(world, job, BLOCKING[loop], ending)
            if not job.is_done:
                self.run(world, job, BLOCKING[loop], "outside")
            results = world.engine.history("results", 9) if source == "exactly once" else []
            check(job, loop, case, results)

    def test_a_transaction_with_interrupted_work_is_not_committed(self, world):
        job = Job(world, "exactly once", "Ctrl-C", 1)

        def commit_after_ctrl_c(reader):
            with world.producer.transaction() as tx:
                with suppress(KeyboardInterrupt):
                    for message in reader.poll(timeout=WAIT_MAX_S):
                        tx.send("results", message.payload, key=job.name)
                        job.handle(message)
                tx.send_offsets(reader)

        with SOURCES[job.source].open(world, job) as reader:
            with pytest.raises(Misuse, match="interrupted"):
                commit_after_ctrl_c(reader)
            BLOCKING["poll_in_transactions"](reader, job)
        check(job, "poll", None, world.engine.history("results", 9))


class TestAsync:
    @pytest.fixture(scope="class")
    @staticmethod
    def runner():
        with asyncio.Runner() as runner:
            yield runner

    @pytest.fixture(scope="class")
    @staticmethod
    def world(directory, runner):
        engine = aegis_cluster.StreamingEngine.open(directory / "log", request_timeout=WAIT_MAX_S)
        runner.run(engine.start())
        changes = cdc.CDCEngine(engine, cdc.SQLiteSource(directory / "db"), connector=False)
        runner.run(changes.__aenter__())
        producer = runner.run(entered(lambda: engine.producer(transactional_id="async")))
        yield LoopHarness(engine, event.EventStore(engine), changes, producer)
        runner.run(changes.close())
        runner.run(engine.close())

    @staticmethod
    async def run(world, job, loop, ending):
        job.task = asyncio.current_task()
        job.outside = contextvars.copy_context()
        reader = SOURCES[job.source].open(world, job)
        with suppress(*CAUGHT):
            async with reader:
                if job.source == "checkpoint":
                    await reader.seek_checkpoint(job.checkpoint)
                with suppress(*(() if ending == "outside" else CAUGHT)):
                    async with asyncio.timeout(None) as job.timeout:
                        await loop(reader, job)
                job.is_stopped = False
                if ending == "again" and not job.is_done:
                    await loop(reader, job)
        job.is_stopped = False
        job.save_checkpoint(reader)

    @every_loop
    @completely
    def test_every_message_is_handled(self, runner, world, source, loop, is_complete):
        kinds = ["Ctrl-C", "SIGTERM", "cancel", "timeout", "error", "break"]
        for case in cases(source, loop, kinds, is_complete):
            kind, at, ending = case
            if loop == "poll_in_a_generator" and kind == "error":
                ending = "outside"  # the event loop closes an async generator later
            job = AsyncJob(world, source, kind, at)
            runner.run(self.run(world, job, getattr(Async, loop), ending))
            if not job.is_done:
                runner.run(self.run(world, job, getattr(Async, loop), "outside"))
            is_transactional = source == "exactly once"
            results = runner.run(results_of(world)) if is_transactional else []
            check(job, loop, case, results)


async def results_of(world):
    return await world.engine.history("results", 9)


async def entered(make):
    return await make().__aenter__()
