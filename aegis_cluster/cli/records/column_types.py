"""Converts the text of fields to the types that the user declares."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable
from datetime import date, datetime
from decimal import Decimal
from functools import partial
from typing import Final, NamedTuple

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
    **dict.fromkeys(("TEXT", "VARCHAR"), str),
    "DATE": date.fromisoformat,
    "TIMESTAMP": datetime.fromisoformat,
}
TYPE_NAMES: Final = "TEXT, INT, DOUBLE, DECIMAL, DECIMAL(10,2), BOOLEAN, DATE or TIMESTAMP"


def _parser(type_name: str) -> Callable[[str], object]:
    if sized := _SIZED_DECIMAL.fullmatch(type_name):
        precision, scale = map(int, sized.groups())
        if scale <= precision and 1 <= precision <= DIGITS_MAX:
            return partial(_sized_decimal, precision, scale)
    if type_name not in PARSERS:
        raise ValueError(f"{type_name!r} is not a type; use {TYPE_NAMES}")
    return PARSERS[type_name]


class DeclaredType(NamedTuple):
    name: str
    parse: Callable[[str], object]

    @property
    def is_number(self) -> bool:
        return self.name.startswith(("INT", "BIGINT", "DOUBLE", "FLOAT", "DECIMAL", "NUMERIC"))


def declared_types(declarations: Iterable[str]) -> dict[str, DeclaredType]:
    """Read declarations such as `amount=INT`. Raises `ValueError` for a wrong one."""
    columns = {}
    for declaration in declarations:
        column, _, type_name = (part.strip() for part in declaration.rpartition("="))
        if not column or column in columns:
            raise ValueError(f"give each column once, as in amount=INT, not {declaration!r}")
        columns[column] = DeclaredType(type_name.upper(), _parser(type_name.upper()))
    return columns
