"""Turns events of the binary log into changes: whole transactions, in the order of their commits.

A change has the same position each time it is read (see `progress`). The changes of a prepared
transaction (XA) are kept until it commits. Until then, a restart reads the log from the beginning
of that transaction.

Some changes are not in the log row by row. Then `unread` has the tables that have to be read again,
or `lost` says that rows of any table may have changed.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.cdc.envelope import Image, RowChange, changes_of_row
from aegis_cluster.cdc.events import ChangeSource
from aegis_cluster.cdc.mysql import binlog
from aegis_cluster.cdc.mysql.progress import STEP, Place
from aegis_cluster.cdc.mysql.statements import meaning

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from aegis_cluster.cdc.mysql.binlog import Event, Query, TableMap
    from aegis_cluster.cdc.mysql.gtids import Gtids

CONNECTOR: Final = "mysql"
_XA: Final = re.compile(r"XA\s+(COMMIT|ROLLBACK)\s+X'(\w*)',X'(\w*)',(\d+)", re.I)
_WRAP: Final = 1 << 32


class Prepared(NamedTuple):
    """A prepared transaction. at: the place where it begins. gtids: the transactions before it.
    seconds: its Unix time."""

    at: Place
    gtids: str
    seconds: int
    changes: list[RowChange]


@dataclass
class ChangeStream:
    """Collects changes from events."""

    _name: str
    """The source's name."""
    _database: str
    at: Place
    """The place after the last event."""
    gtids: Gtids
    """All transactions that were read."""
    _first: Callable[[Place], int]
    """Returns the first number of positions at a place."""
    _decoder: Callable[[int], Callable[[bytes], Any]]
    """See `binlog.table_map`."""
    _is_wanted: Callable[[str], bool]
    """Whether a table is captured."""
    _on_map: Callable[[TableMap], TableMap]
    """Is called with each table map, and returns it with more precise types."""
    is_between: bool = True
    """Whether no transaction is partly read."""
    identity: str = ""
    """Identifies this server's log."""
    gtid: str = ""
    """The last transaction's GTID."""
    _is_known: bool = False
    """Whether the transaction was read before."""
    out: list[RowChange] = field(default_factory=list)
    unread: list[str] = field(default_factory=list)
    """Tables with rows that the log does not have."""
    renamed: dict[str, str] = field(default_factory=dict)
    """Old names of renamed tables, by their new names, since the list of tables was last read."""
    has_altered: bool = False
    """Whether tables may have changed since their list was last read."""
    lost: str | None = None
    """The reason why rows of any table may be missing; None: none are."""
    _tables: dict[int, TableMap | None] = field(default_factory=dict)
    _position: tuple[int, int] = (0, 0)
    """The position of the current event."""
    _is_mariadb: bool = False
    _is_single: bool | None = None
    """Whether the transaction is a single statement; None: its first statement is not read yet."""
    _aside: list[RowChange] | None = None
    """The changes of a transaction that will be prepared; None: it will not be."""
    _begun: Place = Place(0, 0)  # noqa: RUF009 - it never changes
    """The place where the transaction begins."""
    _touched: set[str] = field(default_factory=set)
    """The tables that the transaction has changed."""
    _prepared: dict[tuple[str, str, int], Prepared] = field(default_factory=dict)

    @property
    def needed(self) -> Place:
        """The place from which the log has to be read again after a crash."""
        return min([self.at, *(one.at for one in self._prepared.values())])

    @property
    def gtids_needed(self) -> str:
        """All transactions before `needed`."""
        return min(self._prepared.values()).gtids if self._prepared else str(self.gtids)

    @property
    def waits_since(self) -> int:
        """The time of the oldest prepared transaction; 0: there is none."""
        return min(self._prepared.values()).seconds if self._prepared else 0

    def take(self, event: Event) -> None:
        """Process an event. Raises `SourceError` if it cannot be read."""
        if event.type == binlog.ROTATE:
            name, offset = binlog.rotated_to(event)
            number = file_number(name)
            if number != self.at.file:
                self.at, self._tables = Place(number, offset), {}
            return
        if event.type == binlog.FORMAT:
            self.identity = f"{event.seconds}-{event.server}"
        if event.type in binlog.BEGINS:
            self._begin(event)
        elif event.type == binlog.TABLE_MAP:
            self._map(event)
        elif binlog.is_rows(event):
            self._rows(event)
        elif event.type in (binlog.QUERY, binlog.QUERY_COMPRESSED):
            self._query(binlog.query_of(event), event.seconds * 1000)
        elif event.type == binlog.XID:
            self._end()
        elif event.type == binlog.XA_PREPARE:
            self._prepare(event)
        else:
            event.check()
        self._advance(event)

    def _advance(self, event: Event) -> None:
        end = self._end_of(event)
        if event.end and end > self.at.offset:  # otherwise it is not in the file
            self.at = Place(self.at.file, end)

    def _end_of(self, event: Event) -> int:
        """Return the offset of the next event. The server sends its low 32 bits."""
        offset = self.at.offset
        end = event.end + offset - offset % _WRAP
        return end + _WRAP if offset - end > _WRAP // 2 else end

    # ---- transactions

    def _begin(self, event: Event) -> None:
        self.gtid, flags = binlog.gtid_of(event)
        self._is_known = bool(self.gtid) and self.gtid in self.gtids
        end = self._end_of(event)
        self.at = self._begun = Place(self.at.file, end - event.size)
        self._position, self.is_between = (self._first(Place(self.at.file, end)), 0), False
        self._is_mariadb = event.type == binlog.MARIADB_GTID
        if self._is_mariadb:
            self._is_single = bool(flags & binlog.STANDALONE)
            self._aside = [] if flags & binlog.PREPARED else None
        else:
            self._is_single, self._aside = None, None
        self._touched.clear()

    def _end(self) -> None:
        if self.out and self.out[-1].position[0] == self._position[0]:
            self.out[-1] = self.out[-1].as_last()
        if self.gtid:
            self.gtids.add(self.gtid)
        self.is_between, self._aside = True, None

    def _prepare(self, event: Event) -> None:
        """Keep the changes of a prepared transaction."""
        key = binlog.prepared_as(event)
        self._prepared[key] = Prepared(
            self._begun, str(self.gtids), event.seconds, self._aside or []
        )
        self._end()

    def _settle(self, how: str, key: tuple[str, str, int], ts_ms: int) -> None:
        """Commit or roll back a prepared transaction."""
        found = self._prepared.pop(key, None)
        if how == "ROLLBACK":
            return
        if found is None:
            self.lost = "a transaction was prepared (XA) before this feed began"
            return
        for number, change in enumerate(found.changes, 1):
            position = (self._position[0], number)
            self.out.append(
                replace(change, position=position, ts_ms=ts_ms, transaction_id=self.gtid or None)
            )

    # ---- changes

    def _query(self, query: Query, ts_ms: int) -> None:
        self._position = (self._position[0], self._position[1] + STEP)
        sql = query.sql.strip()
        word = sql[:8].upper()
        if self._is_single is None:
            self._is_single = not word.startswith(("BEGIN", "XA START"))
            self._aside = [] if word == "XA START" else None
        if found := _XA.match(sql):
            self._settle(
                found[1].upper(), (found[2].lower(), found[3].lower(), int(found[4])), ts_ms
            )
        elif word.startswith("ROLLBACK"):
            # The log has this only if the transaction changed a table of an engine without
            # transactions. Its rows are not rolled back.
            self._empty(sorted(self._touched), ts_ms)
            self.unread += sorted(self._touched)
        elif not word.startswith(("BEGIN", "COMMIT", "ROLLBACK", "SAVEPOIN", "XA ")):
            self._statement(query, ts_ms)
        if self._is_single or sql.upper() in ("COMMIT", "ROLLBACK"):
            self._end()

    def _statement(self, query: Query, ts_ms: int) -> None:
        if self._is_known:
            return
        found = meaning(query.sql, query.database)
        if found.is_data and self._database in (query.database, *re.findall(r"\w+", query.sql)):
            self.lost = "a session has written with binlog_format other than ROW"
            return
        self.has_altered = True
        ours = [table.name for table in found.emptied if table.database == self._database]
        if "" in ours:
            self.lost = "the database was dropped"
            return
        self._empty([name for name in ours if self._is_wanted(name)], ts_ms)
        for table in found.read:
            if table.database == self._database and self._is_wanted(table.name):
                self.unread.append(table.name)
        for new, old in found.renamed:
            if new.database == old.database == self._database:
                self.renamed[new.name] = self.renamed.pop(old.name, old.name)

    def _empty(self, tables: Sequence[str], ts_ms: int) -> None:
        """Add a truncate for each of these tables."""
        for number, name in enumerate(tables):
            position = (self._position[0], self._position[1] + number)
            change = RowChange(self._source(name), "t", position, ts_ms, None)
            self.out.append(replace(change, transaction_id=self.gtid or None))

    def _map(self, event: Event) -> None:
        database, name = binlog.table_name(event)
        number = binlog.table_id(event)
        if database != self._database or self._is_known or not self._is_wanted(name):
            self._tables[number] = None
            return
        table = binlog.table_map(event, self._decoder, is_mariadb=self._is_mariadb)
        self._tables[number] = self._on_map(table)

    def _rows(self, event: Event) -> None:
        self._position = (self._position[0], self._position[1] + STEP)
        table = self._tables.get(binlog.table_id(event))
        if table is None:
            return
        found = binlog.rows_of(event, table)
        if found is None:
            self.lost = "a session has written with binlog_row_image other than FULL"
            return
        op, rows = found
        self._touched.add(table.name)
        first, second = self._position
        out = self.out if self._aside is None else self._aside
        ts_ms = event.seconds * 1000
        source, gtid = self._source(table.name), self.gtid or None
        for number, sides in enumerate(rows):
            before, after = (None if row is None else _image(row, table) for row in sides)
            position = (first, second + 2 * number)
            out += changes_of_row(source, op, position, ts_ms, before, after, gtid)

    def _source(self, table: str) -> ChangeSource:
        return ChangeSource(self._name, "", table, CONNECTOR)


def _image(row: Mapping[str, Any], table: TableMap) -> Image:
    return Image({name: row[name] for name in table.key}, row)


def file_number(name: str) -> int:
    """Return the number at the end of a log file's name."""
    return int(name.rpartition(".")[2])
