"""Conversion of written sizes and durations to bytes and milliseconds, and back.

Every duration follows one rule, which is `duration_ms`: a number of seconds, text with a unit, or a
`timedelta`. A text with two possible meanings is refused, such as a capital M, which may be minutes
or months.

Sizes are binary in every spelling ("1MB" = "1MiB" = 1,048,576 bytes), as in Kafka and PostgreSQL.
So "1MB" is exactly the default limit of a message.
"""

from __future__ import annotations

import re
from datetime import timedelta
from numbers import Real
from typing import Final, NamedTuple, TypeGuard

type Seconds = float | str | timedelta
"""A duration: 30, "30s", or a `timedelta`."""
type Span = str | timedelta
"""A duration that needs a unit, because a bare number could also be a timestamp."""
type Timeout = Seconds | None
"""The longest time that a call may take; None: its default."""
type Size = int | str
"""Bytes: 1024, or "1KB"."""

SIZE_ALLOWED: Final = 'a size such as "512KB", "1MB" or "2GB" (1 KB = 1024 bytes)'
DURATION_ALLOWED: Final = 'a duration such as "5ms", "30s", "10m", "12h" or "7d"'
SECONDS_ALLOWED: Final = f"{DURATION_ALLOWED}, or a number of seconds"
RATE_ALLOWED: Final = 'a rate such as "5/s", "100/m" or "3/10s", with a period from 1s to 31d'

_SIZE_UNITS: Final = {"": 1, "b": 1} | {
    spelling: 1024**power
    for power, letter in enumerate("kmgt", start=1)
    for spelling in (letter, f"{letter}b", f"{letter}ib")
}
_DURATIONS_MS: Final = (
    (604_800_000, ("w", "week", "weeks")),
    (86_400_000, ("d", "day", "days")),
    (3_600_000, ("h", "hr", "hrs", "hour", "hours")),
    (60_000, ("m", "min", "mins", "minute", "minutes")),
    (1_000, ("s", "sec", "secs", "second", "seconds")),
    (1, ("ms", "millisecond", "milliseconds")),
)
"""Units with their spellings, the longest unit first. `duration_text` uses the first spelling."""
_DURATION_UNITS_MS: Final = {name: length for length, names in _DURATIONS_MS for name in names}

_NUMBER: Final = r"(\d{1,15})(?:\.(\d{1,6}))?"
_SIZE: Final = re.compile(rf"\s*{_NUMBER}\s*([a-zA-Z]*)\s*")
_DURATION_PART: Final = re.compile(rf"\s*{_NUMBER}\s*([a-zA-Z]+)\s*")
_MONTHS_OR_MINUTES: Final = re.compile(r"\s*([\d.]{1,15})\s*M\s*")
_RATE: Final = re.compile(r"\s*([0-9]{1,9})\s*/\s*(\S.{0,30})")
_QUANTITY_MAX: Final = 2**62


class AmbiguousValue(ValueError):
    """A text with two possible meanings."""


def parse_size(value: object) -> int:
    """Convert "1MB" or a plain number to bytes. Raises ValueError for anything else."""
    if isinstance(value, int) and not isinstance(value, bool) and 0 <= value <= _QUANTITY_MAX:
        return value
    match = _SIZE.fullmatch(value) if isinstance(value, str) else None
    unit = _SIZE_UNITS.get(match[3].lower()) if match else None
    if match is None or unit is None:
        raise ValueError(f"{format_value(value)} is not {SIZE_ALLOWED}")
    return _checked(_times(match, unit), value, SIZE_ALLOWED)


def is_number(value: object) -> TypeGuard[float]:
    """Whether this is a real number, also one of NumPy. A bool and NaN are none."""
    return isinstance(value, Real) and not isinstance(value, bool) and value == value


def duration_ms(value: object) -> int:
    """Convert `Seconds` to the nearest millisecond. Raises the errors of `parse_duration`."""
    if not is_number(value):
        return parse_duration(value)
    if not 0 <= value <= _QUANTITY_MAX // 1000:
        raise ValueError(f"{format_value(value)} is not {SECONDS_ALLOWED} from 0 on")
    return round(float(value) * 1000)


def number_from_text(text: str) -> float | str:
    """Read the number in a command's option or a variable, where all is text. Other text stays."""
    return float(text) if re.fullmatch(rf"\s*{_NUMBER}\s*", text) else text


def parse_duration(value: object) -> int:
    """Convert a `Span`, such as "30s", "7 days" or "1h30m", to milliseconds. A `timedelta` is
    rounded. Raises ValueError for anything else, and `AmbiguousValue` for "6M"."""
    if isinstance(value, timedelta):
        if value < timedelta(0):
            raise ValueError(f"{format_value(value)} is not {DURATION_ALLOWED}, but negative")
        return round(value / timedelta(milliseconds=1))
    if isinstance(value, str) and (match := _MONTHS_OR_MINUTES.fullmatch(value)):
        raise AmbiguousValue(
            f'{format_value(value)} may be minutes or months; write "{match[1]}min", or the months'
            " in days"
        )
    total = 0
    longer = _QUANTITY_MAX
    at = 0
    text = value if isinstance(value, str) else ""
    while at < len(text):
        part = _DURATION_PART.match(text, at)
        unit = _DURATION_UNITS_MS.get(part[3].lower(), longer) if part else longer
        if part is None or unit >= longer:  # "30m 1h" is probably a mistake
            break
        total += _checked(_times(part, unit), value, DURATION_ALLOWED)
        longer = unit
        at = part.end()
    if not text or at < len(text):
        raise ValueError(f"{format_value(value)} is not {DURATION_ALLOWED}")
    return total


def _times(match: re.Match[str], unit: int) -> int | None:
    """The number in `match` times `unit`; None if that is not a whole number. Uses no floats, so
    nothing is rounded."""
    decimals = match[2] or ""
    whole, rest = divmod(int(match[1] + decimals) * unit, int("1" + "0" * len(decimals)))
    return None if rest else whole


def _checked(amount: int | None, value: object, allowed: str) -> int:
    if amount is None or amount > _QUANTITY_MAX:
        raise ValueError(f"{format_value(value)} is not {allowed}, in whole units")
    return amount


class Rate(NamedTuple):
    """A number of events in a period."""

    count: int  # type: ignore[assignment] # hides tuple.count
    period_ms: int

    @classmethod
    def of(cls, value: object) -> Rate:
        """Read "100/m" or "3/10s". Raises ValueError for anything else."""
        match = _RATE.fullmatch(value) if isinstance(value, str) else None
        if match is not None:
            period_ms = parse_duration(match[2] if match[2][0].isdigit() else f"1{match[2]}")
            if int(match[1]) and 1_000 <= period_ms <= 31 * 86_400_000:
                return cls(int(match[1]), period_ms)
        raise ValueError(f"{format_value(value)} is not {RATE_ALLOWED}")

    def __str__(self) -> str:
        return f"{self.count}/{re.sub(r'^1(?=[a-z]$)', '', duration_text(self.period_ms))}"


def size_text(size: int) -> str:
    """Write a size as exact text that `parse_size` reads: "1MB", "1536B"."""
    power = max(power for power in range(5) if size % 1024**power == 0) if size else 0
    return f"{size // 1024**power}{'BKMGT'[power]}{'B' if power else ''}"


def duration_text(length_ms: int) -> str:
    """Write a duration as exact text that `parse_duration` reads: "7d", "1h30m"."""
    parts = []
    for length, names in _DURATIONS_MS[1:]:
        count, length_ms = divmod(length_ms, length)
        if count:
            parts.append(f"{count}{names[0]}")
    return "".join(parts) or "0s"


def seconds_text(value: object) -> str:
    """Write a caller's `Seconds` with a unit."""
    return f"{value} s" if is_number(value) else str(value)


def format_value(value: object) -> str:
    """A value as it is written in a file, shortened to fit a sentence."""
    if isinstance(value, bool):
        return str(value).lower()
    text = f'"{value}"' if isinstance(value, str) else str(value)
    return text if len(text) <= 80 else f"{text[:77]}…"


def rough_size(value: int) -> str:
    """A number of bytes, roughly, in the units of the settings: 1 KB is 1,024 bytes."""
    power = next((power for power in range(4) if value < 1000 * 1024**power), 4)
    figure = value / 1024**power
    unit = ("B", "KB", "MB", "GB", "TB")[power]
    return f"{figure:.{1 if power and figure < 99.95 else 0}f} {unit}"


def rough_duration(ms: int) -> str:
    """A duration in words, roughly."""
    if ms < 10_000:
        return f"{ms / 1000:.1f} s"
    if ms < 120_000:
        return f"{ms // 1000} s"
    if ms < 7_200_000:
        return f"{ms // 60_000} min"
    return f"{ms // 3_600_000} h" if ms < 172_800_000 else f"{ms // 86_400_000} d"
