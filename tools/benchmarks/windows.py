"""Windows, exactly once: our processor beside Kafka Streams (a sum) and Quix Streams (a count).

The input is written once. In each turn a new application with one worker aggregates all of it by
customer and minute, and its committed results must equal a plain computation.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections import Counter
from contextlib import asynccontextmanager
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.bench import stream
from aegis_cluster.bench.figures import WrongCount
from aegis_cluster.errors import Unavailable
from aegis_cluster.host import children
from aegis_cluster.stream import Count, StreamProcessor, Sum
from tools.benchmarks import install, kafka
from tools.benchmarks.system import LOOK_S, RATE, RECORDS, new_name, rate_since

if TYPE_CHECKING:
    from collections.abc import Callable

    from tools.benchmarks.ours import Ours
    from tools.benchmarks.system import Figures, Work

    Result = tuple[tuple[int, str], int]
    """The start of a window in seconds with a customer, and the result in hundredths."""

QUIX: Final = "3.28.1"
WINDOW_S: Final = 60
CHUNK: Final = 10_000
HERE: Final = Path(__file__).parent


class Job(NamedTuple):
    """records: for each second of a turn. field: the one to sum; empty to count."""

    records: int
    customers: int
    field: str = ""


SUM, COUNT = Job(600_000, 1_000, "total"), Job(220_000, 10_000)


def prepare_streams() -> str:
    """Install Kafka Streams, and return its version. Raises `ConfigError`."""
    install.require("javac")
    _streams()
    return f"Kafka Streams {kafka.VERSION}"


def _streams() -> list[str]:
    artifact = f"org.apache.kafka:kafka-streams:{kafka.VERSION}"
    jars = install.jars(f"streams-{kafka.VERSION}", artifact)
    return [*kafka.JAVA_CLIENT, "-cp", f"{jars}/*", str(HERE / "WindowedSum.java")]


def prepare_quix() -> str:
    """Install Quix Streams, and return its version. Raises `ConfigError`."""
    _quix()
    return f"Quix Streams {QUIX}"


def _quix() -> list[str]:
    """It needs an older confluent-kafka than the rest of the comparison."""
    pip = (sys.executable, "-m", "pip", "install", f"quixstreams=={QUIX}", "--target")
    path = install.installed(f"quix-{QUIX}", sys.executable, lambda to: install.run(*pip, to))
    return ["env", f"PYTHONPATH={path}", sys.executable, "-P", str(HERE / "quix_count.py")]


async def fill(
    system: Ours | kafka.Kafka, job: Job, seconds: float
) -> tuple[str, int, list[Result]]:
    """Write the input; return its topic, its length, and the results of all windows."""
    count = max(5, round(job.records * seconds / CHUNK)) * CHUNK  # at least one window closes
    wanted: Counter[tuple[int, str]] = Counter()
    await system.create(source := new_name(), 3)
    for first in range(0, count, CHUNK):
        numbers = range(first, first + CHUNK)
        keys = [f"customer-{number * 7_919 % job.customers:08d}" for number in numbers]
        records = [stream.record(number) for number in numbers]
        for key, record in zip(keys, records, strict=True):
            record["customer_id"] = key
            start = int(record["created_at"]) // WINDOW_S * WINDOW_S
            wanted[start, key] += round(record.get(job.field, 1) * 100)
        await system.write_keyed(source, keys, records)
    return source, count, sorted(wanted.items())


def closed(results: list[Result]) -> list[Result]:
    """Return sorted results without the last window, which stays open."""
    return [result for result in results if result[0][0] < results[-1][0][0]]


def check(results: list[Result], wanted: list[Result]) -> None:
    """Raise `WrongCount` unless each wanted result is there once, and no other."""
    if sorted(results) != wanted:
        wrong = len(set(results) ^ set(wanted))
        raise WrongCount(f"There are {len(results)} results for {len(wanted)}; {wrong} differ.")


async def results_in(system: Ours, sink: str) -> list[Result]:
    """Read what a processor of ours has committed."""
    results = []
    async for key, value, headers in system.committed(sink):
        start = int(datetime.fromisoformat(headers["window-start"]).timestamp())
        results.append(((start, key), round(value * 100)))
    return results


@asynccontextmanager
async def _ours(job: Job, system: Ours, seconds: float) -> Work:
    """The clock runs from the end of the first tenth until the last record is committed."""
    engine = system.stage.engine
    source, count, wanted = await fill(system, job, seconds)

    async def turn() -> Figures:
        await system.create(sink := new_name(), 3)
        processor = StreamProcessor(engine, sink, state_dir=system.stage.directory)
        windows = processor.source(source, timestamp="created_at").window(
            timedelta(0, WINDOW_S), grace=0
        )
        windows.aggregate(Sum(job.field) if job.field else Count()).sink(sink)
        async with await processor.start() as running, asyncio.TaskGroup() as tasks:
            while (before := running.stats.processed) < count // 10:  # noqa: ASYNC110 - no event
                await asyncio.sleep(LOOK_S / 4)
            begun = time.perf_counter()
            while running.stats.processed < count:  # noqa: ASYNC110
                await asyncio.sleep(LOOK_S)
            tasks.create_task(running.stop())  # commits without waiting for the interval
            while [*(await engine.group(sink).lag()).values()] != [0] * 3:  # noqa: ASYNC110
                await asyncio.sleep(LOOK_S)
            figures = rate_since(begun, count - before)
        check(await results_in(system, sink), closed(wanted))
        return figures | {RECORDS: count}

    yield turn


@asynccontextmanager
async def _on_kafka(
    job: Job, program: Callable[[], list[str]], system: kafka.Kafka, seconds: float
) -> Work:
    """program: gets the name of a sink for each turn, and answers with its rate."""
    source, count, wanted = await fill(system, job, seconds)
    process = await children.start_async(
        [*program(), system.at["bootstrap.servers"], source, str(count)]
    )

    async def turn() -> Figures:
        assert process.stdin is not None
        assert process.stdout is not None
        await system.create(sink := new_name(), 3)
        process.stdin.write(f"{sink}\n".encode())
        if not (rate := await process.stdout.readline()):
            raise Unavailable(f"The processor has ended with {await process.wait()}.")
        results = []
        async for key, value, _ in system.committed(sink):
            result = json.loads(value)
            results.append(((result["start"] // 1_000, key), round(result["value"] * 100)))
        if job is SUM:  # Kafka Streams sends updates; holding them back would cost it a store
            check([*dict(results).items()], wanted)
        else:
            check(results, closed(wanted))
        return {RATE: float(rate), RECORDS: count}

    try:
        yield turn
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


our_sum, streams = partial(_ours, SUM), partial(_on_kafka, SUM, _streams)
our_count, quix = partial(_ours, COUNT), partial(_on_kafka, COUNT, _quix)
