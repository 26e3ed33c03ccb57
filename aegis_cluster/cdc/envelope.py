"""Encodes a change for a change feed, in Debezium's envelope, so that its consumers can read it.

    key    {"id": 1}
    value  {"before": …, "after": …, "source": {…}, "op": "c|u|d|r|t", "ts_ms": …}

Each delete is followed by a tombstone, a record with the same key and no value, so that a compacted
copy of the table drops the row. The value has more fields, which Debezium's consumers ignore:
`types` has the types of some columns (see `values`), `declared` their types in the database, and
`last` marks the last change of a transaction. At a transaction boundary, `incomplete` lists the
tables whose snapshot is unfinished.

The key is the row's primary key, so all changes of one row are in one partition, in order.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from aegis_cluster.cdc.events import (
    ChangeEvent,
    ChangeSource,
    Delete,
    Insert,
    Position,
    Truncate,
    Update,
)
from aegis_cluster.cdc.values import decode_row, encode_row
from aegis_cluster.client.message import from_ms
from aegis_cluster.errors import CorruptRecord
from aegis_cluster.wire.payload import PAYLOAD_HEADER

if TYPE_CHECKING:
    from aegis_cluster.client.message import ReceivedMessage
    from aegis_cluster.wire.batch import Row

VERSION: Final = "1"
SNAPSHOT_OP: Final = "r"
_PLAIN: Final = frozenset({bool, int, float, str, type(None)})
_IS_JSON: Final[list[tuple[str, bytes | None]]] = [(PAYLOAD_HEADER, b"j")]
_NOTHING: Final[list[tuple[str, bytes | None]]] = []
_VALUE_JSON: Final = json.JSONEncoder(
    ensure_ascii=False, allow_nan=False, check_circular=False, separators=(",", ":")
).encode
_KEY_JSON: Final = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"))


@dataclass(frozen=True, slots=True)
class RowChange:
    """One change as a source reports it.

    op: Debezium's letter for the operation.
    position: higher than that of every earlier change.
    key: None: the change concerns a whole table; empty: the table has no key.
    ts_ms: the time of the commit, or of the read.
    is_last: whether it is the last change of its transaction, or of a snapshot's chunk.
    failure: see `unreadable`.
    declared: the types that the columns had at that time, as the database writes them. It may lack
        those that a value shows by itself, such as texts.
    """

    source: ChangeSource
    op: str
    position: tuple[int, int]
    ts_ms: int
    key: Mapping[str, Any] | None
    before: Mapping[str, Any] | None = None
    after: Mapping[str, Any] | None = None
    transaction_id: str | None = None
    is_last: bool = False
    failure: str | None = None
    declared: Mapping[str, str] | None = None

    @property
    def record_key(self) -> bytes | None:
        """The record's key, which determines the partition."""
        return encode_row_key(self.key) if self.key else None

    @property
    def is_broadcast(self) -> bool:
        """Whether the change concerns a whole table, so that every partition gets it."""
        return self.key is None

    def record_value(self, feed: str, now_ms: int) -> bytes:
        """Return the envelope as JSON.

        now_ms: the time at which the connector sends it.
        """
        return _value_of(self, feed, now_ms)

    def as_last(self) -> RowChange:
        """Return this change, marked as the last one of its transaction."""
        return replace(self, is_last=True)

    def encoded(self, feed: str, now_ms: int) -> EncodedChange:
        """Return this change with its envelope written.

        now_ms: as in `record_value`.
        """
        value = self.record_value(feed, now_ms)
        return EncodedChange(
            self.source,
            self.op,
            self.position,
            self.ts_ms,
            self.record_key,
            value,
            self.key is None,
        )


def unreadable(
    source: ChangeSource,
    position: tuple[int, int],
    ts_ms: int,
    reason: str,
    key: Mapping[str, Any] | None = None,
) -> RowChange:
    """Return what a source reports in the place of a row or an event that it cannot read. The
    connector stops there with the reason, unless it is configured to skip it (`bad_changes`).

    source: with an empty table if that is unknown.
    position: the same each time it is read, unless there is a key.
    reason: a sentence without values, which may be masked.
    key: the row's, if known.
    """
    return RowChange(source, "x", position, ts_ms, key or {}, failure=reason)


class RowImage(NamedTuple):
    """A row before or after a change: its key and all its values, by column."""

    key: Mapping[str, Any]
    values: Mapping[str, Any]


def changes_of_row(
    source: ChangeSource,
    op: str,
    position: tuple[int, int],
    ts_ms: int,
    before: RowImage | None,
    after: RowImage | None,
    transaction_id: str | None = None,
    declared: Mapping[str, str] | None = None,
) -> Iterator[RowChange]:
    """Yield one change, or a delete and an insert if the key has changed, since the key identifies
    a row. Keys are compared as JSON, which has two forms for 1 and 1.0."""
    change = partial(RowChange, source, declared=declared)
    old = before and before.values
    new = after and after.values
    if before and after and encode_row_key(before.key) != encode_row_key(after.key):
        next_one = position[0], position[1] + 1
        yield change("d", position, ts_ms, before.key, old, None, transaction_id)
        yield change("c", next_one, ts_ms, after.key, None, new, transaction_id)
    else:
        key = (after or before or RowImage({}, {})).key
        yield change(op, position, ts_ms, key, old, new, transaction_id)


class EncodedChange(msgspec.Struct, eq=False, gc=False):
    """A change whose source has already written its envelope, without creating Python values."""

    source: ChangeSource
    op: str
    position: tuple[int, int]
    ts_ms: int
    record_key: bytes | None
    value: bytes
    is_broadcast: bool = False
    failure: str | None = None
    """See `unreadable`."""

    def record_value(self, _feed: str, _now_ms: int) -> bytes:
        """Return the envelope as JSON."""
        return self.value

    @property
    def is_last(self) -> bool:
        """Whether it is the last change of its transaction."""
        return self.value.endswith(_LAST_END)

    def as_last(self) -> EncodedChange:
        """Mark this change as the last one of its transaction, and return it."""
        if not self.value.endswith(_LAST_END):
            self.value = self.value[:-1] + _LAST_END
        return self


Change = RowChange | EncodedChange
LAST_CHANGE_SUFFIX: Final = b',"last":true'
"""The end of the envelope of a transaction's last change, without the closing brace."""
_LAST_END: Final = LAST_CHANGE_SUFFIX + b"}"


_FIELDS: Final = msgspec.json.Decoder(dict[str, msgspec.Raw] | None).decode
"""Leaves the values of an object in their own text."""


def with_columns(change: Change, names: Collection[str]) -> Change:
    """Return a change whose rows have only these columns."""

    def narrowed(row: Mapping[str, Any] | None) -> dict[str, Any] | None:
        return None if row is None else {name: row[name] for name in row if name in names}

    if isinstance(change, RowChange):
        before, after, declared = map(narrowed, (change.before, change.after, change.declared))
        return replace(change, before=before, after=after, declared=declared)
    if change.failure is not None:
        return change
    envelope: dict[str, Any] = _FIELDS(change.value) or {}
    for field in envelope.keys() & {"before", "after", "declared"}:
        envelope[field] = narrowed(_FIELDS(envelope[field]))
    if types := _FIELDS(envelope.get("types", b"null")):
        envelope["types"] = types | {
            half: narrowed(_FIELDS(types[half])) for half in ("before", "after") if half in types
        }
    return msgspec.structs.replace(change, value=msgspec.json.encode(envelope))


def encode_row_key(key: Mapping[str, Any]) -> bytes:
    """Return the key of a row's records. Two rows with equal keys are one row in a feed."""
    text = _KEY_JSON.encode({name: _key_value(value) for name, value in key.items()})
    return text.encode("utf-8", "backslashreplace")


def rows_of(changes: Iterable[EncodedChange]) -> list[Row]:
    """Return the records of these changes."""
    rows: list[Row] = []
    for change in changes:
        rows.append((change.ts_ms, change.record_key, change.value, _IS_JSON))
        if change.op == "d" and change.record_key is not None:
            rows.append((change.ts_ms, change.record_key, None, _NOTHING))
    return rows


def _value_of(change: RowChange, feed: str, now_ms: int) -> bytes:
    """Return the envelope as JSON. Most rows have only values that JSON can hold, so that is tried
    first."""
    rows = [row for row in (change.before, change.after) if row is not None]
    if all(_PLAIN.issuperset(map(type, row.values())) for row in rows):
        try:
            return _VALUE_JSON(_envelope(change, feed, now_ms, encoded=False)).encode()
        except ValueError:
            pass  # an infinity, or text that is not valid UTF-8
    return _VALUE_JSON(_envelope(change, feed, now_ms, encoded=True)).encode()


def _envelope(change: RowChange, feed: str, now_ms: int, *, encoded: bool) -> dict[str, Any]:
    """Return the envelope.

    encoded: convert values that JSON cannot hold, and add their types.
    """
    where = change.source
    types: dict[str, dict[str, str]] = {}
    envelope: dict[str, Any] = {
        "before": _half("before", change.before, types) if encoded else change.before,
        "after": _half("after", change.after, types) if encoded else change.after,
        "source": {
            "version": VERSION,
            "connector": where.connector,
            "name": feed,
            "ts_ms": change.ts_ms,
            "snapshot": "true" if change.op == SNAPSHOT_OP else "false",
            "db": where.database,
            "schema": where.schema,
            "table": where.table,
            "lsn": change.position[0],
            "sequence": change.position[1],
            "txId": change.transaction_id,
        },
        "op": change.op,
        "ts_ms": now_ms,
    }
    if change.key and change.key.keys() - (change.after or change.before or {}).keys():
        envelope["key"] = _half("key", change.key, types)
    if types:
        envelope["types"] = types
    if change.declared is not None:
        envelope["declared"] = change.declared
    if change.is_last:
        envelope["last"] = True
    return envelope


def _half(
    name: str, row: Mapping[str, Any] | None, types: dict[str, dict[str, str]]
) -> dict[str, Any] | None:
    if row is None:
        return None
    kinds: dict[str, str] = {}
    encoded = encode_row(row, kinds)
    if kinds:
        types[name] = kinds
    return encoded


def _key_value(value: Any) -> Any:
    """Return a value of a key in JSON. Text and bytes with the same characters are different
    keys."""
    if isinstance(value, bytes):
        return {"bytes": base64.b64encode(value).decode()}
    if value is None or isinstance(value, (str, int, float)):
        return value
    return str(value)


def change_from(message: ReceivedMessage, *, json_as_text: bool = False) -> ChangeEvent | None:
    """Return the change in a record of a feed, or None for a tombstone.

    json_as_text: as in `values.decode_value`.

    Raises `CorruptRecord`.
    """
    if message.payload is None:
        return None
    key = message.key.encode() if isinstance(message.key, str) else message.key
    try:
        change = event_from(message.payload, key, json_as_text=json_as_text)
        return replace(change, partition=message.partition, offset=message.offset, message=message)
    except (KeyError, TypeError, AttributeError, ValueError, OverflowError) as error:
        raise CorruptRecord(
            f"The record at offset {message.offset} of {message.topic} is not a change: {error!r}.",
            offset=message.offset,
        ) from error


def rows_in(envelope: Mapping[str, Any], *, json_as_text: bool = False) -> dict[str, Any]:
    """Return the rows `before` and `after` of an envelope, with their original values."""
    types = envelope.get("types") or {}
    return {
        half: None
        if envelope[half] is None
        else decode_row(envelope[half], types.get(half) or {}, json_as_text=json_as_text)
        for half in ("before", "after")
    }


def event_from(
    envelope: Mapping[str, Any], key: bytes | None, *, json_as_text: bool = False
) -> ChangeEvent:
    """Return the change in an envelope.

    key: the record's key.
    json_as_text: as in `values.decode_value`. A malformed envelope raises Python's own errors.
    """
    source = envelope["source"]
    types = envelope.get("types") or {}
    op = envelope["op"]
    rows = rows_in(envelope, json_as_text=json_as_text)
    row_key: dict[str, Any] | None = None
    if key is not None and "key" in envelope:
        row_key = decode_row(envelope["key"], types.get("key") or {})
    elif key is not None:
        row = rows["after"] or rows["before"] or {}
        row_key = {name: row[name] for name in json.loads(key) if name in row}
    common: dict[str, Any] = {
        "source": ChangeSource(
            source["db"], source.get("schema") or "", source["table"], source["connector"]
        ),
        "position": Position(source["lsn"], source["sequence"]),
        "timestamp": from_ms(source["ts_ms"]),
        "key": row_key,
        "transaction_id": source.get("txId"),
        "is_snapshot": op == SNAPSHOT_OP,
        "is_last": bool(envelope.get("last")),
    }
    match op:
        case "c" | "r":
            return Insert(new_row=rows["after"] or {}, **common)
        case "u":
            return Update(new_row=rows["after"] or {}, old_row=rows["before"], **common)
        case "d":
            return Delete(old_row=rows["before"], **common)
        case "t":
            return Truncate(**common)
    raise ValueError(f"no operation is called {op!r}")
