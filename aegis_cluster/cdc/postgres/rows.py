"""Writes PostgreSQL's rows in the change feed's form, without creating Python values.

Each column has one of the `writers`, and each table a template for its rows. If a writer cannot
write a value, `types` and `envelope` write the row, which is slower and gives the same values.

The feed stores them in Debezium's JSON envelope. `Fragments` are the parts of many rows' JSON:
bytes that all share, or a list with those of each row.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import count, cycle, repeat
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.cdc.envelope import (
    SNAPSHOT_OP,
    VERSION,
    EncodedChange,
    RowChange,
    encode_row_key,
)
from aegis_cluster.cdc.postgres.writers import (
    WRITERS,
    Fragments,
    Writer,
    as_is,
    rows_of,
    to_json,
    write_column,
    write_text,
)
from aegis_cluster.cdc.values import UNCHANGED, Unchanged

if TYPE_CHECKING:
    from aegis_cluster.cdc.events import ChangeSource

Position = tuple[int, int]
TextRow = Sequence["bytes | Unchanged | None"]
"""The values of a row as PostgreSQL's texts."""


_KEY_TYPES: Final = frozenset({16, 20, 21, 23, 26, 2950, 18, 19, 25, 1042, 1043})
"""Types that have the same form in keys and rows."""
_RECORD_BYTES: Final = 250
"""The size of a record's framing and of the fields that all envelopes have."""


class _Form:
    """Writes some columns of a row as one JSON object.

    indexes: the positions of the columns in a row.
    writers: the writers of all columns.
    """

    def __init__(
        self, names: Sequence[str], indexes: Sequence[int], writers: Sequence[Writer]
    ) -> None:
        self._heads = [write_text(names[index].encode()) + b":" for index in indexes]
        fields = (head.replace(b"%", b"%%") + b"%b" for head in self._heads)
        self._form = b"{" + b",".join(fields) + b"}"
        self._indexes = indexes
        self._is_whole = list(indexes) == list(range(len(names)))
        self._writers = [
            (at, writers[index]) for at, index in enumerate(indexes) if writers[index] is not as_is
        ]

    def filled(self, values: TextRow) -> bytes | None:
        """Return the row in JSON, or None if a writer cannot write a value."""
        chosen: list[Any] = (
            [*values] if self._is_whole else [values[index] for index in self._indexes]
        )
        for at, write in self._writers:
            value = chosen[at]
            if value is not None:
                chosen[at] = written = None if value is UNCHANGED else write(value)
                if written is None:
                    return None
        while None in chosen:
            chosen[chosen.index(None)] = b"null"
        return self._form % tuple(chosen)

    def fragments(self, written: Sequence[Fragments]) -> Fragments:
        """Return many rows in JSON.

        written: all their columns.
        """
        fragments: Fragments = []
        for head, index in zip(self._heads, self._indexes, strict=True):
            fragments += b",", head, *written[index]
        return [b"{", *fragments[1:], b"}"]


def _cannot_write(_: bytes) -> None:
    return None


class TableRows:
    """Writes the rows of one version of a table.

    columns: names and type ids.
    key: the columns that identify a row.
    identity: the columns of the replica identity, to which an old row may be limited.
    declared: the SQL types of the columns.
    """

    def __init__(
        self,
        feed: str,
        source: ChangeSource,
        columns: Sequence[tuple[str, int]],
        key: Sequence[str],
        identity: frozenset[str],
        reader: Callable[[int], Callable[[str], Any]],
        declared: Mapping[str, str] | None = None,
    ) -> None:
        self._declared = declared
        self.feed = feed
        self.source = source
        self.names = tuple(name for name, _ in columns)
        self.key = tuple(key)
        self._identity = identity
        self._readers = tuple(reader(oid) for _, oid in columns)
        # Types that stay text are written as text; others are left to the slow path.
        others = ((write_text if read is str else _cannot_write, None) for read in self._readers)
        known = [WRITERS.get(oid, other) for (_, oid), other in zip(columns, others, strict=True)]
        self._writers = writers = [writer for writer, _ in known]
        tags = {n: tag for n, (_, tag) in zip(self.names, known, strict=True) if tag is not None}
        indexes = {name: index for index, name in enumerate(self.names)}
        self._key_indexes = [indexes[name] for name in self.key]
        self._key_form = None
        if all(columns[indexes[name]][1] in _KEY_TYPES for name in self.key):
            self._key_form = _Form(self.names, self._key_indexes, writers)
        sent = [index for index, name in enumerate(self.names) if name in identity]
        self._identity_form = _Form(self.names, sent, writers)
        self._row_form = _Form(self.names, range(len(self.names)), writers)
        where = {
            "version": VERSION,
            "connector": source.connector,
            "name": feed,
            "db": source.database,
            "schema": source.schema,
            "table": source.table,
        }
        self._head = b',"source":' + to_json(where)[:-1]
        self._types = {}
        """The end of the envelope for changes with the old row, the new row or both."""
        for halves in ("before", "after", "before after"):
            types = b',"types":' + to_json(dict.fromkeys(halves.split(), tags)) if tags else b""
            types += b"" if declared is None else b',"declared":' + to_json(declared)
            self._types[halves] = types
        names = to_json([self.names, self.names, self.key])
        self.overhead = _RECORD_BYTES + len(self._head) + len(names) + len(self._types["after"])
        """More than the bytes that the record of a row has beside its values."""

    # ---- one row

    def values(self, values: TextRow) -> dict[str, Any]:
        """Return a row's values in Python, by column."""
        return {
            name: raw if raw is None or isinstance(raw, Unchanged) else read(raw.decode())
            for name, read, raw in zip(self.names, self._readers, values, strict=True)
        }

    def record_key(self, values: TextRow) -> bytes | None:
        """Return the record's key, or None if the table has no key."""
        if not self.key:
            return None
        try:
            key = None if self._key_form is None else self._key_form.filled(values)
        except UnicodeDecodeError:
            key = None  # `change` reports the row
        if key is not None:
            return key
        row = {
            name: read(raw.decode("utf-8", "backslashreplace")) if isinstance(raw, bytes) else raw
            for name, read, raw in zip(self.names, self._readers, values, strict=True)
            if name in self.key
        }
        return encode_row_key({name: row[name] for name in self.key})

    def has_same_key(self, old: TextRow, new: TextRow) -> bool:
        for index in self._key_indexes:
            if old[index] != new[index]:
                return self.record_key(old) == self.record_key(new)
        return True

    # ---- changes

    def change(
        self,
        op: str,
        position: Position,
        moment: TransactionFields,
        before: TextRow | None,
        after: TextRow | None,
        *,
        key_only: bool = False,
        key: bytes | None = None,
    ) -> EncodedChange:
        """Return a change.

        key_only: `before` has only the columns of the replica identity.
        key: the record's key, if it is known.
        """
        if key is None:
            key = self.record_key(after if after is not None else before or ())
        old: bytes | None = b"null"
        new: bytes | None = b"null"
        halves = "after"
        try:
            if before is not None:
                old = (self._identity_form if key_only else self._row_form).filled(before)
                halves = "before" if after is None else "before after"
            if after is not None:
                new = self._row_form.filled(after)
            if old is None or new is None:
                return self._slowly(op, position, moment, before, after, key_only=key_only, key=key)
        except UnicodeDecodeError:
            reason = "It has text that is not UTF-8."
            return EncodedChange(self.source, op, position, moment.ts_ms, key, b"{}", False, reason)
        value = b'{"before":%b,"after":%b%b%b"sequence":%d},"op":"%b","ts_ms":%d%b}' % (
            old, new, self._head, moment.source, position[1], op.encode(), moment.now_ms,
            self._types[halves],
        )  # fmt: skip
        return EncodedChange(self.source, op, position, moment.ts_ms, key, value)

    def complete(
        self,
        changes: Sequence[EncodedChange],
        moments: Sequence[TransactionFields],
        columns: Sequence[list[Any]],
        *,
        key_only: bool,
    ) -> set[int]:
        """Give changes of one operation the keys and envelopes that `change` would. So far each has
        only the end of its envelope.

        columns: the values by column; those of the old rows first, if there are both.

        Returns the indexes of those that are left as they were. Raises `UnicodeDecodeError` before
        it changes any.
        """
        op = changes[0].op
        failed: set[int] = set()
        written = [write_column(*pair, failed) for pair in zip(cycle(self._writers), columns)]
        if len(failed) == len(changes):
            return failed
        envelopes = self._envelopes(
            op,
            written,
            [moment.source for moment in moments],
            _digits([change.position[1] for change in changes]),
            _digits([moment.now_ms for moment in moments]),
            key_only=key_only,
        )
        values = rows_of([*envelopes, [change.value for change in changes]])
        for index, change, key, value in zip(
            count(), changes, self._keys(columns, written), values
        ):
            if index not in failed:
                change.record_key = key
                change.value = value
        return failed

    def snapshot(
        self, lines: Sequence[bytes], after: Position, moment: TransactionFields
    ) -> list[EncodedChange]:
        """Return lines of COPY as `change` would, at the positions that follow one."""
        lsn, last = after
        sequences = range(last + 1, last + 1 + len(lines))
        changes: list[Any] = [None] * len(lines)
        failed = {*range(len(lines))}
        if lines and self.names:
            values = parse_copy_line(b"\t".join(lines))
            columns = [values[index :: len(self.names)] for index in range(len(self.names))]
            with suppress(UnicodeDecodeError):  # the row is found below
                changes, failed = self._snapshot_of(columns, lsn, sequences, moment)
        for index in failed:
            row = parse_copy_line(lines[index])
            changes[index] = self.change(SNAPSHOT_OP, (lsn, sequences[index]), moment, None, row)
        return changes

    def _snapshot_of(
        self, columns: Sequence[list[Any]], lsn: int, sequences: range, moment: TransactionFields
    ) -> tuple[list[EncodedChange], set[int]]:
        """Return rows as changes, and the indexes of those that a writer has failed at."""
        failed: set[int] = set()
        written = [write_column(*pair, failed) for pair in zip(self._writers, columns, strict=True)]
        envelopes = self._envelopes(
            SNAPSHOT_OP, written, moment.source, _digits([*sequences]), b"%d" % moment.now_ms
        )
        changes = map(
            EncodedChange, repeat(self.source), repeat(SNAPSHOT_OP), zip(repeat(lsn), sequences),
            repeat(moment.ts_ms), self._keys(columns, written), rows_of([*envelopes, b"}"]),
        )  # fmt: skip
        return [*changes], failed

    def _keys(
        self, columns: Sequence[list[Any]], written: Sequence[Fragments]
    ) -> Iterable[bytes | None]:
        width = len(self.names)
        if self.key and self._key_form is not None:
            return rows_of(self._key_form.fragments(written[-width:]))
        return map(self.record_key, zip(*columns[-width:], strict=True))

    def _envelopes(
        self,
        op: str,
        written: Sequence[Fragments],
        sources: bytes | list[bytes],
        sequences: list[bytes],
        times: bytes | list[bytes],
        *,
        key_only: bool = False,
    ) -> Fragments:
        """Return the envelopes of written columns, without their closing braces."""
        width = len(self.names)
        halves = {}
        if op == "d" or len(written) > width:
            form = self._identity_form if key_only else self._row_form
            halves["before"] = form.fragments(written)
        if op != "d":
            halves["after"] = self._row_form.fragments(written[-width:])
        old, new = (halves.get(half, [b"null"]) for half in ("before", "after"))
        return [
            b'{"before":', *old, b',"after":', *new, self._head, sources, b'"sequence":', sequences,
            b'},"op":"%b","ts_ms":' % op.encode(), times, self._types[" ".join(halves)],
        ]  # fmt: skip

    def _slowly(
        self,
        op: str,
        position: Position,
        moment: TransactionFields,
        before: TextRow | None,
        after: TextRow | None,
        *,
        key_only: bool,
        key: bytes | None,
    ) -> EncodedChange:
        old = None if before is None else self.values(before)
        if old is not None and key_only:
            old = {name: value for name, value in old.items() if name in self._identity}
        new = None if after is None else self.values(after)
        row = new if new is not None else old or {}
        change = RowChange(
            self.source, op, position, moment.ts_ms, {name: row[name] for name in self.key},
            old, new, moment.transaction_id, declared=self._declared,
        )  # fmt: skip
        return self._encoded(change, moment, key)

    def truncate(self, position: Position, moment: TransactionFields) -> EncodedChange:
        """Return a truncate of the table."""
        change = RowChange(
            self.source, "t", position, moment.ts_ms, None, transaction_id=moment.transaction_id
        )
        return self._encoded(change, moment, None)

    def _encoded(
        self, change: RowChange, moment: TransactionFields, key: bytes | None
    ) -> EncodedChange:
        value = change.record_value(self.feed, moment.now_ms)
        return EncodedChange(
            self.source, change.op, change.position, change.ts_ms, key, value, change.is_broadcast
        )


def _digits(numbers: list[int]) -> list[bytes]:
    return to_json(numbers)[1:-1].split(b",")


class TransactionFields:
    """The common fields of the changes in one transaction, or in one chunk of a snapshot."""

    __slots__ = ("lsn", "now_ms", "source", "transaction_id", "ts_ms")

    def __init__(self, lsn: int, ts_ms: int, transaction_id: str | None) -> None:
        self.lsn = lsn
        self.ts_ms = ts_ms
        self.transaction_id = transaction_id
        self.now_ms = time.time_ns() // 1_000_000
        xid = b"null" if transaction_id is None else b'"' + transaction_id.encode() + b'"'
        snapshot = b"true" if transaction_id is None else b"false"
        self.source = b',"snapshot":"%b","ts_ms":%d,"lsn":%d,"txId":%b,' % (
            snapshot, ts_ms, lsn, xid,
        )  # fmt: skip


def parse_copy_line(line: bytes) -> list[bytes | None]:
    """Return the values in a line of COPY's text format."""
    values = line.split(b"\t")
    if b"\\" not in line:
        return values  # type: ignore[return-value] # a list of bytes is one
    return [value if 92 not in value else _unescaped(value) for value in values]  # a backslash


def _unescaped(value: bytes) -> bytes | None:
    if value == b"\\N":
        return None
    fragments = value.split(b"\\\\")
    for letter, meant in _ESCAPES:
        fragments = [fragment.replace(letter, meant) for fragment in fragments]
    return b"\\".join(fragments)


_ESCAPES: Final = (
    (b"\\b", b"\b"), (b"\\f", b"\f"), (b"\\n", b"\n"), (b"\\r", b"\r"), (b"\\t", b"\t"),
    (b"\\v", b"\v"),
)  # fmt: skip
