"""Converts the text of CSV columns to the types that the user declares."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Mapping
from datetime import date, datetime
from decimal import Decimal
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.cli.records.table import shortened

if TYPE_CHECKING:
    from aegis_cluster.cli.records.row import Row

_INTEGER: Final = re.compile(r"[-+]?[0-9]+")
_DECIMAL: Final = re.compile(r"[-+]?(?=\.?[0-9])([0-9]*)(?:\.([0-9]*))?")
_FLOAT: Final = re.compile(_DECIMAL.pattern + r"(?:[eE][-+]?[0-9]+)?")
_SIZED_DECIMAL: Final = re.compile(r"(?:DECIMAL|NUMERIC)\( *([0-9]{1,2}) *, *([0-9]{1,2}) *\)")
_BOOLEANS: Final = {
    **dict.fromkeys(("true", "t", "yes", "1"), True),
    **dict.fromkeys(("false", "f", "no", "0"), False),
}
DIGITS_MAX: Final = 38


def _integer(text: str) -> int:
    if not _INTEGER.fullmatch(text) or not -(2**63) <= int(text) < 2**63:
        raise ValueError(text)
    return int(text)


def _float(text: str) -> float:
    if not _FLOAT.fullmatch(text) or math.isinf(float(text)):
        raise ValueError(text)
    return float(text)


def _decimal(text: str) -> Decimal:
    if not _DECIMAL.fullmatch(text):
        raise ValueError(text)
    return Decimal(text)


def _sized_decimal(precision: int, scale: int, text: str) -> Decimal:
    """A value with more places is refused, and not rounded."""
    match = _DECIMAL.fullmatch(text)
    if match is None:
        raise ValueError(text)
    if len(match[1].lstrip("0")) > precision - scale or len((match[2] or "").rstrip("0")) > scale:
        raise ValueError(text)
    return Decimal(f"{Decimal(text):.{scale}f}")


def _boolean(text: str) -> bool:
    if text.lower() not in _BOOLEANS:
        raise ValueError(text)
    return _BOOLEANS[text.lower()]


PARSERS: Final[dict[str, Callable[[str], object]]] = {
    **dict.fromkeys(("INT", "INTEGER", "BIGINT"), _integer),
    **dict.fromkeys(("DOUBLE", "FLOAT"), _float),
    **dict.fromkeys(("DECIMAL", "NUMERIC"), _decimal),
    **dict.fromkeys(("BOOLEAN", "BOOL"), _boolean),
    "DATE": date.fromisoformat,
    "TIMESTAMP": datetime.fromisoformat,
}
TYPE_NAMES: Final = "INT, DOUBLE, DECIMAL, DECIMAL(10,2), BOOLEAN, DATE or TIMESTAMP"


def _parser(type_name: str) -> Callable[[str], object]:
    if sized := _SIZED_DECIMAL.fullmatch(type_name):
        precision, scale = map(int, sized.groups())
        if scale <= precision and 1 <= precision <= DIGITS_MAX:
            return partial(_sized_decimal, precision, scale)
    if type_name not in PARSERS:
        raise ValueError(f"{type_name!r} is not a type; use {TYPE_NAMES}")
    return PARSERS[type_name]


class ColumnTypes:
    """The declared types of a file's columns. Raises `ValueError` for a wrong declaration.

    declarations: each as `COLUMN=TYPE`.
    null_values: texts that mean null in these columns, as an empty one does.
    """

    def __init__(self, declarations: Iterable[str], null_values: Iterable[str] = ()) -> None:
        self._null_values = {*null_values, ""}
        self._columns: dict[str, tuple[str, Callable[[str], object]]] = {}
        for declaration in declarations:
            column, _, type_name = (part.strip() for part in declaration.rpartition("="))
            if not column or column in self._columns:
                raise ValueError(f"give each column once, as in amount=INT, not {declaration!r}")
            self._columns[column] = type_name.upper(), _parser(type_name.upper())

    def __bool__(self) -> bool:
        return bool(self._columns)

    def convert(self, row: Row) -> Row:
        """Return a row of strings with its typed values. Raises `BadInput`."""
        fields = dict(row.value)
        for column, (type_name, parse) in self._columns.items():
            if column not in fields:
                known = shortened(map(repr, fields))
                raise row.bad(f"has no column {column!r} for --type; its columns: {known}")
            text = fields[column].strip()
            try:
                fields[column] = None if text in self._null_values else parse(text)
            except ValueError:
                raise row.bad(
                    f"{column!r} is {text!r:.60}, which does not fit {type_name} (if it means that"
                    " there is no value, give it as --null-value)"
                ) from None
        return row._replace(value=fields)


def numeric_columns(fields: Mapping[str, str]) -> list[str]:
    """Return the columns in which a row has numbers."""
    return [column for column, text in fields.items() if _FLOAT.fullmatch(text)]
