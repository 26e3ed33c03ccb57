"""An application of which several processes run. Each part counts the same numbers."""

import asyncio

from aegis_cluster import Background, Schedule, StreamingEngine, Worker
from aegis_cluster.cdc import CDCEngine, OutboxConfig, SQLiteSource
from aegis_cluster.event import EventStore, Projection, ProjectionRunner
from aegis_cluster.stream import StreamProcessor, Sum

TOPICS = "orders", "sums", "packed", "ticks"


class Numbers(Projection):
    name, streams = "numbers", "order-*"

    def create(self, db):
        db.execute("CREATE TABLE numbers (n)")

    def apply(self, event, db):
        db.execute("INSERT INTO numbers VALUES (?)", (event.data,))


async def main():
    async def pack(job):
        await engine.publish("packed", int(job.payload))

    sums = StreamProcessor(None, "summing")
    numbers = sums.source("orders").map(lambda text: {"n": int(text)})
    numbers.aggregate({"sum": Sum("n")}, name="sum").sink("sums")
    async with StreamingEngine.connect() as engine:
        for topic in TOPICS:
            await engine.create_topic(topic, exist_ok=True)
        cdc = CDCEngine(engine, SQLiteSource("shop.db"))
        async with Background(
            engine,
            cdc,
            cdc.outbox(OutboxConfig(topic="orders")),
            sums,
            Worker("orders", "packers", pack),
            Schedule("ticks", "clock", "tick", every="2s"),
            ProjectionRunner(EventStore(engine), Numbers(), "views.db"),
        ) as background:
            print("runs", flush=True)  # noqa: T201
            await background.wait()


if __name__ == "__main__":
    asyncio.run(main())
