"""Implements `process`: a user's functions with state and timers for each key.

A timer fires before the first record whose watermark has reached it. So the order of calls depends
on the records alone, and not on where batches end.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from typing import TYPE_CHECKING, Any

from aegis_cluster.client.user_functions import call, collect
from aegis_cluster.errors import Misuse
from aegis_cluster.stream.common.columns import Columns
from aegis_cluster.stream.event_time import moment_of
from aegis_cluster.stream.keyed_state import State, Timer
from aegis_cluster.stream.operators.join_steps import _between
from aegis_cluster.stream.operators.steps import Step
from aegis_cluster.stream.record import Record
from aegis_cluster.stream.stores.due_times import DueTimeIndex
from aegis_cluster.stream.stores.state import NEVER, NO_TIME, StateCache, key_bytes, split_key

if TYPE_CHECKING:
    from aegis_cluster.stream.operators.context import Context
    from aegis_cluster.stream.topology import Node

_NO_FUNCTION = "This step has timers, so give process() a function as on_timer=."


class ProcessStep(Step):
    """Calls a user's functions for records and timers."""

    def __init__(self, node: Node, context: Context) -> None:
        super().__init__(node, context)
        self._states = StateCache(context.state, node.number, b"k")
        """For each key, its value, and the due times of its timers by name."""
        self._timers = DueTimeIndex(context.state, node.number, b"m")
        self.caches = [self._states, self._timers]
        self._mark = NO_TIME
        self._out = Columns.empty()

    async def process(self, batch: Columns, index: int) -> None:
        rows = zip(batch.keys, batch.times, batch.marks, batch.origins, strict=True)
        for row, (key, time, mark, origin) in enumerate(rows):
            await self._advance(mark, origin)
            record = Record(batch, row)
            try:
                results = await self._call(record, time)
            except Exception as error:  # noqa: BLE001 - whatever the user's function raises
                self.context.failed_at(self.node, batch, row, error)
                continue
            window, _ = batch.metadata(row)
            for result in results:
                self._out.add(key, result, time, mark, origin, window, record.headers)
            await self._advance(mark, origin)  # for timers that it has set in the past
        await self._hand_on()

    async def finish(self, mark: int) -> None:
        await self._advance(mark, self.context.origin)
        await self._hand_on()

    async def close(self) -> None:
        """Fire the pending timers. Those that they set stay, or this might never end."""
        for due, entry, _ in self._timers.take_until(NEVER - 1):
            await self._fire(due, entry, self.context.origin)
        await self._hand_on()

    def count_open(self) -> int:
        self.flush()
        return sum(1 for _ in self._timers.stored())

    def due_times(self) -> tuple[int, int] | None:
        return self._timers.bounds()

    async def _hand_on(self) -> None:
        out = self._out
        self._out = Columns.empty()
        await self.emit(out)

    async def _advance(self, mark: int, origin: int) -> None:
        while (due := self._timers.next_due) <= mark:
            self._mark = max(self._mark, due - 1)  # later windows are still open for its results
            for _, entry, _ in self._timers.take_until(due):
                await self._fire(due, entry, origin)
        self._mark = max(self._mark, mark)

    async def _fire(self, due: int, entry: bytes, origin: int) -> None:
        key, name = split_key(entry)
        timer = Timer(key, name.decode(), moment_of(due))
        stored = key_bytes(key)
        value, dues = self._get(stored)
        if dues.pop(timer.name, None) != due:  # the previous timer has moved it
            return
        self._put(stored, value, dues)  # a timer that fails does not fire again
        try:
            results = await self._call(timer, due)
        except Exception as error:  # noqa: BLE001 - whatever the user's function raises
            self.context.failed(self.node, origin, error, (key, due, due))
            return
        for result in results:
            self._out.add(key, result, due, self._mark, origin)

    async def _call(self, event: Record | Timer, time: int) -> list[Any]:
        """Call the function for a record or a timer, store the state, and return the results."""
        spec = self.node.spec
        is_timer = isinstance(event, Timer)
        key = key_bytes(event.key)
        if (function := spec.on_timer if is_timer else spec.function) is None:
            raise Misuse(_NO_FUNCTION)
        value, before = self._get(key)
        dues = dict(before)
        state = State(value, dues, time)
        results: list[Any] = await call(_as_results, function, event, state)
        new = [(due, key + name.encode()) for name, due in dues.items() if before.get(name) != due]
        if new and spec.on_timer is None:
            raise Misuse(_NO_FUNCTION)
        if new and is_timer and min(new)[0] <= time:
            raise Misuse(
                "Cannot set a timer that is due no later than the one that is firing, since it"
                " could fire for ever. Give a later time."
            )
        self._put(key, state.value, dues)
        for name, due in before.items():
            if dues.get(name) != due:
                self._timers.delete(due, key + name.encode())
        for due, entry in new:
            self._timers.put(due, entry, True)
        return results

    def _get(self, key: bytes) -> tuple[Any, dict[str, int]]:
        return self._states.get(key) or (None, {})

    def _put(self, key: bytes, value: Any, dues: dict[str, int]) -> None:
        if value is not None or dues:
            self._states.put(key, [value, dues])
        elif self._states.get(key):
            self._states.delete(key)

    def query(self, key: Any) -> Any:
        """Return the value that a key keeps."""
        return self._get(key_bytes(key))[0]

    def between(self, low: Any, high: Any) -> dict[Any, Any]:
        """Return the values for keys from `low` to `high`, in order."""
        states = _between(self._states, low, high).items()
        return {key: value for key, (value, _) in states if value is not None}


async def _as_results(returned: Any, _: object) -> list[Any]:
    """Return copies of a function's results, since it may yield its state and then change it."""
    if not isinstance(returned, list | Iterator | AsyncIterator | None):
        raise Misuse(f"The function returned {returned!r:.80}. Yield results, or return a list.")
    return [] if returned is None else await collect(returned)
