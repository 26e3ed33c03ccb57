"""Writes records to a database: each batch is one statement for many rows, and one commit.

    upsert = (
        "INSERT INTO totals VALUES (?, ?)"
        " ON CONFLICT (customer) DO UPDATE SET total = excluded.total"
    )
    stream.sink(DatabaseSink("totals.db", upsert, lambda key, v: (key, v)))

The rules it protects: rows are written before the position is committed. So a crash loses none, and
some are written again. A row that the database refuses fails alone. An unavailable database causes
no row to fail. A worker also fences its writes: see `sinks.fencing`.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from aegis_cluster.client.user_functions import is_async
from aegis_cluster.databases.address import ALLOWED, Address, DatabaseLocation
from aegis_cluster.databases.drivers import Connector
from aegis_cluster.databases.errors import ErrorCategory, classify, sqlstate_of
from aegis_cluster.errors import ConfigError, UnsupportedPayload
from aegis_cluster.wire.types import Unchanged

_TABLE: Final = re.compile(r"\b(?:INTO|UPDATE|DELETE\s+FROM)\s+([^\s(]+)", re.IGNORECASE)
_ONLY_INSERTS: Final = re.compile(
    r"\s*INSERT\b(?!.*\b(?:UPDATE|OR\s+REPLACE)\b)", re.IGNORECASE | re.DOTALL
)


@dataclass(eq=False)
class DatabaseSink:
    """Writes records to a database with your own SQL, at least once. See also `TableSink`.

    connect: the path of a SQLite file, a PostgreSQL URL, or a function that returns a connection as
        in PEP 249, for one batch. That is called in a helper thread.
    statement: an SQL statement with the driver's placeholders. It should be one that may run again
        for the same record, such as an upsert.
    row: returns the parameters for a key and a value, or with `sink(…, with_record=True)` for a
        `Record`.
    """

    connect: Callable[[], Any] | DatabaseLocation = field(repr=False)
    statement: str
    row: Callable[..., Sequence[Any]]

    def __post_init__(self) -> None:
        if is_async(self.connect):
            raise ConfigError("A DatabaseSink's connect cannot be async.", key="connect")
        if not callable(self.connect) and Address.of(self.connect) is None:
            raise ConfigError(
                f"Cannot connect a DatabaseSink with this value. Give a function, or {ALLOWED}.",
                key="connect",
            )

    async def write(self, rows: list[Sequence[Any]]) -> dict[int, Exception]:
        """Write and commit rows. Returns the errors of the rows that the database rejects, by
        index.

        Raises the errors of `connect`, and errors of the database that no row has caused: it is
        unavailable, locked or full, or has no such table. Some rows may be written then.

        It is for this package.
        """
        return await asyncio.to_thread(self._write, rows)

    def _write(
        self, rows: list[Sequence[Any]], batch: BatchWriter | None = None
    ) -> dict[int, Exception]:
        batch = batch or BatchWriter(Connector(self.connect))
        with batch.connector.connected():
            rows = batch.connector.adapted(rows)
            self._insert(rows, len(rows), batch)
            unclear = [error for error in batch.refused.values() if _is_unclear(error)]
            if unclear and len(unclear) == len(rows):  # if others succeed, the statement is right
                raise unclear[0]
            if len(rows) - 1 in batch.refused:  # it counts, but no commit has followed it
                self._insert(rows, len(rows), batch)
        return batch.refused

    def _insert(self, rows: list[Any], end: int, batch: BatchWriter) -> None:
        """Write the remaining rows before `end` at once. If that fails, write each half."""
        batch.begin()
        some = rows[batch.done : end]
        try:
            _refuse_unchanged(some)
            if some:
                batch.connector.connection.cursor().executemany(self.statement, some)
            batch.commit(end)
        except Exception as error:
            if not some or not (classify(error) is ErrorCategory.ROW or _is_unclear(error)):
                raise
            batch.connector.rollback()
            if len(some) == 1:
                batch.refused[batch.done] = error
                batch.done = end
        if batch.done < end:
            self._insert(rows, batch.done + len(some) // 2, batch)
            self._insert(rows, end, batch)


def overwritten_table(sink: DatabaseSink) -> str:
    """Return the table whose rows a sink may replace; "" if it only adds rows."""
    statement = str(getattr(sink, "statement", ""))  # a subclass may write without one
    if _ONLY_INSERTS.match(statement):
        return ""
    found = _TABLE.search(statement)
    return re.sub(r'["`]', "", found[1]).lower() if found else "(unknown)"


class BatchWriter:
    """The transactions that write one batch.

    done: the number of rows that are written or refused.
    refused: the errors, by index.
    """

    def __init__(self, connector: Connector) -> None:
        self.connector = connector
        self.done = 0
        self.refused: dict[int, Exception] = {}

    def begin(self) -> None:
        self.connector.begin()

    def commit(self, done: int) -> None:
        self.connector.commit()
        self.done = max(self.done, done)


def _refuse_unchanged(rows: list[Any]) -> None:
    """Reject `UNCHANGED`, the placeholder for a TOAST value that PostgreSQL has not sent.

    Some drivers would write its name over the real value.
    """
    for row in rows:
        values = row.values() if isinstance(row, Mapping) else row
        if isinstance(values, Collection) and Unchanged in map(type, values):
            raise UnsupportedPayload(
                "A value is UNCHANGED, because PostgreSQL has not sent it. Put to_table() before"
                " the sink, or give the table REPLICA IDENTITY FULL."
            )


_NO_FUNCTION: Final = "42883"
"""PostgreSQL's code for a missing function, either for values of these types or for all."""


def _is_unclear(error: Exception) -> bool:
    """Whether an error may be the statement's or a row's, such as a wrong number of values."""
    if classify(error) is not ErrorCategory.CONFIGURATION:
        return False
    code = sqlstate_of(error)
    return code == _NO_FUNCTION if code else "Operational" not in type(error).__name__
