"""Documents and positions from MySQL's log are decoded without a server."""

from __future__ import annotations

import json
import struct
from typing import Any
from unittest.mock import MagicMock

import pytest

from aegis_cluster.cdc.mysql.gtids import UNKNOWN_GTID_SET, MariaDBGtidSet, MySQLGtidSet
from aegis_cluster.cdc.mysql.json_documents import document
from aegis_cluster.cdc.mysql.progress import CaptureProgress, LogPosition
from aegis_cluster.cdc.mysql.system_catalog import TableDefinition
from aegis_cluster.cdc.mysql.tables import ColumnTypeMismatch, TableReader
from aegis_cluster.cdc.mysql.values import named, shortest_float32
from aegis_cluster.cdc.source import PartitionResumeState
from aegis_cluster.errors import SourceError


def stored(value: Any, *, large: bool) -> tuple[int, bytes]:
    """Encode a document as MySQL's `json_binary.h` describes it, and return its type and data."""
    match value:
        case None | True | False:
            return 4, bytes([(None, True, False).index(value)])
        case int():
            return 9, struct.pack("<q", value)
        case float():
            return 11, struct.pack("<d", value)
        case str():
            data = value.encode()
            return 12, bytes([len(data) & 127 | 128, len(data) >> 7]) + data
    number, width = ("<I", 4) if large else ("<H", 2)
    names = [name.encode() for name in value] if isinstance(value, dict) else []
    values = [stored(item, large=large) for item in (value.values() if names else value)]
    heap = 2 * width + len(names) * (width + 2) + len(values) * (width + 1)
    entries, rest = b"", b""
    for name in names:
        entries += struct.pack(number, heap + len(rest)) + struct.pack("<H", len(name))
        rest += name
    for kind, data in values:
        if kind == 4:
            entries += bytes([kind]) + data.ljust(width, b"\0")
            continue
        entries += bytes([kind]) + struct.pack(number, heap + len(rest))
        rest += data
    size = struct.pack(number, len(values)) + struct.pack(number, heap + len(rest))
    return (0 if names else 2) + large, size + entries + rest


@pytest.mark.parametrize("large", [False, True])
def test_mysqls_json_documents_are_decoded(large: bool) -> None:
    value = {"a": [1, -2.5, None, True], 'é"': {"deep": "x" * 300, "no": False}, "n": 2**60}
    kind, data = stored(value, large=large)
    text = document(bytes([kind]) + data)
    assert json.loads(text) == value
    assert text.startswith('{"a": [1, -2.5, null, true], "é')


def test_sql_values_in_json_documents_are_decoded() -> None:
    bits = ((2024 * 13 + 2) << 22 | 29 << 17 | 23 << 12 | 59 << 6 | 58) << 24 | 5
    moment = struct.pack("<q", bits)
    assert document(b"\x0f\x0c\x08" + moment) == '"2024-02-29 23:59:58.000005"'
    assert document(b"\x0f\x0a\x08" + moment) == '"2024-02-29"'
    time = struct.pack("<q", -((100 << 12 | 2 << 6 | 3) << 24))
    assert document(b"\x0f\x0b\x08" + time) == '"-100:02:03.000000"'
    assert document(b"\x0f\xf6\x04\x03\x02\x81\x32") == "1.50"
    assert document(b"\x0f\xfc\x02ab") == '"base64:type252:YWI="'


UUID_1, UUID_2 = "3e11fa47-71ca-11e1-9e33-c80aa9429562", "4e11fa47-71ca-11e1-9e33-c80aa9429562"


def test_gtid_sets_are_parsed_extended_and_encoded() -> None:
    found = MySQLGtidSet(f"{UUID_1}:1-3:5:mine:1-2,\n{UUID_2}:7")
    for gtid in (f"{UUID_1}:4", f"{UUID_1}:6", f"{UUID_1}:mine:3", f"{UUID_2}:1", f"{UUID_2}:7"):
        found.add(gtid)
    assert str(found) == f"{UUID_1}:1-6,{UUID_1}:mine:1-3,{UUID_2}:1:7"
    assert str(MySQLGtidSet(str(found))) == str(found)
    assert f"{UUID_1}:6" in found
    assert f"{UUID_1}:7" not in found
    assert f"{UUID_2}:mine:1" not in found
    assert MySQLGtidSet(f"{UUID_2}:1-2").encoded()[24:] == struct.pack("<QQQ", 1, 1, 3)
    assert str(MySQLGtidSet()) == str(MariaDBGtidSet()) == ""
    domains = MariaDBGtidSet("0-1-5,1-1-7")
    domains.add("0-2-6")
    assert str(domains) == "0-2-6,1-1-7"


def test_single_precision_numbers_have_the_fewest_digits() -> None:
    for value in (0.1, 16777216.0, 3.4028235e38, 1e-45, -0.0):
        (exact,) = struct.unpack("<f", struct.pack("<f", value))
        assert struct.pack("<f", shortest_float32(exact)) == struct.pack("<f", value)
    assert shortest_float32(struct.unpack("<f", struct.pack("<f", 0.1))[0]) == 0.1


def test_a_gtid_set_that_is_too_large_is_left_out_of_the_mark() -> None:
    text = f"{UUID_1}:{':'.join(str(2 * number) for number in range(5_000))}"
    progress = CaptureProgress("log", LogPosition(1, 4), gtids=text)
    found, _ = CaptureProgress.stored([PartitionResumeState((5, 0), progress.mark())])
    assert found is not None
    assert str(MySQLGtidSet(found.gtids)) == found.gtids == UNKNOWN_GTID_SET


def test_a_feed_of_another_source_is_refused() -> None:
    assert CaptureProgress.stored([PartitionResumeState((0, 0), b"")]) == (None, frozenset())
    for point in (
        PartitionResumeState((5, 0), b""),
        PartitionResumeState((5, 0), b"\x94\x01\x02\x03\x04"),
    ):
        with pytest.raises(SourceError, match="another kind of database"):
            CaptureProgress.stored([point])
    mark = CaptureProgress("log", LogPosition(1, 4), number=1).mark()
    found, _ = CaptureProgress.stored(
        [PartitionResumeState((5, 0), mark), PartitionResumeState((5, 0), b"")]
    )
    assert found is not None
    assert (found.identity, found.at, found.number) == ("log", LogPosition(1, 4), 1)


@pytest.mark.parametrize(
    ("logged", "value"), [(b"\x01\x02\x03\x04", "1.2.3.4"), (7, 7), ("ab", "ab"), (b"ab", b"ab")]
)
def test_a_value_from_before_its_column_had_todays_type_stays_as_it_is(logged, value) -> None:
    assert named(lambda *_: (logged, 4), "inet4")(b"", 0) == (value, 4)


@pytest.mark.parametrize("kind", ["inet4", "int", "decimal", "uuid"])
def test_a_snapshot_reports_that_a_column_has_got_another_type(kind) -> None:
    server = MagicMock()
    server.cursor().__iter__.return_value = [("1.2x",)]
    with pytest.raises(ColumnTypeMismatch, match="A value in the table t does not fit"):
        list(
            TableReader(server, server).rows(TableDefinition("t", "InnoDB", 1, (("x", kind),), ()))
        )
