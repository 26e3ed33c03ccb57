"""Reads the rows of a table of MySQL or MariaDB, with a binlog position (a place in the log).

MariaDB reports the place in its log of every consistent snapshot. So the rows of a snapshot are
sent exactly when the binlog stream reaches that place. MySQL does not report it. There, rows are
sent at the end that the log had after they were read, without those that the stream changed
meanwhile.

For that, the reader has to see all transactions that the stream had. MySQL writes a transaction to
its log some time before others see it. GTIDs show when they do. Without GTIDs the rows are read
with a lock, which waits for their writers.

A table without a key is locked against writers while its snapshot begins. A table of an engine
without transactions is locked while it is read.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.cdc.mysql.connection import (
    fetch_rows,
    import_driver,
    is_mariadb,
    literal,
    quoted,
)
from aegis_cluster.cdc.mysql.gtids import UNKNOWN_GTID_SET
from aegis_cluster.cdc.mysql.progress import LogPosition, file_number
from aegis_cluster.cdc.mysql.settings import log_end
from aegis_cluster.cdc.mysql.values import selected, text_parser
from aegis_cluster.errors import SourceError

if TYPE_CHECKING:
    from aegis_cluster.cdc.mysql.system_catalog import TableDefinition

_NUMBERS: Final = frozenset({
    "tinyint", "smallint", "mediumint", "int", "bigint", "decimal", "float", "double", "bit",
    "year", "enum", "set",
})  # fmt: skip
_BY_NUMBER: Final = ("enum", "set", "bit")
"""Types that are sorted as numbers, but compared as texts unless they are converted."""


class ColumnTypeMismatch(SourceError):
    """A value does not fit its column's type in `table`, which was probably altered since."""

    def __init__(self, table: TableDefinition, error: Exception) -> None:
        super().__init__(
            f"A value in the table {table.name} does not fit its column's type: {error}. Correct"
            " it, or exclude the table."
        )
        self.table = table


class TableReader:
    """Reads one table at a time."""

    def __init__(self, reading: Any, locking: Any) -> None:
        self._reading = reading
        self._locking = locking
        self._must_lock = not is_mariadb(reading)

    @contextmanager
    def reading_chunk(
        self, table: TableDefinition, gtids: str
    ) -> Iterator[tuple[LogPosition | None, str]]:
        """Prepare to read some rows of a table. Yields a place in the log and a suffix for the
        query.

        The rows are those at that place. If the place is None, they are those of some moment
        between now and `end()`, provided that the query has that suffix.

        gtids: the transactions that the stream has read.
        """
        if not self._must_lock or not table.has_transactions or _computed(table):
            with self.snapshot(table) as position:
                yield position, ""
            return
        is_known = gtids not in ("", UNKNOWN_GTID_SET)
        ((is_seen,),) = fetch_rows(
            self._reading,
            f"SELECT @@GLOBAL.gtid_mode = 'ON' AND {int(is_known)} AND"
            f" GTID_SUBSET({literal(gtids if is_known else '')}, @@GLOBAL.gtid_executed)",
        )
        if is_seen != "1":
            # Avoids gap locks.
            fetch_rows(self._reading, "SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
        fetch_rows(self._reading, "START TRANSACTION")
        try:
            yield None, "" if is_seen == "1" else " FOR SHARE"
        finally:
            if self._reading.open:
                self._reading.rollback()

    def end(self) -> LogPosition:
        """Return the place where the log ends."""
        return log_end(self._locking)

    @contextmanager
    def snapshot(self, table: TableDefinition) -> Iterator[LogPosition]:
        """Begin a consistent snapshot for reading a table. Yields its place in the log."""
        is_locked = False
        try:
            if self._must_lock or not table.has_transactions:
                fetch_rows(self._locking, f"LOCK TABLES {table.sql} READ")
                is_locked = True
                position = log_end(self._locking)
                fetch_rows(self._reading, "START TRANSACTION WITH CONSISTENT SNAPSHOT")
            else:
                fetch_rows(self._reading, "START TRANSACTION WITH CONSISTENT SNAPSHOT")
                status = dict(fetch_rows(self._reading, "SHOW STATUS LIKE 'binlog_snapshot_%'"))
                file = status["Binlog_snapshot_file"]
                offset = status["Binlog_snapshot_position"]
                position = LogPosition(file_number(file), int(offset))
            if is_locked and table.has_transactions:
                fetch_rows(self._locking, "UNLOCK TABLES")
                is_locked = False
            yield position
        finally:
            if is_locked:
                fetch_rows(self._locking, "UNLOCK TABLES")
            if self._reading.open:
                self._reading.rollback()

    def rows(
        self,
        table: TableDefinition,
        *,
        after: Sequence[str] | None = None,
        upto: Sequence[str] | None = None,
        limit: int | None = None,
        ending: str = "",
    ) -> Iterator[tuple[dict[str, Any], list[str]]]:
        """Yield rows in the order of the key, each with its key in SQL.

        after, upto: limits for the key.
        ending: the suffix of the query.

        Raises `ColumnTypeMismatch`.
        """
        kinds = dict(table.columns)
        keys = [_sorted_by(name, kinds[name]) for name in table.key]
        asked = [selected(quoted(name), kind) for name, kind in table.columns]
        key_texts = [
            _key_in_sql(key, table, name) for key, name in zip(keys, table.key, strict=True)
        ]
        where = []
        if after is not None:
            where.append(_behind(keys, after))
        if upto is not None:
            where.append(f"NOT {_behind(keys, upto)}")
        sql = f"SELECT {', '.join([*asked, *key_texts])} FROM {table.sql}"
        if where:
            sql += f" WHERE {' AND '.join(where)}"
        if keys:
            sql += f" ORDER BY {', '.join(keys)}"
        if limit is not None:
            sql += f" LIMIT {limit}"
        sql += ending
        readers = [text_parser(kind) for _, kind in table.columns]
        literals = [_is_literal(table, name) for name in table.key]
        names = table.names
        width = len(table.columns)
        with closing(self._reading.cursor(import_driver().cursors.SSCursor)) as cursor:
            cursor.execute(sql)
            for values in cursor:
                try:
                    row = {
                        name: value if value is None or read is None else read(value)
                        for name, value, read in zip(names, values, readers, strict=False)
                    }
                except (ValueError, TypeError, ArithmeticError) as error:
                    raise ColumnTypeMismatch(table, error) from error
                last_key = [
                    value if is_literal else literal(value)
                    for value, is_literal in zip(values[width:], literals, strict=True)
                ]
                yield row, last_key


def _computed(table: TableDefinition) -> bool:
    """Whether the table has no index for the order in which its rows are read."""
    kinds = dict(table.columns)
    return any(_sorted_by(name, kinds[name]) != quoted(name) for name in table.key)


def _sorted_by(name: str, kind: str) -> str:
    if kind == "float":
        return selected(quoted(name), kind)
    return f"CAST({quoted(name)} AS UNSIGNED)" if kind in _BY_NUMBER else quoted(name)


def _charset(table: TableDefinition, name: str) -> str:
    """Return the character set of a column that is sorted as text, otherwise ""."""
    definition = table.definitions.get(name)
    return "" if definition is None or definition.kind in _NUMBERS else definition.charset


def _is_literal(table: TableDefinition, name: str) -> bool:
    """Whether the value of `_key_in_sql` can stand in a query as it is."""
    return dict(table.columns)[name] in _NUMBERS or bool(_charset(table, name))


def _key_in_sql(key: str, table: TableDefinition, name: str) -> str:
    """Return the expression that selects a column of the key. A text stays in its character set,
    since a conversion to Unicode and back may give another one."""
    charset = _charset(table, name)
    return f"CONCAT('_{charset} X\"', HEX({key}), '\"')".replace('"', "''") if charset else key


def _behind(keys: Sequence[str], last_key: Sequence[str]) -> str:
    """Return the SQL condition for rows after this key."""
    parts = []
    for number, (key, value) in enumerate(zip(keys, last_key, strict=True)):
        same = [f"{keys[n]} = {last_key[n]}" for n in range(number)]
        parts.append(" AND ".join([*same, f"{key} > {value}"]))
    return f"({keys[0]} >= {last_key[0]} AND ({' OR '.join(parts)}))"
