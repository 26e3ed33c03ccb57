"""The event store beside a table in PostgreSQL, on three nodes of each that sync.

A call has one small event, and a stream gets ten. PostgreSQL has two standbys, of which one must
have synced; each writer has its own connection of asyncpg.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import statistics
import time
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.bench.figures import WrongCount
from aegis_cluster.bench.stage import Clock
from aegis_cluster.errors import ConfigError
from aegis_cluster.event import Event, EventStore, Outgoing
from aegis_cluster.testing import database_server, postgres_server
from aegis_cluster.testing.postgres_server import PostgresServer, postgres
from tools.benchmarks.later import Figure
from tools.benchmarks.ours import nodes_in
from tools.benchmarks.system import RATE, check, new_name

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable
    from pathlib import Path

    from aegis_cluster.bench.stage import Stage
    from tools.benchmarks.ours import OurNodes
    from tools.benchmarks.system import Figures, Work

    Command = Callable[[int, str, int], Awaitable[None]]
    """Gets the number of its writer, a stream, and the version to append."""

WRITERS, PER_STREAM = 64, 10
STREAMS: Final = 3_000
CATCH_UPS: Final = 15
DATA: Final = {"amount": 100, "currency": "EUR"}
MAILS: Final = "mails"
TABLE: Final = (
    "CREATE TABLE events (position bigserial PRIMARY KEY, stream text NOT NULL, version int NOT"
    " NULL, type text NOT NULL, data jsonb NOT NULL, UNIQUE (stream, version))"
)
_streams = itertools.count()


class Ours:
    def __init__(self, store: EventStore) -> None:
        self.store, self.appended = store, 0

    async def append(self, _: int, stream: str, version: int, publishes: bool = False) -> None:
        event, mails = Event("Paid", DATA), [Outgoing(MAILS, DATA, key=stream)] if publishes else ()
        await self.store.append(stream, event, expected_version=version - 1, publish=mails)
        self.appended += 1

    async def load(self, _: int, stream: str) -> list[Any]:
        return [event.data for event in await self.store.load(stream)]

    async def stored(self) -> int:
        return sum(info.version + 1 for info in await self.store.streams())


class Table:
    def __init__(self, connections: list[Any]) -> None:
        self._connections, self.appended = connections, 0

    async def append(self, writer: int, stream: str, version: int) -> None:
        sql = "INSERT INTO events (stream, version, type, data) VALUES ($1, $2, $3, $4)"
        await self._connections[writer].execute(sql, stream, version, "Paid", json.dumps(DATA))
        self.appended += 1

    async def load(self, writer: int, stream: str) -> list[Any]:
        sql = "SELECT version, type, data FROM events WHERE stream = $1 ORDER BY version"
        return [json.loads(row[2]) for row in await self._connections[writer].fetch(sql, stream)]

    async def stored(self) -> int:
        return int(await self._connections[0].fetchval("SELECT count(*) FROM events"))


async def load_and_append(system: Ours | Table, writer: int, stream: str, version: int) -> None:
    if (count := len(await system.load(writer, stream))) != version:
        raise WrongCount(f"A stream of {version} events was loaded with {count}.")
    await system.append(writer, stream, version)


async def commands_for(command: Command, seconds: float, writers: int = WRITERS) -> int:
    """Run the writers, and return how many commands they have completed."""
    until = time.perf_counter() + seconds

    async def write(writer: int) -> int:
        done, stream = 0, ""
        while time.perf_counter() < until:
            if not done % PER_STREAM:
                stream = f"account-{next(_streams)}"
            await command(writer, stream, done % PER_STREAM)
            done += 1
        return done

    return sum(await asyncio.gather(*map(write, range(writers))))


@asynccontextmanager
async def _work(writers: int, system: OurNodes | Table, seconds: float) -> Work:
    stores: dict[str, Ours | Table] = {}
    if isinstance(system, Table):
        stores[""] = system
    else:
        stores[""] = Ours(EventStore(system.stage.engine, new_name()))
        if writers > 1:
            stores["single_"] = Ours(EventStore(system.stage.engine, new_name(), partitions=1))

    async def rate(command: Command) -> float:
        begun = time.perf_counter()
        return await commands_for(command, seconds, writers) / (time.perf_counter() - begun)

    async def turn() -> Figures:
        figures = {}
        for prefix, store in stores.items():
            figures[prefix + RATE] = await rate(store.append)
            if writers > 1:
                figures[f"{prefix}load"] = await rate(partial(load_and_append, store))
        return figures

    for store in stores.values():
        await commands_for(store.append, 0.1)  # creates the store
    yield turn
    for store in stores.values():
        check("stored events", await store.stored(), store.appended)


one_writer, many_writers = partial(_work, 1), partial(_work, WRITERS)


async def _cpu_us(stage: Stage, command: Command, seconds: float) -> float:
    with Clock(stage) as clock:
        count = await commands_for(command, seconds)
    return (clock.client_cpu_s + clock.nodes_cpu_s) / count * 1e6


class Standby(PostgresServer):
    def __init__(self, primary: PostgresServer, settings: dict[str, str], directory: Path) -> None:
        self._primary = primary
        super().__init__(directory, settings=settings)

    def _run(self, name: str, *arguments: str) -> None:
        """Copy the primary in place of `initdb`."""
        super()._run("pg_basebackup", "-d", self._primary.dsn, "-R", "-N", "-c", "fast")
        for lock in self.directory.glob(".s.PGSQL.*.lock"):  # that of the primary's socket
            lock.unlink()


def prepare() -> str:
    """Return the version. Raises `ConfigError`."""
    if not postgres_server.is_there():
        raise ConfigError("./tools/install postgres installs it")
    return f"PostgreSQL {postgres_server.version()}"


@asynccontextmanager
async def running(place: Path, *, synced: bool) -> AsyncIterator[Table]:
    import asyncpg

    settings = {"fsync": "on" if synced else "off", "wal_level": "replica"}
    with ExitStack() as stack:
        primary = stack.enter_context(postgres(**settings, synchronous_standby_names="ANY 1 (*)"))
        if not _on_one_disk(primary.directory, place):
            raise ConfigError(f"PostgreSQL is not on the disk of {place}; set TMPDIR to one there.")
        for _ in range(2):
            stack.enter_context(database_server.running(partial(Standby, primary, settings)))
        connections = [await asyncpg.connect(primary.dsn) for _ in range(WRITERS)]
        for connection in connections:
            stack.callback(connection.terminate)
        await connections[0].execute(TABLE)
        yield Table(connections)


def _on_one_disk(first: Path, other: Path) -> bool:
    return first.stat().st_dev == other.stat().st_dev


async def _filled(stage: Stage, streams: int) -> EventStore:
    """A store with so many streams of one event, and one stream with ten among them."""
    store = EventStore(stage.engine, f"streams-{streams}")
    for part in range(PER_STREAM):
        names = [f"account-{number}" for number in range(part, streams, PER_STREAM)]
        await asyncio.gather(*(store.append(name, Event("Paid", DATA)) for name in names))
        await store.append("rare-1", Event("Paid", DATA))
    return store


async def _catch_up_us(stage: Stage, store: EventStore, times: int = CATCH_UPS) -> float:
    with Clock(stage) as clock:
        for _ in range(times):
            events = [e async for e in store.subscribe("rare-*", live=False, order="global")]
            if len(events) != PER_STREAM:
                raise WrongCount(f"A prefix with {PER_STREAM} events gave {len(events)}.")
    return (clock.client_cpu_s + clock.nodes_cpu_s) / times * 1e6


async def costs(directory: Path, seconds: float, rounds: int) -> list[Figure]:
    """Raises `WrongCount`."""

    def figure(title: str, goal: float, turns: list[list[float]]) -> Figure:
        first, second = map(statistics.median, zip(*turns, strict=True))
        ratio = statistics.median(above / below for above, below in turns)
        return Figure(f"CPU time of {title}", ratio, goal, True, {"first": first, "second": second})

    async with nodes_in(directory) as stage:
        await stage.make_topic(MAILS)
        ours = Ours(EventStore(stage.engine))
        both: list[Command] = [partial(ours.append, publishes=True), ours.append]
        await commands_for(both[0], seconds / 2)
        appends = [[await _cpu_us(stage, store, seconds) for store in both] for _ in range(rounds)]
        check("stored events", await ours.stored(), ours.appended)
        stores = [await _filled(stage, 10 * STREAMS), await _filled(stage, STREAMS)]
        reads = [[await _catch_up_us(stage, store) for store in stores] for _ in range(rounds)]
    return [
        figure("an append with `publish=` ÷ without", 3, appends),
        figure("catching up on a prefix, ten times the streams ÷ once", 2, reads),
    ]
