"""Parses PostgreSQL's values from their text form, without loss.

Snapshots and the stream have each value as the same text, since both set `DateStyle`,
`bytea_output` and the time zone. So one function reads both. Types without a counterpart in Python
stay text: ranges, intervals, addresses, enums, ….
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

from aegis_cluster.cdc.values import JsonText, or_text
from aegis_cluster.wire.types import time_of_day

TEXT_FORMAT_SETTINGS: Final = (
    ("datestyle", "ISO,MDY"), ("timezone", "UTC"), ("intervalstyle", "postgres"),
    ("bytea_output", "hex"), ("extra_float_digits", "1"), ("client_encoding", "UTF8"),
)  # fmt: skip
"""Settings that the text forms below need."""
FIRST_USER_OID: Final = 16_384
"""The lowest id of a type that a database defines."""
SESSION_OPTIONS: Final = " ".join(f"-c {name}={value}" for name, value in TEXT_FORMAT_SETTINGS)


def _bytes(text: str) -> bytes:
    return bytes.fromhex(text.removeprefix("\\x"))


def _boolean(text: str) -> bool:
    return text in ("t", "true")


def _timestamptz(text: str) -> datetime:
    return datetime.fromisoformat(text).astimezone(UTC)


_BASE: Final[dict[int, tuple[int, Callable[[str], Any]]]] = {
    # For each type id: the id of its arrays (pg_type.dat), and the parser.
    16: (1000, _boolean),
    17: (1001, _bytes),
    20: (1016, int),
    21: (1005, int),
    23: (1007, int),
    26: (1028, int),
    114: (199, JsonText),
    700: (1021, float),
    701: (1022, float),
    1082: (1182, or_text(date.fromisoformat)),
    1083: (1183, or_text(time_of_day)),
    1114: (1115, or_text(datetime.fromisoformat)),
    1184: (1185, or_text(_timestamptz)),
    1700: (1231, Decimal),
    2950: (2951, UUID),
    3802: (3807, JsonText),
}
_TEXT: Final = {
    # Types that stay text, with their arrays, which become lists.
    18: 1002, 19: 1003, 25: 1009, 142: 143, 600: 1017, 650: 651, 790: 791, 829: 1040, 869: 1041,
    1042: 1014, 1043: 1015, 1186: 1187, 1266: 1270, 1560: 1561, 1562: 1563, 3904: 3905, 3906: 3907,
    3908: 3909, 3910: 3911, 3912: 3913, 3926: 3927,
}  # fmt: skip


class TypeTable:
    """Has a parser for each type, by its id. Types that a database defines can be added."""

    def __init__(self) -> None:
        self._converters: dict[int, Callable[[str], Any]] = {}
        known = _BASE | {base: (array, str) for base, array in _TEXT.items()}
        for base, (array, convert) in known.items():
            self._converters[base] = convert
            self._converters[array] = _array_of(convert)

    def add(self, oid: int, *, base: int, element: int) -> None:
        """Add a type.

        base: the type under a domain, or 0.
        element: the type in an array, or 0.
        """
        if base:
            self._converters[oid] = self.converter(base)
        elif element:
            self._converters[oid] = _array_of(self.converter(element))

    def converter(self, oid: int) -> Callable[[str], Any]:
        """Return the parser of a type. Unknown types stay text."""
        return self._converters.get(oid, str)


def _array_of(convert: Callable[[str], Any]) -> Callable[[str], Any]:
    from psycopg2 import DataError  # an optional dependency
    from psycopg2.extensions import STRINGARRAY, cursor

    # The parser writes into its cursor's memory, so None would be overwritten. A cursor without a
    # connection means UTF-8.
    unconnected = cursor.__new__(cursor)

    def converted(items: list[Any]) -> list[Any]:
        return [
            None if item is None else converted(item) if isinstance(item, list) else convert(item)
            for item in items
        ]

    def read(text: str) -> list[Any]:
        try:
            return converted(STRINGARRAY(text, unconnected))
        except DataError as error:
            raise ValueError(str(error)) from error

    return read
