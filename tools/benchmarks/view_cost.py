"""Measures the CPU time of `aegis view run` over PostgreSQL, together with that of the three nodes.

The source computes one view, a median. The other is incremental: orders joined with users, and
summed by country. Their tables are in the source's database, and are compared with their queries.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

import psutil

from aegis_cluster.bench import capture
from aegis_cluster.bench.capture import ask
from aegis_cluster.bench.figures import Sample, WrongCount
from aegis_cluster.host import children
from aegis_cluster.node.local_cluster.node_files import bootstrap_of
from aegis_cluster.testing.postgres_server import postgres
from chaos.rolling.programs import TODAY, Program
from tools.benchmarks.remote import program_of
from tools.benchmarks.view_worker import QUERY

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.bench.stage import Stage
    from aegis_cluster.testing.postgres_server import PostgresServer

ORDERS = 500_000
WRITES_S: Final = 10
FRESHNESS_S: Final = 2
WRITING_S: Final = 60
IDLE_S: Final = 15
STATISTICS_S: Final = 11
"""PostgreSQL may count a session's scans up to ten seconds late."""
WAIT_S: Final = 900
MEDIAN: Final = "SELECT percentile_disc(0.5) WITHIN GROUP (ORDER BY total) AS median FROM orders"
_SCANS: Final = "SELECT seq_scan + idx_scan FROM pg_stat_user_tables WHERE relname = 'orders'"


class _Cost(NamedTuple):
    """The duration of some work, and the CPU seconds of each kind of process."""

    seconds: float
    command_s: float
    nodes_s: float
    database_s: float

    @property
    def ours_s(self) -> float:
        return self.command_s + self.nodes_s

    def since(self, earlier: _Cost) -> _Cost:
        return _Cost(*(now - then for now, then in zip(self, earlier, strict=True)))

    def percent(self, cpu_s: float) -> float:
        return 100 * cpu_s / self.seconds


def _cpu_s(pid: int) -> float:
    """Return the time of a process and its descendants, including those that have ended."""
    root = psutil.Process(pid)
    total = 0.0
    for process in (root, *root.children(recursive=True)):
        with contextlib.suppress(psutil.NoSuchProcess):
            total += sum(process.cpu_times()[:4])
    return total


@dataclass
class _Shop:
    """The database, and the command that runs a view of it."""

    stage: Stage
    server: PostgresServer
    command: subprocess.Popen[bytes] | None = None

    @property
    def _log(self) -> Path:
        return self.stage.directory / "command.log"

    async def ask(self, *statements: str) -> int:
        return await asyncio.to_thread(ask, self.server, *statements)

    async def fill(self, orders: int) -> None:
        users = orders // 10
        await self.ask(
            "DROP TABLE IF EXISTS users, orders",
            "CREATE TABLE users (id int PRIMARY KEY, country text)",
            "CREATE TABLE orders (id int PRIMARY KEY, user_id int, total numeric(12, 2))",
            f"INSERT INTO users SELECT n, 'c' || n % 100 FROM generate_series(0, {users}) n",
            f"INSERT INTO orders SELECT n, random() * {users}, random() * 1e5"
            f" FROM generate_series(1, {orders}) n",
            "VACUUM ANALYZE",
        )

    def spent(self) -> _Cost:
        server = int((self.server.directory / "postmaster.pid").read_text().split()[0])
        command_s = _cpu_s(self.command.pid) if self.command else 0.0
        return _Cost(time.perf_counter(), command_s, self.stage.nodes_cpu_s(), _cpu_s(server))

    async def cost_of(self, work: Awaitable[object]) -> _Cost:
        before = self.spent()
        await work
        return self.spent().since(before)

    async def write(self) -> None:
        """Update single orders at a steady rate, each in its own transaction."""
        with contextlib.closing(self.server.connect()) as connection:
            update = "UPDATE orders SET total = total + 1 WHERE id = %s"
            began = time.perf_counter()
            for number in range(1, WRITES_S * WRITING_S + 1):
                order = random.randint(1, ORDERS)
                await asyncio.to_thread(connection.cursor().execute, update, [order])
                await asyncio.sleep(began + number / WRITES_S - time.perf_counter())

    async def refresh_s(self) -> float:
        """Return the server's CPU time for one refresh of a materialized view."""
        await self.ask(
            f"CREATE MATERIALIZED VIEW refreshed AS {QUERY}",
            "CREATE UNIQUE INDEX ON refreshed (country)",
        )
        refreshes = ["REFRESH MATERIALIZED VIEW CONCURRENTLY refreshed"] * 10
        return (await self.cost_of(self.ask(*refreshes))).database_s / len(refreshes)

    @contextlib.asynccontextmanager
    async def view(
        self, program: Program, name: str, query: str, *options: str
    ) -> AsyncIterator[_Cost]:
        """Run a view, and remove it afterwards. Yields the cost from the command's start until the
        view's table is filled and, if the view is incremental, verified."""
        directory = self.stage.directory
        file = directory / f"{name}.sql"
        file.write_text(f"CREATE MATERIALIZED VIEW {name} AS {query};")
        places = "--source", self.server.dsn, "--into", self.server.dsn
        arguments = str(file), *places, "--bootstrap", bootstrap_of(self.stage.nodes)
        run = "view", "run", *arguments, "--dialect", "source", *options
        variables = dict.fromkeys(("TMPDIR", "XDG_STATE_HOME"), str(directory))
        variables |= {"PYTHONDONTWRITEBYTECODE": "", "PYTHONPYCACHEPREFIX": str(directory / "pyc")}
        before = self.spent()
        with self._log.open("wb") as output:
            self.command = children.start(
                [sys.executable, "-P", "-m", "aegis_cluster.cli", *run],
                env=program.environment | variables,
                stdin=subprocess.DEVNULL, stdout=output, stderr=output,
            )  # fmt: skip
        try:
            async with asyncio.timeout(WAIT_S):
                while query is not MEDIAN and "equals the answer" not in self._log.read_text():
                    await self._pause()
                while not await self._has_rows(name):
                    await self._pause()
            yield self.spent().since(before)
            await self._compare(name, query)
        finally:
            self.command.terminate()
            await asyncio.to_thread(children.wait_or_kill, self.command, 30)
            self.command = None
        await asyncio.to_thread(program.aegis, directory, "view", "remove", *arguments, "--yes")

    async def _pause(self) -> None:
        if self.command is None or self.command.poll() is not None:
            raise WrongCount(f"The command has ended: {self._log.read_text()}")
        await asyncio.sleep(0.2)

    async def _has_rows(self, table: str) -> bool:
        exists = await self.ask(f"SELECT count(to_regclass('{table}'))")
        return bool(exists and await self.ask(f"SELECT count(*) FROM {table}"))

    async def _compare(self, name: str, query: str) -> None:
        columns = "median" if query is MEDIAN else "country, orders, revenue"
        lacking = f"SELECT count(*) FROM (({query}) EXCEPT SELECT {columns} FROM {name}) rows"
        for _ in range(10):
            if not await self.ask(lacking):
                return
            await asyncio.sleep(FRESHNESS_S)
        raise WrongCount(f"The view differs from the query in PostgreSQL: {self._log.read_text()}")


async def cost(stage: Stage, _seconds: float) -> Sample:
    """Compare the first load with that of release 0.6, and steady writes with a refresh."""
    began = time.perf_counter()
    earlier = await asyncio.to_thread(program_of, "0.6.0")
    with postgres(fsync="on", autovacuum="off") as server:
        shop = _Shop(stage, server)
        await shop.fill(10)
        for number, program in enumerate((earlier, TODAY)):  # so that their modules have bytecode
            async with shop.view(program, f"first{number}", QUERY):
                pass
        await shop.fill(ORDERS)
        async with shop.view(earlier, "earlier", QUERY) as earlier_load:
            pass
        async with shop.view(TODAY, "revenue", QUERY, "--freshness", f"{FRESHNESS_S}s") as load:
            await asyncio.sleep(IDLE_S)
            idle = await shop.cost_of(asyncio.sleep(IDLE_S))
            writing = await shop.cost_of(shop.write())
        async with shop.view(TODAY, "median", MEDIAN) as median_load:
            await asyncio.sleep(STATISTICS_S)
            scans = await shop.ask(_SCANS)
            await asyncio.sleep(IDLE_S)
            scans = await shop.ask(_SCANS) - scans
        refresh_s = await shop.refresh_s()
    figures = {
        capture.LOAD_CPU_OF_RELEASE: load.ours_s / earlier_load.ours_s,
        capture.WRITING_CPU: writing.percent(writing.ours_s),
        capture.IDLE_QUERIES: scans,
    }
    extra = {
        "CPU s to load": load.ours_s,
        "of these, the nodes'": load.nodes_s,
        "CPU s to load in release 0.6": earlier_load.ours_s,
        "CPU s to load a median": median_load.ours_s,
        "% of a core at the writes, nodes alone": writing.percent(writing.nodes_s),
        "% of a core at the writes, PostgreSQL": writing.percent(writing.database_s),
        "% of a core, idle": idle.percent(idle.ours_s),
        "% of a core, a REFRESH every 2 s": 100 * refresh_s / FRESHNESS_S,
    }
    return Sample(ORDERS, time.perf_counter() - began, figures, extra=extra)
