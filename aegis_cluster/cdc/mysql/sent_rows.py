"""Remembers which rows of a table the feed has, so that reading it again sends only what differs.

Each row has its key, a digest of its values and the number of the pass that has last seen it. They
are in a temporary file, which ends with the connector.
"""

from __future__ import annotations

import hashlib
import json
import sqlite3
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from aegis_cluster.cdc.envelope import encode_row_key
from aegis_cluster.cdc.values import decode_value, encode_value

if TYPE_CHECKING:
    Row = Mapping[str, Any]


def packed(row: Row) -> bytes:
    """Return a row as one line for a temporary file."""
    return json.dumps({name: encode_value(value) for name, value in row.items()}).encode() + b"\n"


def unpacked(line: bytes) -> dict[str, Any]:
    """Return the row that `packed` has encoded."""
    values = json.loads(line).items()
    return {name: decode_value(value, tag, json_as_text=True) for name, (value, tag) in values}


class SentRows:
    """The rows of one table.

    is_complete: whether the feed has no other rows of it.
    """

    def __init__(self, *, is_complete: bool) -> None:
        self.is_complete = is_complete
        self._pass = 0
        self._file = sqlite3.connect("")  # in memory until it grows
        self._file.execute("PRAGMA journal_mode = OFF")
        self._file.execute("CREATE TABLE sent (id PRIMARY KEY, key, digest, pass) WITHOUT ROWID")

    def put(self, key: Row, row: Row) -> None:
        """Note a row that the feed has."""
        values = encode_row_key(key), packed(key), _digest(row), self._pass
        self._file.execute("REPLACE INTO sent VALUES (?, ?, ?, ?)", values)

    def remove(self, key: Row) -> None:
        """Note that the feed has deleted a row."""
        self._file.execute("DELETE FROM sent WHERE id = ?", (encode_row_key(key),))

    def begin_pass(self) -> None:
        """From now on, a row counts as gone until it is compared or put."""
        self._pass += 1

    def compare(self, key: Row, row: Row) -> str | None:
        """Return the operation that gives the feed this row, or None if it has it."""
        name = encode_row_key(key)
        sent = self._file.execute("SELECT digest FROM sent WHERE id = ?", (name,)).fetchone()
        if sent is None or sent[0] != _digest(row):
            return "c" if sent is None else "u"
        self._file.execute("UPDATE sent SET pass = ? WHERE id = ?", (self._pass, name))
        return None

    def gone(self, after: Row | None, count: int) -> list[dict[str, Any]]:
        """Return the next keys of rows that this pass has not seen."""
        rows = self._file.execute(
            "SELECT key FROM sent WHERE id > ? AND pass < ? ORDER BY id LIMIT ?",
            (b"" if after is None else encode_row_key(after), self._pass, count),
        )
        return [unpacked(key) for (key,) in rows]

    def close(self) -> None:
        """Delete the file."""
        self._file.close()


def _digest(row: Row) -> bytes:
    return hashlib.blake2b(ascii(sorted(row.items())).encode(), digest_size=12).digest()
