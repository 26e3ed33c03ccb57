"""Measures change data capture from a PostgreSQL server into a feed, and on to a
subscriber.

It measures the snapshot of a table with ten columns, the capture of changes that wait in the
server's log, and the time from before a commit until a subscriber has its change. The server is
started for the run, on the same disk and cores as the nodes. The connector runs in the process of
the benchmark.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.bench.data_path import latencies, sample_of
from aegis_cluster.bench.figures import Sample, WrongCount
from aegis_cluster.bench.stage import NODES, Clock, Stage
from aegis_cluster.cdc import CDCConfig, CDCEngine, PostgresSource
from aegis_cluster.client.topics import TopicConfig
from aegis_cluster.errors import ConfigError
from aegis_cluster.testing.postgres_server import postgres

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.testing.postgres_server import PostgresServer

CHANGES_S: Final = "changes/s"
UPDATE: Final = "times the CPU of an update beside 100,000 rows"
MAXIMUM: Final = "times the CPU of deleting a maximum beside 100,000 rows"
MEMORY: Final = "times the peak memory with 100,000 rows"
ONE_USER: Final = "times the peak memory, once a user with 100,000 orders has moved"
QUERY: Final = "times as long as the query in PostgreSQL"
# Those of views.
CPU_OF_RELEASE: Final = "times the CPU of a change in release 0.5"
RESTART_OF_RELEASE: Final = "times as long as the restart of release 0.5"
LOAD_OF_RELEASE: Final = "times as long as the first load of release 0.5"
OF_CONNECTOR: Final = "of the changes/s of the connector alone"
CHANGE_BESIDE_MANY: Final = "times the CPU of a change beside 1,000,000 rows"
LOAD_CPU_OF_RELEASE: Final = "times the CPU of the first load of release 0.6"
WRITING_CPU: Final = "% of a core at ten writes a second"
IDLE_QUERIES: Final = "times an idle source is queried"
PEAK_MB: Final = "MB at the peak"
SNAPSHOT_S: Final = "snapshot rows/s"
ROWS: Final = 200_000
PER_TRANSACTION: Final = 4
TRANSACTIONS: Final = 25_000
COMMITS: Final = 200
WAIT_S: Final = 0.005

_TABLE: Final = (
    "CREATE TABLE wide (id int PRIMARY KEY, a int, b bigint, c text, d text, e numeric(12,2),"
    " f boolean, g timestamptz, h double precision, i varchar(20))"
)
_FILL: Final = (
    "INSERT INTO wide SELECT n, n % 1000, n::bigint * 1000000, 'a text of some length ' || n,"
    " md5(n::text), n / 100.0, n % 2 = 0, '2030-01-01'::timestamptz + n * interval '1 s', n / 7.0,"
    " 'row ' || n"
    f" FROM generate_series(1, {ROWS}) n"
)
_CHANGE: Final = (
    "CREATE PROCEDURE change_rows(transactions int) LANGUAGE plpgsql AS $$ BEGIN"
    " FOR t IN 1..transactions LOOP"
    f" UPDATE wide SET a = a + 1 WHERE id BETWEEN (t * {PER_TRANSACTION}) % {ROWS - 10} + 1"
    f" AND (t * {PER_TRANSACTION}) % {ROWS - 10} + {PER_TRANSACTION}; COMMIT; END LOOP; END $$"
)


async def capture(stage: Stage, _seconds: float) -> Sample:
    """Run all three measurements in turn. Their time depends on the number of rows."""
    async with database_of(stage) as database:
        await asyncio.to_thread(ask, database.server, _TABLE, _FILL, _CHANGE, "VACUUM ANALYZE wide")
        with Clock(stage) as clock:
            snapshot_s = await _timed(database, ROWS)
            await asyncio.to_thread(ask, database.server, f"CALL change_rows({TRANSACTIONS})")
            changes = TRANSACTIONS * PER_TRANSACTION
            changes_s = await _timed(database, changes)
        await database.check(ROWS + changes)
        took = await _latencies(database.connector(), database.server)
    figures = {CHANGES_S: changes / changes_s, SNAPSHOT_S: ROWS / snapshot_s, **latencies(took)}
    return sample_of(clock, ROWS + changes, figures)


@dataclass(frozen=True, slots=True)
class Captured:
    """A PostgreSQL server and the feed for its changes."""

    server: PostgresServer
    engine: StreamingEngine
    feed: str

    def connector(self) -> CDCEngine:
        """A connector, which captures while it is open."""
        source = PostgresSource(self.server.dsn, name=self.feed)
        config = TopicConfig(partitions=1, replication_factor=NODES)
        return CDCEngine(self.engine, source, topic=config)

    async def check(self, changes: int) -> None:
        """Raise `WrongCount` unless the feed holds this number of changes."""
        have = (await self.engine.offsets(self.feed))[0].high_watermark
        if have != changes:
            raise WrongCount(f"The feed has {have} changes; there were {changes}.")


@contextlib.asynccontextmanager
async def database_of(stage: Stage) -> AsyncIterator[Captured]:
    """Start a server; stop it and delete its feed at the end."""
    with postgres(fsync="on") as server:
        database = Captured(server, stage.engine, f"bench-cdc-{time.monotonic_ns()}")
        yield database
        await stage.engine.delete_topic(database.feed)


def ask(server: PostgresServer, *statements: str) -> int:
    """Run statements; return the number that the last one selects, or 0."""
    with contextlib.closing(server.connect()) as connection, connection.cursor() as cursor:
        for statement in statements:
            cursor.execute(statement)
        return int(cursor.fetchone()[0]) if cursor.description else 0


async def until_stored(cdc: CDCEngine, count: int) -> None:
    """Return when the connector has stored this number of changes."""
    state: Any = cdc.state
    while state.changes < count:
        await asyncio.sleep(WAIT_S)
        if state.role == "stopped":
            await cdc.stopped()


async def _timed(database: Captured, count: int) -> float:
    """Seconds until a new connector has stored this number of changes."""
    begun = time.perf_counter()
    async with database.connector() as cdc:
        await until_stored(cdc, count)
    return time.perf_counter() - begun


async def _latencies(cdc: CDCEngine, server: PostgresServer) -> list[float]:
    """Seconds from before each commit until a subscriber has the change."""
    connection = server.connect()
    latencies = []
    async with cdc, cdc.subscribe("wide", CDCConfig(snapshot=False)) as changes:
        for number in range(COMMITS + 10):
            begun = time.perf_counter()
            await asyncio.to_thread(_execute, connection, number)
            async for change in changes:
                if change.key == {"id": ROWS + number + 1}:
                    break
            if number >= 10:
                latencies.append(time.perf_counter() - begun)
    connection.close()
    return latencies


def _execute(connection: Any, number: int) -> None:
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO wide (id, c) VALUES (%s, 'new')", (ROWS + number + 1,))


def in_checkout(
    scenario: str, module: str, name: str
) -> Callable[[Stage, float], Awaitable[Sample]]:
    """Return a measurement of some minutes that only the source repository has."""

    async def measure(stage: Stage, seconds: float) -> Sample:
        try:
            found = importlib.import_module(f"tools.benchmarks.{module}")
        except ModuleNotFoundError as error:
            if error.name not in ("tools", "tools.benchmarks"):
                raise
            raise ConfigError(
                f"The scenario {scenario} is not installed with the package. Run `./tools/bench"
                f" --only {scenario}` in a checkout of the source repository."
            ) from None
        sample: Sample = await getattr(found, name)(stage, seconds)
        return sample

    return measure
