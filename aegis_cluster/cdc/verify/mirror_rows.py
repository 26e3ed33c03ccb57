"""Compares the rows of a mirror with those of the tables, and deletes its extra ones.

A target has types of its own, so it converts each row of a table to what it would have stored. Rows
of the table count +1 and rows of the mirror -1; what does not add up to zero differs. The mirror is
read after it has passed the first checkpoint, a point at which the feed had caught up with its
source. Keys that the feed has changed between the two checkpoints are left out, since the mirror
writes these rows anew.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from typing import TYPE_CHECKING, Any

import msgpack

from aegis_cluster.cdc.envelope import encode_row_key, event_from
from aegis_cluster.cdc.events import before_and_after
from aegis_cluster.cdc.mirror.columns import KEEPS_PARTITION, MirroredColumns
from aegis_cluster.cdc.mirror.owners import other_owner
from aegis_cluster.cdc.mirror.plan import stored_offsets
from aegis_cluster.cdc.names import is_table, quoted
from aegis_cluster.cdc.values import JsonText
from aegis_cluster.cdc.verify.report import CHANGED, EXTRA, FEED, MISSING
from aegis_cluster.cdc.verify.spill import DifferingRow, differing_columns, digest_long_values

if TYPE_CHECKING:
    import sqlite3

    from aegis_cluster.cdc.targets.target import Target
    from aegis_cluster.cdc.verify.feed_rows import Record
    from aegis_cluster.cdc.verify.spill import ComparedTable


class MirrorRows:
    """The rows of one mirror and of its tables. Only one thread uses it.

    target: is open.
    number: distinguishes the mirrors in the file.
    copied: names and patterns of the tables that it may copy.
    """

    def __init__(
        self,
        spill: sqlite3.Connection,
        number: int,
        target: Target,
        feed: str,
        copied: Sequence[str],
    ) -> None:
        self.name = f"./{FEED}" if target.name == FEED else target.name
        self.target = target
        self.tables: dict[tuple[str, str], ComparedTable] = {}
        """The tables that are being compared."""
        self.emptied: set[int] = set()
        """The tables that the feed has truncated meanwhile."""
        self.behind = 0
        self.moved_at = 0.0
        """The number of records that the mirror lacked at the last look, and since when."""
        self._spill = spill
        self._feed = feed
        self._copied = copied
        self._rows, self._wrong, self._moved = (f"{n}{number}" for n in ("rows", "wrong", "moved"))
        self._present: dict[int, list[str]] = {}
        """The compared columns that each table has in the target."""
        spill.executescript(
            f"CREATE TABLE {self._rows} (key, row, sign, record_key);"
            f"CREATE TABLE {self._wrong} (tbl, key, live, had, more, less, record_key,"
            " PRIMARY KEY (tbl, key)) WITHOUT ROWID;"
            f"CREATE TABLE {self._moved} (tbl, key, PRIMARY KEY (tbl, key)) WITHOUT ROWID"
        )

    def offsets(self, table: ComparedTable) -> dict[int, int] | None:
        """Return the next offset that is applied to a table, by partition. None: the target has
        only other tables of the feed. The caller has a transaction."""
        if not is_table(table.definition.source, self._copied):
            return None  # the target keeps the offsets of tables that it has copied once
        offsets: dict[int, int] = {}
        has_others = False
        for (key, partition), offset in self.target.offsets(self._feed).items():
            if partition < 0:
                continue
            if is_table(table.definition.source, [key[len(self._feed) + 1 :] or "*"]):
                offsets[partition] = max(offset, offsets.get(partition, 0))
            else:
                has_others = True
        return None if has_others and not offsets else offsets

    # ---- one table

    def begin(self, table: ComparedTable) -> None:
        """Begin to compare a table."""
        self.tables[table.definition.name] = table
        self.emptied.discard(table.number)
        with self.target.reading():
            self._present[table.number] = self.target.present(
                table.definition.name[1], _names(table)
            )
        self._spill.execute(f"DELETE FROM {self._rows}")
        for name in (self._wrong, self._moved):
            self._spill.execute(f"DELETE FROM {name} WHERE tbl = ?", (table.number,))

    def add(self, table: ComparedTable, records: Sequence[Record]) -> None:
        """Add rows that were read from the table."""
        rows = self._stored(table, [row for record in records for row in _rows_in(record)])
        self._count(table, rows, 1, [key for _, key, _ in records])

    def read(self, table: ComparedTable, rows_max: int) -> Generator[Sequence[Any] | None]:
        """Add the mirror's rows, and yield them in chunks."""
        present = self._present[table.number]
        with self.target.reading():
            # A source table of the same name in another schema may own the target's table.
            if other_owner(self.target, self._feed, table.definition.source) is not None:
                return  # the mirror has no row of this table
            if present:
                for chunk in self.target.pieces(table.definition.name[1], present, rows_max):
                    rows = [dict(zip(present, values, strict=True)) for values in chunk or ()]
                    self._count(table, rows, -1, [None] * len(rows))
                    yield chunk

    def end(self, table: ComparedTable) -> None:
        """Find the rows that differ, once all were added."""
        self._spill.execute(
            f"INSERT INTO {self._wrong} SELECT ?, key, max(iif(n > 0, row, NULL)),"
            " max(iif(n < 0, row, NULL)), sum(max(n, 0)), sum(max(-n, 0)), max(record_key) FROM"
            f" (SELECT key, row, sum(sign) AS n, max(record_key) AS record_key FROM {self._rows}"
            " GROUP BY key, row HAVING n <> 0) GROUP BY key",
            (table.number,),
        )

    def _stored(
        self, table: ComparedTable, rows: Sequence[Mapping[str, Any]]
    ) -> list[dict[str, Any]]:
        """Return rows as the target would have them. Values of columns that it lacks stay."""
        present = self._present[table.number]
        lacking = [name for name in _names(table) if name not in present]
        stored: Sequence[Sequence[Any]] = [()] * len(rows)
        if present and rows:
            given = [{name: row.get(name) for name in present} for row in rows]
            with self.target.reading():
                stored = self.target.stored(table.definition.name[1], given)
        return [
            dict(zip(present, values, strict=True))
            | {name: _plain(row[name]) for name in lacking if row.get(name) is not None}
            for row, values in zip(rows, stored, strict=True)
        ]

    def _count(
        self,
        table: ComparedTable,
        rows: Iterable[Mapping[str, Any]],
        sign: int,
        keys: Iterable[Any],
    ) -> None:
        self._spill.executemany(
            f"INSERT INTO {self._rows} VALUES (?, ?, {sign}, ?)",
            [
                (_key(table, row), _packed(digest_long_values(map(row.get, table.columns))), key)
                for row, key in zip(rows, keys, strict=True)
            ],
        )

    def apply(self, records: Iterable[Record]) -> None:
        """Note changes of the feed that follow the first checkpoint."""
        rows: dict[tuple[str, str], list[Mapping[str, Any]]] = {}
        for record in records:
            source = record[2]["source"]
            table = self.tables.get((source.get("schema") or "", source["table"]))
            if table is not None and record[2]["op"] == "t":
                self.emptied.add(table.number)
            elif table is not None:
                rows.setdefault(table.definition.name, []).extend(
                    {name: row.get(name) for name in table.definition.key or table.columns}
                    for row in _rows_in(record)
                )
        for name, changed in rows.items():
            table = self.tables[name]
            self._spill.executemany(
                f"INSERT OR IGNORE INTO {self._moved} VALUES (?, ?)",
                [(table.number, _key(table, row)) for row in self._stored(table, changed)],
            )

    def _differing(self, table: ComparedTable, condition: str = "") -> sqlite3.Cursor:
        return self._spill.execute(
            f"SELECT key, live, had, more, less, record_key FROM {self._wrong} WHERE tbl = ? AND"
            f" (tbl, key) NOT IN {self._moved}{condition}",
            (table.number,),
        )

    def suspects(self, table: ComparedTable) -> Iterator[DifferingRow]:
        """Yield the rows that differ."""
        for key, live, had, more, less, record_key in self._differing(table):
            shown = dict(zip(table.definition.key or table.columns, _unpacked(key), strict=True))
            shown = json.loads(record_key or encode_row_key(shown))
            if live and had:
                columns = differing_columns(table.columns, _unpacked(live), _unpacked(had))
                yield DifferingRow(CHANGED, shown, columns, record_key)
            else:
                yield DifferingRow(
                    MISSING if live else EXTRA, shown, (), record_key, rows=more or less
                )

    def leftovers(self, table: ComparedTable, former: Collection[str]) -> list[str]:
        """Return the columns that the feed has lost, and in which the mirror still has values.

        former: the columns in the feed's history.
        """
        source = table.definition.source
        with self.target.reading():
            keeps = any(
                number == KEEPS_PARTITION and is_on and is_table(source, [name])
                for (name, number), is_on in stored_offsets(self.target, self._feed).items()
            )
            if keeps or other_owner(self.target, self._feed, source) is not None:
                return []
            columns = MirroredColumns(self.target, self._feed)
            return columns.leftovers(source.table, _names(table), former)

    def remove_leftovers(self, table: ComparedTable, former: Collection[str]) -> None:
        with closing(self.target.clone()) as writer:
            writer.open()
            with writer.transaction(self._feed):
                columns = MirroredColumns(writer, self._feed)
                columns.remove_leftovers(table.definition.source.table, _names(table), former)

    def has_extra(self, table: ComparedTable) -> bool:
        """Whether there are rows that only the mirror has."""
        return self._differing(table, " AND live IS NULL LIMIT 1").fetchone() is not None

    def delete_extra(self, table: ComparedTable, target: Target) -> None:
        """Delete the rows that only the mirror has.

        target: a clone in its transaction. All changes that it has were noted.
        """
        name = table.definition.name[1]
        if table.number in self.emptied or not target.present(name, table.definition.key):
            return
        if other_owner(target, self._feed, table.definition.source) is not None:
            return  # it has become another table's since it was read
        for packed, *_ in self._differing(table, " AND live IS NULL"):
            # A target takes `JsonText` as it is, whatever the column's type.
            values = (JsonText(v) if isinstance(v, str) else v for v in _unpacked(packed))
            key = dict(zip(table.definition.key, values, strict=True))
            if None in key.values():
                target.delete_equal(name, key)
                continue
            placeholders, bound = target.bound(name, key)
            where = (
                f"{quoted(column)} = {placeholder}"
                for column, placeholder in zip(key, placeholders, strict=True)
            )
            target.write(f"DELETE FROM {target.named(name)} WHERE {' AND '.join(where)}", bound)


def _names(table: ComparedTable) -> list[str]:
    return [*dict.fromkeys((*table.definition.key, *table.columns))]


def _rows_in(record: Record) -> Iterator[Mapping[str, Any]]:
    """Yield the old and the new row of a change, each with its key."""
    _, key, envelope = record
    change = event_from(envelope, None if key is None else key.encode(), json_as_text=True)
    return ({**row, **(change.key or {})} for row in before_and_after(change) if row is not None)


def _plain(value: Any) -> Any:
    return value if isinstance(value, (str, bytes, float)) else str(value)


def _key(table: ComparedTable, row: Mapping[str, Any]) -> bytes:
    if table.definition.key:
        return _packed([row.get(name) for name in table.definition.key])
    return _packed(digest_long_values(map(row.get, table.columns)))


def _packed(values: list[Any]) -> bytes:
    data: bytes = msgpack.packb(values, unicode_errors="surrogateescape")
    return data


def _unpacked(data: bytes) -> list[Any]:
    values: list[Any] = msgpack.unpackb(data, unicode_errors="surrogateescape")
    return values
