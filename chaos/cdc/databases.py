"""Common functions for the three databases: how to connect, read and write."""

from __future__ import annotations

import os
import random
import sqlite3
import subprocess
import sys
import time
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Any, Final, Protocol
from urllib.parse import urlsplit

from aegis_cluster.host.orphans import die_with_parent

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from chaos.cdc.feed_tables import Row
    from chaos.cdc.programs import Programs, Start

    Write = Callable[[Any, random.Random], None]

PAUSE_S: Final = 0.01
"""The longest pause of a writer between two transactions."""
NAMES: Final = {
    "sqlite": "SELECT name FROM pragma_table_list WHERE schema = 'main' AND type = 'table'"
    " AND name NOT LIKE 'sqlite%' AND name NOT LIKE '#_aegis#_cdc%' ESCAPE '#'",
    "postgresql": "SELECT tablename FROM pg_tables WHERE schemaname = 'public'",
    "mysql": "SHOW TABLES",
}
OFFSETS: Final = "aegis_cdc_offsets"
"""The table in which a mirror notes its position."""


class Database(Protocol):
    """A database that is captured."""

    source: str
    """Its address, in the form of a connector's file."""
    once: frozenset[str]
    """The tables in which a transaction changes at most one row."""
    neighbour: str
    """The address of a database with the table `ticks`, which is on the same server or in the same
    file but is not captured."""
    hold_s: float
    """The time for which an application may keep a transaction open. In SQLite, all others wait for
    it."""
    empty: str
    """The statement that empties a table, without the table's name."""

    @property
    def copies(self) -> Sequence[str]:
        """The addresses of the databases to which mirrors write."""

    @property
    def writers(self) -> Sequence[Start]: ...

    @property
    def triggers(self) -> Sequence[str]:
        """The statements that create the application's triggers, or replace them."""

    def let_go(self, cursor: Any, table: str) -> None:
        """Prepare a table for the loss of a column."""

    def crash(self, programs: Programs, rng: random.Random) -> None:
        """Crash the database and start it again."""

    def restart(self, programs: Programs) -> None:
        """Restart the database gracefully, as for an update."""

    def settle(self) -> None:
        """Return when no statement of a killed writer is running any more."""


def kind_of(source: str) -> str:
    """`sqlite`, `postgresql` or `mysql`."""
    return source.partition(":")[0]


def connect(source: str) -> Any:
    """A connection by the database's usual driver, which commits each statement."""
    address = urlsplit(source)
    if address.scheme == "sqlite":
        return sqlite3.connect(
            address.path, isolation_level=None, timeout=30, check_same_thread=False
        )
    if address.scheme == "mysql":
        import pymysql

        return pymysql.connect(
            host=address.hostname, port=address.port or 0, user=address.username,
            database=address.path[1:], autocommit=True, charset="utf8mb4",
            init_command="SET sql_mode = CONCAT(@@sql_mode, ',ANSI_QUOTES')",
            ssl_disabled=True,  # or each connection loads all certificates, in 0.1 s
        )  # fmt: skip
    import psycopg2

    connection = psycopg2.connect(source)
    connection.autocommit = True
    return connection


def run(source: str, *statements: str) -> None:
    """Run statements and commit each."""
    with closing(connect(source)) as connection, closing(connection.cursor()) as cursor:
        for statement in statements:
            cursor.execute(statement)


def read_tables(source: str) -> dict[str, list[Row]]:
    """All rows of all tables, except those of capture and mirrors."""
    with closing(connect(source)) as connection, closing(connection.cursor()) as cursor:
        cursor.execute(NAMES[kind_of(source)])
        names = [name for (name,) in cursor.fetchall() if name != OFFSETS]
        found: dict[str, list[Row]] = {}
        for table in names:
            cursor.execute('SELECT * FROM "{}"'.format(table.replace('"', '""')))
            columns = [column[0] for column in cursor.description]
            found[table] = [dict(zip(columns, row, strict=True)) for row in cursor]
    return found


def writer(module: str, source: str, seed: int, function: str = "write") -> Start:
    """Make a function that starts a writer process. It calls a function of a module until it is
    killed; each process gets another seed."""
    seeds = random.Random(seed)

    def start() -> subprocess.Popen[bytes]:
        command = [
            "-m",
            "chaos.cdc.databases",
            module,
            function,
            source,
            str(seeds.getrandbits(32)),
        ]
        return subprocess.Popen([sys.executable, *command], stderr=subprocess.DEVNULL)

    return start


def write_on(write: Write, source: str, rng: random.Random) -> None:
    """Run one transaction after another until the database stops answering."""
    with closing(connect(source)) as connection, closing(connection.cursor()) as cursor:
        while True:
            try:
                write(cursor, rng)
            except connection.Error:  # a duplicate key, a deadlock, or a missing column
                with suppress(sqlite3.OperationalError):  # no transaction is open
                    cursor.execute("ROLLBACK")
            time.sleep(rng.uniform(0, PAUSE_S))


def main() -> None:
    """Run as a writer process."""
    from importlib import import_module

    die_with_parent(os.getppid())
    module, function, source, seed = sys.argv[1:]
    write_on(getattr(import_module(module), function), source, random.Random(int(seed)))


if __name__ == "__main__":
    main()
