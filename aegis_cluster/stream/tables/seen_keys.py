"""Turns the rows that a snapshot repeats into updates, so that aggregates count them once."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any

from aegis_cluster.errors import Misuse, SourceError
from aegis_cluster.stream.operators.steps import Step
from aegis_cluster.stream.stores.state import entries, key_bytes, split_key
from aegis_cluster.wire.copies import copy_value
from aegis_cluster.wire.values import pack, unpack

if TYPE_CHECKING:
    from aegis_cluster.stream.common.columns import Columns


class RenamedTable(Misuse):
    """The rows of a snapshot may have been counted under another name."""


class SeenKeysStep(Step):
    """Remembers the keys of inserted rows, each with the number of its table's truncates.

    Keys survive a truncate, since a connector also sends one before it reads a table again. A key
    has the names of its columns, so after a migration a row is also looked up by the former ones.
    """

    _emptied: dict[bytes, bytes] | None = None

    async def process(self, batch: Columns, index: int) -> None:
        failed = set()
        noted: set[bytes] = set()
        for at, (key, change) in enumerate(zip(batch.keys, batch.values, strict=True)):
            try:
                if change["op"] != "update":
                    self._note(key, change, noted)
            except SourceError as error:
                self.context.failed_at(self.node, batch, at, error)
                failed.add(at)
            except RenamedTable as error:  # so that one skip holds for all its rows
                self.context.failed(
                    self.node, batch.origins[at], error, row=(change["table"], change)
                )
                failed.add(at)
        if failed:
            batch = batch.chosen(at not in failed for at in range(len(batch)))
        if batch:
            await self.emit(batch)

    def _note(self, key: str | None, change: dict[str, Any], noted: set[bytes]) -> None:
        """noted: the tables whose present key columns are stored."""
        state = self.context.state
        name = key_bytes(change["table"]) + key_bytes(change["schema"])
        table = state.prefix_of(self.node.number, b"k") + name
        truncates = state.get(table) or pack(0)
        if change["op"] == "truncate":
            if not self._key_columns(name):
                self._note_columns(name, self._stored_keys(table))
            noted.discard(name)
            state.put(table, pack(unpack(truncates) + 1))
            self._emptied = None
        elif key is not None:
            if name not in noted and truncates != pack(0):
                self._note_columns(name, [key])
                noted.add(name)
            new = truncates if change["op"] == "insert" else None
            old = state.replace(table + key_bytes(key), new)
            # A connector truncates a table whose key has changed.
            if old is None and change["is_snapshot"] and truncates != pack(0):
                old = self._take_former(name, key, change)
            if old is None and change["is_snapshot"]:
                self._refuse_renamed(name, key, change)
            # A feed that was created again may also repeat the insert itself.
            if old is not None and (change["is_snapshot"] or old == new):
                before = copy_value(change["after"]) if old == truncates else None
                change.update(op="update", before=before)

    def _refuse_renamed(self, name: bytes, key: str, change: dict[str, Any]) -> None:
        """Raise `RenamedTable` if a table that was emptied since has had a row with this key. A
        feed does not say whether a table was renamed, or dropped and followed by another."""
        state = self.context.state
        prefix = state.prefix_of(self.node.number, b"k")
        if self._emptied is None:
            names = (each for each, _ in entries(state, state.prefix_of(self.node.number, b"c")))
            self._emptied = {each: state.get(prefix + each) or pack(0) for each in names}
        for other, truncates in self._emptied.items():
            if other != name and state.get(prefix + other + key_bytes(key)) not in (
                None,
                truncates,
            ):
                former = split_key(other)[0]
                raise RenamedTable(
                    f"{change['table']} has rows with the keys that {former} had before it was"
                    " emptied. If it is that table under a new name, they have been counted, so"
                    " skip"
                    " them. Otherwise read it with a source of its own"
                )

    def _stored_keys(self, table: bytes) -> Iterator[str]:
        return (split_key(rest)[0] for rest, _ in entries(self.context.state, table) if rest)

    def _note_columns(self, name: bytes, keys: Iterable[str]) -> None:
        state = self.context.state
        known = self._key_columns(name)
        for key in keys:
            if (columns := [*_parsed(key)]) and columns not in known:
                known.append(columns)
                state.put(state.prefix_of(self.node.number, b"c") + name, pack(known))

    def _key_columns(self, name: bytes) -> list[list[str]]:
        """Return the columns of each key that a table has had; none before its first truncate."""
        state = self.context.state
        stored = state.get(state.prefix_of(self.node.number, b"c") + name)
        return [] if stored is None else [[*columns] for columns in unpack(stored)]

    def _take_former(self, name: bytes, key: str, change: dict[str, Any]) -> bytes | None:
        """Remove and return what is stored for a row under a former key. Raises `SourceError` if
        the row may have been seen under a key that cannot be found."""
        from aegis_cluster.cdc.envelope import encode_row_key  # imported only if used

        state = self.context.state
        table = state.prefix_of(self.node.number, b"k") + name
        now = _parsed(key)
        row = change["after"]
        former = [columns for columns in self._key_columns(name) if columns != [*now]]
        for columns in former:
            if all(column in row for column in columns):
                values = [row[column] for column in columns]
            else:
                values = [*now.values()]  # they may have been renamed
            text = encode_row_key(dict(zip(columns, values, strict=False))).decode()
            if len(values) == len(columns) and (
                old := state.replace(table + key_bytes(text), None)
            ):
                return old
        if not former:
            return None
        # With several partitions, the former key has led to another task.
        raise SourceError(
            f"The key of {change['table']} was ({', '.join(former[-1])}) and is ({', '.join(now)}),"
            " so this row of a new snapshot may have been counted already. Skip such rows, or read"
            " the table with `table()`, which follows new keys"
        )


def _parsed(key: Any) -> dict[str, Any]:
    try:
        parsed = json.loads(key)
    except TypeError, ValueError:
        return {}
    return parsed if isinstance(parsed, dict) else {}
