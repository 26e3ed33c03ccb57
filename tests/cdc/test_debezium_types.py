"""Values of each type are written as Debezium's documentation and converters describe."""

from __future__ import annotations

import base64
import json
import random
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest

from aegis_cluster.cdc.debezium.records import DebeziumFormat, TableRecords
from aegis_cluster.cdc.debezium.types import ColumnDeclaration, field_of, written
from aegis_cluster.cdc.debezium.values import empty
from aegis_cluster.cdc.envelope import RowChange, event_from
from aegis_cluster.cdc.events import ChangeSource
from aegis_cluster.cdc.values import UNCHANGED, JsonText
from aegis_cluster.errors import UnsupportedPayload

MOMENT = datetime(2018, 6, 20, 15, 13, 16, 945104)  # noqa: DTZ001 - a column without a time zone
EPOCH = datetime(1970, 1, 1)  # noqa: DTZ001 - as these
TIMESTAMP = "timestamp without time zone"


_READS = {
    "boolean": bool, "string": str, "bytes": str,
    **dict.fromkeys(("float", "double"), (float, str)),
    **dict.fromkeys(("int8", "int16", "int32", "int64"), int),
}  # fmt: skip
"""Kafka Connect's JSON converter accepts these Python types for each schema type."""


def test_an_exact_number_that_was_not_sent_has_a_placeholder_in_each_format() -> None:
    found = [
        empty(field_of("postgresql", ColumnDeclaration(declared), decimals))
        for declared in ("numeric(9,2)", "numeric")
        for decimals in ("precise", "string", "double")
    ]
    assert found == ["AA==", "0.00", 0.0, {"scale": 0, "value": "AA=="}, "0", 0.0]


def fits(value: Any, schema: dict[str, Any]) -> bool:
    """Return whether the converter accepts the value for this schema."""
    if value is None:
        return bool(schema.get("optional", True))
    if schema["type"] == "array":
        return all(fits(item, schema["items"]) for item in value)
    if schema["type"] == "struct":
        return all(fits(value.get(field["field"]), field) for field in schema["fields"])
    if schema["type"] == "bytes":
        base64.b64decode(value, validate=True)
    return isinstance(value, _READS[schema["type"]])


def value(declared: str, value: Any, decimals: str = "precise", of: str = "postgresql") -> Any:
    found, schema = written(value, field_of(of, ColumnDeclaration(declared), decimals), decimals)
    assert fits(found, schema)
    return found


@pytest.mark.parametrize(
    ("declared", "given", "expected"),
    [
        (TIMESTAMP, MOMENT, 1529507596945104),
        ("timestamp(3) without time zone", MOMENT.replace(microsecond=945000), 1529507596945),
        (TIMESTAMP, "infinity", 9223372036825200000),
        (TIMESTAMP, "-infinity", -9223372036832400000),
        (TIMESTAMP, "0044-03-15 12:00:00 BC", -63517780800000000),
        (f"{TIMESTAMP}[]", [MOMENT, None], [1529507596945104, None]),
        ("timestamp with time zone", MOMENT.replace(tzinfo=UTC), "2018-06-20T15:13:16.945104Z"),
        (
            "timestamp with time zone",
            datetime(2018, 6, 20, tzinfo=UTC),
            "2018-06-20T00:00:00.000000Z",
        ),
        ("timestamp(1) with time zone", "10000-01-01 00:00:00.5+00", "+10000-01-01T00:00:00.5Z"),
        ("date", date(1970, 1, 2), 1),
        ("date", date(1969, 12, 31), -1),
        ("date", "0001-12-31 BC", date(1, 1, 1).toordinal() - date(1970, 1, 1).toordinal() - 1),
        ("time(3) without time zone", time(1, 2, 3, 4000), 3723004),
        ("time without time zone", time(1, 2, 3, 4), 3723000004),
        ("time without time zone", "24:00:00", 86_400_000_000),
        ("time with time zone", "00:51:30.12+02", "22:51:30.12Z"),
        ("interval", "1 mon -1 days +00:00:01", 2_629_800_000_000 - 86_400_000_000 + 1_000_000),
        ("numeric(10,2)", Decimal("123.45"), "MDk="),  # 12345, highest byte first
        ("numeric(10,2)", Decimal("-1.00"), "nA=="),
        ("numeric(10,2)", Decimal("1.28"), "AIA="),  # 128 needs a byte for its sign
        # The column's scale was reduced, so the value is written as 1.01.
        ("numeric(3,2)", Decimal("1.005"), "ZQ=="),
        ("numeric", Decimal("1.10"), {"scale": 1, "value": "Cw=="}),
        ("numeric", Decimal("1E+3"), {"scale": 0, "value": "A+g="}),
        ("money", "-$1,234.50", "/h3G"),
        ("bytea", b"\x00\xff", "AP8="),
        ("bit(1)", "1", True),
        ("bit(10)", "1000000001", "AQI="),  # lowest byte first
        ("jsonb", JsonText('{"a": 1}'), '{"a": 1}'),
        ("uuid", UUID(int=1), "00000000-0000-0000-0000-000000000001"),
        (
            "point",
            "(1.5,2)",
            {"x": 1.5, "y": 2.0, "wkb": "AQEAAAAAAAAAAAD4PwAAAAAAAABA", "srid": None},
        ),
        ("hstore", '"a"=>"1", "b\\"c"=>NULL', '{"a":"1","b\\"c":null}'),
        ("double precision", float("nan"), "NaN"),
        ("text", UNCHANGED, "__debezium_unavailable_value"),
        ("bytea", UNCHANGED, "X19kZWJleml1bV91bmF2YWlsYWJsZV92YWx1ZQ=="),
        ("text[]", UNCHANGED, ["__debezium_unavailable_value"]),
    ],
)
def test_postgres_values_are_written_in_debeziums_format(
    declared: str, given: Any, expected: Any
) -> None:
    found = value(declared, given)
    assert (found, type(found)) == (expected, type(expected))


@pytest.mark.parametrize(
    ("declared", "given", "expected"),
    [
        ("INTEGER", 5, 5), ("DECIMAL(10,2)", 5, 5.0), ("REAL", 1.5, 1.5), ("VARCHAR(9)", "x", "x"),
        ("", b"a", "YQ=="), ("POINT", 5, 5),  # POINT has INT in it
        ("DATETIME", "2024-01-02", "2024-01-02"), ("INTEGER", 1.5, 1.5), ("", 5, 5),
    ],
)  # fmt: skip
def test_sqlite_values_are_written_by_the_affinity_of_their_column(
    declared: str, given: Any, expected: Any
) -> None:
    """A value that does not fit the affinity is written by its own type."""
    found = value(declared, given, of="sqlite")
    assert (found, type(found)) == (expected, type(expected))


@pytest.mark.parametrize(
    ("declared", "given", "expected"),
    [
        ("datetime", datetime(2018, 6, 20, 6, 37, 3), 1529476623000),  # noqa: DTZ001
        ("datetime(6)", MOMENT, 1529507596945104),
        ("datetime", "0000-00-00 00:00:00", None),
        ("timestamp", datetime(2018, 6, 20, 13, 37, 3, tzinfo=UTC), "2018-06-20T13:37:03Z"),
        ("timestamp(2)", datetime(2018, 6, 20, 0, 0, 1, tzinfo=UTC), "2018-06-20T00:00:01.00Z"),
        ("date", date(1970, 1, 2), 1),
        ("time(6)", "01:02:03.000004", 3723000004),
        ("time", "-00:00:01", -1_000_000),
        ("tinyint(1)", 1, 1),
        ("decimal(10,2)", Decimal("123.45"), "MDk="),
        ("bit(1)", 1, True),
        ("bit(10)", 513, "AQI="),
        ("varbinary(9)", b"\x00\xff", "AP8="),
        ("set('a','b')", "a,b", "a,b"),
        ("point", bytes(4) + b"\x01\x01" + bytes(3) + bytes(8) + b"\0\0\0\0\0\0\xf0\x3f",
         {"x": 0.0, "y": 1.0, "wkb": "AQEAAAAAAAAAAAAAAAAAAAAAAPA/", "srid": None}),
    ],
)  # fmt: skip
def test_mysql_values_are_written_in_debeziums_format(
    declared: str, given: Any, expected: Any
) -> None:
    found = value(declared, given, of="mysql")
    assert (found, type(found)) == (expected, type(expected))


def test_exact_numbers_follow_the_decimals_option() -> None:
    assert value("numeric(5,2)", Decimal("1.50"), "string") == "1.50"
    assert value("numeric", Decimal("1E+3"), "string") == "1000"
    assert value("numeric(5,2)", Decimal("NaN"), "string") == "NAN"
    assert value("numeric(5,2)", Decimal("1.50"), "double") == 1.5
    assert value("numeric(5,2)", Decimal("NaN"), "double") == "NaN"
    with pytest.raises(UnsupportedPayload, match="decimals='string'"):
        value("numeric(5,2)", Decimal("NaN"))


def test_debeziums_consumers_read_the_original_values() -> None:
    """Java consumers call `new BigDecimal(new BigInteger(bytes), scale)` and `LocalDate`."""
    chance = random.Random(7)
    for microsecond in range(500):
        scale = chance.randrange(40)
        whole = chance.randrange(-(10 ** chance.randrange(1, 60)), 10 ** chance.randrange(1, 60))
        number = Decimal((int(whole < 0), tuple(map(int, str(abs(whole)))), -scale))
        data = base64.b64decode(value(f"numeric(100,{scale})", number))
        assert int.from_bytes(data, "big", signed=True) == whole
        assert len(data) == (whole if whole >= 0 else ~whole).bit_length() // 8 + 1
        found = value("numeric", number)
        read = int.from_bytes(base64.b64decode(found["value"]), "big", signed=True)
        assert read * 10**scale == whole * 10 ** found["scale"]
        days = chance.randrange(-719_000, 2_932_000)
        moment = EPOCH + timedelta(days=days, microseconds=microsecond)
        assert value(TIMESTAMP, moment) == value(TIMESTAMP, str(moment))
        assert EPOCH + timedelta(microseconds=value(TIMESTAMP, moment)) == moment


def test_mysql_values_that_debeziums_types_do_not_have() -> None:
    assert value("date", "1980-00-00", of="mysql") is None
    assert value("datetime", "2020-02-31 00:00:00", of="mysql") is None
    assert value("bigint(20) unsigned", 2**64 - 1, of="mysql") == -1
    assert value("vector(2)", b"\xcd\xcc\xcc\x3d\0\0\x80\x3f", of="mysql") == [0.1, 1.0]
    assert field_of("mysql", ColumnDeclaration("float(7,2)"), "precise").schema == {
        "type": "double"
    }
    members = field_of("mysql", ColumnDeclaration("enum('a,b','c')"), "precise").schema[
        "parameters"
    ]
    assert members == {"allowed": "a\\,b,c"}


@pytest.mark.parametrize(
    "today",
    [
        {},
        {"created": ColumnDeclaration("datetime")},
        {"at": ColumnDeclaration("datetime(6)"), "price": ColumnDeclaration("int")},
    ],
    ids=["dropped", "renamed", "altered"],
)
def test_the_form_of_a_change_is_that_of_its_time(today: dict[str, ColumnDeclaration]) -> None:
    source = ChangeSource("shop", "", "t", "mysql")
    row = {"id": 1, "at": EPOCH + timedelta(seconds=1), "price": Decimal("1.50")}
    declared = {"id": "int", "at": "datetime(0)", "price": "decimal(8,2)"}
    change = RowChange(source, "c", (1, 0), 0, {"id": 1}, None, row, declared=declared)
    envelope = json.loads(change.record_value("shop", 0))
    records = TableRecords(DebeziumFormat("app", "precise", False, True), source, today)
    (message,) = records.messages(event_from(envelope, change.record_key), envelope)
    assert message.key == '{"id":1}'
    assert message.payload["after"] == {"id": 1, "at": 1000, "price": "AJY="}
