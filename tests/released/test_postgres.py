"""Captures of PostgreSQL that a release has begun continue with their slot, publication and feed.

The release's own code, taken from the project's history, runs here on a current server.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections import Counter
from contextlib import closing
from typing import TYPE_CHECKING

import psycopg2
import pytest

from aegis_cluster import Offset, StreamingEngine, SubscribeConfig
from aegis_cluster.cdc import CDCEngine, PostgresSource, PostgresTarget
from aegis_cluster.testing.postgres_server import postgres
from chaos.rolling.programs import NotThere, Program, released
from tests.cdc.model import replayed_tables
from tests.needs import needs_postgres

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.cdc import ChangeEvent

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(240), needs_postgres()]

ROWS = 20_000
CAPTURE = """
import asyncio, os, signal, sys
from aegis_cluster import StreamingEngine
from aegis_cluster.cdc import CDCEngine, PostgresSource, PostgresTarget

async def capture(directory, dsn, count, end):
    async with StreamingEngine.open(directory) as engine:
        async with CDCEngine(engine, PostgresSource(dsn, name="shop")) as cdc:
            while (await engine.offsets("shop"))[0].high_watermark < int(count):
                await asyncio.sleep(0)
            if end == "killed":
                os.kill(os.getpid(), signal.SIGKILL)
            if end != "in order":
                async with cdc.apply_to(PostgresTarget(end)) as mirror:
                    await mirror.caught_up()

asyncio.run(capture(*sys.argv[1:]))
"""


@pytest.fixture(scope="module")
def program() -> Program:
    try:
        return released("0.1.0")
    except NotThere as error:
        pytest.skip(str(error))


def capture(program: Program, directory: Path, dsn: str, count: int, end: str) -> None:
    """Let the release fill a feed.

    end: how its process ends, or the address of a copy that it makes.
    """
    subprocess.run(
        [sys.executable, "-P", "-c", CAPTURE, str(directory), dsn, str(count), end],
        env=program.environment, check=end != "killed", timeout=120,
    )  # fmt: skip


async def read(directory: Path, dsn: str, count: int) -> list[ChangeEvent]:
    """Continue with the present connector, and return the changes once the feed has `count` of
    them."""
    found: list[ChangeEvent] = []
    async with StreamingEngine.open(directory) as engine:
        cdc = CDCEngine(engine, PostgresSource(dsn, name="shop"))
        async with cdc, cdc.subscribe("*") as changes:
            async for change in changes:
                found.append(change)
                if len(found) == count:
                    break
        async with engine.subscribe("shop", SubscribeConfig(start=Offset.EARLIEST)) as records:
            lag = sum((await records.lag()).values())
    assert lag == count + 1, "only the tombstone of the delete may follow"
    return found


@pytest.mark.parametrize(
    ("count", "end"),
    [(ROWS + 1, "in order"), (ROWS + 1, "killed"), (1, "killed")],
    ids=["that has ended", "that was killed", "that was killed in its snapshot"],
)
def test_a_connector_continues_the_feed_of_a_release(
    count: int, end: str, program: Program, tmp_path: Path
) -> None:
    with postgres() as server, closing(server.connect()) as connection:
        cursor = connection.cursor()
        cursor.execute(
            "CREATE TABLE users (id int PRIMARY KEY, name text);"
            f" INSERT INTO users SELECT n, 'before' FROM generate_series(1, {ROWS}) n;"
            " CREATE TABLE log (line text); ALTER TABLE log REPLICA IDENTITY FULL;"
            " INSERT INTO log VALUES ('one')"
        )
        capture(program, tmp_path, server.dsn, count, end)
        # No connector is running now.
        cursor.execute(
            f"UPDATE users SET name = 'after' WHERE id > {ROWS - 5}; DELETE FROM users WHERE id = 7"
        )
        changes = asyncio.run(read(tmp_path, server.dsn, ROWS + 1 + 6))
        cursor.execute("SELECT id, name FROM users ORDER BY id")
        rows = cursor.fetchall()
    found = replayed_tables(changes)
    assert sorted((row["id"][1], row["name"][1]) for row in found["users"]) == rows
    assert len(found["log"]) == 1
    read_once = Counter(
        (change.source.table, repr(change.key)) for change in changes if change.is_snapshot
    )
    assert set(read_once.values()) == {1}


def test_a_copy_made_by_a_release_is_continued(program: Program, tmp_path: Path) -> None:
    async def go_on() -> None:
        async with (
            StreamingEngine.open(tmp_path) as engine,
            CDCEngine(engine, PostgresSource(server.dsn, name="shop")) as cdc,
            cdc.apply_to(PostgresTarget(copy)) as mirror,
        ):
            await mirror.caught_up()

    with postgres() as server, closing(server.connect()) as connection:
        copy = server.dsn.replace("/postgres?", "/copy?")
        cursor = connection.cursor()
        cursor.execute("CREATE DATABASE copy")
        with closing(psycopg2.connect(copy)) as copied:
            copied.autocommit = True
            there = copied.cursor()
            for database in (cursor, there):
                database.execute("CREATE TABLE users (id int PRIMARY KEY, name text)")
            cursor.execute("INSERT INTO users VALUES (1, 'Ann'), (2, 'Bob'), (3, 'Cid')")
            capture(program, tmp_path, server.dsn, 3, copy)
            there.execute("UPDATE users SET name = 'not again' WHERE id = 2")
            cursor.execute(
                "UPDATE users SET name = 'Anne' WHERE id = 1; DELETE FROM users WHERE id = 3"
            )
            asyncio.run(go_on())
            there.execute("SELECT id, name FROM users ORDER BY id")
            assert there.fetchall() == [(1, "Anne"), (2, "not again")]
