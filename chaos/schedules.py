"""A year of schedules in three time zones, with three workers and faults, against cronsim's list.

Time is skipped from one stop to the next. Most stops are at a tick, at which a fault strikes; the
others lie around the changes of summer time. After each, the topic has exactly the ticks so far.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from datetime import UTC, datetime, timedelta
from itertools import pairwise, takewhile
from typing import TYPE_CHECKING, Final
from zoneinfo import ZoneInfo

from cronsim import CronSim

from aegis_cluster import Schedule, StreamingEngine
from aegis_cluster.client.message import from_ms
from aegis_cluster.testing.simulator.scheduler import MS, SECOND, START_MS
from aegis_cluster.testing.world import World, simulated

if TYPE_CHECKING:
    from collections.abc import Iterator

    from aegis_cluster.testing.simulator.program import Program

CRONS: Final = {
    "Europe/Berlin": "30 2 * * *",  # an hour that is left out once, and repeated once
    "America/New_York": "*/30 0-3 * * SUN",  # follows real time through both
    "Australia/Lord_Howe": "15,45 1,2 * * *",  # changes by half an hour
}
WAIT_MAX_S: Final = 60


def problems_of(seed: int, stops: int = 100) -> list[str]:
    with simulated(seed) as world, world.scheduler.surroundings:
        return _Year(world).run(stops)


class _Year:
    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = random.Random(f"schedules {world.seed}")
        self._end = self._now + timedelta(days=366)
        self._expected = sorted(
            (tick.astimezone(UTC), zone)
            for zone, cron in CRONS.items()
            for tick in takewhile(
                self._end.__gt__, CronSim(cron, self._now.astimezone(ZoneInfo(zone)))
            )
        )
        self._published: Counter[tuple[datetime, str]] = Counter()
        self._tasks = [world.program("reader").start(self._read())]
        self._wait(3)
        self._workers = [self._start_worker() for _ in range(3)]
        self._wait(3)

    @property
    def _now(self) -> datetime:
        return from_ms(START_MS + self._world.scheduler.now_us // MS)

    def run(self, stops: int) -> list[str]:
        ticks = [tick for tick, _ in self._rng.sample(self._expected, stops)]
        for stop in sorted({*ticks, *self._around_changes(), self._end}):
            skipped = max(0.0, (stop - self._now).total_seconds() - self._rng.choice((0, 0.5)))
            self._world.scheduler.skip(round(skipped * SECOND))
            self._wait(
                max(0.0, (stop - self._now).total_seconds()) + self._rng.uniform(0, 0.2) ** 2
            )
            self._strike()
            if problems := self._judge():
                return [f"{self._now}: {problem}" for problem in problems]
        return []

    def _around_changes(self) -> Iterator[datetime]:
        hours = [self._now + timedelta(hours=hour) for hour in range(365 * 24)]
        for zone in map(ZoneInfo, CRONS):
            for before, after in pairwise(hours):
                if before.astimezone(zone).utcoffset() != after.astimezone(zone).utcoffset():
                    yield from (before, after)

    def _strike(self) -> None:
        number, node = self._rng.randrange(3), self._rng.choice(self._world.nodes)
        match self._rng.choice(("kill", "kill", "freeze", "power", "clock", "connections")):
            case "kill":
                self._workers[number].kill()
                self._workers[number] = self._start_worker()
            case "freeze":
                self._workers[number].pause()
                self._wait(self._rng.choice((1, 7)))
                self._workers[number].resume()
            case "power":
                node.lose_power()
                self._wait(1)
                node.start()
            case "clock":
                self._workers[0].wall_offset_us = self._rng.randint(-9, 9) * 86_400 * SECOND
            case _:
                self._world.network.reset_some(0.5)

    def _judge(self) -> list[str]:
        now = self._now
        due = Counter(row for row in self._expected if row[0] <= now)
        for _ in range(2 * WAIT_MAX_S):
            self._wait(0.5)
            if not due - self._published:
                break
        problems = [f"{zone} lacks {tick}" for tick, zone in due - self._published]
        problems += [f"{zone} has {tick} too often" for tick, zone in self._published - due]
        ended = (task for task in self._tasks if task.done() and not task.cancelled())
        return problems[:5] + [f"a program has ended: {task.exception()!r}" for task in ended]

    def _wait(self, seconds: float) -> None:
        scheduler = self._world.scheduler
        scheduler.run(scheduler.now_us + round(seconds * SECOND))

    def _start_worker(self) -> Program:
        program = self._world.program("worker")
        self._tasks.append(program.start(self._work()))
        return program

    async def _work(self) -> None:
        schedules = [
            Schedule("ticks", zone, zone, cron=cron, timezone=zone, missed="all")
            for zone, cron in CRONS.items()
        ]
        async with StreamingEngine.connect(self._world.bootstrap) as engine:
            await asyncio.gather(*(schedule.run(engine) for schedule in schedules))

    async def _read(self) -> None:
        async with StreamingEngine.connect(self._world.bootstrap) as engine:
            await engine.create_topic("ticks", retention="unlimited")
            async with engine.subscribe("ticks", start="earliest") as ticks:
                async for tick in ticks:
                    assert tick.timestamp is not None
                    self._published[tick.timestamp, tick.payload] += 1
