"""Captures a database under load, disturbs everything, and compares the results with the database.

Two connectors capture it into a feed on three nodes, and mirrors copy it from there.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import random
import subprocess
import sys
import tempfile
import time
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final

from aegis_cluster import Offset, SubscribeConfig
from aegis_cluster.bench.stage import running_stage
from aegis_cluster.cdc.envelope import change_from
from aegis_cluster.cli.connection import cluster_status as cli_status
from aegis_cluster.errors import AegisError
from aegis_cluster.node.local_cluster.node_files import bootstrap_of
from chaos.cdc.checker import Judge
from chaos.cdc.databases import kind_of, read_tables
from chaos.cdc.disturbances import DISTURBANCES, Scene, name_of
from chaos.cdc.programs import Programs
from chaos.cdc.sqlite import SQLite
from chaos.keys import about_keys, add_keys_option, has_keys, using_keys

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from aegis_cluster.bench.stage import Stage
    from chaos.cdc.databases import Database
    from chaos.cdc.disturbances import Disturbance
    from chaos.cdc.programs import Start

FEED: Final = "captured"
LOG: Final = "programs.log"
"""The file with the output of connectors and mirrors, in the directory of a run."""
CONNECTORS: Final = 2
KEEP_UP_S: Final = 0.2
COPY_S: Final = 0.5
IDLE_S: Final = 5.0
CATCH_UP_S: Final = 120.0
"""The time in which the feed and the copies must equal the database after the last disturbance."""
VALID, CRASH, LIVENESS, SAFETY = 0, 127, 128, 129


@dataclass(frozen=True, slots=True)
class Plan:
    """The settings of a run. pause_s: the shortest and longest pause between two disturbances.
    away_s: how long the feed is unavailable when it is disturbed. keys: whether the links of
    the cluster are encrypted."""

    source: str
    seconds: float
    seed: int
    partitions: int = 1
    pause_s: tuple[float, float] = (1.0, 4.0)
    away_s: float = 60.0
    disturbances: Sequence[Disturbance] = DISTURBANCES
    keys: bool = False


@dataclass(slots=True)
class Outcome:
    """The result of a run. code: its exit code."""

    code: int = VALID
    problems: list[str] = field(default_factory=list)
    happened: Counter[str] = field(default_factory=Counter)
    changes: int = 0
    snapshot_rows: int = 0
    rows: int = 0
    caught_up_s: float = 0.0

    def describe(self) -> str:
        """Describe the result for people."""
        verdict = {VALID: "VALID", LIVENESS: "NO PROGRESS", SAFETY: "BROKEN PROMISE"}
        return "\n".join(
            (
                f"{verdict.get(self.code, 'CRASH')}: {self.changes} changes, {self.snapshot_rows}"
                f" of them rows of snapshots; {self.rows} rows in the database; equal"
                f" {self.caught_up_s:.1f} s after the end",
                *(f"  {count} x {what}" for what, count in sorted(self.happened.items())),
                *(f"  {problem}" for problem in self.problems),
            )
        )


class Run:
    """The programs of a run, and their disturbances."""

    def __init__(
        self,
        plan: Plan,
        stage: Stage,
        database: Database,
        directory: Path,
        say: Callable[[str], None],
    ) -> None:
        self.outcome = Outcome()
        self._plan, self._stage, self._database, self._say = plan, stage, database, say
        self._rng = random.Random(plan.seed)
        self._config = directory / "connector.toml"
        self._config.write_text(
            f'[cdc]\nsource = "{database.source}"\nname = "{FEED}"\n'
            f"partitions = {plan.partitions}\nreplication_factor = 3\n"
        )
        self._log = (directory / LOG).open("ab")
        self._programs = Programs()
        config, nodes = str(self._config), bootstrap_of(stage.nodes)
        self._connector = self._program(
            "aegis_cluster.cli", "cdc", "run", config, "--bootstrap", nodes
        )
        self._mirror = self._program("chaos.cdc.mirroring", config, nodes, *database.copies)
        rogue = self._program("chaos.cdc.stale_connector", config, nodes)
        self._scene = Scene(stage, FEED, database, self._programs, plan.away_s, rogue, say)

    def _program(self, *arguments: str) -> Start:
        return lambda: subprocess.Popen(
            [sys.executable, "-m", *arguments],
            stdout=self._log,
            stderr=self._log,
            cwd=Path(__file__).parents[2],
        )

    def close(self) -> None:
        """End every process of this run."""
        self._programs.end()
        self._log.close()

    async def play(self) -> None:
        """Run the load with disturbances, then stop the writers and compare the results."""
        self._programs.begin("connector", *[self._connector] * CONNECTORS)
        keeping_up = asyncio.create_task(self._keep_up())
        try:
            await self._until_begun()
            self._programs.begin("mirror", self._mirror)
            self._programs.begin("writer", *self._database.writers)
            await self._until_written()
            await self._disturb()
            self._programs.end("writer")
            await asyncio.to_thread(self._database.settle)
            await self._judge()
        finally:
            keeping_up.cancel()

    async def _keep_up(self) -> None:
        while True:
            self._programs.keep_up()
            await asyncio.sleep(KEEP_UP_S)

    async def _until_begun(self) -> None:
        """Wait until the feed exists."""
        async with asyncio.timeout(60):
            while True:
                with contextlib.suppress(AegisError):
                    await self._stage.engine.offsets(FEED)
                    return
                await asyncio.sleep(KEEP_UP_S)

    async def _until_written(self) -> None:
        """Wait until the application has written rows."""
        async with asyncio.timeout(60):
            while True:
                if (await asyncio.to_thread(read_tables, self._database.source))["items"]:
                    return
                await asyncio.sleep(KEEP_UP_S)

    async def _disturb(self) -> None:
        """Start each disturbance once in random order, then again. None runs twice at the same
        time."""
        end = time.monotonic() + self._plan.seconds
        under_way: dict[Disturbance, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as tasks:
            for number, disturbance in enumerate(self._drawn()):
                if number >= len(self._plan.disturbances) and time.monotonic() > end:
                    return
                await asyncio.sleep(self._rng.uniform(*self._plan.pause_s))
                if disturbance not in under_way or under_way[disturbance].done():
                    rng = random.Random(f"{self._plan.seed}/{number}")
                    under_way[disturbance] = tasks.create_task(self._happen(disturbance, rng))

    def _drawn(self) -> Iterator[Disturbance]:
        while True:
            yield from self._rng.sample(self._plan.disturbances, len(self._plan.disturbances))

    async def _happen(self, disturbance: Disturbance, rng: random.Random) -> None:
        self._say(name_of(disturbance))
        self.outcome.happened[name_of(disturbance)] += 1
        await disturbance(self._scene, rng)

    # ---- the comparison

    async def _judge(self) -> None:
        """Read the feed and every copy until they equal the database, or the time is over."""
        outcome, begun = self.outcome, time.monotonic()
        tables = await asyncio.to_thread(read_tables, self._database.source)
        judge = Judge(tables, self._database.once)
        outcome.rows = judge.rows
        until = begun + CATCH_UP_S
        outcome.problems = await self._read_feed(judge, until)
        for address in self._database.copies:
            outcome.problems += await self._read_copy(judge, address, until)
        outcome.caught_up_s = time.monotonic() - begun
        outcome.changes, outcome.snapshot_rows = (
            judge.feed_tables.changes,
            judge.feed_tables.snapshot_rows,
        )
        if outcome.problems:
            is_final = judge.feed_tables.problems or await self._is_idle()
            outcome.code = SAFETY if is_final else LIVENESS

    async def _read_feed(self, judge: Judge, until: float) -> list[str]:
        reading = SubscribeConfig(start=Offset.EARLIEST)
        differs = ["nothing was read"]
        async with self._stage.engine.subscribe(FEED, reading) as subscriber:
            while differs and time.monotonic() < until and not judge.feed_tables.problems:
                messages = await subscriber.poll(5_000, timeout=0.5)
                for change in map(change_from, messages):
                    if change is not None:
                        judge.feed_tables.add(change)
                if not messages:
                    differs = judge.feed_differs()
        return [*judge.feed_tables.problems, *differs]

    async def _read_copy(self, judge: Judge, address: str, until: float) -> list[str]:
        while differs := judge.copy_differs(await asyncio.to_thread(read_tables, address)):
            if time.monotonic() > until:
                break
            await asyncio.sleep(COPY_S)
        return [f"copy {kind_of(address)}: {line}" for line in differs]

    async def _is_idle(self) -> bool:
        """Whether the feed and the copies have stopped changing."""
        before = await self._ends()
        await asyncio.sleep(IDLE_S)
        return await self._ends() == before

    async def _ends(self) -> tuple[object, ...]:
        copies = [await asyncio.to_thread(read_tables, copy) for copy in self._database.copies]
        return await self._stage.engine.offsets(FEED), copies


def opened(plan: Plan, directory: Path, stack: contextlib.ExitStack) -> Database:
    """Start the database of a plan, which runs until the stack is closed."""
    if plan.source == "postgres":
        from aegis_cluster.testing.postgres_server import postgres
        from chaos.cdc.postgres import SETTINGS, Postgres

        return Postgres(stack.enter_context(postgres(**SETTINGS)), directory, plan.seed)
    if plan.source == "sqlite":
        return SQLite(directory, plan.seed)
    from aegis_cluster.testing import postgres_server
    from chaos.cdc.mysql import SETTINGS, MySQL
    from chaos.servers import mariadb_server, mysql_server

    server = mariadb_server.mariadb if plan.source == "mariadb" else mysql_server.mysql
    copies = [f"sqlite:{directory / 'copy.db'}"]
    if postgres_server.is_there():
        copies.append(stack.enter_context(postgres_server.postgres()).dsn)
    return MySQL(stack.enter_context(server(**SETTINGS)), copies, plan.seed)


async def play(plan: Plan, directory: Path, say: Callable[[str], None]) -> Outcome:
    """Do one run, with all its files in `directory`."""
    with contextlib.ExitStack() as stack:
        database = await asyncio.to_thread(opened, plan, directory, stack)
        nodes = directory / "nodes-of-run"
        nodes.mkdir()
        stack.enter_context(using_keys(nodes, plan.keys))
        async with running_stage(nodes, "fsync", 1, probe=cli_status, secure=plan.keys) as stage:
            run = Run(plan, stage, database, directory, say)
            try:
                await run.play()
            finally:
                run.close()
        return run.outcome


def main() -> int:
    """The command line: `python -m chaos.cdc.run postgres --seconds 30 --seed 7`."""
    parser = argparse.ArgumentParser(prog="python -m chaos.cdc.run", description=__doc__)
    parser.add_argument("source", choices=("postgres", "mariadb", "mysql", "sqlite"))
    parser.add_argument(
        "--seconds", type=float, default=30.0, help="duration of the load and the disturbances"
    )
    parser.add_argument("--seed", type=int, default=None)
    parser.add_argument("--partitions", type=int, default=1, help="partitions of the feed")
    parser.add_argument(
        "--away", type=float, default=60.0, help="seconds without the nodes of the feed"
    )
    parser.add_argument("--only", help="use only disturbances with this text in their names")
    parser.add_argument("--keep", type=Path, help="keep all files in this new directory")
    add_keys_option(parser)
    options = parser.parse_args()
    seed = random.SystemRandom().randrange(10**6) if options.seed is None else options.seed
    chosen = [
        disturbance for disturbance in DISTURBANCES if (options.only or "") in name_of(disturbance)
    ]
    if not chosen:
        parser.error(
            "--only: no disturbance has this text in its name; there are"
            f" {', '.join(map(name_of, DISTURBANCES))}"
        )
    plan = Plan(
        options.source,
        options.seconds,
        seed,
        options.partitions,
        away_s=options.away,
        disturbances=chosen,
        keys=has_keys(seed, options.keys),
    )
    print(f"SEED {seed}, {about_keys(plan.keys)}", flush=True)
    begun = time.monotonic()

    def say(what: str) -> None:
        print(f"{time.monotonic() - begun:6.1f} s  {what}", flush=True)

    with contextlib.ExitStack() as stack:
        if options.keep is None:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="aegis-cdc-")))
        else:
            options.keep.mkdir(parents=True)
            directory = options.keep
        outcome = asyncio.run(play(plan, directory, say))
        print(outcome.describe(), flush=True)
        if outcome.code != VALID:
            print((directory / LOG).read_text()[-3_000:], file=sys.stderr)
    return outcome.code


if __name__ == "__main__":
    sys.exit(main())
