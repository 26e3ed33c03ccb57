"""Moves the rows of a table to the tasks of their groups or partners, and joined rows back.

When a row gets another foreign key, two tasks have joined it, and their results arrive in any
order. So the new foreign key is also sent straight to where the results are collected. It arrives
there first, because no task sees the row before that transaction is committed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from aegis_cluster.stream.stores.state import key_bytes, split_key
from aegis_cluster.stream.tables.base import LiveStep
from aegis_cluster.stream.tables.join import partner_name

if TYPE_CHECKING:
    from aegis_cluster.stream.common.columns import Columns
    from aegis_cluster.stream.operators.context import Context
    from aegis_cluster.stream.topology import Node


class RouteStep(LiveStep):
    """Remembers each row's route, to delete the row there when it gets another."""

    def __init__(self, node: Node, context: Context) -> None:
        super().__init__(node, context)
        self._routes = self._prefix(b"r")
        self._moves: list[tuple[Any, bytes | None]] = []

    async def process(self, batch: Columns, index: int) -> None:
        await super().process(batch, index)
        await self._send()

    def _store(self, side: int, key: Any, route: Any, row: Any) -> None:
        if self._inputs[0].route is None:
            self._add(key, row)
            return
        new = None if row is None else key_bytes(route)
        if (old := self._state.replace(self._routes + key_bytes(key), new)) != new:
            self._moves.append((key, None if row is None else partner_name(route)))
            if old is not None:
                self._add(split_key(old)[0], [key, None])
        if row is not None:
            self._add(route, [key, row])

    async def _send(self) -> None:
        moves = self._moves
        self._moves = []
        await self.emit(self._batch([key for key, _ in moves], [to for _, to in moves]), 1)
        await super()._send()


class CollectStep(LiveStep):
    """Passes on a joined row only if it was joined with the row's present partner."""

    def __init__(self, node: Node, context: Context) -> None:
        super().__init__(node, context)
        self._partners = self._prefix(b"r")
        self._joined: list[tuple[Any, Any]] = []

    def _store(self, side: int, key: Any, route: Any, row: Any) -> None:
        # Input (`side`) 0 has the joined rows, and input 1 the new foreign keys.
        if side == 0:  # the other input of this batch comes later
            self._joined.append((key, row))
        elif row is None:
            self._state.delete(self._partners + key_bytes(key))
            self._add(key, None)
        else:
            self._state.put(self._partners + key_bytes(key), b"=" + row)

    async def _compute(self) -> None:
        joined = self._joined
        self._joined = []
        for key, (partner, row) in joined:
            if self._state.get(self._partners + key_bytes(key)) == b"=" + partner:
                self._add(key, row)
