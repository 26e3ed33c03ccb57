"""One `Background` block with a chain of different parts."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster import Background, Worker
from aegis_cluster.stream import StreamProcessor
from chaos.application.feature import Feature, ResultRow
from chaos.application.features.messaging import rows_of_topic
from chaos.application.features.processors import STATE

if TYPE_CHECKING:
    from collections.abc import Iterable

    from aegis_cluster import LeasedMessage, StreamingEngine


class Block(Feature):
    """A function, a processor and a worker pass each order on, at least once."""

    needs, source, group = ("producer",), "orders", "intake"
    topics = ("accepted", "labelled", "shipped")
    acls = (
        "--consumer --topic orders --group intake",
        "--processor labels --topic accepted --output labelled",
        "--consumer --topic labelled --queue shippers",
        "--producer --topic accepted --topic shipped",
    )

    async def run(self, engine: StreamingEngine) -> None:
        async def accept() -> None:
            async with engine.subscribe("orders", group=self.group, start="earliest") as orders:
                async for order in orders:
                    await engine.publish("accepted", order.payload, key=order.key)

        async def ship(job: LeasedMessage) -> None:
            await engine.publish("shipped", job.payload, key=job.key)

        labels = StreamProcessor(None, "labels", state_dir=self.shop.directory / STATE)
        labels.source("accepted").sink("labelled")
        shippers = Worker("labelled", "shippers", ship, ack_timeout="3s")
        async with Background(engine, accept, labels, shippers) as background:
            await background.wait()

    def result(self) -> Iterable[ResultRow]:
        return set(rows_of_topic(self.cluster, "shipped"))
