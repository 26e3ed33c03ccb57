"""Defines what all steps of live tables share: transforms, paging, and rows that fail.

Between two consistent points, functions may see what the database never had, such as an order
without its user. So a row that fails is left out and kept. Its failure counts only if it fails
again at the next consistent point.

During a rebuild, queries read the old results from `intact` steps, or from their `former` state.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.client.user_functions import call, copy_result, result_as_bool
from aegis_cluster.errors import StorageFailed, UnsupportedPayload
from aegis_cluster.limits import STREAM_PAGE_ROWS
from aegis_cluster.stream.common.columns import Columns
from aegis_cluster.stream.common.ordering import canonical_key
from aegis_cluster.stream.operators.steps import Step
from aegis_cluster.stream.stores.state import (
    entries,
    key_bytes,
    key_order,
    page_of,
    prefix_end,
    prefix_of,
    split_key,
)
from aegis_cluster.wire.copies import copy_value
from aegis_cluster.wire.values import pack_record, unpack

if TYPE_CHECKING:
    from aegis_cluster.stream.operators.context import Context
    from aegis_cluster.stream.stores.state import TaskState
    from aegis_cluster.stream.tables.specs import Input
    from aegis_cluster.stream.topology import Node

RESULTS_TAG: Final = b"t"
"""The tag of the entries that queries read. It comes after all others of a group."""
_RESULT: Final = 2
"""Takes the place of an input's number for a result that has failed."""


def has_entries(state: TaskState, prefix: bytes) -> bool:
    return bool(state.scan(prefix, prefix_end(prefix), 1))


class LiveStep(Step):
    """A step that stores the rows of its inputs, and then sends the results that have changed.

    A *name* is an encoded key.
    """

    def __init__(self, node: Node, context: Context) -> None:
        super().__init__(node, context)
        self._state = context.state
        self._inputs: tuple[Input, ...] = node.spec.inputs
        self._changed: dict[bytes, Any] = {}
        """The keys whose results are to be sent, by name."""
        self._keys: list[Any] = []
        self._values: list[Any] = []
        self._time = self._handled = 0
        self._failed_prefix = self._prefix(b"!")
        self._has_failed = has_entries(self._state, self._failed_prefix)

    def _prefix(self, tag: bytes) -> bytes:
        return self._state.prefix_of(self.node.number, tag)

    def _load(self, key: bytes) -> Any:
        data = self._state.get(key)
        return None if data is None else unpack(data)

    # ---- what each step defines

    def _store(self, side: int, key: Any, route: Any, row: Any) -> None:
        """Replace a row of an input; None deletes it, also after this has raised an error."""
        raise NotImplementedError

    async def _result(self, name: bytes) -> Any:
        """Return the row for a key of `_changed`, or None."""
        raise NotImplementedError

    async def _settle(self) -> None:
        """Do what has waited for a consistent point."""

    # ---- rows

    async def process(self, batch: Columns, index: int) -> None:
        # A routed input was repartitioned: its key is the route, and its value is [key, row].
        is_routed = self._inputs[index].is_routed
        self._time = batch.times[-1]
        for key, row in zip(batch.keys, batch.values, strict=True):
            if is_routed:
                key, row = row[0], None if row[1] is None else [key, row[1]]
            await self._take(index, key, row)
        if len(self._changed) >= STREAM_PAGE_ROWS:
            await self._compute()

    async def finish(self, mark: int) -> None:
        await self._compute()
        if self._has_failed and self.context.consistency.is_at_point:
            await self._retry()
        if self.context.consistency.is_at_point:
            await self._settle()
        await self._send()

    async def _take(self, side: int, key: Any, row: Any) -> Exception | None:
        """Store a row, or leave it out and return its error."""
        _, transforms, match, route_of, is_routed = self._inputs[side]
        match_key = key if match is None else match(key)
        route = None
        value = row
        if self._has_failed:
            self._forget_failure(side, key_bytes(key))
        try:
            if value is not None and transforms:
                value = await self._transformed(side, key, copy_value(value))
            if value is not None and is_routed:
                route, value = value
            elif value is not None and route_of is not None:
                route = route_of(key, value)
            self._store(side, match_key, route, value)
        except Exception as error:  # noqa: BLE001 - functions and values are the user's
            self._keep_failure(side, key, row, error)
            self._store(side, match_key, None, None)
            return error
        return None

    async def _transformed(self, side: int, key: Any, row: Any) -> Any:
        for function, is_filter, with_key in self._inputs[side].transforms:
            arguments = (key, row) if with_key else (row,)
            if not is_filter:
                row = await call(copy_result, function, *arguments)
            elif not await call(result_as_bool, function, *arguments):
                row = None
            if row is None:
                break
        return row

    # ---- results

    async def _compute(self) -> None:
        changed = self._changed
        self._changed = {}
        for name, key in changed.items():
            await self._compute_one(name, key)

    async def _compute_one(self, name: bytes, key: Any) -> Exception | None:
        """Send a result, or a deletion in its place and return its error."""
        if self._has_failed:
            self._forget_failure(_RESULT, name)
        try:
            row = await self._result(name)
            failure = None
        except Exception as error:  # noqa: BLE001 - functions and values are the user's
            self._keep_failure(_RESULT, key, None, error)
            row = None
            failure = error
        self._add(key, row)
        await self._spill_if_due()
        return failure

    def _add(self, key: Any, row: Any) -> None:
        self._keys.append(key)
        self._values.append(row)

    async def _spill_if_due(self) -> None:
        """Count one row of a loop that may be long. After a page, let go of what it has made."""
        self._handled += 1
        if self._handled % STREAM_PAGE_ROWS == 0:
            await self._send()
            await self.context.spill()

    async def _send(self) -> None:
        keys = self._keys
        values = self._values
        self._keys = []
        self._values = []
        if keys:
            await self.emit(self._batch(keys, values))

    def _batch(self, keys: list[Any], values: list[Any]) -> Columns:
        """Date results by the watermark, so that they are late for no window."""
        count = len(keys)
        mark = self.context.watermark - self.delay
        times = [max(self._time, mark)] * count
        return Columns(keys, values, times, [mark] * count, [self.context.origin] * count)

    # ---- failures

    def _keep_failure(self, side: int, key: Any, row: Any, error: Exception) -> None:
        if isinstance(error, StorageFailed):
            raise error
        try:
            self._state.put(self._failed_prefix + bytes([side]) + key_bytes(key), pack_record(row))
            self._has_failed = True
        except UnsupportedPayload:
            self.context.failed(self.node, self.context.origin, error, row=(key, row))

    def _forget_failure(self, side: int, name: bytes) -> None:
        if self._state.get(key := self._failed_prefix + bytes([side]) + name) is not None:
            self._state.delete(key)

    async def _retry(self) -> None:
        for side in range(_RESULT + 1):
            for name, data in entries(self._state, self._failed_prefix + bytes([side])):
                key = split_key(name)[0]
                row = unpack(data)
                is_result = side == _RESULT
                error = await (
                    self._compute_one(name, key) if is_result else self._take(side, key, row)
                )
                await self._compute()
                if error is not None:
                    if self.context.on_error == "stop" and self._postpone():
                        return
                    self._forget_failure(side, name)
                    self.context.failed(self.node, self.context.origin, error, row=(key, row))
                await self._spill_if_due()
        self._has_failed = False

    def _postpone(self) -> bool:
        """Pass over this consistent point, if later changes may be on their way."""
        consistency = self.context.consistency
        consistency.is_postponed = self.context.origin + 1 < (consistency.end or 0)
        consistency.is_settled &= not consistency.is_postponed
        return consistency.is_postponed


class QueriedStep(LiveStep):
    """A step that stores an entry for each of its results, so that queries can read them."""

    def __init__(self, node: Node, context: Context) -> None:
        super().__init__(node, context)
        self._rows = self._prefix(RESULTS_TAG)

    def _shown(self, stored: Any) -> Any:
        """Return the result for an entry, or None."""
        raise NotImplementedError

    @property
    def has_old_result(self) -> bool:
        """Whether it can answer during a rebuild. The schema may be ahead of the rows."""
        consistency = self.context.consistency
        return (
            self.node.name in self.context.rebuild.progress.intact
            and consistency.is_at_consistent_point
        )

    @property
    def _queried(self) -> bytes:
        """The prefix of the entries that queries get."""
        former = self.context.rebuild.progress.former.get(self.node.name)
        return self._rows if former is None else prefix_of(former, RESULTS_TAG)

    def query(self, key: Any) -> Any:
        stored = self._load(self._queried + key_bytes(canonical_key(key)))
        return None if stored is None else self._shown(stored)

    async def rows_from(self, low: bytes, count: int) -> list[tuple[bytes, Any]]:
        page = page_of(self._state, self._rows, low, count)
        return [(name, self._shown(unpack(data))) for name, data in page]

    def between(self, low: Any, high: Any) -> dict[Any, Any]:
        """Return the rows with keys from `low` to `high`."""
        rows = ((split_key(name)[0], data) for name, data in entries(self._state, self._queried))
        return {
            key: row
            for key, data in rows
            if low is None or key_order(low) <= key_order(key)
            if high is None or key_order(key) <= key_order(high)
            if (row := self._shown(unpack(data))) is not None
        }
