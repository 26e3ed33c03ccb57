"""Replays a feed to get the current rows of one table, for `feed.table`.

The rule it protects: the rows are those at a consistent point of each partition, so they show no
part of a transaction or of a snapshot there.

The field `incomplete` of a change marks such a point, and lists the tables with unfinished
snapshots. The catalog has the table definitions. Long values are TOAST values, which an update may
leave out. Remarks are warnings, such as about values that became null (`NulledValues`).
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec
import numpy as np
import pyarrow as pa

from aegis_cluster.basics.text.hints import hint_with_choices
from aegis_cluster.errors import CorruptRecord, Misuse
from aegis_cluster.query.bounds import Bounds
from aegis_cluster.query.decoding import of_changes
from aegis_cluster.query.fields import Fields
from aegis_cluster.query.records import Records
from aegis_cluster.query.remarks import NulledValues
from aegis_cluster.query.rows import BinaryColumn
from aegis_cluster.query.wanted import WantedColumns
from aegis_cluster.schemas.declared import merged, nested_type, of_column
from aegis_cluster.schemas.key_changes import is_key_change
from aegis_cluster.wire.types import UNCHANGED_PLACEHOLDER

if TYPE_CHECKING:
    from aegis_cluster.query.records import PartitionRecords
    from aegis_cluster.query.source import Topics
    from aegis_cluster.schemas.catalog import Catalog, CatalogTable
    from aegis_cluster.schemas.declared import DeclaredTypes
    from aegis_cluster.schemas.feed_notes import FeedNotes

_UNCHANGED: Final = msgspec.json.encode(UNCHANGED_PLACEHOLDER)
_PAGE_ROWS: Final = 10_000
_ALL_TABLES: Final = "*"


class _EnvelopeSource(msgspec.Struct, gc=False):
    table: str
    schema: str | None = None
    lsn: Any = None
    sequence: Any = None


class _ChangeEnvelope(msgspec.Struct, gc=False):
    op: str
    source: _EnvelopeSource
    after: msgspec.Raw
    incomplete: list[str] | None = None


_CHANGE: Final = msgspec.json.Decoder(_ChangeEnvelope).decode
_ROW: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


def current_rows(
    source: Topics, feed: str, name: str, wanted: WantedColumns
) -> tuple[Any, list[str]]:
    """Return an Arrow table and the remarks. Raises `Misuse`, and the errors of reading."""
    # The notes have the offsets of the feed's snapshots and consistent points.
    notes = source.feed_notes(feed)  # before the offsets, which then include all that it names
    records = Records(source, feed)
    if (catalog := records.catalog) is None:
        raise Misuse(
            f"{feed}.{name} needs the feed's catalog. Start its connector with this release, and"
            " allow this user to read the catalog."
        )
    table = _table_in(catalog, feed, name)
    _require_all_rows(records, notes, catalog, table)
    rows: list[bytes] = []
    remarks = []
    types: DeclaredTypes = None
    for number, offsets in records.ranges.items():
        # A table's parts are itself, its SQL partitions and its inheritance children.
        partition = _Partition([part.full_name for part in catalog.parts(table)])
        for batch in records.parts({number: offsets}, Bounds()):
            types = merged(types, partition.take(batch, notes.consistent[number]))
        partition.reach(offsets.stop, notes.consistent[number])
        if not partition.has_point and len(offsets):
            raise Misuse(
                f"The connector still reads {feed}.{name}. Ask again once it has all rows."
            )
        if partition.is_being_read:
            remarks = [f"The connector reads {feed}.{name} again; these are its earlier rows."]
        rows += partition.rows()
    losses = NulledValues()
    arrow = _as_arrow(rows, _columns(catalog, table, wanted, nested_type(types, "after")), losses)
    return arrow, [*remarks, *losses.remarks(f"{feed}.{name}")]


def _table_in(catalog: Catalog, feed: str, name: str) -> CatalogTable:
    found = catalog.named(name)
    if not found:
        there = (
            candidate.full_name if "." in name else candidate.name for candidate in catalog.tables
        )
        raise Misuse(f"Feed {feed} has no table {name!r}; {hint_with_choices(name, there)}")
    if len(found) > 1:
        raise Misuse(f"Write {feed}.{found[0].full_name} or {feed}.{found[1].full_name}.")
    for part in catalog.parts(found[0]):
        if part.obstacle or not part.record_key:
            problem = part.obstacle or "has no primary key, so its changes do not add up to rows"
            raise Misuse(f"Table {part.full_name} of feed {feed} {problem}.")
    return found[0]


def _require_all_rows(
    records: Records, notes: FeedNotes, catalog: Catalog, table: CatalogTable
) -> None:
    def has_snapshot(of: CatalogTable) -> bool:
        note = notes.snapshots.get(of.full_name)
        if note is None or note.end is None:
            return False
        return all(note.begins_at(n) >= offsets.start for n, offsets in records.ranges.items())

    if notes.has_lost and not (has_snapshot(table) or all(map(has_snapshot, catalog.parts(table)))):
        feed = records.info.name
        raise Misuse(
            f"Feed {feed} no longer has all rows of {table.full_name}. Run `aegis cdc snapshot"
            f" {table.full_name} --feed {feed}`, and ask again when that has ended."
        )


class _Partition:
    """The rows in one partition of a feed.

    parts: the full names under which the feed has the table's rows.
    has_point: whether it has had a consistent point for them.
    is_being_read: whether its last mark says that a snapshot of them is under way.
    """

    def __init__(self, parts: Collection[str]) -> None:
        self.has_point = False
        self.is_being_read = False
        self._rows: dict[str, dict[bytes, bytes]] = {part: {} for part in parts}
        self._changed: dict[str, dict[bytes, bytes | None]] = {}
        self._truncated: set[str] = set()
        """`_changed` and `_truncated` have the changes since the last consistent point."""
        self._deleted: tuple[Any, bytes | None] = None, None
        """The position and the row of the last delete, which may begin a change of its key."""
        self._end = 0

    def rows(self) -> Iterator[bytes]:
        return (row for rows in self._rows.values() for row in rows.values())

    def take(self, part: PartitionRecords, noted: int | None) -> DeclaredTypes:
        """Follow records. Returns the types that those of the table declare."""
        rows = part.rows
        envelopes = rows.values.array
        is_own = np.zeros(len(envelopes), bool)
        records = zip(
            rows.offsets.tolist(), rows.keys.array.to_pylist(), envelopes.to_pylist(), strict=True
        )
        for place, (offset, key, envelope) in enumerate(records):
            self.reach(offset, noted)
            self._end = offset + 1
            try:
                change = _CHANGE(envelope)
            except msgspec.DecodeError as error:
                raise CorruptRecord(f"The record at offset {offset} is no change.") from error
            source = change.source
            table = f"{source.schema}.{source.table}" if source.schema else source.table
            if table in self._rows:
                is_own[place] = True
                self._apply(table, key, change)
            if change.incomplete is not None:
                self.is_being_read = not {*change.incomplete}.isdisjoint({*self._rows, _ALL_TABLES})
                if not self.is_being_read:
                    self._settle()
        types: DeclaredTypes = None
        if is_own.any():
            for declared in of_changes(envelopes.filter(is_own)):
                types = merged(types, declared)
        return types

    def reach(self, offset: int, noted: int | None) -> None:
        """Note that no change comes before an offset.

        noted: the offset of a consistent point that the connector has stored outside the records.
        """
        if noted is not None and self._end <= noted <= offset and noted:
            self.is_being_read = False
            self._settle()

    def _apply(self, table: str, key: bytes, change: _ChangeEnvelope) -> None:
        changed = self._changed.setdefault(table, {})
        position = change.source.lsn, change.source.sequence
        if change.op == "t":
            changed.clear()
            self._truncated.add(table)
        elif change.op == "d":
            self._deleted = position, self._row(table, key)
            changed[key] = None
        elif _UNCHANGED in (row := bytes(change.after)):
            deleted_at, deleted = self._deleted
            moved = deleted if is_key_change(deleted_at, position) else None
            changed[key] = _completed(row, moved if change.op == "c" else self._row(table, key))
        else:
            changed[key] = row

    def _row(self, table: str, key: bytes) -> bytes | None:
        if key in self._changed[table] or table in self._truncated:
            return self._changed[table].get(key)
        return self._rows[table].get(key)

    def _settle(self) -> None:
        self.has_point = True
        for table, changed in self._changed.items():
            rows = self._rows[table]
            if table in self._truncated:
                rows.clear()
            for key, row in changed.items():
                if row is None:
                    rows.pop(key, None)
                else:
                    rows[key] = row
        self._changed = {}
        self._truncated = set()


def _completed(row: bytes, old: bytes | None) -> bytes:
    """Return a row with the long values that its change has left out."""
    before = _ROW(old or b"{}")
    values = _ROW(row)
    values |= {name: before[name] for name in before if bytes(values.get(name, b"")) == _UNCHANGED}
    return msgspec.json.encode(values)


def _columns(
    catalog: Catalog, table: CatalogTable, wanted: WantedColumns, seen: DeclaredTypes
) -> dict[str, DeclaredTypes]:
    """Return the type of each column that a query may read, and at least of one."""
    names = {name.lower() for name in wanted.names}
    used = [column for column in table.columns if wanted.takes_all or column.name.lower() in names]
    return {
        column.name: of_column(catalog.connector, column) or nested_type(seen, column.name)
        for column in used or table.columns[:1]
    }


def _as_arrow(
    rows: Sequence[bytes], columns: dict[str, DeclaredTypes], losses: NulledValues
) -> Any:
    fields = Fields(WantedColumns(frozenset(columns)))
    fields.declare([{name: kind for name, kind in columns.items() if kind}])
    pages = [BinaryColumn.of(rows[at : at + _PAGE_ROWS]) for at in range(0, len(rows), _PAGE_ROWS)]
    for page in pages:
        if fields.parser.columns(page) is None:
            fields.learn(page, NulledValues())
    names = [name for name in columns if name in fields.shapes]
    tables = [pa.table(fields.columns(names, [], losses))]
    for page in pages:
        arrays = fields.parser.columns(page) or fields.columns(
            names, fields.learn(page, losses), losses
        )
        tables.append(pa.table({name: arrays[name] for name in names}))
    whole = pa.concat_tables(tables)
    absent = pa.nulls(len(rows), pa.string())  # no row has had such a column
    return pa.table({name: whole[name] if name in names else absent for name in columns})
