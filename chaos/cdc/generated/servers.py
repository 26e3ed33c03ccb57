"""Starts the servers of one kind when runs need them, and keeps them for all further runs."""

from __future__ import annotations

from contextlib import ExitStack
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.testing.postgres_server import postgres
from chaos.cdc.generated.mysql import database as mysql_database
from chaos.cdc.generated.mysql.moves import MOVES as MYSQL_MOVES
from chaos.cdc.generated.postgres import database as postgres_database
from chaos.cdc.generated.postgres.moves import MOVES as POSTGRES_MOVES
from chaos.cdc.generated.sqlite.database import SQLite
from chaos.cdc.generated.sqlite.moves import MOVES as SQLITE_MOVES
from chaos.servers.mariadb_server import mariadb
from chaos.servers.mysql_server import mysql

if TYPE_CHECKING:
    from collections.abc import Collection

    from chaos.cdc.generated.statements import Database

KINDS: Final = {
    "mysql": MYSQL_MOVES, "mysql8": MYSQL_MOVES, "mariadb": MYSQL_MOVES,
    "postgres": POSTGRES_MOVES, "sqlite": SQLITE_MOVES,
}  # fmt: skip


class Servers(ExitStack):
    """The servers of one of `KINDS`; a context manager that removes them."""

    def __init__(self, kind: str) -> None:
        super().__init__()
        self.kind, self.moves = kind, KINDS[kind]
        self._started: dict[bool, Any] = {}

    def database(self, features: Collection[str]) -> Database:
        """Make the empty database of a run."""
        if self.kind == "sqlite":
            return SQLite()
        if self.kind == "postgres":
            return postgres_database.Postgres(self._server(ignores_case=False), features)
        return mysql_database.MySQL(self._server(ignores_case="lower-case" in features), features)

    def _server(self, *, ignores_case: bool) -> Any:
        if ignores_case not in self._started:
            self._started[ignores_case] = self.enter_context(self._running(ignores_case))
        return self._started[ignores_case]

    def _running(self, ignores_case: bool) -> Any:
        if self.kind == "postgres":
            return postgres(**postgres_database.SETTINGS)
        settings = mysql_database.SETTINGS | {"lower_case_table_names": str(int(ignores_case))}
        if self.kind == "mariadb":
            return mariadb(**settings)
        return mysql("8" if self.kind == "mysql8" else "9", **settings)
