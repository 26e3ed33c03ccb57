"""The rows of a table that is renamed under a pattern do not count twice."""

import asyncio

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.cdc import CDCEngine, SQLiteSource
from aegis_cluster.errors import ProcessingFailed
from aegis_cluster.stream import StreamProcessor, Sum, changes, skip_failure
from chaos.cdc.databases import run

pytestmark = pytest.mark.slow


def test_one_skip_goes_on_with_the_total(tmp_path):
    shop = f"sqlite:{tmp_path}/shop.db"
    run(
        shop,
        "CREATE TABLE orders (id INTEGER PRIMARY KEY, total INTEGER)",
        "INSERT INTO orders VALUES (1, 1), (2, 2)",
    )

    async def total(engine, cdc):
        await cdc.verify()
        inserts = StreamProcessor(engine, "app").source(changes("shop", "orders*"))
        inserts = inserts.filter(lambda change: change["op"] == "insert").key_by(lambda _: "all")
        app = inserts.aggregate(Sum(lambda change: change["after"]["total"])).sink("totals")
        await (await app.start()).finish()
        return (await engine.history("totals", 1))[-1].payload

    async def work():
        async with (
            StreamingEngine.open(tmp_path / "data") as engine,
            CDCEngine(engine, SQLiteSource(tmp_path / "shop.db")) as cdc,
        ):
            await engine.create_topic("totals", partitions=1)
            assert await total(engine, cdc) == 3
            run(shop, "ALTER TABLE orders RENAME TO orders_2026")
            with pytest.raises(ProcessingFailed, match="under a new name") as caught:
                await total(engine, cdc)
            await skip_failure(engine, "app", caught.value.details["skip"])
            run(shop, "INSERT INTO orders_2026 VALUES (3, 4)")
            assert await total(engine, cdc) == 7

    asyncio.run(work())
