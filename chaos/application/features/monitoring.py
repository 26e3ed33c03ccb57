"""A monitor that watches the other programs."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import RequestTimeout, Unavailable
from aegis_cluster.monitoring.consumer_collector import collector_of
from aegis_cluster.monitoring.states import summary_of
from chaos.application.feature import Feature, ResultRow

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from aegis_cluster import StreamingEngine

WATCHED: Final = (
    "connector shop",
    "mirror shop@copy.db",
    "projection events/projection@projection",
)


class Monitoring(Feature):
    """After the newest order, it finds each consumer running and without a lag. These are the ones
    that it knows only by their reports."""

    needs, acls = ("mirror", "projection"), ("--monitor",)
    _seen: Sequence[ResultRow] = ()

    async def run(self, engine: StreamingEngine) -> None:
        async with collector_of(engine.session) as collector:
            while True:
                newest = len(self.shop.placed) - 1
                with suppress(RequestTimeout, Unavailable):
                    found = map(summary_of, (await collector.take()).observed)
                    self._seen = [
                        (newest, (consumer.label, consumer.state, consumer.lag))
                        for consumer in found
                        if consumer.label in WATCHED
                    ]
                await asyncio.sleep(1)

    def result(self) -> Iterable[ResultRow]:
        return [row for row in self._seen if row[0] >= 0]

    def expected(self) -> Iterable[ResultRow]:
        return [(len(self.shop.placed) - 1, (label, "running", 0)) for label in WATCHED]
