"""Today's program continues with the views that `dialect` has stored."""

import asyncio

import pytest

from aegis_cluster import StreamingEngine
from tests.integration.golden import unpack
from tests.released import dialect, every
from tests.released.dates import SOON, booted_at
from tests.released.embedded import finalize
from tests.released.reports import Database

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

COLUMNS = {"halves": "country, orders, half", "labels": "id, label", "lists": "user_id, totals"}


async def go_on(folder):
    shop = Database(folder / "shop.db")
    async with StreamingEngine.open(folder / "engine") as engine:
        assert (await dialect.processor(engine, folder).plan()).refusals == ()
        async with dialect.running(engine, folder):
            shop.run("INSERT INTO users VALUES (4, 'Mali')", "INSERT INTO orders VALUES (5, 4, 9)")
    for name, query in dialect.VIEWS.items():
        stored = Database(folder / "report.db").run(
            f"SELECT {COLUMNS[name]} FROM {name} ORDER BY 1"
        )
        assert stored == shop.run(f"{query} ORDER BY 1")
        assert len(stored) == 4


@every("dialect.tar.gz")
@pytest.mark.parametrize("is_finalized", [False, True], ids=["as stored", "finalized"])
def test_views_in_the_sources_dialect_continue(file, tmp_path, is_finalized):
    unpack(file, tmp_path / "stored")
    with booted_at(SOON):
        if is_finalized:
            finalize(tmp_path / "stored")
        asyncio.run(go_on(tmp_path / "stored"))
