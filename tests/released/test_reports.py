"""Today's program continues with what `reports` and `tasks` have stored."""

from __future__ import annotations

import asyncio
import json
import re
import shutil
from datetime import timedelta

import pytest

from aegis_cluster import StreamingEngine, versions
from aegis_cluster.errors import OffsetOutOfRange
from aegis_cluster.event import Event
from chaos.rolling.programs import TODAY
from tests.integration.golden import unpack
from tests.needs import needs_postgres
from tests.released import every, outputs, program, record, reports
from tests.released.dates import SOON, STORED, YEARS_LATER, booted_at
from tests.released.embedded import finalize, release_of
from tests.released.reports import Database

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]


@pytest.fixture
def folder(file, tmp_path):
    unpack(file, tmp_path / "stored")
    return tmp_path / "stored"


async def pairs(engine, topic: str) -> list[tuple]:
    return [(message.key, message.payload) for message in await program.read_all(engine, topic)]


async def go_on_with_revenue(engine, folder, database) -> None:
    plan = await reports.revenue_of(engine, folder, database).plan()
    assert ({step.action for step in plan.steps}, list(plan.refusals)) == ({"kept"}, [])
    database.run("UPDATE revenue SET largest = -1 WHERE country = 'Peru'")  # a refill would undo it
    untouched = ("Peru", 1, 1, -1)
    async with reports.live_revenue(engine, folder, database):
        await database.until(reports.REVENUE, [("Chile", 2, 13, 8), ("Fiji", 1, 7, 7), untouched])
        Database(folder / "shop.db").run(
            "UPDATE users SET country = 'Chile' WHERE id = 2",
            "INSERT INTO users VALUES (4, 'Mali')",
        )
        rows = [("Chile", 3, 20, 8), ("Mali", 1, 100, 100), untouched]
        await database.until(reports.REVENUE, rows)
    results = [(key, row and row["revenue"]) for key, row in await pairs(engine, "revenue")]
    assert sorted(results[:3]) == [("Chile", 33), ("Fiji", 7), ("Peru", 1)]
    assert results[3] == ("Chile", 13)
    assert sorted(results[4:]) == [("Chile", 20), ("Fiji", None), ("Mali", 100)]


async def go_on_with_timers(engine, folder, database) -> None:
    await reports.put(engine, "ann", "milk", 50)
    await reports.put(engine, "zoe", "salt", 90)
    abandoned = [
        ("ann", "abandon: tea milk"),
        ("bob", "abandon: ice"),
        ("cid", "abandon: ice cooler"),
        ("dan", "abandon: gum"),
    ]
    async with await reports.carts_of(engine, folder, database).start():
        await database.until(reports.CARTS, abandoned)
    ann, bob, cid, dan = abandoned
    assert await pairs(engine, "abandoned") == [dan, ("bob", "melt: ice"), bob, cid, ann]
    async with await reports.calls_of(engine, folder).start():
        await program.until(engine, "callbacks", 2)
    assert await pairs(engine, "callbacks") == [("eve", "noted"), ("eve", repr(reports.TICKET))]


async def go_on_with_schedules(engine, date) -> None:
    async def ticks(topic: str) -> list[timedelta]:
        return [tick.timestamp - STORED for tick in await program.read_all(engine, topic)]

    await reports.publish_ticks(engine, reports.NIGHTLY)
    if date == SOON:
        await reports.publish_ticks(engine, reports.HOURLY)
        assert await ticks("hours") == [timedelta(hours=hour) for hour in (-1, 0, 1, 2)]
        assert await ticks("nights") == [timedelta(minutes=90)]
    else:  # the last one that was missed, in summer time
        assert await ticks("nights") == [date - STORED - timedelta(hours=23, minutes=30)]


def recorded_server(folder, database) -> reports.Database | None:
    """Each server has another address, and to a projection that holds it, that is an edit."""
    if not isinstance(database.address, str):
        return None
    logs = b"".join(file.read_bytes() for file in (folder / "engine").rglob("__groups-*/*.log"))
    directory = re.search(rb"postgresql://(/[\w/-]+)/postgres", logs)[1].decode()
    return reports.Database(f"postgresql://postgres@/postgres?host={directory}")


async def go_on_with_events(engine, folder, database) -> None:
    async def numbers(**options) -> list[int]:
        async with bank.subscribe("account-*", order="global", live=False, **options) as events:
            return [event.data["number"] async for event in events]

    bank, accounts = reports.bank_of(engine), [*reports.ACCOUNTS, "account-2", "account-7"]
    for number in (12, 13):
        await bank.append(accounts[number], Event("Paid", {"number": number}))
    assert await numbers() == [*range(14)]
    assert await numbers(position=(folder / "bank.checkpoint").read_text()) == [*range(4, 14)]
    assert await reports.project(bank, database, recorded_server(folder, database)) == 5
    assert [stream for (stream,) in database.run(reports.JOURNAL)] == accounts


async def go_on_with_checkpoints(engine, folder) -> None:
    sales, remade = ((folder / f"{name}.checkpoint").read_text() for name in ("sales", "remade"))
    assert (await engine.check_checkpoint("sales", sales)).continuity == "continues"
    assert (await engine.check_checkpoint("remade", remade)).continuity == "diverged"
    await engine.publish("sales", 4)
    async with engine.subscribe("sales", start="earliest") as records:
        await records.seek_checkpoint(sales)
        assert [(await anext(records)).payload for _ in range(2)] == [3, 4]
    async with engine.subscribe("remade") as records:
        with pytest.raises(OffsetOutOfRange):
            await records.seek_checkpoint(remade)


def go_on(kind: str, folder, date) -> None:
    async def work() -> None:
        async with StreamingEngine.open(folder / "engine") as engine:
            await go_on_with_schedules(engine, date)
            await go_on_with_revenue(engine, folder, database)
            await go_on_with_timers(engine, folder, database)
            await go_on_with_events(engine, folder, database)
            await go_on_with_checkpoints(engine, folder)

    with reports.database_of(kind, folder) as database, booted_at(date):
        asyncio.run(work())


@every("reports.tar.gz", older=pytest.mark.release)
@pytest.mark.parametrize(
    ("date", "is_finalized"),
    [
        pytest.param(SOON, False, id="soon"),
        pytest.param(SOON, True, id="soon, finalized", marks=pytest.mark.release),
        pytest.param(YEARS_LATER, False, id="years later", marks=pytest.mark.release),
        pytest.param(YEARS_LATER, True, id="years later, finalized"),
    ],
)
def test_everything_continues(file, folder, date, is_finalized):
    if is_finalized:
        with booted_at(date):
            finalize(folder)
    go_on("sqlite", folder, date)
    assert release_of(folder) == (versions.NEWEST if is_finalized else versions.FLOOR)


@every("reports.tar.gz", older=pytest.mark.release)
def test_everything_continues_from_the_backup_without_state_files(folder):
    for name in ("engine", "revenue", "carts", "calls"):
        shutil.rmtree(folder / name)
    restore = "backup", "restore", folder / "backups", "--embedded", "--into", folder / "engine"
    with booted_at(SOON):
        assert outputs.aegis([*map(str, restore), "--json"])[0] == 0
    go_on("sqlite", folder, SOON)


@needs_postgres()
@every("postgres.tar.gz", older=pytest.mark.release)
def test_projections_and_sinks_continue_in_postgresql(folder):
    go_on("postgres", folder, SOON)


@pytest.mark.processes
@every("django.tar.gz")
def test_djangos_results_are_kept_and_its_tasks_run(file, folder):
    before, after = json.loads(record.with_django(TODAY, "continue", folder))
    failed = ["builtins.ValueError"] * 2
    assert before == json.loads((folder / "results.json").read_text())
    if versions.release_of(file.parent.name) >= 5:  # the first one with states of tasks
        cancelled = ["FAILED", 0, ["aegis_cluster.errors.TaskCancelled"], None]
        assert before.pop("cancelled")["outcome"] == after.pop("cancelled")["outcome"] == cancelled
        assert before.pop("urgent")["outcome"] == ["READY", 0, [], None]
        assert after.pop("urgent")["outcome"] == ["SUCCESSFUL", 1, [], [["urgent"], {}]]
    assert {name: result["outcome"] for name, result in before.items()} == {
        "done": ["SUCCESSFUL", 1, [], [[1, "ü"], {"big": 2**70}]],
        "failed": ["FAILED", 2, failed, None],
        "waiting": ["READY", 0, [], None],
        "in an hour": ["READY", 0, [], None],
        "in 40 days": ["READY", 0, [], None],
    }
    assert {
        name: result["outcome"] for name, result in after.items() if result != before[name]
    } == {
        "failed": ["SUCCESSFUL", 3, failed, 3],
        "waiting": ["SUCCESSFUL", 1, [], [["waiting"], {}]],
        "in an hour": ["SUCCESSFUL", 1, [], [["soon"], {}]],
    }
