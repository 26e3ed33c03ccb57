"""Tasks whose results a client waits for."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster import Background, Worker
from chaos.application.feature import Feature, ResultRow
from chaos.application.features.messaging import rows_of_topic

if TYPE_CHECKING:
    from collections.abc import Iterable

    from aegis_cluster import LeasedMessage, StreamingEngine


class Invoices(Feature):
    """A function has each order's invoice written by a task, and publishes its result."""

    needs = ("producer",)
    source = "orders"
    group = "billing"
    topics = ("invoice-tasks", "bills")
    acls = (
        "--consumer --topic orders --group billing",
        "--producer --consumer --topic invoice-tasks --queue clerks",
        "--producer --topic bills",
    )

    async def run(self, engine: StreamingEngine) -> None:
        async def ask() -> None:
            async with engine.subscribe("orders", group=self.group, start="earliest") as orders:
                async for order in orders:
                    unique = f"invoice {order.payload}" if order.payload % 3 == 0 else None
                    task = await engine.enqueue(
                        "invoice-tasks", order.payload, key=order.key, unique=unique
                    )
                    await engine.publish("bills", await task.result(), key=order.key)

        async def write(job: LeasedMessage) -> int:
            return int(job.payload)

        clerks = Worker("invoice-tasks", "clerks", write, ack_timeout="3s", limit_per_key=2)
        async with Background(engine, ask, clerks) as background:
            await background.wait()

    def result(self) -> Iterable[ResultRow]:
        return set(rows_of_topic(self.cluster, "bills"))
