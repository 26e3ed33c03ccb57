"""Asks MySQL or MariaDB about queries, and for their answers."""

from __future__ import annotations

import re
import time
from collections.abc import Collection, Hashable, Sequence
from contextlib import ExitStack, closing, suppress
from datetime import date, datetime
from decimal import Decimal
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Final

from sqlglot import exp

from aegis_cluster.cdc.mysql import connection as mysql
from aegis_cluster.cdc.mysql.progress import LogPosition, file_number
from aegis_cluster.cdc.mysql.settings import log_end
from aegis_cluster.cdc.mysql.system_catalog import ColumnDefinition
from aegis_cluster.cdc.values import or_text
from aegis_cluster.cdc.verify.holds import SnapshotPosition
from aegis_cluster.databases.errors import is_unavailable
from aegis_cluster.errors import AegisError, SourceError, SourceUnavailable
from aegis_cluster.schemas.catalog import MYSQL, Catalog, CatalogTable
from aegis_cluster.stream.common import verbatim
from aegis_cluster.stream.views.definitions import ViewDefinition, with_views
from aegis_cluster.stream.views.dialects.mysql.rules import MySQLRules
from aegis_cluster.stream.views.dialects.parsed.queries import ParsedTranslation
from aegis_cluster.stream.views.dialects.parsed.trees import columns_read, key_names, parsed
from aegis_cluster.stream.views.dialects.session import (
    ANY_COLUMN,
    ANY_TABLE,
    ResultColumn,
    SourceAnswer,
    SourceSession,
    Translation,
    ViewOutline,
    unchanged,
)
from aegis_cluster.stream.views.dialects.terms import DIGITS_MAX, Term, unordered_among
from aegis_cluster.stream.views.files import definitions_in
from aegis_cluster.stream.views.lexemes import lexemes_in
from aegis_cluster.stream.views.syntax import Unsupported, quoted
from aegis_cluster.wire.view_topics import ANY_DECIMAL

if TYPE_CHECKING:
    from aegis_cluster.stream.views.dialects.session import CapturedInput

_COLUMNS: Final[dict[int, tuple[str, str, Any]]] = {
    **dict.fromkeys((1, 2, 3, 8, 9, 13), ("bigint", "BIGINT", int)),
    **dict.fromkeys((4, 5), ("double precision", "DOUBLE", float)),
    **dict.fromkeys((0, 246), ("numeric", ANY_DECIMAL, Decimal)),
    **dict.fromkeys(
        (7, 12), ("timestamp without time zone", "TIMESTAMP", or_text(datetime.fromisoformat))
    ),
    10: ("date", "DATE", or_text(date.fromisoformat)),
    245: ("jsonb", "JSON", verbatim.document),
}
"""By the protocol's codes. Only the values of other columns distinguish texts from bytes."""
_DECLARED: Final = {
    **dict.fromkeys(("int", "unsigned"), ("bigint", "numeric")),
    **dict.fromkeys(("decimal", "quotient"), ("numeric",)),
    **dict.fromkeys(("text", "blob", "null"), ("",)),
    "float": ("double precision",), "date": ("date",), "datetime": ("timestamp without time zone",),
    "json": ("jsonb",),
}  # fmt: skip
"""The names that the server may give to a result of each type of `rules`."""
_HARMLESS_MODES: Final = frozenset({
    "", "ONLY_FULL_GROUP_BY", "STRICT_TRANS_TABLES", "STRICT_ALL_TABLES", "NO_ZERO_IN_DATE",
    "NO_ZERO_DATE", "ERROR_FOR_DIVISION_BY_ZERO", "NO_AUTO_CREATE_USER", "NO_ENGINE_SUBSTITUTION",
    "TRADITIONAL", "NO_AUTO_VALUE_ON_ZERO",
})  # fmt: skip
_VARYING: Final = frozenset({
    "now", "curdate", "curtime", "sysdate", "rand", "uuid", "uuid_short", "unix_timestamp",
})  # fmt: skip
_VARYING_WORDS: Final = frozenset({
    "current_date", "current_time", "current_timestamp", "localtime", "localtimestamp", "utc_date",
    "utc_time", "utc_timestamp",
})  # fmt: skip
_TABLES: Final = """
SELECT t.TABLE_NAME, TABLE_TYPE, k.TABLE_NAME IS NOT NULL FROM information_schema.TABLES t
LEFT JOIN (SELECT DISTINCT TABLE_NAME FROM information_schema.STATISTICS
    WHERE TABLE_SCHEMA = DATABASE() AND INDEX_NAME = 'PRIMARY') k
    ON CAST(k.TABLE_NAME AS BINARY) = CAST(t.TABLE_NAME AS BINARY)
WHERE TABLE_SCHEMA = DATABASE()
"""
_DEFINITIONS: Final = """
SELECT COLUMN_NAME, DATA_TYPE, COLUMN_TYPE, COLLATION_NAME, COLUMN_KEY
FROM information_schema.COLUMNS
WHERE TABLE_SCHEMA = DATABASE() AND TABLE_NAME = {} ORDER BY ORDINAL_POSITION
"""
_VIEW_HASHES: Final = """
SELECT TABLE_NAME, CRC32(VIEW_DEFINITION) FROM information_schema.VIEWS
WHERE TABLE_SCHEMA = DATABASE()
"""
_COLUMN_HASHES: Final = """
SELECT TABLE_NAME, SUM(CRC32(CONCAT_WS(' ', COLUMN_NAME, ORDINAL_POSITION, COLUMN_TYPE,
    COLLATION_NAME, GENERATION_EXPRESSION)))
FROM information_schema.COLUMNS WHERE TABLE_SCHEMA = DATABASE() GROUP BY TABLE_NAME
"""
_SETTINGS: Final = frozenset({
    "sql_mode", "time_zone", "system_time_zone", "div_precision_increment", "lc_time_names",
    "group_concat_max_len", "default_week_format", "block_encryption_mode", "max_sort_length",
    "default_regex_flags", "old_mode", "max_recursive_iterations", "cte_max_recursion_depth",
    "windowing_use_high_precision", "character_set_collations",
})  # fmt: skip
"""The settings on which answers depend, besides those that a query names."""
_WRITERS: Final = """
SELECT OWNER_THREAD_ID, OWNER_EVENT_ID FROM performance_schema.metadata_locks
WHERE OBJECT_SCHEMA = DATABASE() AND LOCK_TYPE = 'SHARED_WRITE' AND OBJECT_NAME IN ({})
"""
_LOCK_ATTEMPTS: Final = 10
_COMMIT_WAIT_S: Final = 0.005


class MySQLSession(SourceSession):
    """A read-only connection that describes, translates and runs the queries of views."""

    connector = MYSQL

    def __init__(self, address: str) -> None:
        self._address = mysql.Address.parse(address)
        self._connection = mysql.open_connection(self._address, autocommit=True)
        self._ask = partial(mysql.fetch_rows, self._connection)
        self._ask("SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY")
        self._ask("SET SESSION sql_select_limit = 18446744073709551615")
        self._is_mariadb = mysql.is_mariadb(self._connection)
        self._rules = MySQLRules(self._ask, is_mariadb=self._is_mariadb)
        self.title = "MariaDB" if self._is_mariadb else "MySQL"

    def close(self) -> None:
        mysql.drop(self._connection)

    def interrupt(self) -> None:
        with (
            suppress(mysql.import_driver().MySQLError),
            closing(mysql.connect(self._address)) as other,
        ):
            mysql.fetch_rows(other, f"KILL QUERY {self._connection.thread_id()}")

    @staticmethod
    def explanation(error: Exception) -> AegisError | None:
        if not isinstance(error, mysql.import_driver().MySQLError):
            return None
        text = f"The server says: {error.args[-1] if error.args else error}"
        return (SourceUnavailable if is_unavailable(error) else SourceError)(text)

    # ---- describing

    def outline(self, query: str, feed: str = "") -> ViewOutline:
        columns = self._described(query).columns
        listed = {name: rest for name, *rest in self._ask(_TABLES)}
        texts = [query, *(view.query for view in self._views(query, listed))]
        tables = set()
        unfollowed = ""
        reads_unknown = False
        for schema, name in sorted({table for text in texts for table in self._tables_in(text)}):
            found = [each for each in listed if each.lower() == name.lower()]
            for each in [name] if name in listed else found:
                kind, has_key = listed[each]
                if kind == "BASE TABLE" and has_key == "1" and not {*each} & {*"*?[."}:
                    tables.add(each)
                elif kind != "VIEW" or self._definition(each) is None:
                    unfollowed = f"{each}, which has no primary key, or is no ordinary table"
                    reads_unknown |= kind == "VIEW"
            if schema not in ("", self._address.database):
                unfollowed = f"{schema}.{name}, which is in another database"
                reads_unknown = True
        called = {name for text in texts for name in _called_in(text)}
        routines = self._ask("SELECT DISTINCT LOWER(ROUTINE_NAME) FROM information_schema.ROUTINES")
        stored = sorted(called & {name for (name,) in routines})
        unfollowed = f"{stored[0]}(), which may read any table" if stored else unfollowed
        varying = min([*stored, *called & (_VARYING | _VARYING_WORDS)], default="")
        key = key_names(query, MYSQL, [column.name for column in columns])
        if any(column.name in key and column.kind == "JSON" for column in columns):
            key = ()
        read = {each for text in texts for each in columns_read(text, MYSQL)}
        if reads_unknown or stored:
            read.add((ANY_TABLE, ANY_COLUMN))
        return ViewOutline(
            tuple(sorted(tables)),
            columns,
            key,
            unfollowed,
            varying and f"{varying}()",
            self._definitions_of(texts, tables),
            frozenset(column.name for column in columns if not column.may_be_null),
            columns_read=frozenset(read),
        )

    def _definitions_of(self, texts: Sequence[str], tables: Collection[str]) -> Hashable:
        words = {word for text in texts for word in re.findall(r"@@(?:\w+\.)?(\w+)", text.lower())}
        settings = (row for row in self._ask("SHOW VARIABLES") if row[0] in _SETTINGS | words)
        columns = (row for row in self._ask(_COLUMN_HASHES) if row[0] in tables)
        return frozenset(map(tuple, (texts, *settings, *columns)))

    def _tables_in(self, query: str) -> set[tuple[str, str]]:
        """Return the database and the name of all that a query may read."""
        try:
            return {(table.db, table.name) for table in parsed(query, MYSQL).find_all(exp.Table)}
        except Unsupported:
            names = {each.identifier for each in lexemes_in(query, MYSQL)}
            databases = {name for (name,) in self._ask("SHOW DATABASES")} & names
            return {("", name) for name in names} | {(name, "*") for name in databases}

    def _described(self, query: str) -> SourceAnswer:
        return self.answer(f"SELECT * FROM ({query}\n) AS q LIMIT 0")

    def _views(self, query: str, listed: dict[str, Any]) -> list[ViewDefinition]:
        """Return the server's views that a query may read, also through others."""
        unseen = {name.lower(): name for name, (kind, _) in listed.items() if kind == "VIEW"}
        found = []
        for text in (ahead := [query]):
            for name in {each.identifier.lower() for each in lexemes_in(text, MYSQL)} & {*unseen}:
                if view := self._definition(unseen.pop(name)):
                    found.append(view)
                    ahead.append(view.query)
        return sorted(found, key=lambda view: view.name)

    def _definition(self, name: str) -> ViewDefinition | None:
        """Return None without the privilege SHOW VIEW."""
        try:
            ((_, text, *_),) = self._ask(f"SHOW CREATE VIEW {mysql.quoted(name)}")
        except mysql.import_driver().MySQLError as error:
            if error.args[0] not in mysql.FORBIDDEN:
                raise
            return None
        return definitions_in(text, MYSQL)[0]

    def definitions(self, names: Sequence[str]) -> list[ViewDefinition]:
        views = {name for name, kind, _ in self._ask(_TABLES) if kind == "VIEW"}
        found = []
        for name in (name.removeprefix(f"{self._address.database}.") for name in names):
            if name not in views or (view := self._definition(name)) is None:
                raise SourceError(f"{self.title} has no view {name}, or this user lacks SHOW VIEW")
            found.append(view.as_materialized())
        return found

    def catalog(self, tables: Sequence[str]) -> Catalog:
        found = []
        for table in sorted({name.rpartition(".")[2] for name in tables}):
            if rows := self._ask(_DEFINITIONS.format(mysql.literal(table))):
                columns = tuple(
                    ColumnDefinition(kind, text, collation=collation or "").described(name)
                    for name, kind, text, collation, _ in rows
                )
                key = tuple(name for name, *_, role in rows if role == "PRI")
                found.append(CatalogTable(self._address.database, table, columns, key, key))
        return Catalog(MYSQL, tuple(found))

    def translate(self, query: str, inputs: Sequence[CapturedInput]) -> Translation:
        ((modes, increment),) = self._ask("SELECT @@sql_mode, @@div_precision_increment")
        if unusual := sorted({*modes.split(",")} - _HARMLESS_MODES):
            raise Unsupported(f"the sql_mode {unusual[0]}")
        if increment != "4":
            raise Unsupported("its div_precision_increment")
        listed = {name: rest for name, *rest in self._ask(_TABLES)}
        whole = with_views(query, self._views(query, listed), MYSQL)
        for lexeme, after in pairwise(lexemes_in(f"{whole}\n;", MYSQL)):
            if (lexeme.word == "!" and after.word != "=") or "\\" in lexeme.text or "/*!" in whole:
                raise Unsupported("a backslash, ! or a conditional comment")
        columns = self._described(query).columns
        translation = ParsedTranslation(self._rules, inputs, self._address.database)
        select = translation.select(whole)
        if len(select.terms) != len(columns):
            raise Unsupported("an invisible column")
        sql = select.sql([*map(_result, select.terms, columns, strict=False)])
        return Translation(sql, translation.kinds, unordered=unordered_among(select.terms))

    # ---- answering

    def begin(self, tables: Sequence[str]) -> frozenset[Hashable] | None:
        if not self._is_mariadb:
            # Writers are open transactions, whose commits the snapshot may miss although they are
            # logged.
            writers = self.writers(tables)
            self._ask("START TRANSACTION WITH CONSISTENT SNAPSHOT")
            return writers
        logged = log_end(self._connection)
        for _ in range(200):
            if self._begin_in_mariadb() >= logged:
                return frozenset()
            time.sleep(_COMMIT_WAIT_S)
        return None

    def _begin_in_mariadb(self) -> LogPosition:
        self._ask("START TRANSACTION WITH CONSISTENT SNAPSHOT")
        status = dict(self._ask("SHOW STATUS LIKE 'binlog_snapshot_%'"))
        file = file_number(status["Binlog_snapshot_file"])
        return LogPosition(file, int(status["Binlog_snapshot_position"]))

    def writers(self, tables: Sequence[str]) -> frozenset[Hashable] | None:
        if self._is_mariadb or not tables:
            return frozenset()
        try:
            return frozenset(self._ask(_WRITERS.format(", ".join(map(mysql.literal, tables)))))
        except mysql.import_driver().MySQLError as error:
            if error.args[0] not in mysql.FORBIDDEN:
                raise
            return None

    def begin_at_cutoff(self, tables: Sequence[str]) -> SnapshotPosition:
        if self._is_mariadb:
            return SnapshotPosition("", *self._begin_in_mariadb())
        for _ in range(_LOCK_ATTEMPTS):
            # MySQL names no snapshot's position. With one connection per lock, a deadlock ends by
            # their timeout, and never costs a writer its transaction.
            with ExitStack() as locks, suppress(_Locked):
                for table in tables:
                    self._lock(table, locks)
                position = log_end(self._connection)
                self._ask("START TRANSACTION WITH CONSISTENT SNAPSHOT")
                return SnapshotPosition("", *position)
        raise SourceUnavailable("A long transaction writes to the tables. Try again later")

    def _lock(self, table: str, locks: ExitStack) -> None:
        other = mysql.connect(self._address)
        locks.callback(mysql.drop, other)
        if code := mysql.error_of(other, f"LOCK TABLES {mysql.quoted(table)} READ"):
            raise (
                _Locked
                if code in mysql.BUSY
                else SourceError(f"MySQL cannot lock {table}: error {code}")
            )

    def version(self) -> Hashable:
        return log_end(self._connection)

    def definitions_version(self) -> Hashable:
        # A new session gets the global settings. Those of GTIDs change with each commit.
        settings = "SHOW GLOBAL VARIABLES WHERE Variable_name NOT LIKE 'gtid%'"
        queries = _VIEW_HASHES, _COLUMN_HASHES, settings
        return frozenset(tuple(row) for query in queries for row in self._ask(query))

    def answer(self, query: str) -> SourceAnswer:
        with self._connection.cursor() as cursor:
            cursor.execute(query)
            return SourceAnswer(tuple(map(_column, cursor.description)), cursor.fetchall())


class _Locked(Exception):
    """A writer has kept a table for longer than a lock waits."""


def _column(description: Sequence[Any]) -> ResultColumn:
    name, code, _, _, _, scale, may_be_null = description
    declared, kind, read = _COLUMNS.get(code, ("", "", unchanged))
    return ResultColumn(
        name, declared, kind, read, scale if declared == "numeric" else 0, may_be_null
    )


def _result(term: Term, column: ResultColumn) -> str:
    """Return SQL for a result. The server has the last word on its type."""
    if column.declared not in _DECLARED.get(term.type, ()) or column.scale != term.scale:
        raise Unsupported(f"the type of the column {column.name}")
    sql = term.sql
    if term.type in ("int", "unsigned") and column.declared == "numeric":
        sql = f"CAST({sql} AS DECIMAL({DIGITS_MAX}, 0))"
    return f"{sql} AS {quoted(column.name)}"


def _called_in(query: str) -> set[str]:
    """Return the names of a query's functions, with those that need no parentheses."""
    pairs = pairwise(lexemes_in(f"{query}\n;", MYSQL))
    return {
        name.identifier.lower()
        for name, after in pairs
        if after.word == "(" or name.word in _VARYING_WORDS
    }
