"""Defines aggregates that are updated record by record.

So a window stores one small value and not its records. The rule it protects: the result does not
depend on the order in which records arrived. Therefore sums and averages of floats are exact until
they are read (Shewchuk 1997, as in `math.fsum`). As in SQL, the built-in aggregates skip nulls.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from decimal import Context, Decimal, Inexact
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.options import invalid_option
from aegis_cluster.client.user_functions import call_sync, copy_result, is_async, keep_result
from aegis_cluster.limits import STREAM_COLLECTED_MAX
from aegis_cluster.stream.common.declared import interval_mean, interval_sum, is_interval
from aegis_cluster.stream.common.ordering import ascending
from aegis_cluster.stream.errors import WindowTooLarge
from aegis_cluster.wire.copies import copy_value
from aegis_cluster.wire.models.kinds import field_getter
from aegis_cluster.wire.payload import base_value
from aegis_cluster.wire.types import TypedText, type_name
from aegis_cluster.wire.values import pack_record

if TYPE_CHECKING:
    By = str | Callable[[Any], Any] | None


_DECIMALS: Final = Context(prec=150_000, traps=[Inexact])
"""As many digits as PostgreSQL has. Python's default rounds to 28."""
_MEAN_DIGITS: Final = 28
EXACT_MAX: Final = 2**53
"""The limit up to which a float can represent every integer."""


class Aggregator:
    """The base class of aggregates. Subclass it for an aggregate of your own.

    The value that `add` returns is stored in the state. So it has to be JSON-like, bytes, tuple,
    set, datetime, date, timedelta, Decimal or a model.
    """

    @property
    def form(self) -> str:
        """A name for the form of the state. A processor rejects state of another form. It is for
        this package."""
        return type(self).__name__

    def initial(self) -> Any:
        """Return the state of a window without records."""
        raise NotImplementedError

    def add(self, state: Any, value: Any) -> Any:
        """Return the state after one more record."""
        raise NotImplementedError

    def add_at(self, state: Any, value: Any, time_ms: int) -> Any:
        """Call `add`. Override this if the aggregate needs the event time of a stream's records."""
        return self.add(state, value)

    def remove(self, state: Any, value: Any) -> Any:
        """Return the state without a row that was added. This is optional: without it, a table's
        group is computed again from all its rows whenever one is updated or deleted."""
        raise NotImplementedError

    def result(self, state: Any) -> Any:
        """Return the result for a state."""
        return state

    def _fields_read(self, role: str) -> dict[str, str]:
        """Return the fields that it reads by name, each under its label in error messages."""
        return {}


def _reader(by: By) -> Callable[[Any], Any]:
    if by is None:
        return _itself
    if isinstance(by, str):
        return field_getter(by)
    if callable(by) and not is_async(by):
        return by
    raise invalid_option("by", by, "the name of a field, or a function that is not async")


def _itself(value: Any) -> Any:
    return value


class _By(Aggregator):
    """Reads one number of each record: a field, the result of a function, or the value itself."""

    _by: By = None

    def __init__(self, by: By = None) -> None:
        self._by = by
        self._read = _reader(by)

    def _term_of(self, value: Any) -> Any:
        by = self._by
        return call_sync(copy_result, by, value) if callable(by) else self._read(value)

    def _fields_read(self, role: str) -> dict[str, str]:
        return {role: self._by} if isinstance(self._by, str) else {}

    def initial(self) -> Any:
        return None


class Count(_By):
    """Counts records; with a field or a function, only those for which it is not None."""

    def initial(self) -> int:
        return 0

    def add(self, state: int, value: Any) -> int:
        return state + 1 if self._by is None or self._term_of(value) is not None else state


class Sum(_By):
    """Adds numbers or durations, exactly. A sum with floats is a float that is rounded once. None
    if there are only nulls."""

    def initial(self) -> Any:
        return None if type(self) is Sum else 0  # a subclass may add to it by itself

    def add(self, state: Any, value: Any) -> Any:
        number = self._term_of(value)
        return state if number is None else exact_add(0 if state is None else state, number)

    def result(self, state: Any) -> Any:
        return exact_sum(state)


class Avg(_By):
    """Computes the mean; None if there are only nulls."""

    def initial(self) -> Any:
        return [0, 0]

    def add(self, state: Any, value: Any) -> Any:
        count, total = state
        number = self._term_of(value)
        return state if number is None else [count + 1, exact_add(total, number)]

    def result(self, state: Any) -> Any:
        count, total = state
        return mean(exact_sum(total), count) if count else None


class Min(_By):
    """Finds the smallest value; None if there are only nulls."""

    def add(self, state: Any, value: Any) -> Any:
        number = self._term_of(value)
        is_new = number is not None and (state is None or _is_below(number, state))
        return _kept(number) if is_new else state


class Max(_By):
    """Finds the largest value; None if there are only nulls. NaN is the largest number."""

    def add(self, state: Any, value: Any) -> Any:
        number = self._term_of(value)
        is_new = number is not None and (state is None or _is_below(state, number))
        return _kept(number) if is_new else state


def _is_below(first: Any, other: Any) -> bool:
    """Compare in SQL's order, and the application's own classes by their operator."""
    if type(first) is type(other) is str:
        return first < other
    is_plain = {type(first), type(other)}.isdisjoint((TypedText, list, tuple))
    if is_plain and first == first and other == other:
        with suppress(TypeError):
            return bool(first < other)
    try:
        return ascending(first) < ascending(other)
    except TypeError:
        return bool(first < other)


def _kept(value: Any) -> Any:
    return value if type(value) is TypedText else base_value(value)


class _Ordered(_By):
    """Keeps values in the order of event time, or of `order_by`, each as [position, value]."""

    def __init__(self, by: By = None, *, order_by: By = None) -> None:
        super().__init__(by)
        self.order_by = order_by
        self._read_order = _reader(order_by)

    @property
    def form(self) -> str:
        return type(self).__name__ + ("" if self.order_by is None else " in order")

    def _fields_read(self, role: str) -> dict[str, str]:
        order = {f"{role}'s order": self.order_by} if isinstance(self.order_by, str) else {}
        return super()._fields_read(role) | order

    def add(self, state: Any, value: Any) -> Any:
        return self.add_at(state, value, 0)

    def add_at(self, state: Any, value: Any, time_ms: int) -> Any:
        term = self._term_of(value)
        order: Any = time_ms
        if self.order_by is not None:
            order = call_sync(keep_result, self._read_order, value)
        if term is None or order is None:
            return state
        if self.order_by is not None:  # the values break ties, since rows have no order of arrival
            order = ascending(order) + pack_record(term)
        return self._with(state, [order, copy_value(term)])

    def _with(self, state: Any, entry: list[Any]) -> Any:
        raise NotImplementedError

    def result(self, state: Any) -> Any:
        return None if state is None else copy_value(state[1])


class First(_Ordered):
    """Finds the value with the earliest event time; None if there are only nulls.

    order_by: a field or a function that takes the place of event time. Tables need it.
    """

    def _with(self, state: Any, entry: list[Any]) -> Any:
        return entry if state is None or entry[0] < state[0] else state


class Last(_Ordered):
    """Finds the value with the latest event time; None if there are only nulls.

    order_by: as in `First`.
    """

    def _with(self, state: Any, entry: list[Any]) -> Any:
        return entry if state is None or entry[0] >= state[0] else state


class Collect(_Ordered):
    """Lists the values that are not null, in the order of event time.

    order_by: as in `First`.
    limit: the most values; one more fails with `WindowTooLarge`.
    """

    def __init__(
        self, by: By = None, *, order_by: By = None, limit: int = STREAM_COLLECTED_MAX
    ) -> None:
        super().__init__(by, order_by=order_by)
        if type(limit) is not int or limit < 1:
            raise invalid_option("limit", limit, "1 or more")
        self._limit = limit

    def initial(self) -> list[Any]:
        return []

    def _with(self, state: list[Any], entry: list[Any]) -> list[Any]:
        if len(state) >= self._limit:
            raise WindowTooLarge(
                f"Collect() has more than {self._limit} values for one key: use smaller windows or"
                " groups, or a larger limit=.",
                limit=self._limit,
            )
        index = bisect_right(state, entry[0], key=itemgetter(0))
        return [*state[:index], entry, *state[index:]]

    def result(self, state: list[Any]) -> list[Any]:
        return [copy_value(value) for _, value in state]


def needs_time(aggregator: Aggregator) -> bool:
    """Whether a built-in aggregate goes by event time, which the rows of a table lack."""
    if isinstance(aggregator, Together):
        return any(map(needs_time, aggregator.parts.values()))
    return isinstance(aggregator, _Ordered) and aggregator.order_by is None


@dataclass(frozen=True)
class Reduce(Aggregator):
    """Combines values by `combine(so far, value)` in the order of arrival, beginning with the first
    value."""

    combine: Callable[[Any, Any], Any]

    def __post_init__(self) -> None:
        if is_async(self.combine):
            raise invalid_option("reduce", self.combine, "a function that is not async")

    def initial(self) -> list[Any]:
        return []

    def add(self, state: list[Any], value: Any) -> list[Any]:
        return [call_sync(keep_result, self.combine, state[0], value)] if state else [value]

    def result(self, state: list[Any]) -> Any:
        return state[0] if state else None


class Together(Aggregator):
    """Computes several named aggregates, as in `aggregate({"n": Count(), …})`."""

    def __init__(self, parts: Mapping[str, Aggregator]) -> None:
        self.parts: Mapping[Any, Aggregator] = parts
        self._names = list(parts)
        self._parts = list(parts.values())

    @property
    def form(self) -> str:
        """The form of each aggregate, by name."""
        pairs = zip(self._names, self._parts, strict=True)
        return ", ".join(f"{name}: {part.form}" for name, part in pairs)

    def _fields_read(self, role: str) -> dict[str, str]:
        fields: dict[str, str] = {}
        for name, part in zip(self._names, self._parts, strict=True):
            fields |= part._fields_read(f"{role} for {name!r}")  # noqa: SLF001
        return fields

    def initial(self) -> list[Any]:
        return [part.initial() for part in self._parts]

    def add(self, state: list[Any], value: Any) -> list[Any]:
        return [
            part.add(part_state, value) for part, part_state in zip(self._parts, state, strict=True)
        ]

    def add_at(self, state: list[Any], value: Any, time_ms: int) -> list[Any]:
        parts = zip(self._parts, state, strict=True)
        return [part.add_at(part_state, value, time_ms) for part, part_state in parts]

    def result(self, state: list[Any]) -> dict[str, Any]:
        parts = zip(self._names, self._parts, state, strict=True)
        return {name: part.result(part_state) for name, part, part_state in parts}


def aggregator_of(value: object) -> Aggregator | Callable[[Any], Any]:
    """Return the aggregate for an argument of `aggregate()`: an `Aggregator`, or a function of the
    whole window.

    Raises `ConfigError`.
    """
    if isinstance(value, Aggregator):
        return value
    if isinstance(value, type) and issubclass(value, Aggregator):
        return value()
    if isinstance(value, dict) and value:
        parts = {name: aggregator_of(part) for name, part in value.items()}
        return Together({name: _incremental(name, part) for name, part in parts.items()})
    if callable(value):
        return value
    allowed = "a function of the window, an aggregate such as Count(), or a dict of aggregates"
    raise invalid_option("aggregate", value, allowed)


def _incremental(name: str, part: object) -> Aggregator:
    if isinstance(part, Aggregator):
        return part
    raise invalid_option(f"aggregate: {name}", part, "an aggregate such as Count()")


def exact_add(total: Any, number: Any) -> Any:
    """Add a number to an exact sum. The sum is an integer, another exact number, or a list of
    floats that do not overlap and together are the exact sum."""
    if type(number) is int and type(total) is int:
        return total + number
    if is_interval(number):
        return interval_sum(total, number)
    if isinstance(number, str | bytes):
        raise TypeError(f"{number!r:.80} is neither a number nor a duration")
    if type(total) is not list:
        if not isinstance(number, float):
            return _exact_other(total, number)
        total = _with_number([], total)
    return _with_number(total, number)


def exact_add_all(total: int | list[float] | None, numbers: Sequence[float]) -> Any:
    """Add integers and floats up to `EXACT_MAX` to an exact sum that is far from overflowing."""
    total = 0 if total is None else total
    if isinstance(total, int):
        if isinstance(whole := sum(numbers), int):
            return total + whole
        total = _with_number([], total) if total else []
    rest = [*total, *numbers]
    partials = []
    while part := math.fsum(rest):  # each round finds what the one before has rounded off
        partials.append(part)
        rest.append(-part)
    return partials[::-1] or [0.0]


def _exact_other(total: Any, number: Any) -> Any:
    if isinstance(number, Decimal) or isinstance(total, Decimal):
        return _DECIMALS.add(total, number)
    return number if type_name(number) == "duration" and total == 0 else total + number


def _with_number(partials: list[float], number: Any) -> list[float]:
    if type(number) is not int or abs(number) <= EXACT_MAX:
        return _with_float(partials, float(number))
    while number:  # split into floats that add up to it
        part = float(number)
        partials = _with_float(partials, part)
        number -= int(part)
    return partials


def _with_float(partials: list[float], number: float) -> list[float]:
    if not math.isfinite(number):
        return [math.fsum(partials) + number]
    if partials and not math.isfinite(partials[-1]):
        return [partials[-1] + number]
    kept = []
    for other in partials:
        large, small = (number, other) if abs(number) >= abs(other) else (other, number)
        number = large + small
        rest = small - (number - large)
        if rest:
            kept.append(rest)
    kept.append(number)
    return kept


def mean(total: Any, count: int) -> Any:
    """Divide a sum. A decimal keeps all its digits, and gets some more."""
    if isinstance(total, Decimal):
        digits = max(_MEAN_DIGITS, len(total.as_tuple().digits) + _MEAN_DIGITS // 2)
        return Context(prec=digits).divide(total, count)
    return interval_mean(total, count) if is_interval(total) else total / count


def exact_sum(total: Any) -> Any:
    """Return the value of a sum that `exact_add` has made."""
    return math.fsum(total) if type(total) is list else total
