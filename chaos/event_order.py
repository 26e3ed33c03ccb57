"""Writers append events that name their causes, and projections record the global order.

The rule it protects: with failovers and wrong clocks, a projection is the same live and rebuilt, no
event comes before its causes, and the events of one append come together.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from typing import TYPE_CHECKING, Any, ClassVar, Final

from aegis_cluster.broker.events import reads
from aegis_cluster.event import Event, EventStore, Projection, ProjectionRunner
from aegis_cluster.testing.load.workload import Workload
from aegis_cluster.testing.plan import CLOCK_FAULTS, draw_plan
from aegis_cluster.testing.simulation import Simulation
from aegis_cluster.testing.simulator.scheduler import SECOND

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.testing.report import Report

TOPIC: Final = "causes"
STREAMS: Final = (*(f"busy-{number}" for number in range(10)), "rare-a", "rare-b")
ROWS: Final = "SELECT append, part, stream FROM journal ORDER BY rowid"


class Journal(Projection):
    """A row for each event, in the order in which they are applied."""

    name: ClassVar[str] = "journal"

    def create(self, db: Any) -> None:
        db.execute("CREATE TABLE journal (append, part, stream)")

    def drop(self, db: Any) -> None:
        db.execute("DROP TABLE IF EXISTS journal")

    def apply(self, event: Event, db: Any) -> None:
        db.execute("INSERT INTO journal VALUES (?, ?, ?)", (*event.data, event.aggregate_id))


class EventOrder(Workload):
    """Writers, a projection of all streams, and a follower of a prefix."""

    fault_kinds = ("pause", "close", "kill", "replace")
    has_files = True
    longer_us = 2 * SECOND
    knobs = ((reads, "SHORT_LOG", 4),)

    async def prepare(self, engine: StreamingEngine) -> None:
        await EventStore(engine, TOPIC, partitions=self.rng.choice((2, 3, 4))).info()

    def begin(self) -> None:
        self._appends: list[tuple[list[str], list[int]]] = []
        """The streams of each append, and the appends that its writer had made or read."""
        self._acknowledged: set[int] = set()
        self._followed: tuple[str, list[tuple[Any, ...]]] = "", []
        for number in range(3):
            self.keep(f"writer-{number}", self._write)
        self.keep("projector", self._project)
        self.keep("follower", self._follow)

    async def _write(self, engine: StreamingEngine) -> None:
        store, causes = EventStore(engine, TOPIC), list[int]()
        while not self.have_faults_ended:
            if self.rng.random() < 0.5:
                read = await store.load(self.rng.choice(STREAMS), backwards=True, limit=1)
                causes += [event.data[0] for event in read]
            appends = (self._append(store, causes) for _ in range(self.rng.choice((1, 1, 3))))
            causes = await asyncio.gather(*appends)
            await asyncio.sleep(self.rng.choice((0, 0, 0.02, 0.2)))

    async def _append(self, store: EventStore, causes: list[int]) -> int:
        number, names = len(self._appends), self.rng.sample(STREAMS, self.rng.choice((1, 1, 1, 3)))
        self._appends.append((names, causes))
        events = {name: Event("Caused", [number, part]) for part, name in enumerate(names)}
        await store.append_many(events)
        self._acknowledged.add(number)
        return number

    def _runner(self, engine: StreamingEngine) -> ProjectionRunner:
        return ProjectionRunner(EventStore(engine, TOPIC), Journal(), self.directory / "journal")

    async def _project(self, engine: StreamingEngine) -> None:
        async with self._runner(engine) as running:
            await self._catch_up(running)
            await running.run()

    async def _catch_up(self, running: ProjectionRunner) -> list[tuple[Any, ...]]:
        acknowledged = set(self._acknowledged)
        await running.catch_up()
        rows = running.query(ROWS)
        if missing := acknowledged - {row[0] for row in rows}:
            self.report_violation(f"catch_up has returned without the appends {sorted(missing)}")
        self._check(rows)
        return rows

    async def _follow(self, engine: StreamingEngine) -> None:
        position, rows = self._followed if self.rng.random() < 0.7 else ("", [])
        store = EventStore(engine, TOPIC)
        async with store.subscribe("rare-*", position=position, order="global") as events:
            async for event in events:
                rows = [*rows, (*event.data, event.aggregate_id)]
                self._followed = str(events.checkpoint), rows

    async def finish(self, engine: StreamingEngine) -> None:
        await self.until(
            lambda: (
                not any(
                    name.startswith("writer") for name in (*self.running_programs, *self.replaced)
                )
            )
        )
        async with self._runner(engine) as running:
            live = await self._catch_up(running)
            await running.rebuild()
            rebuilt = running.query(ROWS)
        self._compare("the rebuilt projection", rebuilt, live)
        rare = [row for row in live if row[2].startswith("rare-")]
        await self.until(lambda: len(self._followed[1]) >= len(rare))
        self._compare("the follower", self._followed[1], rare)
        self.counts["ordered events"] = len(live)

    def _compare(self, who: str, rows: list[tuple[Any, ...]], live: list[tuple[Any, ...]]) -> None:
        """Appends of killed writers may still arrive, so `rows` may be longer."""
        for row, expected in itertools.zip_longest(rows[: len(live)], live):
            if row != expected:
                self.report_violation(f"{who} has {row} where the live projection has {expected}")
                return

    def _check(self, rows: list[tuple[Any, ...]]) -> None:
        seen: set[int] = set()
        for number, rows_of_number in itertools.groupby(rows, key=lambda row: row[0]):
            names, causes = self._appends[number]
            if number in seen or [row[2] for row in rows_of_number] != names:
                self.report_violation(
                    f"the events of append {number} do not come once and together"
                )
            if not seen.issuperset(causes):
                self.report_violation(
                    f"append {number} comes before its causes {sorted({*causes} - seen)}"
                )
            seen.add(number)


KINDS: Final[dict[str, type[Workload]]] = {"event_order": EventOrder}


class OrderSimulation(Simulation):
    workload_kinds = KINDS


def run_seed(seed: int) -> Report:
    """Run one seed, on nodes whose clocks start apart and jump, and whose leaders change."""
    rng = random.Random(seed)
    while (plan := draw_plan(rng)).nodes < 3:
        pass
    plan.workloads, plan.wall_patience_ms = tuple(KINDS), 200
    plan.faults |= dict.fromkeys((*CLOCK_FAULTS, "kill"), 2)
    for machine in plan.machines:
        machine.wall_offset_ms = rng.choice((0, 30, 700, -3_600_000, 86_400_000))
    return OrderSimulation(seed, plan).run()
