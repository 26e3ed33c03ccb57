"""Gives texts their declared types, so that aggregates order and add them as their database does.

A CDC topic has intervals, enums and what Python's times cannot hold as text. Such a value stays a
`str` for the application's functions, and takes its type along through maps, joins and state.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable, Iterable, Mapping
from datetime import date, time
from decimal import Decimal
from fractions import Fraction
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.schemas import times
from aegis_cluster.schemas.catalog import MYSQL, POSTGRES
from aegis_cluster.wire.types import TypedText

if TYPE_CHECKING:
    from aegis_cluster.schemas.catalog import Column

INTERVAL = "interval"
MOMENT = "moment"
ENUM = "enum"
_TIMES: Final = ("date", "timestamp without time zone", "timestamp with time zone")
_TYPES: Final = {
    POSTGRES: {
        **dict.fromkeys(_TIMES, MOMENT),
        **{name: name for name in (INTERVAL, ENUM, "money", "inet", "citext", "pg_lsn")},
        "cidr": "inet", "time without time zone": "time", "time with time zone": "timetz",
    },
    # MySQL's MIN and MAX compare the members of an enum as text.
    MYSQL: {
        **dict.fromkeys(("date", "datetime", "timestamp"), MOMENT),
        "time": "time", "inet4": "inet", "inet6": "inet",
    },
}  # fmt: skip
_ENDLESS: Final = ("infinity", "-infinity")
_MONTH_DAYS: Final = 30
_DAY_US: Final = times.DAY_NS // 1000
_EPOCH_US: Final = date(1970, 1, 1).toordinal() * _DAY_US

TextTypes = Mapping[str, tuple[str, tuple[str, ...]]]
"""By column, the type of its texts and the members of an enum."""


def text_types(connector: str, columns: Iterable[Column]) -> TextTypes:
    types = _TYPES.get(connector, {})
    return {
        column.name: (types[column.base], column.members)
        for column in columns
        if column.base in types
    }


def with_types(row: dict[str, Any], types: TextTypes) -> dict[str, Any]:
    """Return a row whose texts have their types; the row itself if it has no such text."""
    typed = {
        name: _typed(value, *declared)
        for name, declared in types.items()
        if type(value := row.get(name)) in (str, list)
    }
    return row | typed if typed else row


def _typed(value: Any, kind: str, members: tuple[str, ...]) -> Any:
    if type(value) is list:
        return [_typed(item, kind, members) for item in value]
    if type(value) is not str or (kind == ENUM and value not in members):
        return value  # the enum has a label that is not known yet
    return TypedText(value, kind, members.index(value) if members else 0)


# ---- order


def sorted_as(text: TypedText) -> Any:
    """Return a value with the same order. Times become microseconds, as `ordering` counts them.
    Raises `TypeError`."""
    try:
        if text.type in (INTERVAL, MOMENT) and text in _ENDLESS:
            return Decimal(text)
        return _ORDERS[text.type](text)
    except ValueError:
        raise TypeError(f"the order of {str(text)!r:.80} is not known") from None


def _length(text: str) -> int:
    months, days, nanos = times.span_of(text)
    return (months * _MONTH_DAYS + days) * _DAY_US + nanos // 1000


def _moment(text: str) -> int:
    is_zero = text.startswith("0000-00-00")  # which MySQL allows
    return 0 if is_zero else _EPOCH_US + times.moment_of(text)[0] // 1000


def _address(text: str) -> tuple[int, ...]:
    address = ipaddress.ip_interface(text)
    network = address.network
    return address.version, int(network.network_address), network.prefixlen, int(address.ip)


_ORDERS: Final[dict[str, Callable[[Any], Any]]] = {
    INTERVAL: _length,
    MOMENT: _moment,
    ENUM: lambda member: member.place,
    "time": _length,
    "timetz": time.fromisoformat,
    "money": lambda text: int(re.sub(r"\D", "", text)) * (-1 if {*text} & {*"-("} else 1),
    "inet": _address,
    "citext": str.lower,
    "pg_lsn": lambda text: tuple(int(half, 16) for half in text.split("/")),
}


# ---- intervals, which have months, days and microseconds


def is_interval(value: Any) -> bool:
    """Whether this is a finite interval."""
    return type(value) is TypedText and value.type == INTERVAL and value not in _ENDLESS


def interval_sum(total: Any, interval: str, weight: int = 1) -> TypedText:
    """Add an interval to another one, or to 0."""
    if total != 0 and not is_interval(total):
        raise TypeError(f"an interval cannot be added to {total!r:.80}")
    parts = zip(times.span_of(total or "00:00"), times.span_of(interval), strict=True)
    months, days, nanos = (first + weight * other for first, other in parts)
    return _interval(months, days, nanos // 1000)


def interval_mean(total: str, count: int) -> TypedText:
    """Divide as PostgreSQL does: what is left of months becomes days, and of days time."""
    months, days, nanos = (Fraction(part, count) for part in times.span_of(total))
    spilled = round((months - int(months)) * _MONTH_DAYS, 6)
    rest = round((days - int(days) + spilled - int(spilled)) * _DAY_US)
    whole = int(Fraction(rest, _DAY_US))
    micros = round(nanos / 1000 + rest - whole * _DAY_US)
    return _interval(int(months), int(days) + whole + int(spilled), micros)


def _interval(months: int, days: int, micros: int) -> TypedText:
    """Write an interval as PostgreSQL does."""
    years = int(Fraction(months, 12))
    words = []
    plus = ""
    for count, unit in ((years, "year"), (months - 12 * years, "mon"), (days, "day")):
        if count:
            words.append(f"{plus * (count > 0)}{count} {unit}{'s' * (count != 1)}")
            plus = "+" * (count < 0)
    if micros or not words:
        clock = times.clock_text(abs(micros) * 1000)
        words.append(("-" if micros < 0 else plus) + (clock.rstrip("0") if "." in clock else clock))
    return TypedText(" ".join(words), INTERVAL)
