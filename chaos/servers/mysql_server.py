"""A MySQL server for tests; `mariadb_server` has the same for MariaDB.

with mysql() as server:
    server.run("CREATE TABLE …")
    server.kill(); server.start()      # a crash and its recovery
"""

from __future__ import annotations

import atexit
import os
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import cache
from pathlib import Path
from typing import Any, Final

from aegis_cluster.errors import ConfigError
from aegis_cluster.host import system
from aegis_cluster.testing.database_server import USER, DatabaseServer, runner, running

DATABASE: Final = "shop"
NEEDED: Final = "This needs a MySQL {} to start: micromamba create -c conda-forge mysql-server."
SETTINGS: Final = {
    "log-bin": "binlog",
    "server-id": "1",
    "binlog-format": "ROW",
    "binlog-row-image": "FULL",
    "binlog-row-metadata": "FULL",
    "sync-binlog": "0",
    "innodb-flush-log-at-trx-commit": "2",
    "innodb-buffer-pool-size": "32M",
    "character-set-server": "utf8mb4",
}
"""With these settings, a crash of the process loses nothing, but one of the machine might."""


def is_there(version: str = "") -> bool:
    """Whether the machine has a MySQL server with a version that starts with `version`."""
    return _program(version) is not None


@cache
def _program(version: str) -> str | None:
    """The path of `mysqld`, from PATH or a `mysql-…` directory of Python's own environment."""
    folders = [*os.environ.get("PATH", "").split(":"), "/usr/sbin", "/usr/local/sbin"]
    folders += [str(home.resolve() / "bin") for home in sorted(Path(sys.prefix).glob("mysql-*"))]
    for folder in folders:
        program = shutil.which("mysqld", path=folder)
        if program is not None:
            said = subprocess.run(
                [program, "--version"], capture_output=True, text=True, check=False
            )
            if "MariaDB" not in said.stdout and f" Ver {version}" in said.stdout:
                return program
    return None


def _directories(directory: Path) -> list[str]:
    """A server that starts deletes the temporary tables of all others in the same directory."""
    return ["--no-defaults", f"--datadir={directory / 'data'}", f"--tmpdir={directory}"]


@cache
def _template(program: str, *options: str) -> Path:
    """Create the files of an empty server. That takes seconds, so each server gets a copy."""
    directory = Path(tempfile.mkdtemp(prefix="aegis-template-"))
    atexit.register(shutil.rmtree, directory, ignore_errors=True)
    if system.is_root():
        system.give_to(USER, directory)
    command = [program, *_directories(directory), *options]
    subprocess.run(command, check=True, capture_output=True, cwd="/", **runner())
    (directory / "data/auto.cnf").unlink(missing_ok=True)  # each MySQL then draws its own UUID
    return directory


class MySQLServer(DatabaseServer):
    """A server that can be started and stopped; its data stays in `directory`."""

    def __init__(
        self, directory: Path, *, settings: dict[str, str] | None = None, version: str = ""
    ) -> None:
        """settings: command line options, with `_` for `-`."""
        super().__init__(directory)
        with closing(socket.socket()) as free:
            free.bind(("127.0.0.1", 0))
            self.port: int = free.getsockname()[1]
        named = {name.replace("_", "-"): value for name, value in (settings or {}).items()}
        self.settings = SETTINGS | named
        self._program = self._install(version)

    def _install(self, version: str) -> str:
        """Create its files; return the program that runs the server."""
        program = _program(version)
        if program is None:
            raise ConfigError(NEEDED.format(version))
        self.settings = {"performance-schema": "OFF", "mysqlx": "OFF", **self.settings}
        self._make(
            program, "--initialize-insecure", "--disable-log-bin", "--innodb-doublewrite=0",
            # MySQL refuses to start with another value than its files were made with.
            f"--lower-case-table-names={self.settings.get('lower-case-table-names', '0')}",
        )  # fmt: skip
        return program

    def _make(self, program: str, *options: str) -> None:
        copy = ["cp", "-R", f"{_template(program, *options)}/data", str(self.directory)]
        subprocess.run(copy, check=True, cwd="/", **runner())

    @property
    def url(self) -> str:
        """The address of its database `shop`."""
        return f"mysql://root@127.0.0.1:{self.port}/{DATABASE}"

    def _command(self) -> list[str | Path]:
        return [
            self._program, *_directories(self.directory),
            f"--port={self.port}", "--bind-address=127.0.0.1",
            f"--socket={self.directory / 'socket'}", f"--pid-file={self.directory / 'pid'}",
            f"--log-error={self.directory / 'error.log'}",
            *(f"--{name}={value}" for name, value in self.settings.items()),
        ]  # fmt: skip

    def _answers(self) -> bool:
        import pymysql

        try:
            self.run(f"CREATE DATABASE IF NOT EXISTS {DATABASE}", database=None)
        except pymysql.OperationalError:
            return False
        return True

    def connect(self, database: str | None = DATABASE) -> Any:
        """A connection of PyMySQL that commits each statement."""
        import pymysql

        return pymysql.connect(
            host="127.0.0.1", port=self.port, user="root", database=database, autocommit=True,
            charset="utf8mb4",
            ssl_disabled=True,  # or each connection loads all certificates, in 0.1 s
        )  # fmt: skip

    def run(self, *statements: str, database: str | None = DATABASE) -> list[Any]:
        """Run statements on a new connection. Returns the rows of the last one."""
        with closing(self.connect(database)) as connection, connection.cursor() as cursor:
            for statement in statements:
                cursor.execute(statement)
            return list(cursor.fetchall())


@contextmanager
def mysql(version: str = "", **settings: str) -> Iterator[MySQLServer]:
    """Run a server, and remove it at the end of the block. version: the start of its version, such
    as `8.0`. settings: see `MySQLServer`."""
    with running(lambda path: MySQLServer(path, settings=settings, version=version)) as server:
        yield server
