"""Turns the changes of a captured table into columns for its log.

A row stays the JSON that its feed has. Only a change that lacks long values is read in Python.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import lru_cache
from typing import Any, Final

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from aegis_cluster.cdc.envelope import encode_row_key
from aegis_cluster.cdc.values import JsonText, decode_row, encode_row, with_exact_json
from aegis_cluster.schemas.key_changes import is_key_change
from aegis_cluster.stream.common.envelopes import RawChanges, RawEnvelope, SnapshotRows
from aegis_cluster.stream.sinks.table_sink import as_json
from aegis_cluster.wire.types import UNCHANGED, TypedText

SCHEMA: Final = pa.schema((name, pa.string()) for name in ("part", "key", "row", "types", "origin"))
"""The columns of a change.

part: the table's full name in the feed.
key: the record's key; null: all rows of the part are deleted.
row: null: the row is deleted.
types: the tags of the row's values.
origin: if the row lacks long values, the key under which its last version has them.
"""
LEFT_OUT: Final = "unchanged"
"""The tag of a long value that a change lacks."""
_NO_TEXT: Final = pa.scalar(None, pa.string())
_NO_TAGS: Final = msgspec.Raw(b"null")
_NO_ORIGIN: Final = ""
"""No row has this key."""
_FIELDS: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_TAGS: Final = msgspec.json.Decoder(dict[str, str]).decode

Change = dict[str, Any]
"""One change, by the names of `SCHEMA`."""


# ---- from a feed


@lru_cache(1)  # each table of a task asks for the same batch
def changes_in(records: Any) -> tuple[Any, list[tuple[int, Exception]]]:
    """Return the changes of all tables, with `op` and `position` in the place of `origin`; and the
    offset and the error of each record that is no change."""
    values = RawChanges.of(records).values
    keys = records.columns.keys
    if not values or type(shared := values[0]) is not SnapshotRows:
        changes, failures = _of_envelopes(values, keys, records.offsets)
    else:
        count = len(values) - (values[-1] is not shared)
        first = records.offsets[0] - shared.offset
        last, failures = _of_envelopes(values[count:], keys[count:], records.offsets[count:])
        rows = _of_snapshot(shared, keys[:count], shared.rows[first : first + count])
        changes = pa.concat_tables([rows, last]).combine_chunks()
    if changes["key"].null_count:  # a table without a key has no rows in a view
        changes = changes.filter(pc.or_(changes["key"].is_valid(), pc.equal(changes["op"], "t")))
    return changes, failures


def _of_snapshot(shared: SnapshotRows, keys: Sequence[Any], rows: Sequence[bytes]) -> Any:
    part = ".".join(filter(None, (shared.source.schema, shared.source.table)))
    columns = {
        "part": pa.repeat(part, len(rows)),
        "key": pa.array(keys, pa.string()),
        "row": pa.array(rows, pa.string()),
        "types": pa.repeat(_documents([shared.types.after])[0], len(rows)),
        "op": pa.repeat(shared.op, len(rows)),
        "position": pa.nulls(len(rows), pa.binary()),
    }
    return pa.table(columns)


def _of_envelopes(
    values: Sequence[Any], keys: Sequence[Any], offsets: Sequence[int]
) -> tuple[Any, list[tuple[int, Exception]]]:
    envelopes = [value for value in values if type(value) is RawEnvelope]
    failures = []
    if len(envelopes) < len(values):
        keys = [key for key, value in zip(keys, values, strict=True) if type(value) is RawEnvelope]
        pairs = zip(offsets, values, strict=True)
        failures = [(offset, value) for offset, value in pairs if isinstance(value, Exception)]
    operations = [change.op for change in envelopes]
    columns = {
        "part": _table_names(envelopes),
        "key": pa.array(keys, pa.string()),
        "row": _documents([change.after for change in envelopes]),
        "types": _documents([change.types.after for change in envelopes]),
        "op": _texts(operations),
        "position": _positions(envelopes, operations),
    }
    return pa.table(columns), failures


def _table_names(envelopes: Sequence[RawEnvelope]) -> Any:
    schemas = [change.source.schema or None for change in envelopes]
    tables = [change.source.table for change in envelopes]
    if _are_equal(schemas) and _are_equal(tables):
        return pa.repeat(".".join(filter(None, (schemas[0], tables[0]))), len(tables))
    return pc.binary_join_element_wise(_texts(schemas), _texts(tables), ".", null_handling="skip")


def _positions(envelopes: Sequence[RawEnvelope], operations: Sequence[str]) -> Any:
    """Return the positions that may pair the halves of a changed key, as JSON; else nulls."""
    if "d" not in operations and "c" not in operations:
        return pa.nulls(len(envelopes), pa.binary())
    positions = [
        msgspec.json.encode((change.source.lsn, change.source.sequence))
        if change.op == "d" or (change.op == "c" and change.types.after != _NO_TAGS)
        else None
        for change in envelopes
    ]
    return pa.array(positions, pa.binary())


def _are_equal(items: Sequence[Any]) -> bool:
    """Whether there are several items, all equal, as for most fields of most batches."""
    return len(items) > 1 and items[0] == items[-1] and items.count(items[0]) == len(items)


def _texts(items: Sequence[str | None]) -> Any:
    if _are_equal(items):
        return pa.repeat(pa.scalar(items[0], pa.string()), len(items))
    return pa.array(items, pa.string())


def _documents(items: Sequence[msgspec.Raw]) -> Any:
    """Return JSON as texts. Splitting at a byte that no JSON has saves an object for each."""
    if _are_equal(items):
        return pa.repeat(_documents(items[:1])[0], len(items))
    joined = pa.array([b"\0".join(items)] if items else [], pa.string())
    texts = pc.split_pattern(joined, "\0").flatten()
    return pc.if_else(pc.equal(texts, "null"), _NO_TEXT, texts)


def with_origins(changes: Any, deleted: str | None, deleted_at: Sequence[Any] | None) -> Any:
    """Return one table's share of `changes_in` in the form of `SCHEMA`.

    deleted, deleted_at: the key and the position of the change before them, if that is a deletion.
    """
    origins = pa.nulls(len(changes), pa.string())
    is_partial = pc.match_substring(changes["types"], f':"{LEFT_OUT}"')
    if pc.any(is_partial).as_py():
        keys = pc.if_else(is_partial, changes["key"], _NO_TEXT).to_pylist()
        for at, op in enumerate(changes["op"].to_pylist()):
            if op == "c" and keys[at] is not None:
                key, position = deletion_at(changes, at - 1) if at else (deleted, deleted_at)
                keys[at] = key if is_key_change(position, _position(changes, at)) else _NO_ORIGIN
        origins = pa.array(keys, pa.string())
    return changes.drop_columns(["op", "position"]).append_column("origin", origins)


def deletion_at(changes: Any, index: int) -> tuple[str | None, list[Any] | None]:
    """Return the key and the position of a change from `changes_in`, if it is a deletion."""
    if changes["op"][index].as_py() != "d":
        return None, None
    return changes["key"][index].as_py(), _position(changes, index)


def _position(changes: Any, index: int) -> list[Any]:
    return msgspec.json.decode(changes["position"][index].as_py(), type=list[Any])


def of_partition(changes: Any, partition: str) -> Any:
    """Add a feed's partition to each `part`. Partitions have no common order, so a deletion or a
    truncate must affect only the rows that its own partition has brought."""
    parts = pc.binary_join_element_wise(changes["part"], partition, "/")
    return changes.set_column(SCHEMA.get_field_index("part"), "part", parts)


def truncates(parts: Iterable[str]) -> Any:
    return as_table([{"part": part} for part in parts])


def as_table(changes: list[Change]) -> Any:
    return pa.Table.from_pylist(changes, SCHEMA)


# ---- long values


def completed(changes: Any, earlier: Iterable[Change]) -> Any:
    """Return changes with the long values that they have left out.

    earlier: the last version of each origin before them.
    """
    latest = {(change["part"], change["key"]): change for change in earlier}
    rows = changes.to_pylist()
    for change in rows:
        if (origin := change["origin"]) is not None:
            change["origin"] = None
            if (old := latest.get((change["part"], origin))) is not None:
                _take_long_values(change, old)
        if change["row"] is not None:
            latest[change["part"], change["key"]] = change
    return pa.Table.from_pylist(rows, changes.schema)


def _take_long_values(change: Change, old: Change) -> None:
    row = _FIELDS(change["row"])
    tags = _TAGS(change["types"])
    old_row = _FIELDS(old["row"])
    old_tags = _TAGS(old["types"] or "{}")
    for name in [name for name, tag in tags.items() if tag == LEFT_OUT and name in old_row]:
        row[name] = old_row[name]
        del tags[name]
        if name in old_tags:
            tags[name] = old_tags[name]
    change["row"] = msgspec.json.encode(row).decode()
    change["types"] = msgspec.json.encode(tags).decode()


# ---- rows in Python


def change_of(
    part: str, key: Mapping[str, Any], row: Mapping[str, Any] | None, documents: Collection[str]
) -> Change:
    """Return a decoded row as its feed has had it.

    documents: the columns with JSON, with `[]` after the name of an array.
    """
    change = {"part": part, "key": encode_row_key(key).decode()}
    if row is None:
        return change
    tags: dict[str, str] = {}
    plain = {name: _plain(name, value, documents) for name, value in row.items()}
    change["row"] = msgspec.json.encode(encode_row(plain, tags)).decode()
    change["types"] = msgspec.json.encode(tags).decode()
    return change


def _plain(name: str, value: Any, documents: Collection[str]) -> Any:
    if value is None or value is UNCHANGED or type(value) is JsonText:
        return value
    if name in documents or type(value) is dict:
        return JsonText(as_json(value, is_document=True))
    if type(value) is list:
        of_items = [name] if f"{name}[]" in documents else []
        return [_plain(name, item, of_items) for item in value]
    return str(value) if type(value) is TypedText else value


def row_of(change: Change) -> dict[str, Any]:
    """Return the decoded row of a change."""
    tags = with_exact_json(_TAGS(change["types"] or "{}"))
    return decode_row(msgspec.json.decode(change["row"]), tags)
