"""Checks of arguments: each returns the argument, or raises a `Misuse` that says what to give.

The rule it protects: a wrong argument is refused at the call. It never causes an `AttributeError`
deep inside, is never sent, and never breaks a shared object such as a producer.
"""

from __future__ import annotations

import operator
from collections.abc import Awaitable, Iterable
from datetime import timedelta
from typing import Any, Final

from aegis_cluster.basics.quantities import AmbiguousValue, is_number, parse_duration
from aegis_cluster.basics.text.suggestions import is_series, iterable_hint
from aegis_cluster.errors import Misuse

_NUMBERS: Final = (int, float)
INTEGER_MAX: Final = 2**63 - 1
"""The largest number that fits a message."""
SECONDS_MAX: Final = 366 * 86_400.0
"""A year. Longer timeouts are reduced to it, so that every clock can add them to the present
time."""


def instance[T](value: T, kind: type[Any], what: str, hint: str) -> T:
    """Return `value` if it is a `kind`. Raises `Misuse`.

    what: the name of the argument.
    hint: the end of the message, which says what to give.
    """
    if isinstance(value, kind):
        return value
    what_to_do = "await it first" if isinstance(value, Awaitable) else hint
    raise Misuse(f"{what} is {_given(value)}; {what_to_do}.")


def subclass(value: object, base: type[Any], what: str) -> None:
    """Check that `value` is a class derived from `base`. Raises `Misuse`."""
    if not (isinstance(value, type) and issubclass(value, base)):
        raise Misuse(f"{what} is {_given(value)}; give a class derived from {base.__name__}.")


def engine[T](value: T, taker: str, otherwise: str = "") -> T:
    """Return `value` if it is an asyncio client (`StreamingEngine`), and not a blocking one of
    `aegis_cluster.sync`. Raises `Misuse`.

    taker: the class that needs it.
    otherwise: what else it takes.
    """
    if isinstance(getattr(value, "is_embedded", None), bool):
        return value
    if type(value).__module__.startswith("aegis_cluster.sync"):
        raise Misuse(
            f"The engine is a blocking one, and this {taker} is for asyncio. Import {taker} from"
            " aegis_cluster.sync, too."
        )
    what_to_do = (
        "await it first" if isinstance(value, Awaitable) else f"give a StreamingEngine{otherwise}"
    )
    raise Misuse(f"engine is {_given(value)}; {what_to_do}.")


def name(value: str, what: str = "topic") -> str:
    """Return `value` if it can be the name of a topic or group. Raises `Misuse` if it is not text
    that UTF-8 can encode."""
    text: str = instance(value, str, what, "give its name, as text")
    if not is_unicode(text):
        raise Misuse(f"{what} is {text!r}; half a surrogate pair cannot be part of a name.")
    return str.__str__(text)  # also of a subclass, such as a `StrEnum`


def is_unicode(text: str) -> bool:
    """Whether text can be encoded as UTF-8. Half a surrogate pair cannot."""
    if text.isascii():
        return True
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True


def integer(value: Any, what: str, *, least: int) -> int:
    """Return `value` as an integer from `least` to `INTEGER_MAX`. Raises `Misuse`."""
    try:
        if isinstance(value, bool):
            raise TypeError
        number = operator.index(value)
    except TypeError:
        raise Misuse(f"{what} is {_given(value)}; give a whole number.") from None
    if number < least:
        raise Misuse(f"{what} is {number}; give {least} or more.")
    if number > INTEGER_MAX:
        raise Misuse(f"{what} is {number}; give {INTEGER_MAX} or less.")
    return number


def seconds(value: Any, what: str = "timeout") -> float:
    """Convert `Seconds` to a number, a year at most. A negative timeout has passed already. Raises
    `Misuse`."""
    if type(value) in _NUMBERS and value == value:  # the usual case, in every call
        return min(value, SECONDS_MAX)
    if isinstance(value, timedelta):
        return min(value.total_seconds(), SECONDS_MAX)
    try:
        return min(float(value) if is_number(value) else parse_duration(value) / 1000, SECONDS_MAX)
    except AmbiguousValue as error:
        raise Misuse(f"{what}: {error}.") from None
    except ValueError:
        hint = 'give seconds, as a number, or a duration such as "30s"'
        raise Misuse(f"{what} is {_given(value)}; {hint}.") from None


def iterable(value: Any, what: str, hint: str) -> Iterable[Any]:
    """Return `value` if it is a series of values. Text, mappings and tables are refused, although
    Python can iterate over them. Raises `Misuse`."""
    if is_series(value):
        series: Iterable[Any] = value
        return series
    raise Misuse(f"{what} is {_given(value)}; {iterable_hint(value) or hint}.")


def _given(value: object) -> str:
    """A value and its type, shortened to fit a sentence."""
    if value is None:
        return "None"
    shown = " ".join(repr(value).split())  # tables have many lines
    shown = shown if len(shown) <= 60 else f"{shown[:57]}…"
    return f"{shown} ({type(value).__name__})"
