"""Processes flights in three stages exactly once, while worker processes are killed at random.

    aegis cluster up
    python flights_exactly_once.py tcp://127.0.0.1:7101                     some thousand flights
    python flights_exactly_once.py tcp://127.0.0.1:7101 flights.csv.gz      a file like the sample

Three processes work on each stage: `clean` keeps the needed fields, `route` changes the key to the
carrier, and `count` counts the flights of each carrier. A stage writes its results and commits its
offsets in one transaction, so each flight counts exactly once, whichever process is killed. In the
end, the sums are compared with a plain count of the file; the exit code is 0 if they are equal.
"""

from __future__ import annotations

import argparse
import asyncio
import csv
import gzip
import random
import sys
import time
import uuid
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING

from aegis_cluster import (
    AegisError,
    Message,
    ProducerConfig,
    ReceivedMessage,
    StreamingEngine,
    SubscribeConfig,
)
from aegis_cluster.errors import GroupNotFound

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    Stage = Callable[[list[ReceivedMessage]], Iterable[Message]]

SAMPLE = Path(__file__).parent.parent / "tests" / "data" / "flights-sample.csv.gz"
WORKERS = 3
PARTITIONS = 6
PER_TRANSACTION = 1_000
TIMEOUT_S = 300.0


# ---- stages


def clean(messages: list[ReceivedMessage]) -> Iterator[Message]:
    """Keep the needed fields of each row, keyed by aircraft."""
    for message in messages:
        row = message.payload
        flight = {"carrier": row["carrier"], "flown": row["dep_time"] != "NA"}
        yield Message(key=row["tailnum"], payload=flight)


def route(messages: list[ReceivedMessage]) -> Iterator[Message]:
    """Key each flight by its carrier, so that one partition has all flights of a carrier."""
    for message in messages:
        yield Message(key=message.payload["carrier"], payload=message.payload)


def count(messages: list[ReceivedMessage]) -> Iterator[Message]:
    """Count the flights of each carrier among these messages."""
    for carrier, more in Counter(message.key for message in messages).items():
        yield Message(key=carrier, payload=more)


STAGES: dict[str, Stage] = {"clean": clean, "route": route, "count": count}


def topics_of(run: str) -> list[str]:
    """The topic that the first stage reads, and those that the stages write."""
    return [f"{run}.rows", *(f"{run}.{stage}" for stage in STAGES)]


def group_of(run: str, stage: str) -> str:
    return f"{run}-{stage}"


# ---- a worker process, which takes part in every stage


async def work(address: str, run: str, worker: str) -> None:
    """Run all stages until the process is killed."""
    topics = topics_of(run)
    async with StreamingEngine.connect(address) as engine, asyncio.TaskGroup() as tasks:
        for (name, stage), source, sink in zip(STAGES.items(), topics, topics[1:], strict=False):
            producer = ProducerConfig(
                transactional_id=f"{group_of(run, name)}-{worker}", transaction_timeout="5s"
            )
            subscriber = SubscribeConfig(
                group_id=group_of(run, name),
                start="earliest",
                delivery_mode="exactly_once",
                session_timeout="3s",
            )
            tasks.create_task(run_stage(engine, stage, source, sink, subscriber, producer))


async def run_stage(
    engine: StreamingEngine,
    stage: Stage,
    source: str,
    sink: str,
    reading: SubscribeConfig,
    writing: ProducerConfig,
) -> None:
    async with (
        engine.subscribe(source, reading) as subscriber,
        engine.producer(writing) as producer,
    ):
        while True:
            messages = await subscriber.poll(PER_TRANSACTION, timeout=1.0)
            if not messages:
                continue
            try:
                async with producer.transaction(subscriber) as transaction:
                    for message in stage(messages):
                        await transaction.send(sink, message)
                    await transaction.send_offsets(subscriber)
            except AegisError as error:
                # The transaction was committed or aborted as a whole; the subscriber continues at
                # the committed offsets.
                print(f"{writing.transactional_id}: {error}", file=sys.stderr, flush=True)


# ---- the main process, which kills workers


class Workers:
    """Worker processes, which are started again under the same names."""

    def __init__(self, address: str, run: str) -> None:
        self._command = (sys.executable, __file__, address, "--run", run, "--worker")
        self._running: dict[str, asyncio.subprocess.Process] = {}

    async def start_missing(self) -> None:
        for name in (str(number) for number in range(WORKERS)):
            process = self._running.get(name)
            if process is None or process.returncode is not None:
                self._running[name] = await asyncio.create_subprocess_exec(*self._command, name)

    async def kill(self, name: str) -> None:
        process = self._running[name]
        if process.returncode is None:
            process.kill()
            await process.wait()

    async def stop(self) -> None:
        for name in list(self._running):
            await self.kill(name)


def rows_of(file: Path) -> list[dict[str, str]]:
    with gzip.open(file, "rt", newline="") as text:
        return list(csv.DictReader(text))


async def is_done(engine: StreamingEngine, run: str) -> bool:
    """Whether every stage has read everything that the previous one has written, and no open
    transaction, such as that of a killed worker, holds back the sums."""
    for stage in STAGES:
        try:
            lag = await engine.group(group_of(run, stage)).lag()
        except GroupNotFound:  # no worker has started yet
            return False
        if len(lag) < PARTITIONS or any(lag.values()):
            return False
    ends = await engine.offsets(topics_of(run)[-1])
    return all(end.last_stable_offset == end.high_watermark for end in ends.values())


async def publish_and_kill(
    engine: StreamingEngine,
    workers: Workers,
    run: str,
    rows: list[dict[str, str]],
    kills: int,
    rng: random.Random,
) -> None:
    """Publish the rows in parts, and kill a worker after each part except the last."""
    topic = topics_of(run)[0]
    for number in range(kills + 1):
        part = rows[number :: kills + 1]
        await workers.start_missing()
        await engine.publish_many(topic, part, keys=[row["tailnum"] for row in part])
        if number < kills:
            await asyncio.sleep(rng.uniform(0.1, 2.0))
            await workers.kill(str(rng.randrange(WORKERS)))


async def wait_until_done(engine: StreamingEngine, workers: Workers, run: str) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while not await is_done(engine, run):
            await workers.start_missing()
            await asyncio.sleep(0.2)


async def watch(address: str, file: Path, kills: int, seed: int) -> int:
    rows = rows_of(file)
    run = f"flights-{uuid.uuid4().hex[:8]}"
    print(f"SEED {seed}, run {run}: {len(rows):,} flights, {kills} kills", flush=True)
    begin = time.monotonic()
    async with StreamingEngine.connect(address) as engine:
        for topic in topics_of(run):
            await engine.create_topic(topic, partitions=PARTITIONS)
        workers = Workers(address, run)
        try:
            await publish_and_kill(engine, workers, run, rows, kills, random.Random(seed))
            await wait_until_done(engine, workers, run)
        finally:
            await workers.stop()
        found: Counter[str] = Counter()
        for message in await engine.history(topics_of(run)[-1], 10 * len(rows)):
            found[str(message.key)] += message.payload
    wanted = Counter(row["carrier"] for row in rows)
    for carrier in sorted(wanted | found):
        same = "" if wanted[carrier] == found[carrier] else "   <- differs"
        print(f"{carrier}  file {wanted[carrier]:>7,}  pipeline {found[carrier]:>7,}{same}")
    equal = wanted == found
    took = time.monotonic() - begin
    print(f"{kills} kills, {took:.0f} s: {'equal' if equal else 'NOT equal'}", flush=True)
    return 0 if equal else 1


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("address", help="of the cluster, such as tcp://127.0.0.1:7101")
    parser.add_argument("file", nargs="?", type=Path, default=SAMPLE)
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(2**32))
    parser.add_argument("--run", help=argparse.SUPPRESS)
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker is not None:
        asyncio.run(work(options.address, options.run, options.worker))
        return 0
    if not options.file.exists():
        parser.error(f"There is no file {options.file}. The repository has some in tests/data.")
    return asyncio.run(watch(options.address, options.file, options.kills, options.seed))


if __name__ == "__main__":
    sys.exit(main())
