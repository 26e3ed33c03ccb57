"""Measures what a CDC connector costs the PostgreSQL server that it reads, on the same cores.

`pgbench` runs its TPC-B with and without a connector in turns, so that other work on the machine
affects both. Connector, cluster (the `Stage`), server and clients share all cores; a server on a
machine of its own is slowed down less. Besides the rates, the report shows the CPU time of a
transaction, and how much longer the server takes to stop while a connector is at work.
"""

from __future__ import annotations

import asyncio
import os
import statistics
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import psutil

from aegis_cluster.bench.capture import ask, database_of, until_stored
from aegis_cluster.bench.data_path import sample_of
from aegis_cluster.bench.figures import BEHIND_S, OF_ALONE, STOP_LONGER_S, Sample
from aegis_cluster.bench.stage import Clock, Stage

if TYPE_CHECKING:
    from aegis_cluster.cdc import CDCEngine
    from aegis_cluster.testing.postgres_server import PostgresServer

SCALE: Final = 10
CLIENTS: Final = 4
ROUNDS: Final = 10
PER_TRANSACTION: Final = 4
"""The number of rows that a TPC-B transaction changes."""


async def cost(stage: Stage, seconds: float) -> Sample:
    """Measure all rounds; the figures are their medians."""
    async with database_of(stage) as database:
        server = database.server
        opened = database.connector
        await asyncio.to_thread(_fill, server)
        rows = await asyncio.to_thread(ask, server, "SELECT count(*) FROM pgbench_accounts")
        async with opened() as cdc:
            await until_stored(cdc, rows + SCALE + 10 * SCALE)
        pairs = []
        behind_s = []
        changes = 0
        took_us: dict[bool, list[float]] = {False: [], True: []}

        def spent_s() -> float:
            return _server_cpu_s(server) + stage.nodes_cpu_s() + time.process_time()

        with Clock(stage) as clock:
            for number in range(ROUNDS):
                alone = 0
                captured = 0
                for is_captured in (number % 2 == 1, number % 2 == 0):
                    if is_captured:
                        async with opened() as cdc:
                            before_s = spent_s()
                            captured = await asyncio.to_thread(_run, server, seconds)
                            begun = time.perf_counter()
                            await until_stored(cdc, PER_TRANSACTION * captured)
                            behind_s.append(time.perf_counter() - begun)
                            took_us[True].append((spent_s() - before_s) / captured * 1e6)
                    else:
                        before_s = spent_s()
                        alone = await asyncio.to_thread(_run, server, seconds)
                        took_us[False].append((spent_s() - before_s) / alone * 1e6)
                        async with opened() as cdc:
                            await until_stored(cdc, PER_TRANSACTION * alone)
                pairs.append((alone, captured))
                changes += PER_TRANSACTION * (alone + captured)
        await database.check(changes + rows + SCALE + 10 * SCALE)
        stopping_s = await _stopping(opened, server)
    figures = {
        OF_ALONE: statistics.median(captured / alone for alone, captured in pairs),
        BEHIND_S: statistics.median(behind_s),
        STOP_LONGER_S: stopping_s,
    }
    extra = {
        "transactions/s alone": statistics.median(alone for alone, _ in pairs) / seconds,
        "transactions/s captured": statistics.median(captured for _, captured in pairs) / seconds,
        "processor µs a transaction alone": statistics.median(took_us[False]),
        "processor µs a transaction captured": statistics.median(took_us[True]),
    }
    return sample_of(clock, changes, figures, **extra)


def _fill(server: PostgresServer) -> None:
    server.tool("pgbench", "-i", "-q", "-s", str(SCALE)).wait()
    ask(server, "ALTER TABLE pgbench_history REPLICA IDENTITY FULL")


def _run(server: PostgresServer, seconds: float) -> int:
    """Run pgbench; return the number of transactions. Without -n, it would empty the history
    first."""
    count = "SELECT count(*) FROM pgbench_history"
    before = ask(server, count)
    server.tool("pgbench", "-n", "-c", str(CLIENTS), "-T", str(max(1, round(seconds)))).wait()
    return ask(server, count) - before


def _server_cpu_s(server: PostgresServer) -> float:
    """The CPU time of the server's processes, and of its clients that have ended, in
    seconds."""
    pid_file = (server.directory / "postmaster.pid").read_text(encoding="utf-8").split()
    total = sum(os.times()[2:4])  # of children that have ended
    first = psutil.Process(int(pid_file[0]))
    total += sum(first.cpu_times()[:4])  # includes children that have ended
    for process in first.children():
        with suppress(psutil.NoSuchProcess):
            total += sum(process.cpu_times()[:2])
    return total


async def _stopping(opened: Callable[[], CDCEngine], server: PostgresServer) -> float:
    """Measure how many seconds longer the server takes to stop while a connector reads new
    changes."""
    took: dict[bool, list[float]] = {False: [], True: []}
    for is_captured in (False, True, True, False):
        async with opened() as cdc:
            if not is_captured:
                await cdc.close()
            ask(server, "CHECKPOINT")  # excludes disk writes from the measured time
            await asyncio.to_thread(_run, server, 1)
            begun = time.perf_counter()
            await asyncio.to_thread(server.stop)
            took[is_captured].append(time.perf_counter() - begun)
        await asyncio.to_thread(server.start)
    return statistics.median(took[True]) - statistics.median(took[False])
