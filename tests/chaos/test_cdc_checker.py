"""The judge of chaos runs finds a single missing, wrong or repeated change in a feed or a copy that
was correct before."""

from __future__ import annotations

import asyncio
import shutil
import sqlite3
from contextlib import closing
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster import Offset, StreamingEngine, SubscribeConfig
from aegis_cluster.cdc import CDCEngine, SQLiteSource, SQLiteTarget
from aegis_cluster.cdc.envelope import change_from
from chaos.cdc.checker import Judge
from chaos.cdc.databases import read_tables

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from aegis_cluster.cdc import ChangeEvent


@pytest.fixture(scope="module")
def captured(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, list[Any]]:
    """Return a directory with a database and its copy, and the changes in the feed between them."""
    path = tmp_path_factory.mktemp("captured")

    async def work() -> list[Any]:
        with closing(sqlite3.connect(path / "shop.db", isolation_level=None)) as shop:
            shop.execute("CREATE TABLE users (id INTEGER PRIMARY KEY, name)")
            shop.execute("CREATE TABLE notes (x, y)")
            async with (
                StreamingEngine.open(path / "engine") as engine,
                CDCEngine(engine, SQLiteSource(path / "shop.db")) as cdc,
            ):
                for number in range(5):
                    shop.execute("INSERT INTO users VALUES (?, 'first')", (number,))
                    shop.execute("UPDATE users SET name = 'Ann' WHERE id = ?", (number,))
                    shop.execute("INSERT INTO notes VALUES (1, 'same')")
                shop.execute("DELETE FROM users WHERE id = 3")
                ends = 17
                found: list[Any] = []
                reading = SubscribeConfig(start=Offset.EARLIEST)
                async with engine.subscribe("shop", reading) as subscriber:
                    while len(found) < ends:
                        found += await subscriber.poll(ends, timeout=10)
                async with cdc.apply_to(SQLiteTarget(path / "copy.db")) as mirror:
                    await mirror.caught_up()
        return [change for change in map(change_from, found) if change is not None]

    return path, asyncio.run(work())


def judged(path: Path, changes: list[ChangeEvent]) -> list[str]:
    judge = Judge(read_tables(f"sqlite:{path / 'shop.db'}"))
    for change in changes:
        judge.feed_tables.add(change)
    return [*judge.feed_tables.problems, *judge.feed_differs()]


def test_a_complete_feed_is_valid(captured: tuple[Path, list[Any]]) -> None:
    path, changes = captured
    assert len(changes) == 16
    assert judged(path, changes) == []


@pytest.mark.parametrize(
    ("spoil", "says"),
    [
        (lambda changes: changes[:-1], "users: 1 rows too many and 0 missing"),
        (
            lambda changes: [change for change in changes if change is not changes[2]],
            "notes: 0 rows too many",
        ),
        (lambda changes: [*changes, changes[-1]], "is not above the last"),
        (
            lambda changes: [
                replace(change, new_row={"id": 0, "name": "Bob"}) if number == 1 else change
                for number, change in enumerate(changes)
            ],
            "users: 1 rows too many and 1 missing",
        ),
    ],
    ids=["the last is missing", "one is missing", "one is there twice", "one is wrong"],
)
def test_a_feed_with_one_wrong_change_is_invalid(
    captured: tuple[Path, list[Any]], spoil: Callable[[list[Any]], list[Any]], says: str
) -> None:
    path, changes = captured
    assert says in judged(path, spoil(changes))[0]


@pytest.mark.parametrize(
    "spoil",
    [
        "DELETE FROM users WHERE id = 2",
        "UPDATE users SET name = 'Bob' WHERE id = 2",
        "UPDATE users SET name = 5 WHERE id = 2",
        "INSERT INTO notes VALUES (1, 'same')",
    ],
)
def test_a_copy_with_one_wrong_row_is_invalid(
    captured: tuple[Path, list[Any]], tmp_path: Path, spoil: str
) -> None:
    path, _ = captured
    judge = Judge(read_tables(f"sqlite:{path / 'shop.db'}"))
    copy = shutil.copy(path / "copy.db", tmp_path / "copy.db")
    assert judge.copy_differs(read_tables(f"sqlite:{copy}")) == []
    with closing(sqlite3.connect(copy, isolation_level=None)) as connection:
        connection.execute(spoil)
    assert len(judge.copy_differs(read_tables(f"sqlite:{copy}"))) == 1
