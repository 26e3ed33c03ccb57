"""PostgreSQL's changes into a topic: with our connector, and with Debezium in Kafka Connect.

Each connector has its own server, and stays connected. For a turn, the server's sender is frozen
while changes are made. The clock runs from its thaw until the topic has them all.
"""

from __future__ import annotations

import asyncio
import math
import socket
import time
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

import psutil

from aegis_cluster.bench.capture import Captured, ask
from aegis_cluster.testing.database_server import running
from aegis_cluster.testing.postgres_server import PostgresServer
from tools.benchmarks import install, kafka, servers
from tools.benchmarks.system import LOOK_S, check, new_name, rate_since

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from tools.benchmarks.ours import Ours
    from tools.benchmarks.system import Figures, System, Work

VERSION: Final = "3.7.1.Final"
TRANSACTIONS: Final = 12_500
"""For each second of a turn. Each inserts two rows of ten columns, and updates them."""
_RATE_MAX: Final = 300_000
"""More changes a second than the server's sender can decode."""
_SCHEMA: Final = """
CREATE TABLE wide (id int PRIMARY KEY, a int, b bigint, c text, d text, e numeric(12,2),
    f boolean, g timestamptz, h double precision, i varchar(20));
CREATE PROCEDURE change_rows(first int, count int) LANGUAGE plpgsql AS $$ BEGIN
    SET synchronous_commit = off;
    SET enable_seqscan = off;
    FOR t IN first..first + count - 1 LOOP
        INSERT INTO wide SELECT n, n % 1000, n::bigint * 1000000, 'a text of some length ' || n,
            md5(n::text), n / 100.0, n % 2 = 0, '2030-01-01'::timestamptz + n * interval '1 s',
            n / 7.0, 'row ' || n FROM generate_series(2 * t, 2 * t + 1) n;
        UPDATE wide SET a = a + 1 WHERE id IN (2 * t, 2 * t + 1);
        COMMIT;
    END LOOP;
END $$
"""
_SENDER: Final = "SELECT coalesce(max(pid), 0) FROM pg_stat_replication WHERE state = 'streaming'"
_WORKER: Final = {
    "listeners": "http://127.0.0.1:0",
    "plugin.discovery": "service_load",
    "offset.storage.file.filename": "connect.offsets",
    "key.converter": "org.apache.kafka.connect.json.JsonConverter",
    "value.converter": "org.apache.kafka.connect.json.JsonConverter",
    "key.converter.schemas.enable": "false",  # the schema would be most of each record
    "value.converter.schemas.enable": "false",
    "producer.enable.idempotence": "true",
    "producer.max.in.flight.requests.per.connection": 5,
    "producer.batch.size": 1_000_000,
    "producer.linger.ms": 50,
}
_CONNECTOR: Final = {
    "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
    "plugin.name": "pgoutput",
    "database.hostname": "127.0.0.1",
    "database.user": "postgres",
    "database.dbname": "postgres",
    "snapshot.mode": "no_data",
    "extended.headers.enabled": "false",
    "max.batch.size": 8_192,
    "max.queue.size": 32_768,
    "poll.interval.ms": 10,
}


def prepare() -> str:
    """Install Debezium, and return its version. Raises `ConfigError`."""
    _libraries()
    return f"Debezium {VERSION}"


def _libraries() -> Path:
    return install.jars(
        f"debezium-{VERSION}",
        f"io.debezium:debezium-connector-postgres:{VERSION}",
        f"org.apache.kafka:connect-runtime:{kafka.VERSION}",
        "org.slf4j:slf4j-simple:1.7.36",
    )


class _Server(PostgresServer):
    """It listens on a port, which Java's driver needs."""

    def __init__(self, directory: Path) -> None:
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.port = free.getsockname()[1]
        settings = {"listen_addresses": "127.0.0.1", "port": str(self.port), "autovacuum": "off"}
        super().__init__(directory, settings=settings | {"fsync": "on"})

    @property
    def dsn(self) -> str:
        return f"postgresql://postgres@127.0.0.1:{self.port}/postgres"


@contextmanager
def _database() -> Iterator[_Server]:
    with running(_Server) as server:
        ask(server, _SCHEMA)
        yield server


@asynccontextmanager
async def _turns(
    server: _Server, system: System, topic: str, seconds: float, watch: Callable[[], object] = bool
) -> Work:
    """watch: raises if the connector has ended."""
    count, done = math.ceil(TRANSACTIONS * seconds), 0

    async def turn() -> Figures:
        nonlocal done
        while not (pid := ask(server, _SENDER)):
            watch()
            await asyncio.sleep(10 * LOOK_S)
        sender = psutil.Process(pid)
        sender.suspend()
        try:
            await asyncio.to_thread(ask, server, f"CALL change_rows({done}, {count})", "CHECKPOINT")
            check("changes before the turn", await system.stored(topic), 4 * done)
        finally:
            sender.resume()
        done, begun = done + count, time.perf_counter()
        while (left := 4 * done - await system.stored(topic)) > 0:
            watch()
            # Asking costs the brokers time, so it is frequent only near the end.
            await asyncio.sleep(LOOK_S + left / _RATE_MAX)
        return rate_since(begun, 4 * count)

    yield turn
    check("changes", await system.stored(topic), 4 * done)


@asynccontextmanager
async def ours(system: Ours, seconds: float) -> Work:
    with _database() as server:
        connector = Captured(server, system.stage.engine, feed := new_name()).connector()
        async with connector, _turns(server, system, feed, seconds) as turn:
            yield turn


@asynccontextmanager
async def debezium(system: kafka.Kafka, seconds: float) -> Work:
    name = new_name()
    await system.create(topic := f"{name}.public.wide", 1)
    with _database() as server:
        worker = _WORKER | {"bootstrap.servers": system.at["bootstrap.servers"]}
        connector = _CONNECTOR | {"name": name, "topic.prefix": name, "database.port": server.port}
        command: list[str | Path] = [
            *kafka.JAVA_CLIENT, "-cp", f"{_libraries()}/*",
            "org.apache.kafka.connect.cli.ConnectStandalone",
            kafka.properties(Path("worker"), worker),
            kafka.properties(Path("connector"), connector),
        ]  # fmt: skip
        with servers.running(Path(), {"connect": command}) as connect:
            async with _turns(server, system, topic, seconds, connect.check) as turn:
                yield turn
