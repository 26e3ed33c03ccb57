"""Protects streams of changes from snapshots, which read tables in any order.

The changes come from a feed. A lookup in a materialized table (`is_live`) also waits for the end of
each source transaction, which `consistency.is_at_point` reports.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.errors import UnsupportedPayload
from aegis_cluster.limits import STREAM_PAGE_ROWS
from aegis_cluster.stream.common.columns import Columns
from aegis_cluster.stream.operators.steps import Step
from aegis_cluster.stream.stores.state import NEVER, prefix_end, sortable_bytes
from aegis_cluster.wire.values import pack, pack_record, unpack

if TYPE_CHECKING:
    from aegis_cluster.stream.operators.context import Context
    from aegis_cluster.stream.topology import Node


class AwaitTableStep(Step):
    """Queues records in the state, until the table in which they look rows up is complete."""

    def __init__(self, node: Node, context: Context) -> None:
        super().__init__(node, context)
        self._queue, self._counter = (context.state.prefix_of(node.number, t) for t in (b"q", b"n"))
        self.ceiling = self._first_mark()
        """The watermark of the first record that waits; `NEVER`: none does."""

    def _first(self, count: int) -> list[tuple[bytes, bytes]]:
        return self.context.state.scan(self._queue, prefix_end(self._queue), count)

    def _first_mark(self) -> int:
        return next((unpack(data)[3] for _, data in self._first(1)), NEVER)

    async def process(self, batch: Columns, index: int) -> None:
        state = self.context.state
        consistency = self.context.consistency
        in_snapshot = consistency.is_in_snapshot or consistency.has_snapshot_rows
        if not (in_snapshot or self.node.spec.is_live or self.ceiling < NEVER):
            await self.emit(batch)
            return
        first = unpack(state.get(self._counter) or pack(0))
        state.put(self._counter, pack(first + len(batch)))
        records = zip(batch.keys, batch.values, batch.times, batch.marks, strict=True)
        for at, record in enumerate(records):
            try:
                state.put(
                    self._queue + sortable_bytes(first + at),
                    pack_record([*record, *batch.metadata(at)]),
                )
            except UnsupportedPayload as error:
                self.context.failed(self.node, batch.origins[at], error)
        self.ceiling = min(self.ceiling, batch.marks[0])

    @property
    def is_due(self) -> bool:
        consistency = self.context.consistency
        is_free = (
            consistency.is_at_point if self.node.spec.is_live else not consistency.is_in_snapshot
        )
        return is_free and self.ceiling < NEVER

    async def release(self) -> None:
        """Pass on the next page of records."""
        batch = Columns.empty()
        for name, data in self._first(STREAM_PAGE_ROWS):
            self.context.state.delete(name)
            key, value, time, mark, *metadata = unpack(data)
            batch.add(key, value, time, mark, self.context.origin, *metadata)
        self.ceiling = self._first_mark()
        await self.emit(batch)
