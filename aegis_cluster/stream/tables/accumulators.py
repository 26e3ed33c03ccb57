"""Computes the built-in aggregates over rows that come and go. Nulls never reach them."""

from __future__ import annotations

import math
from collections.abc import Callable
from datetime import timedelta
from decimal import Decimal
from fractions import Fraction
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.stream.aggregates import Avg, Count, Max, Min, Sum, exact_add, mean
from aegis_cluster.stream.common.declared import interval_sum, is_interval
from aegis_cluster.stream.common.ordering import ascending, descending
from aegis_cluster.stream.stores.state import prefix_end
from aegis_cluster.wire.payload import base_value
from aegis_cluster.wire.values import pack_record, unpack

if TYPE_CHECKING:
    from aegis_cluster.stream.stores.state import TaskState

_FLOAT_BITS: Final = 1074
"""Every float is a multiple of 2 to the minus this, so integers can hold their exact sum."""


class Accumulator:
    """Counts values; the base of the others. Its state for a group is a list, which it changes."""

    def __init__(self, read: Callable[[Any], Any]) -> None:
        self._read = read

    def initial(self) -> list[Any]:
        return [0]

    def term(self, row: Any) -> Any:
        """Return what a row contributes, or None. If this succeeds, `change` does, too."""
        value = self._read(row)
        return None if value is None else self._term(value)

    def _term(self, value: Any) -> Any:
        return True

    def change(self, state: list[Any], term: Any, weight: int, group: bytes, row: bytes) -> None:
        """Add a term (weight 1) or take it back (-1).

        group, row: their encoded keys.
        """
        state[0] += weight

    def complete(self, state: list[Any], group: bytes) -> None:
        """Prepare a state to be read, after its changes."""

    def result(self, state: list[Any]) -> Any:
        return state[0]


class _Total(Accumulator):
    """Keeps a count and a sum for each kind of term, so that one which is taken back leaves no
    trace: no rounding error, no NaN, and no type of its own."""

    def initial(self) -> list[Any]:
        return [0, {}]

    def _term(self, value: Any) -> Any:
        # An interval of PostgreSQL, which arrives as text.
        if is_interval(value):
            return value
        value = value if type(value) in (int, Decimal) else base_value(value)
        if not isinstance(value, int | float | Decimal | timedelta):
            raise TypeError(f"{value!r:.80} is neither a number nor a duration")
        return value

    def change(self, state: list[Any], term: Any, weight: int, group: bytes, row: bytes) -> None:
        kind, amount = _kind_and_amount(term)
        if weight < 0:
            amount = _negated(amount)
        count, total = state[1].pop(kind, (0, 0))
        state[0] += weight
        if count + weight:
            state[1][kind] = [count + weight, exact_add(total, amount)]

    def result(self, state: list[Any]) -> Any:
        return self._total(state[1], 1) if state[0] else None

    def _total(self, kinds: dict[str, Any], divisor: int) -> Any:
        """Return the sum.

        divisor: divides a sum with floats before it is rounded.
        """
        sums = {kind: total for kind, (_, total) in kinds.items()}
        floats = sums.pop("float", None)
        total = 0
        if endless := sums.keys() - {"int", "decimal", "duration", "interval"}:
            value = sum(map(float, endless))
            return value if any(map(str.islower, endless)) else Decimal(value)
        for amount in sums.values():
            total = exact_add(total, amount)
        if floats is None:
            return total
        exact = (Fraction(total) + Fraction(floats, 1 << _FLOAT_BITS)) / divisor
        try:
            return float(exact)
        except OverflowError:
            return math.inf if exact > 0 else -math.inf


def _negated(amount: Any) -> Any:
    if is_interval(amount):
        return interval_sum(0, amount, -1)
    return amount.copy_negate() if isinstance(amount, Decimal) else -amount


def _kind_and_amount(term: Any) -> tuple[str, Any]:
    """Classify a term. The kind of an infinity or a NaN is its text."""
    if isinstance(term, int):
        return "int", int(term)
    if isinstance(term, Decimal):
        return ("decimal", term) if term.is_finite() else (str(term), 0)
    if isinstance(term, timedelta):
        return "duration", term
    if is_interval(term):
        return "interval", term
    if not math.isfinite(term):
        return str(term), 0
    numerator, denominator = term.as_integer_ratio()
    return "float", numerator << (_FLOAT_BITS + 1 - denominator.bit_length())


class _Mean(_Total):
    def result(self, state: list[Any]) -> Any:
        count, kinds = state
        total = self._total(kinds, count) if count else None
        return total if total is None or isinstance(total, float) else mean(total, count)


class _Extreme(Accumulator):
    """Keeps all values in an index, the best one first. The state has that entry's key and value;
    it is empty while they are unknown."""

    def __init__(
        self,
        read: Callable[[Any], Any],
        order: Callable[[Any], bytes],
        store: TaskState,
        prefix: bytes,
    ) -> None:
        super().__init__(read)
        self._order = order
        self._store = store
        self._prefix = prefix

    def initial(self) -> list[Any]:
        return [b"\xff", None]

    def _term(self, value: Any) -> Any:
        return [self._order(value), pack_record(value)]

    def change(self, state: list[Any], term: Any, weight: int, group: bytes, row: bytes) -> None:
        key = term[0] + row
        if weight > 0:
            self._store.put(self._prefix + group + key, term[1])
            if state and key < state[0]:
                state[:] = key, term[1]
        else:
            self._store.delete(self._prefix + group + key)
            if state and key == state[0]:
                state.clear()

    def complete(self, state: list[Any], group: bytes) -> None:
        if not state:
            start = self._prefix + group
            state[:] = self.initial()
            for key, value in self._store.scan(start, prefix_end(start), 1):
                state[:] = key.removeprefix(start), value

    def result(self, state: list[Any]) -> Any:
        return None if state[1] is None else unpack(state[1])


def accumulator_for(aggregator: Any, store: TaskState, prefix: bytes) -> Accumulator | None:
    """Return the accumulator of a built-in aggregate; None for the application's own.

    prefix: for the keys of an index.
    """
    kind = type(aggregator)
    if kind not in (Avg, Count, Max, Min, Sum):
        return None
    read = aggregator._term_of  # noqa: SLF001
    if kind in (Min, Max):
        return _Extreme(read, ascending if kind is Min else descending, store, prefix)
    return {Count: Accumulator, Sum: _Total, Avg: _Mean}[kind](read)
