"""Decodes the binary log of MySQL and MariaDB, event by event.

Every event begins with 19 bytes: time, type, server, length, the offset of the next event in the
file, flags. A transaction begins with its GTID. Each event with rows belongs to one table, and a
*table map* before it describes the table at that time: types, and with `binlog_row_metadata = FULL`
also names, signs, character sets, ENUM and SET members, and the primary key. So rows are read
correctly even if the table was altered since.

An unknown kind of event is an error, unless the server marks it as ignorable. So is a damaged
event: everything here raises `SourceError` for it.
"""

from __future__ import annotations

import io
import struct
import tempfile
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from uuid import UUID

import cramjam

from aegis_cluster.cdc.mysql.json_documents import changed
from aegis_cluster.cdc.mysql.numbers import number_at, numbers_in, shifted_at, text_at
from aegis_cluster.cdc.mysql.values import GEOMETRY, NUMERIC, TEXTUAL, BinlogType, declared, reader
from aegis_cluster.errors import SourceError

if TYPE_CHECKING:
    from aegis_cluster.cdc.mysql.values import Read

HEADER: Final = 19
QUERY = 2
STOP = 3
ROTATE = 4
FORMAT = 15
XID = 16
LOAD_QUERY = 18
TABLE_MAP = 19
INCIDENT = 26
HEARTBEAT = 27
GTID = 33
ANONYMOUS = 34
XA_PREPARE = 38
HEARTBEAT_2 = 41
TAGGED_GTID = 42
MARIADB_GTID = 162
QUERY_COMPRESSED = 165
BEGINS: Final = (GTID, ANONYMOUS, TAGGED_GTID, MARIADB_GTID)
"""Events that begin a transaction."""
QUERIES: Final = (QUERY, QUERY_COMPRESSED, LOAD_QUERY)
HEARTBEATS: Final = (HEARTBEAT, HEARTBEAT_2)
PARTIAL_ROWS = 39
PACKED_TRANSACTION = 40
"""MySQL writes these only with certain settings."""
PACKED_BYTES: Final = 32 << 20
"""The size in bytes above which a compressed transaction is unpacked into a file."""


class _RowsForm(NamedTuple):
    """The form of a row event.

    op: `c`, `u` or `d`.
    has_extra: whether a field of any length precedes the rows.
    """

    op: str
    has_extra: bool
    is_compressed: bool


_ROWS_1 = 23
_ROWS_2 = 30
_COMPRESSED_ROWS_1 = 166
_COMPRESSED_ROWS_2 = 169
"""The types of inserts in each version. Those of updates and deletes follow."""
_ROWS: Final = {
    first + number: _RowsForm(op, first in (_ROWS_2, _COMPRESSED_ROWS_2), first > _ROWS_2)
    for first in (_ROWS_1, _ROWS_2, _COMPRESSED_ROWS_1, _COMPRESSED_ROWS_2)
    for number, op in enumerate("cud")
} | {PARTIAL_ROWS: _RowsForm("u", has_extra=True, is_compressed=False)}
_INTVAR = 5
_RAND = 13
_USER_VAR = 14
_APPEND_BLOCK = 9
_DELETE_FILE = 11
_BEGIN_LOAD = 17
"""Values and files for the statement that follows."""
_IGNORABLE = 28
_ROWS_QUERY = 29
_ANNOTATE_ROWS = 160
"""Comments, and the statement that has changed the rows that follow."""
_PREVIOUS_GTIDS = 35
_CONTEXT = 36
_VIEW_CHANGE = 37
_CHECKPOINT = 161
_GTID_LIST = 163
_START_ENCRYPTION: Final = 164
"""The server decrypts its log for readers."""
_WITHOUT_CHANGES: Final = frozenset({
    _INTVAR, _RAND, _USER_VAR, _APPEND_BLOCK, _DELETE_FILE, _BEGIN_LOAD, _IGNORABLE, _ROWS_QUERY,
    _ANNOTATE_ROWS, _PREVIOUS_GTIDS, _CONTEXT, _VIEW_CHANGE, _CHECKPOINT, _GTID_LIST,
    _START_ENCRYPTION, STOP, FORMAT, *HEARTBEATS,
})  # fmt: skip
_USES_TEMPORARY_TABLE = 0x04
_IGNORABLE_FLAG = 0x80
"""Flags of events."""
_NO_FOREIGN_KEY_CHECKS: Final = 0x02
"""A flag of rows."""
_TABLE_ID_BYTES = 6
_TABLE_HEAD = 8
"""Table maps and rows begin with the table's number and flags."""
_NO_TABLE: Final = (0xFF_FFFF, 0xFFFF_FFFF, 0xFFFF_FFFF_FFFF)
"""The table's number in an event without rows, which only ends a statement."""
_QUERY_HEAD: Final = struct.Struct("<8xBHH")
"""After thread and duration: the length of the database's name, the error, and the length of the
session's variables."""
_LOAD_HEAD_BYTES: Final = 13
_FLAGS = 0
_SQL_MODE = 1
_AUTO_INCREMENT = 3
_CHARACTER_SETS = 4
_CATALOG = 6
_VARIABLE_BYTES: Final = {_FLAGS: 4, _SQL_MODE: 8, _AUTO_INCREMENT: 4, _CHARACTER_SETS: 6}
"""The first variables of a statement's session. The others do not change how it is read."""
_XA_HEAD: Final = struct.Struct("<?iII")
"""Whether it commits in one phase, the format of the transaction's id, and its two lengths."""
_COMPRESSION = 2
_SIZE = 3
"""Fields of a compressed transaction: the method, and the uncompressed size."""
_ZSTD = 0
_PLAIN = 255
STANDALONE = 1
PREPARED = 64
"""Flags of MariaDB's GTIDs: a single statement without a closing event, and a prepared transaction
(XA)."""


@contextmanager
def _decoding() -> Iterator[None]:
    """Decoders trust lengths and types, because checks for each value would slow them down."""
    try:
        yield
    except (
        ArithmeticError, AttributeError, LookupError, RecursionError, TypeError, ValueError,
        struct.error, zlib.error, cramjam.DecompressionError,
    ) as error:  # fmt: skip
        raise SourceError(f"The server's log has a damaged event: {error!r:.200}.") from error


class Event(NamedTuple):
    """An event of the log.

    seconds: its Unix time.
    end: the low 32 bits of the next event's offset in the file.
    """

    type: int
    seconds: int
    server: int
    size: int
    end: int
    flags: int
    body: bytes

    @classmethod
    def parse(cls, data: bytes) -> Event:
        if len(data) < HEADER:
            raise SourceError(f"The server's log has an event of only {len(data)} bytes.")
        seconds, kind, server, size, end, flags = struct.unpack_from("<IBIIIH", data)
        return cls(kind, seconds, server, size, end, flags, data[HEADER:])

    def check(self) -> None:
        """Raise `SourceError` unless the event may be ignored."""
        if self.type == INCIDENT:
            raise SourceError("The server has noted in its log that changes are missing there.")
        if self.type not in _WITHOUT_CHANGES and not self.flags & _IGNORABLE_FLAG:
            raise SourceError(f"The server's log has an event of the unknown type {self.type}.")


class QueryEvent(NamedTuple):
    """A statement in the log.

    database, sql_mode: those of its session.
    collation: that of its text; None: not logged.
    is_certain: False if it failed halfway, or if its names may be those of temporary tables.
    """

    database: str
    sql: bytes
    sql_mode: int = 0
    collation: int | None = None
    is_certain: bool = True


class BinlogColumn(NamedTuple):
    name: str
    read: Read
    is_json: bool = False
    """Whether the column has MySQL's binary JSON."""
    declared: str | None = None
    """The column's SQL type; None for texts and bytes."""


@dataclass(frozen=True, slots=True)
class TableMap:
    """Describes a table at the time when the following rows were written.

    columns: in the order of the rows' values.
    key: the columns of its primary key.
    hidden: columns that only the server sees.
    """

    name: str
    columns: tuple[BinlogColumn, ...]
    key: tuple[str, ...]
    hidden: tuple[str, ...] = ()
    declared: Mapping[str, str] | None = None
    """The SQL types of the columns, by name."""


RowImages = tuple["dict[str, Any] | None", "dict[str, Any] | None"]
"""A row before and after a change."""


@_decoding()
def gtid_of(event: Event) -> tuple[str, int]:
    """Return the GTID of the transaction that begins, and MariaDB's flags."""
    if event.type == MARIADB_GTID:
        number, domain, flags = struct.unpack_from("<QIB", event.body)
        return f"{domain}-{event.server}-{number}", flags
    if event.type == ANONYMOUS:
        return "", 0
    if event.type == TAGGED_GTID:
        return _tagged(event.body), 0
    return f"{UUID(bytes=event.body[1:17])}:{struct.unpack_from('<Q', event.body, 17)[0]}", 0


def _tagged(body: bytes) -> str:
    """Return MySQL's GTID with a tag. Each field follows its number: 1 for the server's 16 bytes, 2
    for the transaction's number, 3 for the tag."""
    at = 0
    for _ in range(5):  # the format, the size, the required fields, and flags (0)
        _, at = shifted_at(body, at)
    server = []
    _, at = shifted_at(body, at)
    for _ in range(16):
        byte, at = shifted_at(body, at)
        server.append(byte)
    _, at = shifted_at(body, at)
    number, at = shifted_at(body, at)  # its lowest bit is the sign
    _, at = shifted_at(body, at)
    length, at = shifted_at(body, at)
    return f"{UUID(bytes=bytes(server))}:{body[at : at + length].decode()}:{number >> 1}"


@_decoding()
def rotated_to(event: Event) -> tuple[str, int]:
    """Return the name of the next file, and the offset in it where the log continues."""
    name = event.body[8:].decode()
    if not name.rpartition(".")[2].isdecimal():
        raise ValueError("the name of a file has no number")
    return name, struct.unpack_from("<Q", event.body)[0]


@_decoding()
def prepared_as(event: Event) -> str:
    """Return the id of a prepared transaction, as `StatementEffect.argument` has it."""
    _, form, first, second = _XA_HEAD.unpack_from(event.body)
    names = event.body[_XA_HEAD.size :][: first + second]
    return f"x{names[:first].hex()},x{names[first:].hex()},{form}"


def is_one_phase(event: Event) -> bool:
    """Whether an event of the type XA_PREPARE also commits its transaction."""
    return event.body[:1] != b"\0"


@_decoding()
def query_of(event: Event) -> QueryEvent:
    """Return the statement of an event."""
    body = event.body
    name_length, error, variables_length = _QUERY_HEAD.unpack_from(body)
    start = _QUERY_HEAD.size + (_LOAD_HEAD_BYTES if event.type == LOAD_QUERY else 0)
    name_at = start + variables_length
    variables = _variables(body[start:name_at])
    sql = body[name_at + name_length + 1 :]
    sets = variables.get(_CHARACTER_SETS)
    return QueryEvent(
        body[name_at : name_at + name_length].decode(),
        _uncompressed(sql) if event.type == QUERY_COMPRESSED else sql,
        int.from_bytes(variables.get(_SQL_MODE, b""), "little"),
        None if sets is None else int.from_bytes(sets[:2], "little"),
        not error and not event.flags & _USES_TEMPORARY_TABLE,
    )


def _variables(data: bytes) -> dict[int, bytes]:
    variables = {}
    at = 0
    while at < len(data) and (data[at] in _VARIABLE_BYTES or data[at] == _CATALOG):
        end = at + 1 + (_VARIABLE_BYTES.get(data[at]) or 1 + data[at + 1])
        variables[data[at]] = data[at + 1 : end]
        at = end
    return variables


def is_rows(event: Event) -> bool:
    """Whether the event has rows. Their table is `table_id`."""
    return event.type in _ROWS


def table_id(event: Event) -> int:
    """Return the table's number in a table map or in an event with rows."""
    return int.from_bytes(event.body[:_TABLE_ID_BYTES], "little")


def has_table(event: Event) -> bool:
    """Whether an event of a type with rows belongs to a table."""
    return table_id(event) not in _NO_TABLE


def operation(event: Event) -> str:
    """Return what an event has done to its rows: `c`, `u` or `d`."""
    return _ROWS[event.type].op


def may_cascade(event: Event) -> bool:
    """Whether foreign keys may have changed other rows because of an event's rows."""
    flags = int.from_bytes(event.body[_TABLE_ID_BYTES:_TABLE_HEAD], "little")
    return operation(event) != "c" and not flags & _NO_FOREIGN_KEY_CHECKS


@_decoding()
def table_name(event: Event) -> tuple[str, str]:
    """Return the database and the table's name from a table map."""
    database, at = text_at(event.body, _TABLE_HEAD)
    return database.decode(), text_at(event.body, at + 1)[0].decode()


@_decoding()
def rows_of(event: Event, table: TableMap) -> list[RowImages] | None:
    """Return the rows of an event, or None if some columns are missing."""
    op, has_extra, is_compressed = _ROWS[event.type]
    body = event.body
    at = _TABLE_HEAD
    if has_extra:  # the partition, or NDB's data
        at += struct.unpack_from("<H", body, at)[0]
    count, at = number_at(body, at)
    if not 0 < count == len(table.columns):
        raise ValueError(f"its rows have {count} columns, and its table {len(table.columns)}")
    width = (count + 7) // 8
    images = []
    whole = (1 << count) - 1
    for _ in range(2 if op == "u" else 1):
        present = int.from_bytes(body[at : at + width], "little")
        images.append([column for n, column in enumerate(table.columns) if present >> n & 1])
        if present & whole != whole:  # MySQL also sets the bits beyond the last column
            return None
        at += width
    if is_compressed:
        body = _uncompressed(body[at:])
        at = 0
    rows: list[RowImages] = []
    while at < len(body):
        sides: list[dict[str, Any]] = []
        for columns in images:
            before = sides[0] if sides and event.type == PARTIAL_ROWS else None
            row, at = _row(body, at, columns, before)
            sides.append(row)
        if op == "u":
            rows.append((sides[0], sides[1]))
        else:
            rows.append((None, sides[0]) if op == "c" else (sides[0], None))
    if at > len(body):
        raise ValueError("it ends within a row")
    return rows


def _row(
    body: bytes, at: int, columns: Sequence[BinlogColumn], before: dict[str, Any] | None = None
) -> tuple[dict[str, Any], int]:
    """Read one row.

    before: the old row, if JSON documents may be stored as their differences from it.
    """
    partial: set[str] = set()
    if before is not None:
        options, at = number_at(body, at)
        if options & 1:
            documents = [column.name for column in columns if column.is_json]
            width = (len(documents) + 7) // 8
            bits = int.from_bytes(body[at : at + width], "little")
            partial = {name for bit, name in enumerate(documents) if bits >> bit & 1}
            at += width
    width = (len(columns) + 7) // 8
    nulls = int.from_bytes(body[at : at + width], "little")
    at += width
    row: dict[str, Any] = {}
    for index, (name, read, _, _) in enumerate(columns):
        if nulls >> index & 1:
            row[name] = None
        elif before is not None and name in partial:
            end = at + 4 + int.from_bytes(body[at : at + 4], "little")
            row[name] = changed(before[name], body[at + 4 : end])
            at = end
        else:
            row[name], at = read(body, at)
    return row, at


def unpacked(event: Event) -> Iterator[Event]:
    """Yield the events of a compressed transaction, which is stored as one event. The last one has
    its `end`."""
    with _decoding():
        yield from _unpacked(event)


def _unpacked(event: Event) -> Iterator[Event]:
    body = event.body
    fields = {}
    kind, at = number_at(body, 0)
    while kind:
        value, at = text_at(body, at)
        fields[kind] = number_at(value, 0)[0]
        kind, at = number_at(body, at)
    form = fields[_COMPRESSION]
    size = fields.get(_SIZE, 0)
    if form not in (_ZSTD, _PLAIN):
        raise SourceError(f"The server's log has a transaction compressed in a form {form}.")
    with tempfile.NamedTemporaryFile() if size > PACKED_BYTES else io.BytesIO() as file:
        if form == _PLAIN:
            file.write(body[at:])
        elif isinstance(file, io.BytesIO):
            file.write(cramjam.zstd.decompress(body[at:], output_len=size))
        else:
            cramjam.zstd.decompress_into(body[at:], cramjam.File(file.name))
        file.seek(0)
        held: Event | None = None
        while head := file.read(HEADER):
            if held is not None:
                yield held
            inner = Event.parse(head)
            held = inner._replace(body=file.read(max(0, inner.size - HEADER)), end=0)
            if HEADER + len(held.body) != inner.size:
                raise ValueError("a compressed transaction ends within an event")
        if held is not None:
            yield held._replace(end=event.end)


def _uncompressed(data: bytes) -> bytes:
    """Decompress MariaDB's format: the number of length bytes, the length, and zlib data."""
    return zlib.decompress(data[1 + (data[0] & 7) :])


# ---- table maps

_SIGNS = 1
_DEFAULT_SET = 2
_SETS = 3
_NAMES = 4
_SET_MEMBERS = 5
_ENUM_MEMBERS = 6
_KEY = 8
_KEY_OF_PREFIXES = 9
_DEFAULT_MEMBER_SET = 10
_MEMBER_SETS = 11
_META_BYTES: Final = {
    4: 1, 5: 1, 15: 2, 16: 2, 17: 1, 18: 1, 19: 1, 140: 1, 141: 2, 242: 1, 245: 1, 246: 2, 247: 2,
    248: 2, 249: 1, 250: 1, 251: 1, 252: 1, 253: 2, 254: 2, 255: 1,
}  # fmt: skip
_JSON = 245
_ENUM = 247
_SET = 248
_STRING = 254


@_decoding()
def table_map(
    event: Event, decoder: Callable[[int], Callable[[bytes], Any]], *, is_mariadb: bool
) -> TableMap:
    """Return the table map of an event.

    decoder: returns the function that decodes texts of a collation.

    Raises `SourceError` if the log lacks the names of columns.
    """
    database, name = table_name(event)
    body = event.body
    at = _TABLE_HEAD + 2 + len(database.encode()) + 2 + len(name.encode())
    count, at = number_at(body, at)
    types = list(body[at : at + count])
    described, at = text_at(body, at + count)
    kinds = _kinds(types, described)
    more = _optional(body, at + (count + 7) // 8)
    if _NAMES not in more:
        raise SourceError(
            f"Rows of {database}.{name} were logged without the names of their columns, while"
            " binlog_row_metadata was not FULL. Put that setting into the server's configuration."
        )
    names = []
    at = 0
    while at < len(more[_NAMES]):
        text, at = text_at(more[_NAMES], at)
        names.append(text.decode())
    signs = _signs(kinds, more.get(_SIGNS, b""))
    sets = _character_sets(kinds, more, TEXTUAL if is_mariadb else TEXTUAL - {GEOMETRY})
    members = {
        _ENUM: _members(more.get(_ENUM_MEMBERS, b"")),
        _SET: _members(more.get(_SET_MEMBERS, b"")),
    }
    columns = []
    for index, (column, (kind, meta)) in enumerate(zip(names, kinds, strict=True)):
        decode = decoder(sets[index]) if index in sets else None
        values = members[kind].pop(0) if kind in members else ()
        described_kind = BinlogType(kind, meta, index in signs, decode, tuple(values))
        read = reader(described_kind, f"{database}.{name}.{column}")
        columns.append(BinlogColumn(column, read, kind == _JSON, declared(described_kind)))
    key = numbers_in(more.get(_KEY, b"")) or numbers_in(more.get(_KEY_OF_PREFIXES, b""))[::2]
    return TableMap(name, tuple(columns), tuple(names[part] for part in key))


def _kinds(types: Sequence[int], described: bytes) -> list[tuple[int, bytes]]:
    """Return each column's type, with the bytes that describe it."""
    kinds = []
    at = 0
    for kind in types:
        width = _META_BYTES.get(kind, 0)
        meta = described[at : at + width]
        at += width
        if kind == _STRING and meta[0] in (_ENUM, _SET):
            kind = meta[0]
        kinds.append((kind, meta))
    return kinds


def _optional(body: bytes, at: int) -> dict[int, bytes]:
    fields = {}
    while at < len(body):
        kind = body[at]
        fields[kind], at = text_at(body, at + 1)
    return fields


def _signs(kinds: Sequence[tuple[int, bytes]], bits: bytes) -> set[int]:
    """Return the unsigned columns. There is one bit for each numeric column."""
    numeric = [index for index, (kind, _) in enumerate(kinds) if kind in NUMERIC]
    return {
        index
        for n, index in enumerate(numeric)
        if n // 8 < len(bits) and bits[n // 8] & (0x80 >> n % 8)
    }


def _character_sets(
    kinds: Sequence[tuple[int, bytes]], more: dict[int, bytes], having: Set[int]
) -> dict[int, int]:
    """Return the collation of each column that has one.

    having: the types with a collation, except ENUM and SET, which the log lists separately.
    """
    by_column: dict[int, int] = {}
    textual = [index for index, (kind, _) in enumerate(kinds) if kind in having]
    members = [index for index, (kind, _) in enumerate(kinds) if kind in (_ENUM, _SET)]
    for indexes, default, each in (
        (textual, _DEFAULT_SET, _SETS),
        (members, _DEFAULT_MEMBER_SET, _MEMBER_SETS),
    ):
        if each in more:
            by_column.update(zip(indexes, numbers_in(more[each]), strict=True))
        elif default in more:
            first, *others = numbers_in(more[default])
            by_column.update(dict.fromkeys(indexes, first))
            by_column.update(
                {indexes[n]: charset for n, charset in zip(others[::2], others[1::2], strict=True)}
            )
    return by_column


def _members(data: bytes) -> list[list[bytes]]:
    """Return the members of each ENUM, or of each SET."""
    lists = []
    at = 0
    while at < len(data):
        count, at = number_at(data, at)
        names = []
        for _ in range(count):
            text, at = text_at(data, at)
            names.append(text)
        lists.append(names)
    return lists
