"""Adds many records to the state of a built-in aggregate at once.

A record's *term* is the number that an aggregate takes from it. Terms are collected by window and
key, so that a state is read once and written once for all of them.

The rule it protects: only what cannot fail is put off. A record with anything but a number of usual
size has no term, and is added alone, after the terms before it.

The states are in a `DueTimeIndex`, which stores them by the window's due time and the encoded key
(`name`). A slot has the states of one due time, and its `fresh` ones have yet to be flushed.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.stream.aggregates import (
    EXACT_MAX,
    Avg,
    Count,
    Max,
    Min,
    Sum,
    Together,
    exact_add_all,
)
from aegis_cluster.stream.common.bytecode import is_pure, keys_looked_up
from aegis_cluster.stream.common.columns import UNREADABLE_VALUE, column_of
from aegis_cluster.wire.json_batches import DictKeys, joined_fields

if TYPE_CHECKING:
    from aegis_cluster.stream.operators.context import Context
    from aegis_cluster.stream.stores.due_times import DueTimeIndex

_NUMBERS: Final = frozenset({int, float})
_SUM_MAX: Final = 1e100
"""No terms make a smaller sum overflow."""


class BatchAggregator(NamedTuple):
    """The functions by which an aggregate takes many terms at once.

    fields: those that it reads; None: the whole value.
    terms: returns a term or None for each value.
    takes: whether terms can be added to a state.
    add: returns a state after some terms.
    """

    fields: frozenset[str] | None
    terms: Callable[[list[Any]], list[Any]]
    initial: Callable[[], Any]
    takes: Callable[[Any], bool]
    add: Callable[[Any, Sequence[Any]], Any]


def batch_aggregator_of(aggregate: Any) -> BatchAggregator | None:
    """Return None for an aggregate that runs the application's code, as a subclass may, unless that
    is a pure function."""
    kind = type(aggregate)
    if kind is Together:
        parts = [batch_aggregator_of(part) for part in aggregate.parts.values()]
        return None if None in parts else _together(aggregate, [part for part in parts if part])
    if kind not in _BATCH_FUNCTIONS or (callable(by := aggregate._by) and not is_pure(by)):  # noqa: SLF001
        return None
    terms, takes, add = _BATCH_FUNCTIONS[kind]
    rest = aggregate.initial, takes, add
    if callable(by):
        keys = keys_looked_up(by)
        fields = None if keys is None else DictKeys(keys)
        return BatchAggregator(fields, lambda values: terms(_results_of(by, values)), *rest)
    if by is not None:
        return BatchAggregator(frozenset({by}), lambda values: terms(column_of(values, by)), *rest)
    if kind is Count:
        return BatchAggregator(frozenset(), lambda values: [1] * len(values), *rest)
    return BatchAggregator(None, terms, *rest)


def _together(aggregate: Together, parts: list[BatchAggregator]) -> BatchAggregator:
    def terms(values: list[Any]) -> list[Any]:
        columns = [part.terms(values) for part in parts]
        return [None if None in row else row for row in zip(*columns, strict=True)]

    def takes(state: list[Any]) -> bool:
        return all(part.takes(part_state) for part, part_state in zip(parts, state, strict=True))

    def add(state: list[Any], rows: Sequence[Any]) -> list[Any]:
        columns = zip(parts, state, zip(*rows, strict=True), strict=True)
        return [part.add(part_state, column) for part, part_state, column in columns]

    fields = joined_fields(part.fields for part in parts)
    return BatchAggregator(fields, terms, aggregate.initial, takes, add)


def _results_of(function: Callable[[Any], Any], values: list[Any]) -> list[Any]:
    try:
        return [function(value) for value in values]
    except Exception:  # noqa: BLE001 - it fails again, with its record
        return [UNREADABLE_VALUE] * len(values)


def _numbers(column: list[Any]) -> list[Any]:
    with suppress(OverflowError):
        if set(map(type, column)) <= _NUMBERS and math.hypot(*column) < EXACT_MAX / 2:
            return column
    return [n if type(n) in _NUMBERS and abs(n) <= EXACT_MAX else None for n in column]


def _counted(column: list[Any]) -> list[Any]:
    return [None if item is UNREADABLE_VALUE else item is not None for item in column]


def _is_sum(state: Any) -> bool:
    if type(state) is list:
        return math.hypot(*state) < _SUM_MAX
    return type(state) is int and abs(state) < _SUM_MAX


def _is_extreme(state: Any) -> bool:
    return state is None or (type(state) in _NUMBERS and state == state)


_BATCH_FUNCTIONS: Final[dict[type[Any], tuple[Any, Any, Any]]] = {
    Count: (_counted, _is_sum, lambda state, terms: state + sum(terms)),
    Sum: (_numbers, lambda state: state is None or _is_sum(state), exact_add_all),
    Avg: (
        _numbers,
        lambda state: _is_sum(state[1]),
        lambda state, terms: [state[0] + len(terms), exact_add_all(state[1], terms)],
    ),
    Min: (_numbers, _is_extreme, lambda old, new: min(new) if old is None else min(old, *new)),
    Max: (_numbers, _is_extreme, lambda old, new: max(new) if old is None else max(old, *new)),
}


class Collected(dict[bytes, list[Any]]):
    """For each key of one window, its state and then the terms that are not in it yet. Looking a
    key up raises `KeyError` if its state takes no terms."""

    def __init__(
        self, context: Context, states: DueTimeIndex, due: int, batch_aggregator: BatchAggregator
    ) -> None:
        self._states = states
        self._due = due
        self._slot = states.at(due)
        self._context = context
        self._batch_aggregator = batch_aggregator

    def __missing__(self, name: bytes) -> list[Any]:
        state = self._states.get_from(self._slot, self._due, name, UNREADABLE_VALUE)
        if state is UNREADABLE_VALUE:
            state = self._batch_aggregator.initial()
        elif not self._batch_aggregator.takes(state):
            raise KeyError(name)
        self._context.output.states += 1
        entry = self[name] = [state]
        return entry

    def apply_terms(self, *names: bytes) -> None:
        """Add the terms of these keys to their states. Call this before the index is flushed."""
        for name in names:
            entry = self.pop(name, ())
            if len(entry) > 1:
                self._slot.fresh[name] = self._batch_aggregator.add(entry[0], entry[1:])
