"""Reads the event time of records, from a field or by a function."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from datetime import datetime, timedelta
from math import floor
from typing import Any, Final

from aegis_cluster.basics.options import invalid_option
from aegis_cluster.client.message import EPOCH, from_ms, to_ms
from aegis_cluster.client.user_functions import call_sync, is_async, keep_result
from aegis_cluster.errors import Misuse
from aegis_cluster.wire.codec import codec
from aegis_cluster.wire.json_batches import Fields
from aegis_cluster.wire.models.kinds import is_model


class ProcessingTime:
    """Selects the moment of processing as event time."""

    def __repr__(self) -> str:
        return "PROCESSING_TIME"


PROCESSING_TIME: Final = ProcessingTime()
"""`source(topic, timestamp=PROCESSING_TIME)` uses the worker's clock as event time. The clock then
determines the windows, so a replay gives other windows."""
TIME_MS_MIN = -62_135_596_800_000
TIME_MS_MAX = 253_402_300_799_999
"""The years 1 to 9999, which a `datetime` can represent."""
_MILLISECOND: Final = timedelta(milliseconds=1)
_HALF_MICROSECOND_MS: Final = 0.0005
"""Added before rounding down, because the float 1.001 is just below that number."""
_NUMBERS: Final = (float, int)


def time_reader(timestamp: object) -> Callable[[Any], int] | None:
    """Return a function that reads milliseconds since 1970 from a value. None: use the message's
    own timestamp, or the clock.

    Raises `ConfigError`. The returned function raises `Misuse`.
    """
    if timestamp is None or timestamp is PROCESSING_TIME:
        return None
    if isinstance(timestamp, str):
        return _field_reader(timestamp)
    if callable(timestamp) and not is_async(timestamp):
        function: Callable[[Any], Any] = timestamp
        return lambda value: milliseconds(
            call_sync(keep_result, function, value), "what timestamp() returned"
        )
    raise invalid_option(
        "timestamp", timestamp, "the name of a field, or a function of the value that is not async"
    )


def _field_reader(name: str) -> Callable[[Any], int]:
    what = f"field {name!r}"

    def read(value: Any) -> int:
        if (isinstance(value, dict) and name in value) or isinstance(value, Fields):
            return milliseconds(value[name], what)
        if is_model(type(value)) and hasattr(value, name):
            return milliseconds(getattr(value, name), what)
        raise Misuse(f"The record has no time field {name!r}: {value!r:.200}.")

    return read


def moment_of(time_ms: int) -> datetime:
    """Return the nearest time that a `datetime` can represent. A window may begin before the year
    1."""
    return from_ms(min(max(time_ms, TIME_MS_MIN), TIME_MS_MAX))


def message_time(time_ms: int) -> int:
    """Return a message's own timestamp. Raises `Misuse` if it is not a valid time in
    milliseconds."""
    if TIME_MS_MIN <= time_ms <= TIME_MS_MAX:
        return time_ms
    raise Misuse(f"The message's timestamp, {time_ms} ms, is not in the years 1 to 9999.")


def all_milliseconds(moments: list[Any]) -> list[int] | None:
    """Return the `milliseconds` of valid times; None if each one has to be looked at."""
    if times := codec.seconds_to_ms(moments, TIME_MS_MIN, TIME_MS_MAX):
        return times
    kinds = set(map(type, moments))
    if kinds not in ({str}, {datetime}):
        return None
    try:
        times = _of_texts(moments) if str in kinds else _of_times(moments)
        return times if min(times) > TIME_MS_MIN and max(times) < TIME_MS_MAX else None
    except Exception:  # noqa: BLE001 - a time zone may be the application's
        return None


def _of_times(moments: Iterable[datetime]) -> list[int]:
    return [(moment - EPOCH) // _MILLISECOND for moment in moments]


def _of_texts(texts: list[str]) -> list[int]:
    """Records of a batch often have the same second or hour, which is parsed once."""
    distinct = set(texts)
    if 2 * len(distinct) > len(texts):
        return _of_times(map(datetime.fromisoformat, texts))
    times = dict(zip(distinct, _of_times(map(datetime.fromisoformat, distinct)), strict=True))
    return list(map(times.__getitem__, texts))


def milliseconds(moment: Any, what: str) -> int:
    """Convert seconds since 1970, an aware `datetime`, or its ISO 8601 text to milliseconds. Raises
    `Misuse`."""
    if isinstance(moment, _NUMBERS) and type(moment) is not bool:
        time_ms = moment * 1000
        if not TIME_MS_MIN <= time_ms <= TIME_MS_MAX:  # also true for NaN
            hint = (
                " If these are milliseconds, divide them by 1000." if moment <= TIME_MS_MAX else ""
            )
            raise Misuse(
                f"{what} is {moment!r} seconds, which is not in the years 1 to 9999.{hint}"
            )
        return floor(time_ms + _HALF_MICROSECOND_MS)
    if isinstance(moment, str):
        try:
            moment = datetime.fromisoformat(moment)
        except ValueError:
            raise Misuse(f"{what} is {moment!r:.80}, which is not an ISO 8601 time.") from None
    if isinstance(moment, datetime):
        if moment.tzinfo is None:
            raise Misuse(f"{what} is {moment.isoformat()}, which has no time zone.")
        return to_ms(moment)
    raise Misuse(f"{what} is {moment!r:.80}; use seconds since 1970 or a datetime.")
