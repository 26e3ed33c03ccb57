"""Stream processors count readings exactly once, while they are killed, replaced and paused.

The idea: one or two processes run the same topology, and at the end their results are compared with
a plain computation over the source topic. Some readings are dated centuries ahead, as from a device
with a wrong clock, and some are so old that their window is closed.

The rule it protects: each reading counts once in the total of its sensor, and once in its window or
among the late ones. A reading is late only if an earlier one with a correct date has closed its
window.

In this simulated workload, `keep` runs a process and restarts it after faults, `running_programs`
names those that still run, and `disturb` kills, cancels, pauses or replaces one.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from contextlib import suppress
from datetime import timedelta
from operator import add
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.client.message import Message
from aegis_cluster.client.topics import TopicConfig
from aegis_cluster.errors import AegisError
from aegis_cluster.stream import Count, StreamProcessor
from aegis_cluster.testing.load.workload import PAUSES_US, Workload
from aegis_cluster.testing.simulator.scheduler import SECOND, START_MS

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.stream.running import Running

READINGS: Final = "readings"
TOTALS: Final = "totals"
WINDOWS: Final = "windows"
LATE: Final = "late"
SENSORS: Final = tuple("abcdefghijkl")
PLACES: Final = ("hall", "attic")
READINGS_MAX: Final = 200
MOVES: Final = 6
MOVES_S: Final = 6
SIZE_S: Final = 2
GRACE_S: Final = 1
STEP_S: Final = 0.25
"""The event time between two readings."""
BACK_S: Final = (0.0, 0.0, 0.0, 0.0, 0.5, 5.0)
"""The limits for how much older than its neighbours a reading is; those that are 5 s older may be
late."""
AHEAD_S: Final = 200 * 365 * 86_400
"""The clock of one device is this much ahead."""
END_S: Final = 1_800
"""A reading of this time closes every window before it, but does not count as dated ahead."""


class Processors(Workload):
    """A sender, processors, and an operator that aborts transactions."""

    # "close" cancels a process, and "replace" pauses it and starts its successor meanwhile.
    fault_kinds: tuple[str, ...] = ("pause", "close", "kill", "kill", "replace")
    needs_right_clocks = True
    has_files = True

    async def prepare(self, engine: StreamingEngine) -> None:
        rng = self.rng
        self._partitions = rng.choice((1, 2, 2))
        await engine.create_topic(READINGS, TopicConfig(partitions=self._partitions))
        for topic in (TOTALS, WINDOWS, LATE):
            await engine.create_topic(topic)
        self._by = rng.choice(("sensor", "sensor", "room"))
        """The field by which windows are grouped. Grouping by room needs a repartition topic."""
        self._commit_interval = timedelta(milliseconds=rng.choice((50, 300, 1_000)))

    def begin(self) -> None:
        self._sent = 0
        self._running: dict[str, Running] = {}
        """The newest process of each worker."""
        self._moves = MOVES
        """The number of times that state must still move to another worker after all faults have
        ended."""
        self.keep("sender", self._send)
        self.keep("operator", self._abort)
        for number in range(self.rng.choice((1, 2, 2))):
            self._keep_worker(f"worker-{number}")

    # ---- input

    async def _send(self, engine: StreamingEngine) -> None:
        while self._sent < READINGS_MAX and self._moves:
            readings = [self._reading() for _ in range(self.rng.choice((1, 1, 4)))]
            with suppress(AegisError):  # only stored readings count
                await engine.publish_many(READINGS, readings, timeout=3)
            await asyncio.sleep(self.rng.random() / 4)

    def _reading(self) -> Message:
        self._sent = number = self._sent + 1
        at = number * STEP_S - self.rng.choice(BACK_S)
        if self.rng.random() < 0.05:
            at += AHEAD_S
        return _message(number, at, self.rng.choice(SENSORS), self.rng.choice(PLACES))

    # ---- processing

    def _keep_worker(self, name: str) -> None:
        async def work(engine: StreamingEngine) -> None:
            await asyncio.sleep(self.rng.choice((0, 0, 2)))  # others may take over its partitions
            running = await self._processor(engine).start()
            if self.is_newest(name):
                self._running[name] = running
            await run_until_replaced(self, name, running)

        self.keep(name, work)

    def _processor(self, engine: StreamingEngine) -> StreamProcessor:
        processor = StreamProcessor(
            engine,
            "tally",
            state_dir=self.directory,
            commit_interval=self._commit_interval,
            idle_timeout=timedelta(hours=1),
        )
        readings = processor.source(READINGS, timestamp="at")
        readings.aggregate(Count()).sink(TOTALS)
        if self._by == "room":
            readings = readings.key_by("room")
        numbers = readings.map(lambda reading: [reading["number"]])
        windows = numbers.window(timedelta(seconds=SIZE_S), timedelta(seconds=GRACE_S))
        windows.reduce(add, late=lambda late: late.sink(LATE)).sink(WINDOWS)
        return processor

    async def _abort(self, engine: StreamingEngine) -> None:
        """Abort open transactions, as `aegis txn abort` does. Workers then continue at the last
        commit."""
        while self._moves:
            await asyncio.sleep(self.rng.random() / 5)
            with suppress(AegisError):
                for transaction in await engine.list_transactions():
                    if transaction.state == "open":
                        await engine.abort_transaction(transaction.transactional_id)

    # ---- the end

    async def finish(self, engine: StreamingEngine) -> None:
        await self._move_state()
        await self.until(lambda: not {"sender", "operator"} & {*self.running_programs})
        await asyncio.sleep(max(PAUSES_US) / SECOND + 1)  # paused senders end, too
        last = [_message(0, END_S, sensor, PLACES[0]) for sensor in SENSORS]
        await engine.publish_many(READINGS, last)
        while not (await _stored(engine)).is_whole:  # noqa: ASYNC110 - other processes write it
            await asyncio.sleep(0.3)
        await asyncio.sleep(1)  # results that are written twice would appear by then
        stored = await _stored(engine)
        self._check_totals(stored)
        self._check_windows(stored)
        self.counts["readings"] = len(stored.readings)

    async def _move_state(self) -> None:
        """Stop workers again and again, each time shortly after every partition has a worker. While
        other faults happen, the group often has no coordinator, so its partitions hardly move."""
        self.fault_kinds = ("close", "close", "kill", "replace")
        loop = asyncio.get_running_loop()
        until = loop.time() + MOVES_S
        while self._moves:
            await self.until(lambda: self._tasks() >= self._partitions)
            await asyncio.sleep(self.rng.random() * self.rng.choice((0.1, 1)))
            name = self.rng.choice([*self._running])
            del self._running[name]
            if name in self.running_programs:
                self.disturb(name)
            self._moves = self._moves - 1 if loop.time() < until else 0

    def _tasks(self) -> int:
        """The number of partitions of readings that have a worker."""
        names = {task for running in self._running.values() for task in running.stats.tasks}
        return sum(name.startswith(READINGS) for name in names)

    def _check_totals(self, stored: StoredTopics) -> None:
        totals: defaultdict[str, list[int]] = defaultdict(list)
        for total in stored.totals:
            totals[total.key].append(total.payload)
        for sensor, count in Counter(reading.key for reading in stored.readings).items():
            if totals[sensor] != list(range(1, count + 1)):
                self.report_violation(
                    f"{count} readings of {sensor} have the totals {totals[sensor]}"
                )

    def _check_windows(self, stored: StoredTopics) -> None:
        late = Counter(number for message in stored.late for number in message.payload)
        if wrong := late.keys() - _may_be_late(stored.readings):
            self.report_violation(f"readings came in time, and were late: {sorted(wrong)}")
        if late.total() > len(late):
            self.report_violation(f"readings were late twice: {late}")
        numbers: defaultdict[tuple[str, int], list[int]] = defaultdict(list)
        for reading in stored.in_windows:
            if (number := reading.payload["number"]) not in late:
                numbers[reading.payload[self._by], _window(reading.payload["at"])].append(number)
        expected = [(*window, sorted(in_window)) for window, in_window in numbers.items()]
        sent = [
            (message.key, _window(message.timestamp.timestamp()), sorted(message.payload))
            for message in stored.windows
        ]
        if sorted(sent) != sorted(expected):
            missing = [window for window in expected if window not in sent]
            unexpected = [window for window in sent if window not in expected]
            self.report_violation(
                f"windows are {unexpected or 'sent twice'}, and should be {missing}"
            )


async def run_until_replaced(workload: Workload, name: str, running: Running) -> None:
    """Let a processor run until another process has its name, and then stop it."""
    try:
        async with running:
            while workload.is_newest(name):
                with suppress(TimeoutError):
                    await asyncio.wait_for(running.wait(), 0.5)
    except AegisError as error:
        workload.report_violation(f"{name} has stopped by itself: {error}")


class StoredTopics(NamedTuple):
    """The committed messages of each topic, in the order of each partition."""

    readings: list[Any]
    totals: list[Any]
    windows: list[Any]
    late: list[Any]

    @property
    def in_windows(self) -> list[Any]:
        """The readings whose window is closed."""
        return [each for each in self.readings if each.payload["number"] and not _is_ahead(each)]

    @property
    def is_whole(self) -> bool:
        """Whether there are at least as many results as expected."""
        results = sum(len(message.payload) for message in (*self.windows, *self.late))
        return len(self.totals) >= len(self.readings) and results >= len(self.in_windows)


async def _stored(engine: StreamingEngine) -> StoredTopics:
    topics = []
    for topic in (READINGS, TOTALS, WINDOWS, LATE):
        messages = await engine.history(topic, 10_000)
        topics.append(sorted(messages, key=lambda message: (message.partition, message.offset)))
    return StoredTopics(*topics)


def _message(number: int, at: float, sensor: str, place: str) -> Message:
    """Return a reading of a sensor.

    at: seconds since the simulation began.
    """
    payload = {"number": number, "at": START_MS / 1000 + at, "sensor": sensor, "room": place}
    return Message(sensor, payload)


def _is_ahead(reading: Any) -> bool:
    return bool(reading.payload["at"] >= START_MS / 1000 + AHEAD_S / 2)


def _window(at: float) -> int:
    """The number of the window that contains a time."""
    return int(at // SIZE_S)


def _may_be_late(readings: list[Any]) -> set[int]:
    """The readings whose window was closed by an earlier reading of their partition with a correct
    date."""
    newest: defaultdict[int, float] = defaultdict(float)
    numbers = set()
    for reading in readings:
        number = reading.payload["number"]
        at = reading.payload["at"]
        if _is_ahead(reading):
            continue
        if (_window(at) + 1) * SIZE_S + GRACE_S <= newest[reading.partition]:
            numbers.add(number)
        newest[reading.partition] = max(newest[reading.partition], at)
    return numbers
