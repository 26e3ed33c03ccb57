"""Dates, times and durations between text and numbers, also those that Python's types lack.

Avro, Protobuf and databases have nanoseconds, months, and years after 9999. Every function that
reads text raises `ValueError`.
"""

from __future__ import annotations

import re
from datetime import date
from typing import Final

SECOND_NS: Final = 10**9
DAY_NS: Final = 86_400 * SECOND_NS
_EPOCH: Final = date(1970, 1, 1).toordinal()
_CYCLE_YEARS: Final = 400
_CYCLE_DAYS: Final = 146_097
"""The calendar repeats itself after so many."""

_SECONDS: Final = r"\d+(?:\.\d{1,9})?"
_DATE: Final = re.compile(r"([+-]?\d{4,12})-(\d\d)-(\d\d)( BC)?")
_CLOCK: Final = re.compile(r"(\d\d+):([0-5]\d)(?::([0-5]\d(?:\.\d{1,9})?))?")
_MOMENT: Final = re.compile(r"([+-]?[\d-]+)(?:[Tt ]([\d:.]+)([Zz]|[+-][\d:]{2,8})?)?( BC)?")
_ISO_SPAN: Final = re.compile(
    r"([+-]?)P(?=.)(?:(\d+)Y)?(?:(\d+)M)?(?:(\d+)W)?(?:(\d+)D)?"
    rf"(?:T(?:(\d+)H)?(?:(\d+)M)?(?:({_SECONDS})S)?)?"
)
_PROTOBUF_SPAN: Final = re.compile(rf"(-?)({_SECONDS})s")
_POSTGRES_SPAN: Final = re.compile(
    r"(?=.)(?:([+-]?\d+) years? ?)?(?:([+-]?\d+) mons? ?)?(?:([+-]?\d+) days? ?)?"
    r"(?:([+-]?)(\d+:[\d:.]+))?"
)


def date_text(days: int) -> str:
    """Return the date that is so many days after 1970-01-01."""
    cycles, rest = divmod(days + _EPOCH - 1, _CYCLE_DAYS)
    day = date.fromordinal(rest + 1)
    year = day.year + cycles * _CYCLE_YEARS
    return (f"{year:04}" if 0 <= year <= 9999 else f"{year:+05}") + day.isoformat()[4:]


def clock_text(nanos: int) -> str:
    seconds, rest = divmod(nanos, SECOND_NS)
    fraction = f".{rest:09}".removesuffix("000") if rest else ""
    return f"{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}{fraction}"


def moment_text(nanos: int) -> str:
    days, rest = divmod(nanos, DAY_NS)
    return f"{date_text(days)}T{clock_text(rest)}"


def days_of(text: str) -> int:
    year, month, day, bc_suffix = _parts(_DATE, text, "date")
    cycles, rest = divmod(-int(year) if bc_suffix else int(year) - 1, _CYCLE_YEARS)
    return date(rest + 1, int(month), int(day)).toordinal() + cycles * _CYCLE_DAYS - _EPOCH


def clock_of(text: str) -> int:
    """The nanoseconds since midnight."""
    if (nanos := _hours(text)) > DAY_NS:
        raise ValueError(f"{text!r:.60} is no time of day")
    return nanos


def moment_of(text: str) -> tuple[int, bool]:
    """The nanoseconds since 1970, and whether the text has an offset from UTC."""
    day, clock, zone, bc_suffix = _parts(_MOMENT, text, "timestamp")
    nanos = days_of(day + bc_suffix) * DAY_NS + clock_of(clock or "00:00")
    if digits := zone[1:].replace(":", ""):
        offset = clock_of(f"{digits[:2]}:{digits[2:4] or '00'}:{digits[4:] or '00'}")
        nanos -= _sign(zone[0]) * offset
    return nanos, bool(zone)


def span_of(text: str) -> tuple[int, int, int]:
    """The months, days and nanoseconds of a duration, as ISO 8601, Protobuf or PostgreSQL has it.
    In ISO 8601 a year without months is 365 days, since Pydantic writes them so."""
    if match := _PROTOBUF_SPAN.fullmatch(text):
        days, nanos = divmod(_seconds(match[2]), DAY_NS)
        return 0, _sign(match[1]) * days, _sign(match[1]) * nanos
    if match := _POSTGRES_SPAN.fullmatch(text):
        years, months, days = map(int, match.groups("0")[:3])
        return 12 * years + months, days, _sign(match[4]) * _hours(match[5] or "00:00")
    minus, *counts, seconds = _parts(_ISO_SPAN, text, "duration")
    years, months, weeks, days, hours, minutes = (_sign(minus) * int(n or 0) for n in counts)
    nanos = (hours * 60 + minutes) * 60 * SECOND_NS + _sign(minus) * _seconds(seconds)
    days += 7 * weeks
    return (12 * years + months, days, nanos) if counts[1] else (0, 365 * years + days, nanos)


def _hours(text: str) -> int:
    hours, minutes, seconds = _parts(_CLOCK, text, "time")
    return (int(hours) * 60 + int(minutes)) * 60 * SECOND_NS + _seconds(seconds)


def _seconds(text: str) -> int:
    whole, _, fraction = text.partition(".")
    return int(whole + fraction.ljust(9, "0"))


def _sign(text: str | None) -> int:
    return -1 if text == "-" else 1


def _parts(pattern: re.Pattern[str], text: str, what: str) -> tuple[str, ...]:
    if (match := pattern.fullmatch(text)) is None:
        raise ValueError(f"{text!r:.60} is no {what}")
    return match.groups("")
