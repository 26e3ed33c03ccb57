"""Replays a change feed into a temporary file, and compares its rows with those of the tables.

Each key has a *state*: its row, or NULL if there is none. In a table without a key, the row is the
key, and the state is the number of such rows. A *suspect* is a key whose state in the table is not
the one that the feed had before the table was read. While the feed is replayed further, triggers
clear each suspect whose state the feed reaches."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec

from aegis_cluster.cdc.events import ChangeSource
from aegis_cluster.cdc.values import UNCHANGED_PLACEHOLDER
from aegis_cluster.cdc.verify.report import CHANGED, EXTRA, MISSING, UNSETTLED
from aegis_cluster.cdc.verify.spill import (
    ComparedTable,
    DifferingRow,
    differing_columns,
    digest_long_values,
)
from aegis_cluster.schemas.key_changes import is_key_change

if TYPE_CHECKING:
    import sqlite3

Envelope = dict[str, Any]
Record = tuple[int, "str | None", Envelope]
"""A change's partition, record key and envelope."""

_json: Final = msgspec.json.Encoder().encode
_TABLES: Final = """
CREATE TABLE feed (tbl, key, state, part, typed, PRIMARY KEY (tbl, key)) WITHOUT ROWID;
CREATE TABLE live (tbl, key, state, PRIMARY KEY (tbl, key)) WITHOUT ROWID;
CREATE TABLE suspects (tbl, key, live, had, is_known, typed, is_touched, PRIMARY KEY (tbl, key))
    WITHOUT ROWID;
CREATE TABLE earlier (tbl, key, PRIMARY KEY (tbl, key)) WITHOUT ROWID;
"""
_SET: Final = (
    "INSERT INTO feed VALUES (?, ?, ?, ?, ?) ON CONFLICT DO UPDATE SET state = excluded.state,"
    " typed = coalesce(excluded.typed, typed)"
)
_COUNT: Final = (
    "INSERT INTO feed VALUES (?1, ?2, nullif(max(?3, 0), 0), ?4, NULL)"
    " ON CONFLICT DO UPDATE SET state = nullif(max(coalesce(state, 0) + ?3, 0), 0)"
)
_SUSPECTS: Final = """
INSERT INTO suspects SELECT tbl, key, l.state, f.state, f.key IS NOT NULL, f.typed, 0
    FROM live l LEFT JOIN feed f USING (tbl, key) WHERE tbl = ?1 AND l.state IS NOT f.state
UNION ALL SELECT tbl, key, NULL, f.state, 1, f.typed, 0
    FROM feed f LEFT JOIN live l USING (tbl, key)
    WHERE tbl = ?1 AND l.key IS NULL AND f.state IS NOT NULL
"""
_EVENTS: Final = {
    "INSERT": ("new", "new.state"), "UPDATE": ("new", "new.state"), "DELETE": ("old", "NULL"),
}  # fmt: skip
_TRIGGER: Final = """
CREATE TRIGGER on_{0} AFTER {0} ON feed BEGIN
    DELETE FROM suspects WHERE tbl = {1}.tbl AND key = {1}.key AND live IS {2};
    UPDATE suspects SET is_touched = 1 WHERE tbl = {1}.tbl AND key = {1}.key;
END
"""


class FeedRows:
    """The rows of a feed and of its tables. Only one thread uses it.

    cut: the partitions whose first records were removed.
    """

    def __init__(
        self, spill: sqlite3.Connection, tables: Iterable[ComparedTable], cut: Iterable[int]
    ) -> None:
        self._spill = spill
        self._tables = {table.definition.name: table for table in tables}
        self._cut = {table.number: {*cut} for table in self._tables.values()}
        """For each table, the partitions that may lack some of its rows."""
        self._others: dict[tuple[tuple[str, ...], int], bool] = {}
        """For each table that is not compared and each partition, whether it may have rows."""
        self._deleted: tuple[int, int, bytes | None] = (0, 0, None)
        """The position and the last state of the newest delete."""
        self.columns: dict[int, set[str]] = {number: set() for number in self._cut}
        """For each table, the columns that its rows have ever had."""
        self._statement = _SET
        self._waiting = list[tuple[Any, ...]]()
        spill.executescript(_TABLES)

    # ---- the feed

    def apply(self, records: Iterable[Record]) -> None:
        """Replay changes, which are in the order of their partitions."""
        for partition, key, envelope in records:
            source = envelope["source"]
            table = self._tables.get((source.get("schema") or "", source["table"]))
            if table is None:
                other = (
                    source["db"],
                    source.get("schema") or "",
                    source["table"],
                    source["connector"],
                )
                self._others[other, partition] = envelope["op"] != "t"
                continue
            self.columns[table.number].update(envelope["after"] or ())
            if envelope["op"] == "t":
                self._flush()
                emptied = table.number, partition
                self._spill.execute("DELETE FROM feed WHERE tbl = ? AND part = ?", emptied)
                self._cut[table.number].discard(partition)
            elif key is None:
                for image, step in (("before", -1), ("after", 1)):
                    if envelope[image] is not None:
                        row = _row(table, envelope[image])
                        self._write(_COUNT, (table.number, row, step, partition))
            else:
                state = self._state_after(table, key, envelope)
                typed = _typed(key, envelope) if "types" in envelope else None
                self._write(_SET, (table.number, key, state, partition, typed))
        self._flush()

    @property
    def others(self) -> set[ChangeSource]:
        """The tables that are not compared, and whose last change is not a truncate."""
        return {ChangeSource(*other) for (other, _), has_rows in self._others.items() if has_rows}

    def _state_after(self, table: ComparedTable, key: str, envelope: Envelope) -> bytes | None:
        after = envelope["after"]
        source = envelope["source"]
        if after is None:
            if not envelope.get("last") and source["connector"] == "postgresql":
                self._deleted = source["lsn"], source["sequence"], self._state(table, key)
            return None
        if UNCHANGED_PLACEHOLDER not in after.values():
            return _row(table, after)
        # Large values that did not change are those of the row before, which had another key if
        # this is the second half of a changed key.
        if envelope["op"] == "c":
            is_moved = is_key_change(self._deleted[:2], (source["lsn"], source["sequence"]))
            before = self._deleted[2] if is_moved else None
        else:
            before = self._state(table, key)
        old = dict(zip(table.columns, json.loads(before), strict=True)) if before else {}
        tags = envelope.get("types", {}).get("after", {})
        kept = {name: old[name] for name in old if tags.get(name) == "unchanged"}
        return _row(table, after | kept)

    def _state(self, table: ComparedTable, key: str) -> bytes | None:
        self._flush()
        select = "SELECT state FROM feed WHERE tbl = ? AND key = ?"
        states: tuple[bytes] | None = self._spill.execute(select, (table.number, key)).fetchone()
        return None if states is None else states[0]

    def _write(self, statement: str, values: tuple[Any, ...]) -> None:
        if statement is not self._statement:
            self._flush()
            self._statement = statement
        self._waiting.append(values)

    def _flush(self) -> None:
        self._spill.executemany(self._statement, self._waiting)
        self._waiting.clear()

    # ---- one table

    def begin(self, table: ComparedTable) -> None:
        """Begin to compare a table. The suspects of the last time are remembered."""
        for statement in (
            "DELETE FROM earlier WHERE tbl = ?",
            "INSERT INTO earlier SELECT tbl, key FROM suspects WHERE tbl = ?",
            "DELETE FROM suspects WHERE tbl = ?",
        ):
            self._spill.execute(statement, (table.number,))
        self._spill.execute("DELETE FROM live")

    def add(self, table: ComparedTable, rows: Sequence[Record]) -> None:
        """Add rows that were read from the table."""
        if table.definition.key:  # a row that has moved may be read twice
            self._spill.executemany(
                "INSERT OR REPLACE INTO live VALUES (?, ?, ?)",
                [(table.number, key, _row(table, row["after"])) for _, key, row in rows],
            )
        else:
            self._spill.executemany(
                "INSERT INTO live VALUES (?, ?, 1) ON CONFLICT DO UPDATE SET state = state + 1",
                [(table.number, _row(table, row["after"])) for _, _, row in rows],
            )

    def end(self, table: ComparedTable) -> None:
        """Find the suspects of a table whose rows were all added."""
        self._spill.execute(_SUSPECTS, (table.number,))

    def watch(self, *, is_on: bool) -> None:
        """Begin or cease to clear suspects by the changes that are replayed."""
        for event, names in _EVENTS.items():
            off = f"DROP TRIGGER on_{event}"
            self._spill.execute(_TRIGGER.format(event, *names) if is_on else off)

    def has_suspects(self, table: ComparedTable, *, touched: bool) -> bool:
        """Whether a table has suspects.

        touched: only those that the feed has changed since.
        """
        select = "SELECT 1 FROM suspects WHERE tbl = ? AND is_touched >= ? LIMIT 1"
        return self._spill.execute(select, (table.number, touched)).fetchone() is not None

    def suspects(self, table: ComparedTable) -> Iterator[DifferingRow]:
        """Yield the rows that differ. The feed's change may have mended a row, so a changed one
        counts only if it was a suspect the last time, too."""
        is_cut = bool(self._cut[table.number])
        for key, live, had, is_known, typed in self._spill.execute(
            "SELECT key, live, had, is_known, typed FROM suspects WHERE tbl = ? AND"
            " (NOT is_touched OR (tbl, key) IN earlier)",
            (table.number,),
        ):
            if isinstance(key, bytes):
                more = (live or 0) - (had or 0)
                kind = EXTRA if more < 0 else UNSETTLED if is_cut else MISSING
                shown = dict(zip(table.columns, json.loads(key), strict=True))
                yield DifferingRow(kind, shown, (), None, rows=abs(more))
            elif live is None or had is None:
                kind = EXTRA if live is None else UNSETTLED if is_cut and not is_known else MISSING
                yield DifferingRow(kind, json.loads(key), (), key, typed)
            else:
                table_row = json.loads(live)
                feed_row = json.loads(had)
                columns = differing_columns(table.columns, table_row, feed_row)
                is_lost = is_cut and {*columns} <= _unsent(table, feed_row)
                yield DifferingRow(
                    UNSETTLED if is_lost else CHANGED, json.loads(key), columns, key, typed
                )


def _unsent(table: ComparedTable, row: list[Any]) -> set[str]:
    return {
        name
        for name, value in zip(table.columns, row, strict=True)
        if value == UNCHANGED_PLACEHOLDER
    }


def _row(table: ComparedTable, row: Mapping[str, Any]) -> bytes:
    """Return the values of the table's current columns. A row that is older than a column has NULL
    there, as in every copy."""
    return _json(digest_long_values(map(row.get, table.columns)))


def _typed(key: str, envelope: Envelope) -> str | None:
    """Return a key's values and their tags, or None if the record's key has all that they say."""
    image = "key" if "key" in envelope else "before" if envelope["after"] is None else "after"
    tags = envelope["types"].get(image, {})
    if not any(f'"{name}":' in key or not name.isidentifier() for name in tags):
        return None
    names = json.loads(key)
    values = {name: envelope[image][name] for name in names}
    return _json([values, {name: tags[name] for name in names if name in tags}]).decode()
