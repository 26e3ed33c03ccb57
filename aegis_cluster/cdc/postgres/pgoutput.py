"""Decodes PostgreSQL's `pgoutput` messages, protocol versions 1 and 2.

A logical replication slot sends a dozen kinds of small binary messages (PostgreSQL's manual,
"Logical Replication Message Formats"). Values are kept as the bytes of their text, and `rows`
writes them for the change feed. In version 2 a large transaction is *streamed*: it arrives in
blocks before it has committed. Each message in a block names its transaction or subtransaction,
which `unstreamed` removes.
"""

from __future__ import annotations

import struct
from typing import Any, Final, NamedTuple

from aegis_cluster.cdc.values import UNCHANGED, Unchanged
from aegis_cluster.errors import PeerViolation

EPOCH_MS: Final = 946_684_800_000
"""PostgreSQL's epoch, 2000-01-01, in milliseconds since 1970."""
_SHORT: Final = struct.Struct(">H").unpack_from
_INT: Final = struct.Struct(">I").unpack_from
_COLUMN: Final = struct.Struct(">Ii").unpack_from
ROW_HEAD: Final = 8
"""The bytes before a row's values: kind of message, table, kind of row, number of columns."""
BEGIN: Final = struct.Struct(">QqI").unpack_from
COMMIT: Final = struct.Struct(">9xQ").unpack_from
_NUMBERS: Final = {
    # Messages that consist of numbers: Begin, Commit, and Stream Start, Stop, Commit and Abort.
    b"B": BEGIN,
    b"C": COMMIT,
    b"S": struct.Struct(">I").unpack_from,
    b"E": struct.Struct(">").unpack_from,
    b"c": struct.Struct(">IxQQq").unpack_from,
    b"A": struct.Struct(">II").unpack_from,
}


Values = list["bytes | Unchanged | None"]
"""The values of a row as text. `UNCHANGED` is one that was not sent."""


class RelationColumn(NamedTuple):
    name: str
    type_oid: int
    is_key: bool
    """Whether the column belongs to the replica identity, which with FULL has all columns."""
    modifier: int = -1
    """The type's length, precision or scale, in a form that depends on the type."""


class Relation(NamedTuple):
    """Describes a table for later messages.

    identity: `d`efault, `n`othing, `f`ull or `i`ndex.
    """

    oid: int
    schema: str
    table: str
    identity: str
    columns: tuple[RelationColumn, ...]


def decode(data: bytes) -> tuple[Any, ...] | None:
    """Return the fields of a message, or None if its kind does not concern rows. Raises
    `PeerViolation`."""
    kind = data[:1]
    if kind in (b"O", b"Y"):  # origin, type
        return None
    try:
        if kind in _NUMBERS:
            return _NUMBERS[kind](data, 1)
        return _DECODERS[kind](data)
    except KeyError:
        raise PeerViolation(f"PostgreSQL sent a message of unknown kind {kind!r}.") from None
    except (struct.error, IndexError, ValueError) as error:
        raise PeerViolation(f"PostgreSQL sent a malformed message of kind {kind!r}.") from error


def single_row(head: bytes) -> tuple[str, int, int] | None:
    """Return the operation, the table's id and the number of columns, if a message that begins so
    has exactly one row."""
    if len(head) == ROW_HEAD and head[0:6:5] in (b"IN", b"UN", b"DK", b"DO"):
        return _OPS[head[:1]], _INT(head, 1)[0], _SHORT(head, 6)[0]
    return None


def unstreamed(data: bytes) -> tuple[int, bytes]:
    """Split a message of a streamed block into its transaction or subtransaction, and the message
    as it is outside of a block. Raises `PeerViolation`."""
    if len(data) < 5:
        raise PeerViolation("PostgreSQL sent a block of a transaction that does not say of which.")
    return int(_INT(data, 1)[0]), data[:1] + data[5:]


def values_at(data: bytes, at: int) -> tuple[Values, int]:
    """Return a row's values and the offset after them. This is the hottest loop of a connector."""
    is_short = len(data) < 256  # then one byte has each length
    values: Values = []
    at += 2
    for _ in range(data[at - 2] << 8 | data[at - 1]):
        if data[at] == 116:  # text
            start = at + 5
            at = start + (data[at + 4] if is_short else _INT(data, at + 1)[0])
            values.append(data[start:at])
        else:
            values.append(_absent(data[at]))
            at += 1
    if at > len(data):
        raise ValueError("a value ends beyond its message")
    return values, at


def _absent(kind: int) -> Unchanged | None:
    if kind == 110:  # null
        return None
    if kind == 117:  # unchanged
        return UNCHANGED
    raise ValueError("unknown kind of value")


def _row(data: bytes) -> tuple[str, int, Values | None, Values | None, bool]:
    """Return a row's operation as in `RowChange`, its table's id, the old and the new row, and
    whether the old one has only the columns of the replica identity."""
    op = _OPS[data[:1]]
    at = 5
    old: Values | None = None
    new: Values | None = None
    if op != "c" and data[5] in b"KO":
        old, at = values_at(data, 6)
    if (old is None) if op == "d" else data[at] != 78:  # N
        raise ValueError("a row is missing")
    if op != "d":
        new, _ = values_at(data, at + 1)
    return op, _INT(data, 1)[0], old, new, data[5] == 75


_OPS: Final = {b"I": "c", b"U": "u", b"D": "d"}


def _text(data: bytes, at: int) -> tuple[str, int]:
    """Return the text at an offset, which ends with a zero, and the offset after it."""
    end = data.index(b"\0", at)
    return data[at:end].decode(), end + 1


def _relation(data: bytes) -> tuple[Relation]:
    schema, at = _text(data, 5)
    table, at = _text(data, at)
    columns = []
    position = at + 3
    for _ in range(_SHORT(data, at + 1)[0]):
        name, end = _text(data, position + 1)
        type_oid, modifier = _COLUMN(data, end)
        columns.append(RelationColumn(name, type_oid, bool(data[position] & 1), modifier))
        position = end + 8
    oid = _INT(data, 1)[0]
    identity = chr(data[at])
    return (Relation(oid, schema or "pg_catalog", table, identity, tuple(columns)),)


def _truncate(data: bytes) -> tuple[int, ...]:
    """Return the ids of the emptied tables."""
    return struct.unpack_from(f">{_INT(data, 1)[0]}I", data, 6)


def _message(data: bytes) -> tuple[str, bytes]:
    """Return the prefix and the content that `pg_logical_emit_message` wrote into the server's
    log."""
    prefix, at = _text(data, 10)
    return prefix, struct.unpack_from(f"{_INT(data, at)[0]}s", data, at + 4)[0]


_DECODERS: Final = {
    **dict.fromkeys(_OPS, _row), b"R": _relation, b"T": _truncate, b"M": _message,
}  # fmt: skip
