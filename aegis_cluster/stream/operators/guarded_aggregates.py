"""Calls the aggregates that run the application's code as its other functions are called."""

from __future__ import annotations

from typing import Any

from aegis_cluster.client.user_functions import call_sync, copy_result, keep_result
from aegis_cluster.stream.aggregates import (
    Aggregator,
    Avg,
    Collect,
    Count,
    First,
    Last,
    Max,
    Min,
    Sum,
    Together,
)
from aegis_cluster.wire.copies import copy_changes, copy_value


def with_copied_values(aggregate: Any) -> Any:
    """Return an aggregate whose states and results share no object with the application.

    A built-in aggregate, and a function of a whole window, are returned as they are.
    """
    if type(aggregate) is Together:
        return Together({name: with_copied_values(part) for name, part in aggregate.parts.items()})
    is_built_in = type(aggregate) in (Avg, Collect, Count, First, Last, Max, Min, Sum)
    if is_built_in or not isinstance(aggregate, Aggregator):
        return aggregate
    return _Guarded(aggregate)


class _Guarded(Aggregator):
    """`add` and `remove` may change the state in place. Whatever else they return is copied."""

    def __init__(self, aggregate: Aggregator) -> None:
        self._aggregate = aggregate

    def initial(self) -> Any:
        return call_sync(copy_result, self._aggregate.initial)

    def add(self, state: Any, value: Any) -> Any:
        value = copy_value(value)  # the state may keep it, and other aggregates get it too
        return copy_changes(call_sync(keep_result, self._aggregate.add, state, value), state)

    def add_at(self, state: Any, value: Any, time_ms: int) -> Any:
        add = self._aggregate.add_at
        return copy_changes(call_sync(keep_result, add, state, copy_value(value), time_ms), state)

    def remove(self, state: Any, value: Any) -> Any:
        return copy_changes(call_sync(keep_result, self._aggregate.remove, state, value), state)

    def result(self, state: Any) -> Any:
        return call_sync(copy_result, self._aggregate.result, state)
