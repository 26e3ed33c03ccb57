"""Columns of a declared type, whose values JSON has as text or numbers.

The rule it protects: no value is rounded to fit. A type grows to hold its values, unless the user
has declared it.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from decimal import Context, Decimal, Inexact, InvalidOperation
from typing import Any, Final

import pyarrow as pa
import pyarrow.compute as pc

from aegis_cluster.errors import Misuse
from aegis_cluster.schemas import times
from aegis_cluster.schemas.declared import base_of, digits_of, number_in
from aegis_cluster.wire.types import TYPES

DIGITS_MAX: Final = 38
WHOLE: Final = range(-(2**63), 2**63)
EXACT: Final = range(1 - 2**53, 2**53)
"""The whole numbers that keep their digits in a column of floats."""
_WHOLE_DIGITS: Final = 19
_FLOAT_DIGITS: Final = 15
_NEVER: Final = 2**63 - 1
_INFINITE_DAYS: Final = 2**31 - 1
"""DuckDB reads these as infinity."""
_MICROS_MAX: Final = _NEVER - 10**11
_INFINITE: Final = {"infinity": 1, "-infinity": -1}
_TYPES: Final = {
    "boolean": pa.bool_(), "string": pa.string(), "integer": pa.int64(), "float": pa.float64(),
    "date": pa.date32(), "duration": pa.month_day_nano_interval(), "uuid": pa.binary(16),
    "bytes": pa.binary(), "utf8": pa.binary(),
}  # fmt: skip
_DECLARED: Final = {*_TYPES, "decimal", "time", "timestamp", "timestamptz"} - {"boolean", "string"}
_IN_SQL: Final = {
    "BOOLEAN": "boolean", "BIGINT": "integer", "DOUBLE": "float", "DECIMAL": "decimal",
    "VARCHAR": "string", "DATE": "date", "TIME": "time", "TIMESTAMP": "timestamp",
    "TIMESTAMPTZ": "timestamptz", "INTERVAL": "duration", "UUID": "uuid", "BLOB": "bytes",
}  # fmt: skip
_SYNONYMS: Final = {
    "BOOL": "BOOLEAN", "INT": "BIGINT", "INTEGER": "BIGINT", "FLOAT": "DOUBLE", "TEXT": "VARCHAR",
    "NUMERIC": "DECIMAL", "TIMESTAMPWITHTIMEZONE": "TIMESTAMPTZ",
}  # fmt: skip
CONVERSION_ERRORS: Final = (ValueError, TypeError, AttributeError, ArithmeticError)


@dataclass(frozen=True, slots=True)
class Scalar:
    """A declared type.

    name: the type's name, such as "decimal" or "timestamptz".
    precision: the declared one, or 0.
    whole, scale: the most digits before and after the point; times have a scale, too.
    is_far: a time is beyond the range of nanoseconds, or a number is not finite.
    is_forced: the user has declared it.
    """

    name: str
    precision: int = 0
    whole: int = 0
    scale: int = 0
    is_far: bool = False
    is_forced: bool = False
    has_values: bool = False

    @property
    def arrow_type(self) -> Any:
        unit = "ns" if self.scale else "us"
        match self.name:
            case "decimal" if self.is_far:
                return pa.float64()
            case "decimal":
                fits = self.whole + self.scale <= self.precision
                return pa.decimal128(fits * self.precision or DIGITS_MAX, self.scale)
            case "time":
                return pa.time64(unit)
            case "timestamp" | "timestamptz":
                return pa.timestamp(unit, "UTC" if self.name == "timestamptz" else None)
        return _TYPES[self.name]

    @property
    def json_type(self) -> Any:
        """The type in which its values usually are in JSON."""
        return _TYPES[self.name] if self.name in ("boolean", "integer", "float") else pa.string()

    def grown(self, value: Any) -> Scalar:
        """The type that also holds this value. Raises one of `CONVERSION_ERRORS` if there is
        none."""
        grown = self
        if self.is_forced and (self.name != "decimal" or self.precision):
            pass
        elif self.name in ("integer", "float") and type(value) is str and abs(float(value)) < 2**53:
            raise ValueError("only numbers that JSON cannot hold are text")
        elif self.name == "decimal" or (self.name == "integer" and not _is_whole(value)):
            grown = self._with_number(value)
        elif self.name == "time" and times.clock_of(value) % 1000:
            grown = replace(self, scale=9)
        elif self.name.startswith("timestamp"):
            return self if value in _INFINITE else self._with_moment(value)
        else:
            self.cell(value)
        return grown if grown.has_values else replace(grown, has_values=True)

    def _with_number(self, value: Any) -> Scalar:
        number = number_in(value)
        whole = self.whole
        scale = self.scale
        is_far = self.is_far or not number.is_finite()
        if number.is_finite():
            whole = max(whole, number.adjusted() + 1 if number else 0)
            scale = max(scale, -int(number.as_tuple().exponent))
        if whole + scale > (_FLOAT_DIGITS if is_far else DIGITS_MAX) or number.is_snan():
            raise ValueError("it has too many digits")
        if ("decimal", whole, scale, is_far) == (self.name, self.whole, self.scale, self.is_far):
            return self
        return replace(self, name="decimal", whole=whole, scale=scale, is_far=is_far)

    def _with_moment(self, text: str) -> Scalar:
        nanos, has_offset = times.moment_of(text)
        name = "timestamptz" if has_offset else "timestamp"
        scale = 9 if nanos % 1000 else self.scale
        is_far = self.is_far or abs(nanos) >= _NEVER
        if (self.has_values and name != self.name) or (scale and is_far):
            raise ValueError("no type has both times")
        return Scalar(name, scale=scale, is_far=is_far, has_values=True)

    def cell(self, value: Any) -> Any:
        """The value as Arrow takes it. Raises one of `CONVERSION_ERRORS`."""
        match self.name:
            case "boolean":
                return bool(("false", "true").index(str(value).lower()))
            case "integer" if _is_whole(value):
                return value if type(value) is int else int(number_in(value))
            case "float" if self.is_forced or type(value) is not int or float(value) == value:
                return value if type(value) is float else float(number_in(value))
            case "decimal":
                number = number_in(value)
                return float(number) if self.is_far else self._decimal(number)
            case "date":
                days = (
                    _INFINITE[value] * _INFINITE_DAYS
                    if value in _INFINITE
                    else times.days_of(value)
                )
                return max(-_INFINITE_DAYS, min(days, _INFINITE_DAYS))
            case "time":
                return self._ticks(times.clock_of(value))
            case "timestamp" | "timestamptz" if value in _INFINITE:
                return _INFINITE[value] * _NEVER
            case "timestamp" | "timestamptz":
                return self._ticks(times.moment_of(value)[0])
            case "duration":
                return pa.scalar(times.span_of(value), self.arrow_type).as_py()
            case "uuid":
                return TYPES["uuid"].from_text(value).bytes
            case "bytes" | "utf8":
                return TYPES[self.name].from_text(value)
        raise ValueError(f"{value!r:.60} is no {self.name}")

    def _decimal(self, number: Any) -> Any:
        if not self.is_forced:
            return number if number else 0
        digits = Context(self.precision or DIGITS_MAX, traps=[Inexact, InvalidOperation])
        if not number.is_finite():
            raise ValueError("it is not finite")
        return digits.quantize(number, Decimal(1).scaleb(-self.scale))

    def _ticks(self, nanos: int) -> int:
        if self.scale:
            return nanos
        micros, rest = divmod(nanos, 1000)
        if rest:
            raise ValueError("it has nanoseconds")
        return micros if abs(micros) < _MICROS_MAX else _NEVER if micros > 0 else -_NEVER

    def column(self, array: Any) -> Any:
        """Convert an array of `json_type`. Raises one of `CONVERSION_ERRORS` if the type would
        grow."""
        if not self.has_values:
            raise ValueError("nothing is known of its values")
        if array.type == self.arrow_type:
            return exact_as_floats(array) if self.name == "float" else array
        usual = self._usual_text()
        if usual and pc.all(pc.match_substring_regex(array, f"^{usual}$")).as_py():
            return array.cast(self.arrow_type)
        values = array.to_pylist()
        if any(value is not None and self.grown(value) != self for value in values):
            raise ValueError("it has to grow")
        return pa.array([None if v is None else self.cell(v) for v in values], self.arrow_type)

    def _usual_text(self) -> str | None:
        """A pattern of values that fit, and that Arrow reads as `cell` does."""
        day = r"(19|20|21)\d\d-\d\d-\d\d"
        moment = rf"{day}T\d\d:\d\d:\d\d(\.\d{{1,{self.scale or 6}}})?"
        whole = rf"\d{{1,{self.whole}}}" if self.whole else "0"
        return {
            "decimal": f"-?{whole}" + (rf"(\.\d{{1,{self.scale}}})?" if self.scale else ""),
            "date": day,
            "timestamp": moment,
            "timestamptz": rf"{moment}(Z|[+-]\d\d:\d\d)",
        }.get(self.name)


def _is_whole(value: Any) -> bool:
    if type(value) is int:
        return value in WHOLE
    number = number_in(value)
    return number.is_finite() and WHOLE.start <= number < WHOLE.stop and number == int(number)


def exact_as_floats(array: Any) -> Any:
    """Convert integers. Raises `ValueError` unless all are so small that floats have every whole
    number."""
    ends = pc.min_max(array).as_py()
    if not EXACT.start <= ends["min"] <= ends["max"] < EXACT.stop:
        raise ValueError("a number is very large")
    return array


def scalar_of(declared: str) -> Scalar | None:
    """Return the column's type, or None if JSON shows this type by itself."""
    if (digits := digits_of(declared)) and digits[1] <= DIGITS_MAX:
        return Scalar("decimal", min(digits[0], DIGITS_MAX), scale=digits[1])
    name = base_of(declared)
    return Scalar(name, whole=_WHOLE_DIGITS * (name == "integer")) if name in _DECLARED else None


def parse_type_override(text: str) -> Any:
    """The parsed form of a user's name of a type, such as "DECIMAL(10,2)[]". Raises `Misuse`."""
    form = r"([A-Z]+)(?:\((\d\d?)(?:,(\d\d?))?\))?(\[\])?"
    if match := re.fullmatch(form, "".join(text.upper().split())):
        name = _IN_SQL.get(_SYNONYMS.get(match[1], match[1]))
        precision = int(match[2] or 0)
        scale = int(match[3] or 0)
        if name and scale <= precision <= DIGITS_MAX * (name == "decimal"):
            scalar = Scalar(name, precision, precision - scale, scale, is_forced=True)
            return [scalar] if match[4] else scalar
    raise Misuse(
        f"{text!r:.60} is no type for a column. Give {', '.join(_IN_SQL)}, a decimal with its"
        " digits such as DECIMAL(10,2), or a list such as DATE[]."
    )
