"""Writes PostgreSQL's rows in the feed's form, without creating Python values.

A value arrives as text, and the feed has it as JSON, which for most types is the same text, perhaps
in quotes. So each column has a *writer* for its values, and each table a template for its rows. A
writer returns None for a value that it cannot write, such as an infinity. Then `types` and
`envelope` write the row, which is slower and gives the same bytes.
"""

from __future__ import annotations

import base64
import time
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec

from aegis_cluster.cdc.envelope import (
    VERSION,
    EncodedChange,
    RowChange,
    encode_row_key,
)
from aegis_cluster.cdc.values import UNCHANGED, Unchanged

if TYPE_CHECKING:
    from aegis_cluster.cdc.events import ChangeSource

_Writer = Callable[[bytes], "bytes | None"]
Position = tuple[int, int]
Raw = Sequence["bytes | Unchanged | None"]
"""The values of a row as PostgreSQL's texts."""


_json: Final = msgspec.json.Encoder().encode
"""Encodes texts. It writes the same bytes as `json.dumps`, in a third of the time."""


def _text(value: bytes) -> bytes:
    return _json(value.decode())


def _as_is(value: bytes) -> bytes:
    return value


def _quoted(value: bytes) -> bytes:
    return b'"' + value + b'"'


def _boolean(value: bytes) -> bytes:
    return b"true" if value == b"t" else b"false"


def _float(value: bytes) -> bytes | None:
    if b"." in value or b"e" in value:
        return value
    return value + b".0" if value.lstrip(b"-").isdigit() else None


def _bytes(value: bytes) -> bytes | None:
    if not value.startswith(b"\\x"):
        return None
    return b'"' + base64.b64encode(bytes.fromhex(value[2:].decode())) + b'"'


def _date(value: bytes) -> bytes | None:
    return b'"' + value + b'"' if len(value) == 10 and value[4] == 45 else None


def _timestamp(value: bytes) -> bytes | None:
    if not 19 <= len(value) <= 26 or value[4] != 45 or value.endswith(b"C"):
        return None
    return b'"' + value[:10] + b"T" + _microseconds(value[11:]) + b'"'


def _timestamptz(value: bytes) -> bytes | None:
    if not 22 <= len(value) <= 29 or value[4] != 45 or not value.endswith(b"+00"):
        return None
    return b'"' + value[:10] + b"T" + _microseconds(value[11:-3]) + b'+00:00"'


def _microseconds(value: bytes) -> bytes:
    """Return a time without a fraction or with six digits, as `isoformat` writes it."""
    return value if len(value) == 8 else value.ljust(15, b"0")


def _number(value: bytes) -> bytes | None:
    """Write an exact number. Numbers below 1e-6 are left to `Decimal`, which writes them with an
    exponent."""
    return None if value.startswith((b"0.000000", b"-0.000000")) else b'"' + value + b'"'


_WRITERS: Final[dict[int, tuple[Callable[[bytes], bytes | None], str | None]]] = {
    # For each type: the writer, and the tag for decoding (see `values`).
    16: (_boolean, None),
    17: (_bytes, "bytes"),
    20: (_as_is, None),
    21: (_as_is, None),
    23: (_as_is, None),
    26: (_as_is, None),
    114: (_text, "json"),
    700: (_float, None),
    701: (_float, None),
    1082: (_date, "date"),
    1114: (_timestamp, "timestamp"),
    1184: (_timestamptz, "timestamptz"),
    1700: (_number, "decimal"),
    2950: (_quoted, "uuid"),
    3802: (_text, "json"),
    **dict.fromkeys((18, 19, 25, 1042, 1043), (_text, None)),
}
_KEY_TYPES: Final = frozenset({16, 20, 21, 23, 26, 2950, 18, 19, 25, 1042, 1043})
"""Types that have the same form in keys and rows."""


class _Form:
    """Writes some columns of a row as one JSON object."""

    def __init__(
        self, names: Sequence[str], indexes: Sequence[int], writers: Sequence[_Writer]
    ) -> None:
        """places: the indexes of the columns in a row. writers: the writers of all columns."""
        heads = (_text(names[index].encode()).replace(b"%", b"%%") for index in indexes)
        self._form = b"{" + b",".join(head + b":%b" for head in heads) + b"}"
        self._indexes = indexes
        self._is_whole = list(indexes) == list(range(len(names)))
        self._writers = [
            (at, writers[index]) for at, index in enumerate(indexes) if writers[index] is not _as_is
        ]

    def filled(self, values: Raw) -> bytes | None:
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


def _cannot_write(_: bytes) -> None:
    return None


class TableRows:
    """Writes the rows of one version of a table.

    columns: names and type ids. key: the columns that identify a row. identity: the columns of the
    replica identity, to which an old row may be limited. declared: see `RowChange`.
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
        others = ((_text if read is str else _cannot_write, None) for read in self._readers)
        known = [_WRITERS.get(oid, other) for (_, oid), other in zip(columns, others, strict=True)]
        writers = [writer for writer, _ in known]
        tags = {n: tag for n, (_, tag) in zip(self.names, known, strict=True) if tag is not None}
        indexes = {name: index for index, name in enumerate(self.names)}
        self._key_form = None
        if all(columns[indexes[name]][1] in _KEY_TYPES for name in self.key):
            self._key_form = _Form(self.names, [indexes[name] for name in self.key], writers)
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
        head = _json(where)[:-1].replace(b"%", b"%%")
        self._envelopes = {}
        """Templates for changes with the old row, the new row or both."""
        for halves in ("before", "after", "before after"):
            types = b',"types":' + _json(dict.fromkeys(halves.split(), tags)) if tags else b""
            types += b"" if declared is None else b',"declared":' + _json(declared)
            self._envelopes[halves] = (
                b'{"before":%b,"after":%b,"source":' + head + b'%b"sequence":%d},"op":"%b",'
                b'"ts_ms":%d' + types.replace(b"%", b"%%") + b"}"
            )

    # ---- one row

    def values(self, values: Raw) -> dict[str, Any]:
        """Return a row's values in Python, by column."""
        return {
            name: raw if raw is None or isinstance(raw, Unchanged) else read(raw.decode())
            for name, read, raw in zip(self.names, self._readers, values, strict=True)
        }

    def record_key(self, values: Raw) -> bytes | None:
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

    # ---- one change

    def change(
        self,
        op: str,
        position: Position,
        moment: Moment,
        before: Raw | None,
        after: Raw | None,
        *,
        key_only: bool = False,
        key: bytes | None = None,
    ) -> EncodedChange:
        """Return a change. key_only: `before` has only the columns of the replica identity. key:
        the record's key, if it is known."""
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
        value = self._envelopes[halves] % (
            old, new, moment.source, position[1], op.encode(), moment.now_ms,
        )  # fmt: skip
        return EncodedChange(self.source, op, position, moment.ts_ms, key, value)

    def _slowly(
        self,
        op: str,
        position: Position,
        moment: Moment,
        before: Raw | None,
        after: Raw | None,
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

    def truncate(self, position: Position, moment: Moment) -> EncodedChange:
        """Return a truncate of the table."""
        change = RowChange(
            self.source, "t", position, moment.ts_ms, None, transaction_id=moment.transaction_id
        )
        return self._encoded(change, moment, None)

    def _encoded(self, change: RowChange, moment: Moment, key: bytes | None) -> EncodedChange:
        value = change.record_value(self.feed, moment.now_ms)
        return EncodedChange(
            self.source, change.op, change.position, change.ts_ms, key, value, change.is_everywhere
        )


class Moment:
    """The common fields of the changes in one transaction, or in one chunk of a snapshot."""

    __slots__ = ("now_ms", "source", "transaction_id", "ts_ms")

    def __init__(self, lsn: int, ts_ms: int, transaction_id: str | None) -> None:
        self.ts_ms = ts_ms
        self.transaction_id = transaction_id
        self.now_ms = time.time_ns() // 1_000_000
        xid = b"null" if transaction_id is None else b'"' + transaction_id.encode() + b'"'
        snapshot = b"true" if transaction_id is None else b"false"
        self.source = b',"snapshot":"%b","ts_ms":%d,"lsn":%d,"txId":%b,' % (
            snapshot, ts_ms, lsn, xid,
        )  # fmt: skip


def copied(line: bytes) -> list[bytes | None]:
    """Return the values in a line of COPY's text format."""
    values = line.split(b"\t")
    if b"\\" not in line:
        return values  # type: ignore[return-value] # a list of bytes is one
    return [None if value == b"\\N" else _unescaped(value) for value in values]


def _unescaped(value: bytes) -> bytes:
    if b"\\" not in value:
        return value
    pieces = value.split(b"\\\\")
    for letter, meant in _ESCAPES:
        pieces = [piece.replace(letter, meant) for piece in pieces]
    return b"\\".join(pieces)


_ESCAPES: Final = (
    (b"\\b", b"\b"), (b"\\f", b"\f"), (b"\\n", b"\n"), (b"\\r", b"\r"), (b"\\t", b"\t"),
    (b"\\v", b"\v"),
)  # fmt: skip
