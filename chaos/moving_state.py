"""The sources and sinks of processors with state grow again and again, under faults.

One writer at a time sends readings with rising times, so none is late, and a plain computation
gives the results of a run without growth.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
from collections import Counter, defaultdict
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster import Message
from aegis_cluster.errors import AegisError
from aegis_cluster.stream import Session, StreamProcessor, Sum
from aegis_cluster.testing.load.processors import run_until_replaced
from aegis_cluster.testing.load.workload import Workload
from aegis_cluster.testing.plan import draw_plan
from aegis_cluster.testing.simulation import Simulation
from aegis_cluster.testing.simulator.scheduler import MS, SECOND
from chaos.delayed_messages import patiently

if TYPE_CHECKING:
    from collections.abc import Iterator

    from aegis_cluster import StreamingEngine
    from aegis_cluster.stream import Record, State, Timer
    from aegis_cluster.testing.report import Report

    Results = dict[tuple[str, str], list[Any]]
    """By the name of a result and its key, the values in their order."""

READINGS: Final = "readings"
ALARMS: Final = "alarms"
RESULTS: Final = "results"
SENSORS: Final = "abcdefgh"
PARTITIONS_MAX: Final = 6
SIZE_S: Final = 8
GAP_S: Final = 3
QUIET_S: Final = 5
WITHIN_S: Final = 2
END_S: Final = 10**6
"""Readings of this time close all windows before them."""
STABLE_S: Final = 15
"""Results that have not changed for so long are taken as final."""


def processor(engine: StreamingEngine, **options: Any) -> StreamProcessor:
    app = StreamProcessor(engine, "tally", **options)
    readings = app.source(READINGS, timestamp="at")
    alarms = app.source(ALARMS, timestamp="at")
    windows = readings.window(timedelta(seconds=SIZE_S), grace=0).aggregate(_numbers)
    sizes = windows.map(len).key_by(lambda _: "all")
    results = {
        "total": readings.aggregate(Sum("n")),
        "window": windows,
        "size": sizes.window(timedelta(seconds=2 * SIZE_S), grace=0).aggregate(Sum()),
        "session": readings.window(Session(timedelta(seconds=GAP_S)), grace=0).aggregate(_numbers),
        "quiet": readings.process(_note, on_timer=_remind),
        "pair": readings.join(alarms, _pair, within=timedelta(seconds=WITHIN_S), grace=0),
    }
    for name, stream in results.items():
        stream.map(partial(_named, name)).sink(RESULTS)
    return app


def _named(name: str, value: Any) -> list[Any]:
    return [name, value]


def _numbers(window: Any) -> list[int]:
    return [reading["n"] for reading in window]


def _pair(reading: Any, alarm: Any) -> list[int]:
    return [reading["n"], alarm["n"]]


def _note(record: Record, state: State) -> None:
    """Set a timer that no later reading moves, so that its result follows from times alone."""
    state.set_timer(timedelta(seconds=QUIET_S), str(record.value["n"]))


def _remind(timer: Timer, _: State) -> Iterator[int]:
    yield int(timer.name)


def expected_of(readings: list[Any], alarms: list[Any]) -> Results:
    """Return the results for the values of both topics, each in the order of its numbers."""
    results: Results = defaultdict(list)
    for sensor in SENSORS:
        own = [reading for reading in readings if reading["sensor"] == sensor]
        results["total", sensor] = [*itertools.accumulate(_numbers(own))]
        own = [reading for reading in own if reading["at"] < END_S]
        results["quiet", sensor] = _numbers(own)
        for _, window in itertools.groupby(own, lambda reading: reading["at"] // SIZE_S):
            results["window", sensor].append(_numbers(window))
        for before, reading in zip([None, *own], own, strict=False):
            if before is None or reading["at"] - before["at"] > GAP_S:
                results["session", sensor].append([])
            results["session", sensor][-1].append(reading["n"])
        results["pair", sensor] = [
            _pair(reading, alarm)
            for reading in own
            for alarm in alarms
            if alarm["sensor"] == sensor and abs(alarm["at"] - reading["at"]) <= WITHIN_S
        ]
    sizes = Counter(each["at"] // (2 * SIZE_S) for each in readings if each["at"] < END_S)
    results["size", "all"] = [*sizes.values()]
    return {place: values for place, values in results.items() if values}


class MovingState(Workload):
    """A writer, an operator who adds partitions and aborts transactions, and workers."""

    fault_kinds = ("pause", "close", "kill", "kill", "replace")
    fault_every_us = 2 * SECOND
    longer_us = 8 * SECOND
    has_files = True

    async def prepare(self, engine: StreamingEngine) -> None:
        self.partitions = {topic: self.rng.choice((1, 2)) for topic in (READINGS, ALARMS, RESULTS)}
        for topic, count in self.partitions.items():
            await engine.create_topic(topic, partitions=count, exist_ok=True)
        self._numbers = itertools.count(1)
        self._options = {
            "commit_interval": timedelta(milliseconds=self.rng.choice((50, 300))),
            "standby_replicas": self.rng.choice((0, 1)),
            "idle_timeout": timedelta(seconds=self.rng.choice((1, 5))),
        }

    def begin(self) -> None:
        self.keep("input-writer", self._write)
        self.keep("input-operator", self._operate)
        first_s = self.rng.choice((0, 0, 0, 6))  # then the topics have grown before the first start
        for number in range(self.rng.choice((1, 2, 3))):
            name = f"worker-{number}"
            self.keep(name, partial(self._work, name, self.now_us + first_s * SECOND))

    def _message(self, sensor: str, at: int) -> Message:
        return Message(sensor, {"n": next(self._numbers), "sensor": sensor, "at": at})

    async def _write(self, engine: StreamingEngine) -> None:
        async with engine.producer(transactional_id="writer") as producer:
            while not self.have_faults_ended:
                async with producer.transaction() as tx:
                    # One time for all, since different keys cross a boundary in any order.
                    at = next(self._numbers) // 4
                    for _ in range(self.rng.randint(1, 6)):
                        topic = self.rng.choice((READINGS, READINGS, READINGS, ALARMS))
                        await tx.send(topic, self._message(self.rng.choice(SENSORS), at))
                await asyncio.sleep(self.rng.random() / 3)

    async def _operate(self, engine: StreamingEngine) -> None:
        while not self.have_faults_ended:
            await asyncio.sleep(self.rng.random() * 2)
            topic = self.rng.choice((READINGS, READINGS, READINGS, ALARMS, RESULTS))
            self.partitions[topic] = min(self.partitions[topic] + 1, PARTITIONS_MAX)
            with contextlib.suppress(AegisError):
                await engine.alter_topic(topic, partitions=self.partitions[topic], timeout=5)
                for transaction in await engine.list_transactions():
                    if transaction.state == "open" and transaction.transactional_id != "writer":
                        await engine.abort_transaction(transaction.transactional_id)

    async def _work(self, name: str, first_us: int, engine: StreamingEngine) -> None:
        await self.until(lambda: self.now_us >= first_us)
        app = processor(engine, state_dir=self.directory, **self._options)
        await run_until_replaced(self, name, await app.start())

    # ---- the end

    async def finish(self, engine: StreamingEngine) -> None:
        await self.until(lambda: not any(n.startswith("input") for n in self.running_programs))
        await patiently(partial(self._write_last, engine))
        info = await patiently(lambda: engine.cluster.topic(READINGS, engine.deadline(None)))
        self.counts["growths"] = len(info.growth.boundaries)
        sources = [await patiently(partial(_read, engine, topic)) for topic in (READINGS, ALARMS)]
        readings, alarms = (sorted((m.payload for m in each), key=_number) for each in sources)
        expected = expected_of(readings, alarms)
        found = await self._results(engine, sum(map(len, expected.values())))
        for place in sorted(expected.keys() | found.keys()):
            if (values := found.get(place, [])) != (wanted := expected.get(place, [])):
                self.report_violation(f"{place} has the results {values}, and not {wanted}")
        self.counts["readings"] = len(readings)

    async def _write_last(self, engine: StreamingEngine) -> None:
        async with engine.producer(transactional_id="writer") as producer:
            await engine.alter_topic(READINGS, partitions=self.partitions[READINGS] + 1)
            async with producer.transaction() as tx:
                await tx.send_many(READINGS, [self._message(sensor, END_S) for sensor in SENSORS])

    async def _results(self, engine: StreamingEngine, count: int) -> Results:
        """Read until there are as many results as expected and no more come, or none comes."""
        found: Results = defaultdict(list)
        async with engine.subscribe(RESULTS, start="earliest") as subscriber:
            while not self.problems and (
                messages := await subscriber.poll(timeout=STABLE_S if count > 0 else 2)
            ):
                count -= len(messages)
                for message in messages:
                    name, value = message.payload
                    found[name, str(message.key)].append(value)
        for (name, _), values in found.items():
            if name in ("pair", "quiet"):  # results of the same time have no order
                values.sort()
        return found


def _number(value: Any) -> int:
    return int(value["n"])


async def _read(engine: StreamingEngine, topic: str) -> list[Any]:
    found: list[Any] = []
    async with engine.subscribe(topic, start="earliest") as subscriber:
        while messages := await subscriber.poll(timeout=3):
            found += messages
    return found


class MovingStateSimulation(Simulation):
    workload_kinds = {"moving state": MovingState}  # noqa: RUF012 - as in the base class


def run_seed(seed: int) -> Report:
    """Run one seed to its end."""
    rng = random.Random(f"moving state {seed}")
    plan = draw_plan(rng)
    while plan.nodes != 3 or plan.shards > 1:
        plan = draw_plan(rng)
    kinds = ("kill", "power", "pause", "cut_node", "cut_leader", "reset", "step_down")
    plan.faults = dict.fromkeys(rng.sample(kinds, 3), 1)
    plan.workloads = ("moving state",)
    plan.producers = plan.readers = plan.partitions = 1
    plan.safety_us = 7 * SECOND
    plan.fault_every_us = rng.choice((1_000, 3_000)) * MS
    plan.write_every_us = 2 * SECOND
    plan.lease_us = plan.down_after_heal = 0
    return MovingStateSimulation(seed, plan).run()
