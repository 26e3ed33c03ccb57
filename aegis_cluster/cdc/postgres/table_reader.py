"""Reads the rows of PostgreSQL's tables with COPY, one chunk at a time."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable, Iterator, Sequence
from math import inf
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.concurrency.backoff import Backoff
from aegis_cluster.cdc.names import quoted
from aegis_cluster.cdc.postgres.connection import import_driver, rows_encoding
from aegis_cluster.cdc.postgres.rows import parse_copy_line
from aegis_cluster.cdc.postgres.snapshot import SnapshotTable, XidSnapshot
from aegis_cluster.cdc.postgres.system_catalog import HIDDEN_BY_ROW_SECURITY
from aegis_cluster.cdc.source import CHUNK_BYTES
from aegis_cluster.errors import SourceError

if TYPE_CHECKING:
    from aegis_cluster.cdc.postgres.basis import Name
    from aegis_cluster.cdc.postgres.connection import RunQuery
    from aegis_cluster.cdc.postgres.system_catalog import SystemCatalog

UNSEEN: Final = Backoff(0.02, 0.02)
"""The pause before a chunk is read again, if it missed a transaction that the change feed has."""
ROWS_AT_FIRST: Final = 200
"""The number of rows in a table's first chunk. The size of the rows determines that of later
chunks."""
LINES_BYTES_MAX: Final = 32 << 20
"""The size in bytes above which a chunk is read again with fewer rows."""
ENVELOPES_BYTES: Final = 4 << 20
"""The approximate limit of what a chunk's envelopes add to its rows, so that it fits one frame."""
PAGE_BYTES: Final = 8192


class Altered(Exception):
    """The table was dropped, created again or given another key."""


class TableReader:
    """Reads one table at a time, each chunk under one snapshot of PostgreSQL's.

    ask: runs a statement on another connection, outside of the snapshot.
    """

    def __init__(
        self, connection: Any, ask: RunQuery, system_catalog: SystemCatalog, rows_max: int
    ) -> None:
        self._connection = connection
        self._ask = ask
        self._system_catalog = system_catalog
        self._rows_max = rows_max
        self.rows_next = ROWS_AT_FIRST
        connection.set_session(isolation_level="REPEATABLE READ", readonly=True, autocommit=False)

    def target(self, oid: int, name: Name, after: list[str] | None) -> SnapshotTable:
        """Return a table to read.

        after: the key of the last row that was read.
        """
        statistics = self._ask("SELECT reltuples::int8 FROM pg_class WHERE oid = %s", oid)
        self.rows_next = min(ROWS_AT_FIRST, self._rows_max)
        estimate = int(statistics[0][0]) if statistics else -1
        target = SnapshotTable(oid, *name, self._system_catalog.rows(name), estimate, after)
        self._describe(target)
        return target

    def _describe(self, target: SnapshotTable) -> None:
        """Read the table's current key and columns."""
        key = self._system_catalog.key(target.oid)
        columns = self._system_catalog.columns(target.oid)
        if (key, columns) != (target.key, target.columns):
            target.key = key
            target.columns = columns
            target.rows = self._system_catalog.rows(target.name, columns, [name for name, _ in key])

    @contextlib.contextmanager
    def locked(self, target: SnapshotTable, given: Iterable[int]) -> Iterator[XidSnapshot | None]:
        """Lock a table against alterations while it is read. Yields the transactions that the
        reader sees.

        It yields None if the caller should retry later, because another session is about to alter
        the table, or because the reader does not see a transaction that the feed has.

        given: these transactions.

        Raises `Altered`.
        """
        try:
            seen = self._lock(target)
            if seen is not None and seen.misses(given):
                self._connection.rollback()
                time.sleep(UNSEEN.pause_s(0))
                seen = None
            if seen is not None:
                self._check(target)
            yield seen
        finally:
            with contextlib.suppress(import_driver().Error):  # the connection may have ended
                self._connection.rollback()

    def _lock(self, target: SnapshotTable) -> XidSnapshot | None:
        errors = import_driver().errors
        try:
            with self._connection.cursor() as cursor:
                cursor.execute(f"LOCK TABLE ONLY {target.quoted} IN ACCESS SHARE MODE")
                cursor.execute("SELECT pg_current_snapshot()::text")
                return XidSnapshot.parse(cursor.fetchone()[0])
        except errors.LockNotAvailable:
            return None
        except (errors.UndefinedTable, errors.InvalidSchemaName) as error:
            raise Altered from error

    def _check(self, target: SnapshotTable) -> None:
        """Check that a locked table is the expected one. Raises `Altered`, and `SourceError` if its
        rows are hidden."""
        ((oid, is_hidden),) = self._ask(
            "SELECT to_regclass(%s)::oid, row_security_active(%s::oid)", target.quoted, target.oid
        )
        if is_hidden:
            raise SourceError(
                f"The rows of table {target.quoted} cannot be read: it {HIDDEN_BY_ROW_SECURITY}"
            )
        key = [name for name, _ in target.key]
        self._describe(target)
        if oid != target.oid or [name for name, _ in target.key] != key:
            raise Altered

    def chunk(self, target: SnapshotTable, upto: list[str] | None) -> list[bytes] | None:
        """Return the next rows of a locked table, in the order of its key, or None if they had too
        many bytes. After None, call it again.

        upto: the key of the last row; None: as many rows as fit.
        """
        key = ", ".join(quoted(name) for name, _ in target.key)
        where = [
            f"({key}) {sign} ({self._literals(values, target.key)})"
            for sign, values in ((">", target.after), ("<=", upto))
            if values is not None
        ]
        condition = "".join(f" AND {bound}" for bound in where)
        limit = "" if upto is not None else f" LIMIT {self.rows_next}"
        bytes_max = LINES_BYTES_MAX if upto is None else inf
        lines = self._lines(target, f"{condition} ORDER BY {key}{limit}", bytes_max)
        if lines.is_too_much:
            self.rows_next = max(1, self.rows_next // 10)
            return None
        return lines.rows

    def _literals(self, values: Sequence[str], key: Sequence[tuple[str, str]]) -> str:
        with self._connection.cursor() as cursor:
            return ", ".join(
                f"{cursor.mogrify('%s', (value,)).decode()}::{kind}"
                for value, (_, kind) in zip(values, key, strict=True)
            )

    def adapt(self, target: SnapshotTable, lines: Sequence[bytes]) -> None:
        """Adapt the number of rows, so that chunks keep about the same size in bytes."""
        if lines:
            average = sum(map(len, lines)) / len(lines)
            fit = min(int(CHUNK_BYTES / (average + 1)), ENVELOPES_BYTES // target.rows.overhead)
            self.rows_next = max(1, min(self._rows_max, fit, 4 * self.rows_next))

    def pages(self, target: SnapshotTable) -> Iterator[list[bytes]]:
        """Yield all rows of a locked table without a key, some pages of its file at a time."""
        ((size,),) = self._ask("SELECT pg_relation_size(%s::oid)", target.oid)
        at = 0
        step = 16
        skipped = 0
        while at * PAGE_BYTES < size:
            rest = f" AND ctid >= '({at},0)'::tid AND ctid < '({at + step},0)'::tid"
            lines = self._lines(target, f"{rest} OFFSET {skipped}", LINES_BYTES_MAX)
            if lines.is_too_much and step > 1:
                step = max(1, step // 4)
                continue
            if lines.is_too_much:
                skipped += len(lines.rows)  # the page has more rows
            else:
                at = at + step
                skipped = 0
            self.adapt(target, lines.rows)
            for start in range(0, len(lines.rows), self.rows_next):
                yield lines.rows[start : start + self.rows_next]

    def _lines(self, target: SnapshotTable, rest: str, bytes_max: float) -> _Lines:
        """Read rows.

        rest: the end of the query, after a first condition.
        bytes_max: see `_Lines`.
        """
        columns = ", ".join(quoted(name) for name, *_ in target.columns)
        published = self._system_catalog.row_filter(target.oid)
        query = f"SELECT {columns} FROM ONLY {target.quoted} WHERE ({published}){rest}"
        lines = _Lines(bytes_max)
        with self._connection.cursor() as cursor:
            encoding = rows_encoding(self._connection)
            cursor.copy_expert(f"COPY ({query}) TO STDOUT (ENCODING '{encoding}')", lines)
        return lines


def key_of(target: SnapshotTable, line: bytes) -> list[str]:
    """Return the key of a row, as texts."""
    values = parse_copy_line(line)
    indexes = [target.rows.names.index(column) for column, _ in target.key]
    return [(values[index] or b"").decode() for index in indexes]


class _Lines:
    """A file for COPY, which keeps lines up to a size limit, but at least one."""

    def __init__(self, bytes_max: float) -> None:
        self.rows: list[bytes] = []
        self._size = 0
        self._bytes_max = bytes_max
        self.is_too_much = False
        """Whether some lines were not kept."""

    def write(self, line: bytes) -> None:
        """Store a line. psycopg2 calls this once for each row."""
        self._size += len(line)
        if self._size <= self._bytes_max or not self.rows:
            self.rows.append(line[:-1])
        else:
            self.is_too_much = True

    def read(self, _size: int = 0) -> bytes:
        """Return nothing. psycopg2 requires that a file has this method."""
        return b""
