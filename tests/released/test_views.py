"""Today's program continues with the views that `views` has stored."""

from __future__ import annotations

import asyncio
import shutil

import pytest

from aegis_cluster import StreamingEngine, versions
from tests.integration.golden import unpack
from tests.released import every, outputs, program, views
from tests.released.dates import SOON, YEARS_LATER, booted_at
from tests.released.embedded import finalize, release_of
from tests.released.reports import Database

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

COLUMNS = {
    "revenue": "country, orders, revenue, largest",
    "best": "country",
    "idle": "country",
    "pages": "page, visitors, earned",
    "latest": "key, page",
    "paid": "payments, amount",
}
STORED_ROWS = {
    "revenue": [("Chile", 3, 33, 20), ("Fiji", 1, 7, 7), ("Peru", 1, 1, 1)],
    "best": [("Chile",), ("Fiji",)],
    "idle": [("Oman",), ("Oman",)],
    "pages": [("cart", 1, "1.00"), ("home", 2, "0.30")],
    "latest": [("ann", "cart"), ("bob", "home")],
    "paid": [(2, 12)],
}
LATER_ROWS = {
    "revenue": [("Chile", 2, 13, 8), ("Mali", 1, 100, 100), ("Oman", 1, 7, 7), ("Peru", 1, 1, 1)],
    "best": [("Chile",), ("Mali",)],
    "idle": [("Fiji",), ("Oman",)],
    "pages": [("cart", 2, "3.00"), ("home", 2, "0.35")],
    "latest": [("ann", "home"), ("bob", "cart")],
    "paid": [(3, 23)],
}


@pytest.fixture
def folder(file, tmp_path):
    unpack(file, tmp_path / "stored")
    return tmp_path / "stored"


async def check_rows(engine, folder, expected) -> None:
    """Compare both the tables of the sinks and the answers to queries."""
    for name, rows in expected.items():
        query = f"SELECT {COLUMNS[name]} FROM {name} ORDER BY 1"
        assert Database(folder / "report.db").run(query) == rows
        assert [tuple(row.values()) for row in (await engine.sql(query)).to_pylist()] == rows


async def go_on(folder) -> None:
    async with StreamingEngine.open(folder / "engine") as engine:
        await check_rows(engine, folder, STORED_ROWS)
        for name in views.VIEWS:
            plan = await views.processor(engine, folder, name).plan()
            assert ({step.action for step in plan.steps}, plan.refusals) == ({"kept"}, ())
        sent = len(await program.read_all(engine, "revenues"))
        async with views.running(engine, folder):
            Database(folder / "shop.db").run(
                "INSERT INTO users VALUES (4, 'Mali')", "UPDATE orders SET user_id = 8 WHERE id = 4"
            )
            await views.click(engine, "bob", "cart", "2.00")
            await views.pay(engine, 11)
            await views.catch_up(engine)
        await check_rows(engine, folder, LATER_ROWS)
        changed = [message.key for message in await program.read_all(engine, "revenues")][sent:]
        assert sorted(changed) == ["Chile", "Fiji", "Mali", "Oman"]


@every("views.tar.gz")
@pytest.mark.parametrize(
    ("date", "is_finalized"),
    [
        pytest.param(SOON, False, id="soon"),
        pytest.param(YEARS_LATER, True, id="years later, finalized", marks=pytest.mark.release),
    ],
)
def test_views_continue(file, folder, date, is_finalized):
    with booted_at(date):
        if is_finalized:
            finalize(folder)
        asyncio.run(go_on(folder))
    assert release_of(folder) == (versions.NEWEST if is_finalized else versions.FLOOR)


@pytest.mark.release
@every("views.tar.gz")
def test_views_continue_from_the_backup_without_state_files(folder):
    for name in ("engine", "state"):
        shutil.rmtree(folder / name)
    restore = "backup", "restore", folder / "backups", "--embedded", "--into", folder / "engine"
    with booted_at(SOON):
        assert outputs.aegis([*map(str, restore), "--json"])[0] == 0
        asyncio.run(go_on(folder))
