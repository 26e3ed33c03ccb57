"""The decoders of change data capture: MySQL's binary log, PostgreSQL's stream, and feeds."""

from __future__ import annotations

import json
import struct
import zlib
from contextlib import closing
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final

import cramjam

from aegis_cluster.cdc.envelope import change_from
from aegis_cluster.cdc.events import ChangeSource
from aegis_cluster.cdc.mysql import binlog, statements
from aegis_cluster.cdc.mysql.gtids import MySQLGtidSet
from aegis_cluster.cdc.mysql.texts import LENIENT_UTF8, UNICODE
from aegis_cluster.cdc.postgres.connection import lsn_of
from aegis_cluster.cdc.postgres.rows import TableRows, parse_copy_line
from aegis_cluster.cdc.postgres.snapshot import XidSnapshot
from aegis_cluster.cdc.postgres.stream import ChangeStream
from aegis_cluster.cdc.postgres.types import TypeTable
from aegis_cluster.errors import CorruptRecord, PeerViolation, SourceError
from chaos.decoders.inputs import Decoder, grafted, in_parts, mixed, of_text, overwritten, parts_of

if TYPE_CHECKING:
    from aegis_cluster.cdc.postgres.pgoutput import Relation

# ---- MySQL


def _event(kind: int, body: bytes) -> bytes:
    return struct.pack("<IBIIIH", 1, kind, 1, binlog.HEADER + len(body), 99, 0) + body


def _sized(data: bytes) -> bytes:
    return bytes([len(data)]) + data


_DOCUMENT: Final = b"\0\1\0\x19\0\x0b\0\1\0\2\x0c\0a\2\0\x0d\0\5\7\0\x0c\x0a\0\2hi"
"""{"a": [7, "hi"]}"""
_COLUMNS: Final = [
    # The type, what describes it, and a value.
    (245, b"\1", _sized(_DOCUMENT)), (3, b"", b"\7\0\0\0"), (4, b"\4", b"\0\0\xc0?"),
    (5, b"\x08", bytes(8)), (10, b"", b"\x21\xd0\x0f"), (13, b"", b"|"), (15, b"\x10\0", b"\2hi"),
    (16, b"\1\1", b"\1\1"), (17, b"\2", b"e\0\0\0\5"), (18, b"\0", b"\x99\xb2\x42\0\0"),
    (19, b"\0", b"\x80\x10\0"), (246, b"\4\2", b"\x8c\x22"), (254, b"\xf7\1", b"\1"),
    (254, b"\xf8\1", b"\1"), (254, b"\xfe\4", b"\1a"), (252, b"\1", b"\1b"),
    (140, b"\1", _sized(b"\x81\1" + zlib.compress(b"c"))),
    (245, b"\1", _sized(b"\x0f\x0c" + _sized(bytes(8)))),
]  # fmt: skip
_COUNT, _ALL, _NO_NULLS = bytes([len(_COLUMNS)]), b"\xff" * 3, bytes(3)
_TABLE_MAP: Final = _event(
    binlog.TABLE_MAP,
    bytes(8) + b"\1d\0\1t\0" + _COUNT + bytes(column[0] for column in _COLUMNS)
    + _sized(b"".join(column[1] for column in _COLUMNS)) + _NO_NULLS
    + b"\4" + _sized(b"".join(_sized(b"c%d" % index) for index in range(len(_COLUMNS))))
    + b"\1\1\x80" + b"\2\3\x2d\1\x2d" + b"\5\3\1\1a" + b"\6\3\1\1b" + b"\x08\1\1",
)  # fmt: skip
_REST: Final = b"".join(column[2] for column in _COLUMNS[1:])
_ROW: Final = _NO_NULLS + _COLUMNS[0][2] + _REST
_STEPS: Final = b"\0" + _sized(b"$.a[0]") + _sized(b"\5\x08\0")
_PARTIAL: Final = b"\1\1" + _NO_NULLS + struct.pack("<I", len(_STEPS)) + _STEPS + _REST
_HEAD: Final = bytes(8) + b"\2\0" + _COUNT + _ALL
_INSERT: Final = _event(30, _HEAD + _ROW)
_PACKED: Final = _TABLE_MAP + _INSERT
BINLOGS: Final = [
    in_parts(_TABLE_MAP, _INSERT, _event(binlog.PARTIAL_ROWS, _HEAD + _ALL + _ROW + _PARTIAL)),
    in_parts(_TABLE_MAP, _event(169, _HEAD + b"\x81\0" + zlib.compress(_ROW))),
    in_parts(
        _event(binlog.GTID, bytes(25)),
        _event(binlog.MARIADB_GTID, bytes(13)),
        _event(binlog.TAGGED_GTID, bytes(25) + b"\2t"),
        _event(binlog.QUERY, bytes(8) + b"\1" + bytes(4) + b"d\0DROP TABLE t"),
        _event(binlog.ROTATE, bytes(8) + b"log.000002"),
        _event(binlog.XA_PREPARE, struct.pack("<BIII", 0, 1, 1, 1) + b"ab"),
    ),
    _event(binlog.PACKED_TRANSACTION, b"\2\3\xfc\xff\0\0" + _PACKED),
    _event(
        binlog.PACKED_TRANSACTION,
        b"\2\1\0\3\3\xfc"
        + struct.pack("<Hx", len(_PACKED))
        + bytes(cramjam.zstd.compress(_PACKED)),
    ),
]
STATEMENTS: Final = [
    b"/* a */ ALTER TABLE IF EXISTS `d`.`t``` ADD COLUMN x INT DEFAULT 'a''b', RENAME TO u",
    b'RENAME TABLE a TO b, "c" WAIT 1 TO d.e',
    b"-- a\nDROP TABLES IF EXISTS a, b.c",
]
GTIDS: Final = b"3e11fa47-71ca-11e1-9e33-c80aa9429562:1-5:7:tag:2"
_READERS: Final[dict[int, Any]] = {
    **dict.fromkeys(binlog.BEGINS, binlog.gtid_of),
    **dict.fromkeys(binlog.QUERIES, binlog.query_of),
    binlog.ROTATE: binlog.rotated_to,
    binlog.XA_PREPARE: binlog.prepared_as,
}


def _binlog(data: bytes) -> None:
    table = None
    for outer in map(binlog.Event.parse, parts_of(data)):
        for event in binlog.unpacked(outer) if outer.type == binlog.PACKED_TRANSACTION else [outer]:
            if event.type == binlog.TABLE_MAP:
                table = binlog.table_map(event, lambda _: bytes.decode, is_mariadb=True)
            elif binlog.is_rows(event) and table is not None:
                binlog.table_id(event)
                binlog.rows_of(event, table)
            else:
                _READERS.get(event.type, binlog.Event.check)(event)


# ---- PostgreSQL

_VALUES: Final = {
    23: b"7", 25: b'a"b', 16: b"t", 17: b"\\x00ff", 701: b"1.5", 1082: b"2024-01-02", 1700: b"1.50",
    1114: b"2024-01-02 03:04:05.6", 1184: b"2024-01-02 03:04:05+00", 3802: b'{"a": 1}',
    1083: b"03:04:05", 2950: GTIDS[:36], 1007: b"{{1,NULL},{2,3}}",
}  # fmt: skip
_TUPLE: Final = struct.pack(">H", len(_VALUES)) + b"".join(
    b"t" + struct.pack(">I", len(value)) + value for value in _VALUES.values()
)
_OID: Final = struct.pack(">I", 7)
_CHANGES: Final = [
    b"R" + _OID + b"public\0t\0d" + struct.pack(">H", len(_VALUES))
    + b"".join(b"%cc%d\0" % (oid == 23, oid) + struct.pack(">Ii", oid, -1) for oid in _VALUES),
    b"I" + _OID + b"N" + _TUPLE,
    b"U" + _OID + b"O" + _TUPLE + b"N" + _TUPLE,
    b"D" + _OID + b"K" + _TUPLE,
    b"T" + struct.pack(">IB", 1, 0) + _OID,
    b"M\1" + bytes(8) + b"aegis\0" + struct.pack(">I", 1) + b"x",
]  # fmt: skip
STREAMS: Final = [
    in_parts(b"B" + struct.pack(">QqI", 9, 0, 5), *_CHANGES, b"C" + bytes(25)),
    in_parts(
        b"S" + struct.pack(">IB", 5, 1),
        *(change[:1] + struct.pack(">I", 5) + change[1:] for change in _CHANGES),
        b"E",
        b"A" + struct.pack(">II", 5, 6),
        b"c" + struct.pack(">IBQQq", 5, 0, 9, 17, 0),
    ),
]


def _texts(data: bytes) -> None:
    data.decode(LENIENT_UTF8)
    for decode in UNICODE.values():
        decode(data)


def _described(relation: Relation) -> TableRows:
    columns = [(column.name, column.type_oid) for column in relation.columns]
    key = tuple(column.name for column in relation.columns if column.is_key)
    source = ChangeSource("shop", relation.schema, relation.table, "postgresql")
    return TableRows("shop", source, columns, key, frozenset(key), TypeTable().converter)


def _stream(data: bytes) -> None:
    with closing(ChangeStream(_described)) as stream:
        for message in parts_of(data):
            stream.take_from([message], 100, 1 << 20)
            while stream.is_replaying:
                stream.replay(100, 1 << 20)
        stream.write()


# ---- feeds

CHANGE: Final = b"""{"op": "u", "before": {"id": 1}, "after": {"id": 1, "a": "1.5", "b": ["AA=="]},
"types": {"after": {"a": "decimal", "b": "bytes"}}, "last": true,
"source": {"db": "d", "table": "t", "connector": "c", "lsn": 1, "sequence": 0, "ts_ms": 1}}"""


def _change(data: bytes) -> None:
    try:
        payload = json.loads(data)
    except ValueError:
        payload = data
    message: Any = SimpleNamespace(
        payload=payload, key='{"id":1}', topic="t", partition=0, offset=0
    )
    change_from(message)


DECODERS: Final = {
    "binlog": Decoder(_binlog, (SourceError,), BINLOGS, overwritten(BINLOGS)),
    "statement of MySQL": Decoder(
        of_text(lambda sql: statements.meaning(sql, "d")), (), STATEMENTS, mixed(STATEMENTS)
    ),
    "text of MySQL": Decoder(_texts, (ValueError, struct.error), [b"\0\0\0a"]),
    "GTIDs": Decoder(of_text(MySQLGtidSet), (ValueError,), [GTIDS], mixed([GTIDS])),
    "PostgreSQL's stream": Decoder(
        _stream, (PeerViolation, SourceError), STREAMS, overwritten(STREAMS)
    ),
    "line of COPY": Decoder(parse_copy_line, (), [b"1\t\\N\ta\\tb\\\\n"]),
    "LSN": Decoder(of_text(lsn_of), (ValueError,), [b"1A/FF"]),
    "snapshot of PostgreSQL": Decoder(of_text(XidSnapshot.parse), (ValueError,), [b"10:20:11,12"]),
    "change": Decoder(_change, (CorruptRecord,), [CHANGE], grafted([CHANGE])),
}
