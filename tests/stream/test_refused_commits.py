"""Every record counts once while commits are refused, aborted or unanswered and workers change."""

from __future__ import annotations

import asyncio
import random
from collections import Counter, defaultdict
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster import Message, Offset, StreamingEngine, SubscribeConfig, TopicConfig
from aegis_cluster.client.message import from_ms
from aegis_cluster.client.publish.transaction import Transaction
from aegis_cluster.errors import MemberFenced, OutcomeUnknown, TransactionAborted
from aegis_cluster.stream import Count, StreamProcessor
from aegis_cluster.testing import simulated

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.stream.running import Running

pytestmark = pytest.mark.slow

COUNT = 2_000
PART = 100
MOVES = {300, 700, 1_100, 1_500}
"""After each of these numbers of records, a worker stops and starts again."""
GROUPS = 11


def plant(monkeypatch: pytest.MonkeyPatch, rng: random.Random) -> None:
    """Make commits fail now and then, in each possible way."""
    send_offsets, end = Transaction.send_offsets, Transaction._end_committed

    async def sent(transaction: Transaction, *arguments: Any, **more: Any) -> None:
        if rng.random() < 0.15:
            raise MemberFenced("Planted.")
        await send_offsets(transaction, *arguments, **more)
        if rng.random() < 0.1:
            raise TransactionAborted("Planted.")

    async def ended(transaction: Transaction) -> None:
        if rng.random() < 0.05:
            transaction._rewind()
            await transaction._drop(None)
            raise OutcomeUnknown("Planted: it was never asked for.")
        await end(transaction)
        if rng.random() < 0.1:
            transaction._rewind()
            raise OutcomeUnknown("Planted: it is committed.")

    monkeypatch.setattr(Transaction, "send_offsets", sent)
    monkeypatch.setattr(Transaction, "_end_committed", ended)


async def started(engine: StreamingEngine, directory: Path) -> Running:
    processor = StreamProcessor(
        engine,
        "app",
        state_dir=directory,
        idle_timeout=timedelta(seconds=1),
        commit_interval=timedelta(milliseconds=20),
    )
    source = processor.source("in")
    source.aggregate(Count()).sink("running")
    windowed = source.key_by(lambda n: n % GROUPS).window(
        timedelta(seconds=PART), grace=timedelta(seconds=COUNT)
    )
    return await windowed.aggregate(Count()).sink("windows").start()


async def everything(engine: StreamingEngine, topic: str, count: int) -> list[Any]:
    """Return the first `count` messages, and those that arrive shortly after."""
    found: list[Any] = []
    async with engine.subscribe(topic, SubscribeConfig(start=Offset.EARLIEST)) as subscriber:
        while len(found) < count:
            found += await subscriber.poll(timeout=1)
        return found + await subscriber.poll(timeout=1)


@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.simulation)])
def test_every_record_counts_once_when_commits_fail(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = random.Random(seed)

    async def work() -> None:
        async with StreamingEngine.connect(world.bootstrap) as engine:
            for topic in ("in", "running", "windows"):
                await engine.create_topic(topic, TopicConfig(partitions=2))
            workers = [await started(engine, tmp_path / str(number)) for number in range(2)]
            with monkeypatch.context() as planted:
                plant(planted, rng)
                for at in range(0, COUNT, PART):
                    numbers = range(at, at + PART)
                    await engine.publish_many(
                        "in",
                        [Message(f"k{n % 7}", n, timestamp=from_ms(n * 1000)) for n in numbers],
                    )
                    await asyncio.sleep(0.1)  # so that there are many commits
                    if at in MOVES:
                        which = rng.randrange(2)
                        await workers[which].stop()
                        workers[which] = await started(engine, tmp_path / str(which))
            last = [Message(f"k{n}", n, timestamp=from_ms(10**8)) for n in range(7)]
            await engine.publish_many("in", last)
            wanted = Counter((str(n % GROUPS), n // PART * PART) for n in range(COUNT))
            windows = await everything(engine, "windows", len(wanted))
            counts = await everything(engine, "running", COUNT + len(last))
            for worker in workers:
                await worker.stop()
        starts = {from_ms(at * 1000).isoformat(): at for at in range(0, COUNT, PART)}
        found = [((m.key, starts[m.headers["window-start"]]), m.payload) for m in windows]
        assert sorted(found) == sorted(wanted.items())
        by_key = defaultdict(list)
        for message in counts:
            by_key[message.key].append(message.payload)
        assert all(some == list(range(1, len(some) + 1)) for some in by_key.values())
        assert len(counts) == COUNT + len(last)

    with simulated(seed) as world:
        world.run(work())


def test_slow_commits_leave_most_of_the_time_to_a_backlog_of_small_batches(monkeypatch, tmp_path):
    async def slowly(transaction):
        commits.append(transaction)
        await asyncio.sleep(0.3)
        await end(transaction)

    async def step(value):
        await asyncio.sleep(0.01)
        return value

    async def work():
        async with StreamingEngine.connect(world.bootstrap) as engine:
            for topic in ("in", "out"):
                await engine.create_topic(topic, partitions=1)
            for number in range(200):
                await engine.publish("in", number)
            monkeypatch.setattr(Transaction, "_end_committed", slowly)
            app = StreamProcessor(engine, "app", state_dir=tmp_path)
            running = await app.source("in").map(step).sink("out").start()
            assert (await running.finish(close_windows=True)).written == 200

    commits, end = [], Transaction._end_committed
    with simulated(0) as world:
        world.run(work())
    assert 2 <= len(commits) <= 5  # two seconds of work; each interval would make it twenty
