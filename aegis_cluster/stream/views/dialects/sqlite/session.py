"""Asks a SQLite file about queries, and for their answers."""

from __future__ import annotations

import sqlite3
from collections.abc import Hashable, Sequence
from contextlib import suppress
from itertools import pairwise, product
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.cdc.sqlite.description import read_catalog
from aegis_cluster.cdc.sqlite.file import BUSY_TIMEOUT_S, CANDIDATE
from aegis_cluster.cdc.sqlite.schema import LOG, describe, user_tables
from aegis_cluster.cdc.sqlite.table_rows import text_of
from aegis_cluster.cdc.verify.holds import SnapshotPosition
from aegis_cluster.databases.address import sqlite_path
from aegis_cluster.databases.errors import is_unavailable
from aegis_cluster.errors import AegisError, SourceError, SourceUnavailable
from aegis_cluster.schemas.catalog import SQLITE, Catalog
from aegis_cluster.stream.views.definitions import ViewDefinition, with_views
from aegis_cluster.stream.views.dialects.parsed.queries import ParsedTranslation
from aegis_cluster.stream.views.dialects.parsed.trees import key_names
from aegis_cluster.stream.views.dialects.session import (
    ANY_COLUMN,
    ANY_TABLE,
    ResultColumn,
    SourceAnswer,
    SourceSession,
    Translation,
    ViewOutline,
)
from aegis_cluster.stream.views.dialects.sqlite.rules import SQLiteRules, whole_if_possible
from aegis_cluster.stream.views.dialects.terms import unordered_among
from aegis_cluster.stream.views.files import definitions_in
from aegis_cluster.stream.views.lexemes import lexemes_in
from aegis_cluster.stream.views.syntax import Unsupported, quoted

if TYPE_CHECKING:
    from aegis_cluster.stream.views.dialects.session import CapturedInput

_VARYING: Final = ("random", "randomblob", "current_date", "current_time", "current_timestamp")
_OF_TIMES: Final = ("date", "time", "datetime", "julianday", "unixepoch")
"""Without an argument, they read the clock."""


class SQLiteSession(SourceSession):
    """A read-only connection that describes, translates and runs the queries of views."""

    connector = SQLITE
    title = "SQLite"

    def __init__(self, address: str) -> None:
        path = Path(sqlite_path(address)).expanduser()
        if not path.is_file():
            raise SourceError(f"There is no database at {path}")
        self._connection = sqlite3.connect(
            path, timeout=BUSY_TIMEOUT_S, isolation_level=None, check_same_thread=False
        )
        self._connection.text_factory = text_of
        self._connection.execute("PRAGMA query_only = true")

    def close(self) -> None:
        self._connection.close()

    def interrupt(self) -> None:
        with suppress(sqlite3.Error):
            self._connection.interrupt()

    @staticmethod
    def explanation(error: Exception) -> AegisError | None:
        if not isinstance(error, sqlite3.Error):
            return None
        return (SourceUnavailable if is_unavailable(error) else SourceError)(
            f"SQLite says: {error}"
        )

    # ---- describing

    def outline(self, query: str, feed: str = "") -> ViewOutline:
        columns = self._described(query)
        tables = {name.lower(): name for name in user_tables(self._connection)}
        read: set[str] = set()

        columns_read: set[tuple[str, str]] = set()

        def note(action: int, table: Any, column: Any, *_: Any) -> int:
            if action == sqlite3.SQLITE_READ:
                read.add(table.lower())
                columns_read.add((table, column))
            return sqlite3.SQLITE_OK

        self._connection.set_authorizer(note)
        try:
            self._connection.execute(f"EXPLAIN {query}").fetchall()
        finally:
            self._connection.set_authorizer(None)
        whole = with_views(query, self._views(), SQLITE)
        names = {lexeme.identifier.lower() for lexeme in lexemes_in(whole, SQLITE)}
        # The authorizer is not asked about the columns of USING.
        if {"using", "natural"} & names:
            read |= tables.keys() & names
            joined = [ANY_COLUMN] if "natural" in names else names
            columns_read.update(product(read, joined))
        listed = "SELECT lower(name) FROM pragma_table_list WHERE type <> 'view'"
        others = read & {name for (name,) in self._connection.execute(listed)} - tables.keys()
        others |= {name for name in read if name.startswith(("pragma_", "sqlite_"))}
        if others:
            columns_read.add((ANY_TABLE, ANY_COLUMN))
        return ViewOutline(
            tuple(sorted(tables[name] for name in read & tables.keys())),
            columns,
            key_names(query, SQLITE, [column.name for column in columns]),
            f"{min(others)}, which is no ordinary table" if others else "",
            _varying(whole),
            whole,
            self._not_null(whole, [tables[name] for name in read & tables.keys()]),
            columns_read=frozenset(columns_read),
        )

    def _not_null(self, query: str, tables: Sequence[str]) -> frozenset[str]:
        """Return the names that only columns without nulls have, if nothing else can get them."""
        lexemes = [*lexemes_in(query, SQLITE)]
        if {"left", "right", "full", "union"} & {lexeme.word for lexeme in lexemes}:
            return frozenset()
        info = "SELECT name, [notnull] OR pk AND lower(type) = 'integer' FROM pragma_table_info(?)"
        columns = [row for table in tables for row in self._connection.execute(info, [table])]
        others = {name.lower() for name, is_not_null in columns if not is_not_null}
        others |= {
            alias.identifier.lower() for word, alias in pairwise(lexemes) if word.word == "as"
        }
        return frozenset(name for name, _ in columns if name.lower() not in others)

    def _described(self, query: str) -> tuple[ResultColumn, ...]:
        return self._answer(f"SELECT * FROM ({query}\n) LIMIT 0").columns

    def _views(self) -> list[ViewDefinition]:
        found = self._connection.execute("SELECT sql FROM sqlite_master WHERE type = 'view'")
        return [view for (sql,) in found for view in definitions_in(sql, SQLITE)]

    def definitions(self, names: Sequence[str]) -> list[ViewDefinition]:
        views = {view.name.name.lower(): view for view in self._views()}
        if missing := [name for name in names if name.lower() not in views]:
            raise SourceError(f"SQLite has no view {missing[0]}")
        return [views[name.lower()].as_materialized() for name in names]

    def catalog(self, tables: Sequence[str]) -> Catalog:
        wanted = {name.lower() for name in tables}
        names = (name for name in user_tables(self._connection) if name.lower() in wanted)
        return read_catalog(
            self._connection, [describe(self._connection, name) for name in names], {}
        )

    def translate(self, query: str, inputs: Sequence[CapturedInput]) -> Translation:
        if self._connection.execute("PRAGMA encoding").fetchone() != ("UTF-8",):
            raise Unsupported("the encoding UTF-16")
        columns = self._described(query)
        translation = ParsedTranslation(SQLiteRules(), inputs, "main")
        select = translation.select(with_views(query, self._views(), SQLITE))
        if len(select.terms) != len(columns):
            raise Unsupported("a column that the feed lacks")
        results = [
            f"{t.sql} AS {quoted(c.name)}" for t, c in zip(select.terms, columns, strict=True)
        ]
        # A "number" may be an integer or a float.
        numbers = (at for at, term in enumerate(select.terms) if term.type == "number")
        parsers = dict.fromkeys(numbers, whole_if_possible)
        return Translation(
            select.sql(results), translation.kinds, parsers, unordered_among(select.terms)
        )

    # ---- answering

    def begin(self, tables: Sequence[str]) -> frozenset[Hashable]:
        self._connection.execute("BEGIN")
        self._connection.execute("SELECT count(*) FROM sqlite_master").fetchall()
        return frozenset()

    def begin_at_cutoff(self, tables: Sequence[str]) -> SnapshotPosition:
        self.begin(tables)
        # `LOG` is the table that the CDC triggers fill. A `CANDIDATE` entry is no change yet, but a
        # row that OR REPLACE may delete.
        last = f"SELECT max(id) FROM {LOG} WHERE op <> '{CANDIDATE}'"
        return SnapshotPosition(offset=self._connection.execute(last).fetchone()[0] or 0)

    def version(self) -> Hashable:
        return int(self._connection.execute("PRAGMA data_version").fetchone()[0])

    def definitions_version(self) -> Hashable:
        return int(self._connection.execute("PRAGMA schema_version").fetchone()[0])

    def answer(self, query: str) -> SourceAnswer:
        # The query is run as it is, because SQLite 3.40 can lose a condition in a subquery that has
        # UNION ALL and RIGHT JOIN.
        return SourceAnswer(self._described(query), self._answer(query).rows)

    def _answer(self, query: str) -> SourceAnswer:
        cursor = self._connection.execute(query)
        columns = tuple(ResultColumn(name, "", "") for name, *_ in cursor.description)
        return SourceAnswer(columns, cursor.fetchall())


def _varying(query: str) -> str:
    words = [each.word or each.text.lower() for each in lexemes_in(query, SQLITE)]
    for at, word in enumerate(words):
        is_bare = word in _OF_TIMES and words[at + 1 : at + 3] == ["(", ")"]
        is_bare |= word == "strftime" and words[at + 3 : at + 4] == [")"]
        if is_bare or word in (*_VARYING, "'now'", '"now"'):
            return word
    return ""
