"""SQL over the flights, beside the quickest loop over `subscribe`; and the memory of an aggregate.

pandas is the judge.
"""

from __future__ import annotations

import asyncio
import importlib
import json
import math
import time
from collections import defaultdict
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Final

import psutil

from aegis_cluster.basics.concurrency.tasks import background_tasks
from aegis_cluster.bench.figures import WrongCount
from tools.benchmarks.flights import file
from tools.benchmarks.later import Figure
from tools.benchmarks.ours import nodes_in
from tools.benchmarks.system import RATE

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from pathlib import Path

    from aegis_cluster import StreamingEngine
    from tools.benchmarks.ours import Ours
    from tools.benchmarks.system import Figures, Work

type Totals = dict[str, tuple[int, float]]
"""The number of flights and the sum of their delays, by carrier."""

ROWS_MIN: Final = 75_000
"""A smaller file is repeated, to about the flights of three months."""
TOPIC: Final = "flights"
QUERY: Final = f"SELECT carrier, count(*), sum(dep_delay) FROM {TOPIC} GROUP BY 1"


async def by_sql(engine: StreamingEngine, _: int) -> Totals:
    rows = (row.values() for row in (await engine.sql(QUERY)).to_pylist())
    return {carrier: (count, delay or 0.0) for carrier, count, delay in rows}


async def by_loop(engine: StreamingEngine, count: int) -> Totals:
    """It takes many messages at a time, and knows where to stop."""
    totals: defaultdict[str, list[Any]] = defaultdict(lambda: [0, 0.0])
    async with engine.subscribe(TOPIC, start="earliest") as subscriber:
        while count:
            messages = await subscriber.poll(1_000)
            count -= len(messages)
            for message in messages:
                flight = message.payload
                total = totals[flight["carrier"]]
                total[0] += 1
                total[1] += flight["dep_delay"] or 0.0
    return {carrier: (flights, delay) for carrier, (flights, delay) in totals.items()}


class Flights:
    """The topic, with some copies of the file."""

    def __init__(self, engine: StreamingEngine) -> None:
        self._engine = engine
        self._frame = importlib.import_module("pandas").read_csv(file())
        self._copies = 0

    async def grow_to(self, times: int) -> None:
        payloads = json.loads(self._frame.to_json(orient="records"))
        while self._copies < times * math.ceil(ROWS_MIN / len(payloads)):
            await self._engine.publish_many(TOPIC, payloads)
            self._copies += 1

    async def seconds(self, way: Callable[[StreamingEngine, int], Awaitable[Totals]]) -> float:
        """Raises `WrongCount`."""
        begun = time.perf_counter()
        totals = await way(self._engine, self._copies * len(self._frame))
        seconds = time.perf_counter() - begun
        delays = self._frame.groupby("carrier").dep_delay
        if totals != {c: (len(d) * self._copies, d.sum() * self._copies) for c, d in delays}:
            raise WrongCount(f"The result of {way.__name__} is not that of pandas.")
        return seconds

    async def turn(self) -> Figures:
        count = self._copies * len(self._frame)
        return {
            RATE: count / await self.seconds(by_sql),
            "loop": count / await self.seconds(by_loop),
        }

    async def peak_mb(self) -> float:
        """The most memory of this process during the query."""
        process, sizes = psutil.Process(), []

        async def watch() -> None:
            while True:
                sizes.append(process.memory_info().rss)
                await asyncio.sleep(0.005)

        async with background_tasks(watch()):
            await self.seconds(by_sql)
        return max(sizes) / 2**20


@asynccontextmanager
async def sql(system: Ours, _seconds: float) -> Work:
    await system.create(TOPIC, 3)
    flights = Flights(system.stage.engine)
    await flights.grow_to(1)
    yield flights.turn


async def memory(directory: Path) -> list[Figure]:
    async with nodes_in(directory) as stage:
        await stage.make_topic(TOPIC)
        flights, peaks = Flights(stage.engine), {}
        for name, times in (("once", 1), ("ten times", 10)):
            await flights.grow_to(times)
            peaks[name] = await flights.peak_mb()
    title = "an aggregate over ten times the flights ÷ over once, memory of the client"
    return [Figure(title, peaks["ten times"] / peaks["once"], 1.1, True, peaks)]
