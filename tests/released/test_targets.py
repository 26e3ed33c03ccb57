"""Today's writers and those of the previous release go on in each other's targets."""

from __future__ import annotations

import sqlite3
import subprocess
import sys
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from aegis_cluster.testing.postgres_server import postgres
from chaos.rolling.programs import PREVIOUS, TODAY, NotThere, released
from tests.databases.servers import sql
from tests.needs import needs_postgres

pytestmark = [pytest.mark.release, pytest.mark.slow, pytest.mark.timeout(600)]
TABLES = "mirrored", "projected", "summed", "inserted"


@pytest.fixture
def target(request, tmp_path):
    """Its address, and a function that runs a statement there."""

    def in_file(statement):
        with closing(sqlite3.connect(tmp_path / "target.db", isolation_level=None)) as db:
            return db.execute(statement).fetchall()

    if request.param == "sqlite":
        yield str(tmp_path / "target.db"), in_file
    else:
        with postgres() as server:
            yield server.dsn, partial(sql, server.dsn)


@pytest.mark.parametrize(
    "target", ["sqlite", pytest.param("postgres", marks=needs_postgres())], indirect=True
)
def test_two_releases_take_turns_in_one_target(target, tmp_path):
    try:
        old = released(PREVIOUS)
    except NotThere as error:
        pytest.skip(str(error))
    address, run = target
    run("CREATE TABLE mirrored (n int PRIMARY KEY)")
    run("CREATE TABLE inserted (n int)")
    run("CREATE TABLE summed (name text PRIMARY KEY, n int)")
    run("INSERT INTO summed VALUES ('of an earlier job', NULL)")
    turns = [(old, 1), (TODAY, 1), (TODAY, 2), (old, 2), (old, 3), (TODAY, 3), (TODAY, 4)]
    for turn, (program, revision) in enumerate(turns):
        arguments = map(str, (address, revision, 2 * turn, 2 * turn + 1))
        command = [sys.executable, "-P", Path(__file__).with_name("writers.py"), *arguments]
        subprocess.run(command, cwd=tmp_path, env=program.environment, check=True)
        for table in TABLES:
            rows = run(f"SELECT n FROM {table} WHERE n IS NOT NULL ORDER BY n")
            assert rows == [(n,) for n in range(2 * turn + 2)], (turn, table)
    assert run("SELECT name FROM summed WHERE n IS NULL") == [("of an earlier job",)]
