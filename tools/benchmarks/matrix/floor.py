"""The floor: the same work in one SQLite file that syncs, with the standard library's JSON. For
SQL, it is DuckDB on a file of JSON."""

from __future__ import annotations

import json
import sqlite3
from contextlib import ExitStack, closing
from typing import TYPE_CHECKING, Any

import duckdb

from tools.benchmarks.matrix.base import QUERY, SQL_COPIES, Interface, file_with, new_name

if TYPE_CHECKING:
    from tools.benchmarks.matrix.base import Call, Tickets


class Floor(Interface):
    def __init__(self, address: str, opened: ExitStack) -> None:
        self._database = opened.enter_context(closing(sqlite3.connect(f"{address}.db")))
        self._database.executescript("PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL")

    def _table(self) -> str:
        self._database.execute(f"CREATE TABLE {(name := new_name())} (id INTEGER PRIMARY KEY, v)")
        return name

    def _insert(self, table: str, values: list[Any]) -> int:
        with self._database:
            rows = [(json.dumps(value),) for value in values]
            return self._database.executemany(f"INSERT INTO {table} (v) VALUES (?)", rows).rowcount

    def publish(self, tickets: Tickets) -> Call:
        table = self._table()
        return lambda: self._insert(table, tickets)

    def read(self, tickets: Tickets) -> Call:
        self._insert(table := self._table(), tickets)
        query = f"SELECT v FROM {table} ORDER BY id"
        return lambda: len([json.loads(text) for (text,) in self._database.execute(query)])

    append = publish
    load = read

    def enqueue(self, tickets: Tickets) -> Call:
        table = self._table()
        return lambda: self._insert(table, [tickets]) * len(tickets)

    def sql(self, tickets: Tickets) -> Call:
        def call() -> int:
            with duckdb.connect() as connection:
                return sum(count for _, count, _ in connection.execute(query).fetchall())

        query = QUERY.format(f"'{file_with(tickets * SQL_COPIES)}'")
        return call
