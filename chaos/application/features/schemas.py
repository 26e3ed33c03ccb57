"""The schema registry. It needs the extra `http`."""

from __future__ import annotations

import re
from dataclasses import make_dataclass
from typing import TYPE_CHECKING

from chaos.application.feature import ResultRow, Writer
from chaos.application.shop import ROUND

if TYPE_CHECKING:
    from collections.abc import Iterable

    from aegis_cluster import StreamingEngine
    from chaos.application.shop import Order


class Schemas(Writer):
    """Each round of orders registers a type with one more field, whose default is the number of its
    first order. Versions and ids have no gaps."""

    acls = ("--registry",)

    def inputs(self) -> list[Order]:
        return super().inputs()[::ROUND]

    async def write(self, engine: StreamingEngine, order: Order) -> None:
        if order in self.inputs():
            fields = [(f"note_{n}", int, n) for n, _ in self.inputs() if n <= order.number]
            await engine.register_schema("notes", make_dataclass("Notes", fields))

    def result(self) -> Iterable[ResultRow]:
        return self.cluster.run(self._versions(self.cluster.engine))

    async def _versions(self, engine: StreamingEngine) -> list[ResultRow]:
        from aegis_cluster.schemas.store import SchemaStore

        registry = await SchemaStore(engine.session).current(engine.deadline(None))
        return [
            (max(map(int, re.findall(r"note_(\d+)", each.schema.text))), (each.number, each.id))
            for each in registry.versions("notes-value").values()
        ]

    def expected(self) -> Iterable[ResultRow]:
        return [(order.number, (n, n)) for n, order in enumerate(self.inputs(), start=1)]
