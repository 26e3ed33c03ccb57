"""Writes values in Debezium's form, and schemas in that of Kafka Connect's JSON converter.

Each writer takes a value from a change feed. It raises Python's own errors, such as `TypeError`,
for a value of another type.
"""

from __future__ import annotations

import base64
import json
import math
import re
import struct as binary
from collections.abc import Callable, Sequence
from datetime import UTC, date, datetime, time, timedelta
from decimal import MAX_EMAX, MIN_EMIN, ROUND_HALF_UP, Context, Decimal
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from uuid import UUID

from aegis_cluster.errors import UnsupportedPayload

if TYPE_CHECKING:
    Schema = dict[str, Any]

DECIMALS: Final = ("precise", "string", "double")
"""The forms of exact numbers, as in Debezium's `decimal.handling.mode`."""
_INTERVAL: Final = re.compile(r"([+-]?\d+) (year|mon|day)|([+-]?)(\d+):(\d\d):(\d\d(?:\.\d+)?)")
_MOMENT: Final = re.compile(
    r"(\d{4,})-(\d\d)-(\d\d)(?:[ T](\d\d):(\d\d):(\d\d(?:\.\d+)?))?(?:\+00(?::00)?)?( BC)?"
)
_ZONED_TIME: Final = re.compile(
    r"(\d\d):(\d\d):(\d\d(?:\.\d+)?)([+-])(\d\d)(?::(\d\d))?(?::(\d\d))?"
)
_EXACT: Final = Context(prec=200_000, Emax=MAX_EMAX, Emin=MIN_EMIN, rounding=ROUND_HALF_UP)
"""PostgreSQL's `numeric` has up to 147,455 digits."""
_SECOND: Final = 1_000_000
_DAY: Final = 86_400 * _SECOND
_MONTH: Final = 2_629_800 * _SECOND
"""365.25 / 12 days, which is how Debezium counts an interval's months."""
_EPOCH: Final = date(1970, 1, 1).toordinal()
_CYCLE_YEARS = 400
_CYCLE_DAYS = 146_097
"""The calendar repeats after 400 years, which have 146,097 days."""
_INFINITE: Final = {"infinity": 9223372036825200000, "-infinity": -9223372036832400000}
_SPECIAL: Final = {"NaN": "NAN", "Infinity": "POSITIVE_INFINITY", "-Infinity": "NEGATIVE_INFINITY"}


class Field(NamedTuple):
    """The form of a column's values.

    schema: Kafka Connect's schema, in the form of its JSON converter.
    write: returns a value's JSON form, and raises Python's own errors for a value of another type.
    empty: the result of `empty`; None: the schema determines it.
    """

    schema: Schema
    write: Callable[[Any], Any]
    empty: Any = None


# ---- schemas


def schema_of(kind: str, name: str | None = None, **parameters: str) -> Schema:
    schema: Schema = {"type": kind}
    if name is not None:
        schema |= {"name": name, "version": 1}
    if parameters:
        schema["parameters"] = parameters
    return schema


def struct(name: str | None, *fields: Schema) -> Schema:
    """Return the schema of an object."""
    return {"type": "struct", "fields": list(fields)} | ({} if name is None else {"name": name})


def as_field(schema: Schema, field: str, *, optional: bool = False) -> Schema:
    """Return the schema of one field of an object."""
    return schema | {"optional": optional, "field": field}


POINT: Final = struct(
    "io.debezium.data.geometry.Point",
    as_field({"type": "double"}, "x"),
    as_field({"type": "double"}, "y"),
    as_field({"type": "bytes"}, "wkb", optional=True),
    as_field({"type": "int32"}, "srid", optional=True),
) | {"version": 1, "doc": "Geometry (POINT)"}

# ---- writers


def exactly(*kinds: type[Any]) -> Callable[[Any], Any]:
    """Return a writer that leaves values of these types unchanged."""

    def write(value: Any) -> Any:
        if type(value) not in kinds:
            raise TypeError(value)
        return value

    return write


def text(value: Any) -> str:
    if not isinstance(value, (str, UUID)):
        raise TypeError(value)
    # SQLite's text may be invalid UTF-8, which JSON cannot hold.
    return str(value).encode("utf-8", "surrogateescape").decode("utf-8", "replace")


def floating(value: Any) -> float | str:
    """Return a float in JSON. Kafka Connect writes infinities and NaN as text."""
    if type(value) not in (int, float):
        raise TypeError(value)
    if math.isfinite(value):
        return float(value)
    return "NaN" if math.isnan(value) else "Infinity" if value > 0 else "-Infinity"


def encoded(value: Any) -> str:
    return base64.b64encode(value).decode()


def bits(text: str) -> str:
    """Return a bit string as bytes, from the lowest to the last one with a set bit."""
    whole = int(text or "0", 2)
    return encoded(whole.to_bytes((whole.bit_length() + 7) // 8, "little"))


def days(value: date | str) -> int:
    if isinstance(value, datetime):
        raise TypeError(value)
    if isinstance(value, date):
        return value.toordinal() - _EPOCH
    if value in _INFINITE:
        raise _endless(value)
    return _microseconds(value) // _DAY


def _endless(value: str) -> UnsupportedPayload:
    return UnsupportedPayload(f"{value} has no place in a column of numbers.")


def _microseconds(value: datetime | str) -> int:
    """Return the microseconds from 1970 to a timestamp without a time zone."""
    if isinstance(value, datetime):
        return (value - datetime(1970, 1, 1)) // timedelta(microseconds=1)  # noqa: DTZ001 - it has none
    match = _MOMENT.fullmatch(value)
    if match is None:
        raise ValueError(value)
    year, month, day, hour, minute, second, is_before = match.groups()
    cycle, year_of_cycle = divmod(1 - int(year) if is_before else int(year), _CYCLE_YEARS)
    days = date(2000 + year_of_cycle, int(month), int(day)).toordinal() - _EPOCH
    days += (cycle - 2000 // _CYCLE_YEARS) * _CYCLE_DAYS
    return days * _DAY + _of_day(hour or 0, minute or 0, second or 0)


def _of_day(hour: int | str, minute: int | str, second: int | str) -> int:
    """Return the microseconds since midnight."""
    return (int(hour) * 3600 + int(minute) * 60) * _SECOND + int(Decimal(second) * _SECOND)


def timestamp(value: Any) -> int:
    return _INFINITE[value] if value in _INFINITE else _microseconds(value)


def time_of_day(value: time | str) -> int:
    """Return a time in microseconds. PostgreSQL has 24:00, and MySQL has times from -838 to 838
    hours."""
    hour, minute, second = str(value).removeprefix("-").split(":")
    return _of_day(hour, minute, second) * (-1 if str(value).startswith("-") else 1)


def in_ms(write: Callable[[Any], int]) -> Callable[[Any], int]:
    """Return a writer of milliseconds. They are rounded as the database does when a column is
    altered."""

    def written(value: Any) -> int:
        return (write(value) + 500) // 1000

    return written


def zoned_timestamp(precision: int) -> Callable[[datetime | str], str]:
    """Return a writer of timestamps in UTC.

    precision: the number of digits after the second.
    """

    def write(value: datetime | str) -> str:
        if isinstance(value, datetime):
            year = value.year
            rest = value.replace(tzinfo=None).isoformat()[4:]
        else:
            match = _MOMENT.fullmatch(value)
            if match is None:
                return text(value)  # infinity
            year = 1 - int(match[1]) if match[7] else int(match[1])
            rest = f"-{match[2]}-{match[3]}T{match[4]}:{match[5]}:{match[6]}"
        sign = "-" if year < 0 else "+" if year > 9999 else ""
        whole, _, fraction = rest.partition(".")
        digits = f".{fraction[:precision]:0<{precision}}" if precision else ""
        return f"{sign}{abs(year):04}{whole}{digits}Z"

    return write


def zoned_time(text: str) -> str:
    match = _ZONED_TIME.fullmatch(text)
    if match is None:
        raise ValueError(text)
    ahead = _of_day(match[5], match[6] or 0, match[7] or 0) * (-1 if match[4] == "-" else 1)
    of_day = (_of_day(match[1], match[2], match[3]) - ahead) % _DAY
    moment = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(microseconds=of_day)
    text = moment.time().isoformat()
    return (text.rstrip("0") if "." in text else text) + "Z"


def interval(text: str) -> int:
    """Return an interval in microseconds. Months have their average length."""
    total = 0
    parts = _INTERVAL.findall(text)
    if not parts:
        raise (_endless(text) if text in _INFINITE else ValueError(text))
    for count, unit, sign, hour, minute, second in parts:
        if unit:
            total += int(count) * {"year": 12 * _MONTH, "mon": _MONTH, "day": _DAY}[unit]
        else:
            total += _of_day(hour, minute, second) * (-1 if sign == "-" else 1)
    return total


def point(text: str) -> dict[str, Any]:
    x, y = map(float, text.strip("()").split(","))
    return {"x": x, "y": y, "wkb": encoded(binary.pack("<BIdd", 1, 1, x, y)), "srid": None}


def hstore(text: str) -> str:
    """Return an `hstore`, such as `"a"=>"1"`, as a JSON document."""
    from psycopg2.extras import HstoreAdapter  # an optional dependency

    pairs = HstoreAdapter.parse(text, None)
    return json.dumps(pairs, ensure_ascii=False, separators=(",", ":"))


def money(text: str) -> Decimal:
    """Return an amount of money, which the server writes in its own locale: `-$1,234.50`, `1.234,50
    €`."""
    has_cents = re.search(r"[.,]\d\d\D*$", text) is not None
    cents = int(re.sub(r"\D", "", text)) * (1 if has_cents else 100)
    return Decimal(-cents if "-" in text or "(" in text else cents).scaleb(-2)


# ---- fields that several databases have

TEXT: Final = Field(schema_of("string"), text)
BYTES: Final = Field(schema_of("bytes"), encoded)
DOUBLE: Final = Field(schema_of("double"), floating)
FLOAT: Final = Field(schema_of("float"), floating)
DATE: Final = Field(schema_of("int32", "io.debezium.time.Date"), days)
TIME: Final = Field(schema_of("int64", "io.debezium.time.MicroTime"), time_of_day)
JSON: Final = Field(schema_of("string", "io.debezium.data.Json"), text)


def integer_field(kind: str) -> Field:
    """Return the field of an integer.

    kind: Kafka Connect's type, such as `int16`.
    """
    return Field(schema_of(kind), exactly(int))


def enum_field(members: Sequence[str], kind: str = "Enum") -> Field:
    """Return the field of an enum.

    members: the allowed texts.
    """
    return Field(schema_of("string", f"io.debezium.data.{kind}", allowed=",".join(members)), text)


def timestamp_field(precision: int) -> Field:
    """Return the field of a timestamp without a time zone.

    precision: the number of digits after the second.
    """
    if precision <= 3:
        return Field(schema_of("int64", "io.debezium.time.Timestamp"), in_ms(timestamp))
    return Field(schema_of("int64", "io.debezium.time.MicroTimestamp"), timestamp)


def zoned_field(precision: int) -> Field:
    """Return the field of a timestamp with a time zone.

    precision: as in `timestamp_field`.
    """
    return Field(schema_of("string", "io.debezium.time.ZonedTimestamp"), zoned_timestamp(precision))


# ---- exact numbers


def _unscaled(value: Decimal, scale: int) -> str:
    """Return the digits without the decimal point as a big-endian integer in two's complement."""
    whole = int(value.scaleb(scale, _EXACT).to_integral_value(context=_EXACT))
    bits = (whole if whole >= 0 else ~whole).bit_length()
    return encoded(whole.to_bytes(bits // 8 + 1, "big", signed=True))


def _finite(value: Any) -> Decimal:
    if not isinstance(value, Decimal):
        raise TypeError(value)
    if not value.is_finite():
        raise UnsupportedPayload(
            f"{value} has no place among exact numbers; Debezium writes it with decimals='string'"
            " or 'double' only."
        )
    return value


def _variable(value: Any) -> dict[str, Any]:
    exponent = _finite(value).normalize(_EXACT).as_tuple().exponent
    scale = max(0, -int(exponent))
    return {"scale": scale, "value": _unscaled(value, scale)}


def _decimal_text(value: Decimal) -> str:
    return f"{value:f}" if value.is_finite() else _SPECIAL[str(value)]


_VARIABLE: Final = struct(
    "io.debezium.data.VariableScaleDecimal",
    as_field({"type": "int32"}, "scale"),
    as_field({"type": "bytes"}, "value"),
) | {"version": 1, "doc": "Variable scaled decimal"}


def decimal_field(arguments: Sequence[int | None], decimals: str) -> Field:
    """Return the field of an exact number.

    arguments: precision and scale, as far as they are declared.
    """
    precision, scale = (*arguments, None, None)[:2]
    if decimals == "string":
        nothing = _decimal_text(Decimal(0).scaleb(-(scale or 0)))
        return Field(schema_of("string"), _decimal_text, nothing)
    if decimals == "double":
        return Field(schema_of("double"), lambda value: floating(float(value)))
    if not arguments:
        return Field(_VARIABLE, _variable)
    parameters = {"scale": str(scale or 0)}
    if precision is not None:
        parameters["connect.decimal.precision"] = str(precision)
    schema = schema_of("bytes", "org.apache.kafka.connect.data.Decimal", **parameters)
    return Field(schema, lambda value: _unscaled(_finite(value), scale or 0))


# ---- values that the database did not send

_EMPTY: Final[dict[str, Any]] = {
    "boolean": False, "float": 0.0, "double": 0.0, "string": "", "bytes": "", "array": [],
    "org.apache.kafka.connect.data.Decimal": _unscaled(Decimal(0), 0),
    "io.debezium.data.VariableScaleDecimal": _variable(Decimal(0)),
    "io.debezium.data.geometry.Point": point("(0,0)"),
    "io.debezium.time.ZonedTimestamp": "1970-01-01T00:00:00Z",
    "io.debezium.time.ZonedTime": "00:00:00Z",
}  # fmt: skip


def empty(field: Field) -> Any:
    """Return the value in an old row for a NOT NULL column that was not sent."""
    if field.empty is not None:
        return field.empty
    kind: str = field.schema["type"]
    return _EMPTY.get(field.schema.get("name", kind), _EMPTY.get(kind, 0))
