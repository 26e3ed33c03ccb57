"""Defines the kinds of windows over event time, as plain values.

Tumbling(size): one after the other. A bare duration means this. They begin at multiples of the
    size since 1970 in UTC: hours and days as expected, weeks on Thursdays.
    `Tumbling(timedelta(days=1), zone="Europe/Berlin")` are local days, of 23 to 25 hours;
    `Tumbling(timedelta(days=7), offset=timedelta(days=4))` are weeks that begin on Mondays.
Hopping(size, every): overlapping windows of one size. One begins at each multiple of `every` since
    1970 in UTC.
Sliding(size): one for each distinct time of a key's records. It contains that record, and those of
    the time `size` before it (`size` excluded).
Session(gap): records that lie no further apart than `gap`. It ends `gap` after its last record.

Durations are a `timedelta`, or text such as "5m".
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, timedelta
from math import gcd
from typing import TYPE_CHECKING, Any, Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from aegis_cluster.basics.options import invalid_option
from aegis_cluster.basics.quantities import SECONDS_ALLOWED, AmbiguousValue, duration_ms, is_number
from aegis_cluster.errors import ConfigError
from aegis_cluster.stream.event_time import moment_of

if TYPE_CHECKING:
    from datetime import datetime

    from aegis_cluster.basics.quantities import Seconds


_DAY_MS: Final = 86_400_000


def span_ms(value: Seconds, name: str, *, least: int = 1) -> int:
    """Return a duration in whole milliseconds. Raises `ConfigError`."""
    allowed = f"{SECONDS_ALLOWED}, {least} ms or more"
    try:
        milliseconds = duration_ms(value)
    # The duration is ambiguous.
    except AmbiguousValue as error:
        raise ConfigError(f"{name}: {error}.", key=name) from error
    except ValueError as error:
        raise invalid_option(name, value, allowed) from error
    if milliseconds < least:
        raise invalid_option(name, value, allowed)
    return milliseconds


def _keep_span(window: object, field: str, name: str, *, least: int = 1) -> int:
    """Check a duration of a window, and return its milliseconds. It is kept as a `timedelta`, so
    that the window is the same, and finds its state, however it was written."""
    length_ms = span_ms(getattr(window, field), name, least=least)
    if length_ms > timedelta.max // timedelta(milliseconds=1):
        raise invalid_option(name, getattr(window, field), "a shorter duration")
    object.__setattr__(window, field, timedelta(milliseconds=length_ms))
    return length_ms


@dataclass(frozen=True, slots=True)
class Tumbling:
    """Windows of one size, one after the other.

    offset: the time from 1970 to the beginning of a window.
    zone: the time zone, such as `"Europe/Berlin"`, for sizes in whole days; None: UTC.
    """

    size: Seconds
    offset: Seconds = timedelta(0)
    zone: str | None = None

    def __post_init__(self) -> None:
        size_ms = _keep_span(self, "size", "window size")
        if _keep_span(self, "offset", "offset", least=0) >= size_ms:
            raise invalid_option("offset", self.offset, f"less than the window size, {self.size}")
        if self.zone is None:
            return
        if size_ms % _DAY_MS:
            raise invalid_option("window size", self.size, "whole days, because zone= is set")
        try:
            ZoneInfo(self.zone)
        except (ValueError, TypeError, OSError, ZoneInfoNotFoundError) as error:
            allowed = "a time zone such as 'Europe/Berlin'; if there are none, install tzdata"
            raise invalid_option("zone", self.zone, allowed) from error

    def __str__(self) -> str:
        begins = f" from {self.offset}" if self.offset else ""
        return f"tumbling {self.size}{begins}{f' in {self.zone}' if self.zone else ''}"


@dataclass(frozen=True, slots=True)
class Hopping:
    """Windows of one size that overlap: a new one begins each `every`."""

    size: Seconds
    every: Seconds

    def __post_init__(self) -> None:
        if _keep_span(self, "every", "every") > _keep_span(self, "size", "window size"):
            raise invalid_option("every", self.every, f"at most the window size, {self.size}")

    def __str__(self) -> str:
        return f"hopping {self.size} every {self.every}"


@dataclass(frozen=True, slots=True)
class Sliding:
    """A window for each distinct time of a key's records, with the records of the last `size`."""

    size: Seconds

    def __post_init__(self) -> None:
        _keep_span(self, "size", "window size")

    def __str__(self) -> str:
        return f"sliding {self.size}"


@dataclass(frozen=True, slots=True)
class Session:
    """A window of a key's records that lie no further apart than `gap`."""

    gap: Seconds

    def __post_init__(self) -> None:
        _keep_span(self, "gap", "gap")

    def __str__(self) -> str:
        return f"session, gap {self.gap}"


class Calendar:
    """Computes where windows begin and end, if these are not simply multiples of a size in UTC."""

    def __init__(self, kind: Tumbling) -> None:
        self._size = span_ms(kind.size, "window size")
        self._offset = span_ms(kind.offset, "offset", least=0)
        self._zone = ZoneInfo(kind.zone) if kind.zone else UTC
        self.pane_ms = gcd(self._size, self._offset, 1_000 if kind.zone else 0)
        """Windows begin at multiples of this. Zones are whole seconds apart."""
        self._start = self._end = 0
        """The start and end of the window that was found last."""

    def end_of(self, time: int) -> int:
        """Return the end of the window that contains a time."""
        if not self._start <= time < self._end:
            self._find(time)
        return self._end

    def start_of(self, end: int) -> int:
        """Return the start of the window with this end."""
        if end != self._end:
            self._find(end - 1)
        return self._start

    def _find(self, time: int) -> None:
        number = (time + self._ahead_of_utc(time) - self._offset) // self._size
        while self._begin(number) > time:  # the estimate may be too high around a change of clocks
            number -= 1
        while self._begin(number + 1) <= time:
            number += 1
        self._start = self._begin(number)
        self._end = self._begin(number + 1)

    def _begin(self, number: int) -> int:
        local = number * self._size + self._offset
        return local - self._ahead_of_utc(local)

    def _ahead_of_utc(self, local: int) -> int:
        """Return the zone's UTC offset in milliseconds when local clocks show this time."""
        offset = moment_of(local).replace(tzinfo=self._zone).utcoffset()
        return (offset or timedelta(0)) // timedelta(milliseconds=1)


type WindowKind = Tumbling | Hopping | Sliding | Session


def window_kind(value: object) -> WindowKind:
    """Return the kind of window for an argument of `window()`. Raises `ConfigError`."""
    if isinstance(value, timedelta | str) or is_number(value):
        return Tumbling(value)
    if isinstance(value, Tumbling | Hopping | Sliding | Session):
        return value
    raise invalid_option(
        "window", value, 'a duration such as "5m", Tumbling, Hopping, Sliding or Session'
    )


class Window(list[Any]):
    """The values of one window of one key, in event-time order. Values of the same time are in the
    order of arrival.

    start: the first moment of the window, end: the first moment after it (UTC).
    key: the window's key.
    """

    __slots__ = ("_end_ms", "_start_ms", "key")

    def __init__(self, values: list[Any], key: Any, start_ms: int, end_ms: int) -> None:
        super().__init__(values)
        self.key = key
        self._start_ms = start_ms
        self._end_ms = end_ms

    @property
    def start(self) -> datetime:
        """The window's first moment, in UTC."""
        return moment_of(self._start_ms)

    @property
    def end(self) -> datetime:
        """The first moment after the window, in UTC."""
        return moment_of(self._end_ms)
