"""An application's directory, and databases whose schema and rows can be compared."""

from __future__ import annotations

import sqlite3
import sys
import tempfile
from contextlib import closing
from itertools import count
from pathlib import Path

import pytest

from aegis_cluster import sync
from aegis_cluster.cli.app import run
from aegis_cluster.stream.running import _durable_dir
from aegis_cluster.testing.postgres_server import postgres
from tests.databases.servers import schema_dump, sql, url_of
from tests.needs import needs_postgres

NUMBERS = count()


class SQLiteFile:
    def __init__(self, name):
        self.path = f"{name}.db"
        self.url = f"sqlite:{self.path}"
        self.projection_option = f"--file {self.path}"

    def ask(self, *statements):
        with closing(sqlite3.connect(self.path, isolation_level=None)) as connection:
            return [connection.execute(statement).fetchall() for statement in statements][-1]

    def schema(self):
        assert self.ask("PRAGMA integrity_check") == [("ok",)]
        return self.ask("SELECT type, name, sql FROM sqlite_schema ORDER BY name")


class PostgresDatabase:
    def __init__(self, server, name):
        self._server = server
        self._name = f"{name}_{next(NUMBERS)}"
        sql(server.dsn, f"CREATE DATABASE {self._name}")
        self.url = url_of(server, self._name)
        self.projection_option = f"--postgres {self.url}"

    def ask(self, *statements):
        return sql(self.url, *statements)

    def schema(self):
        slots = "SELECT slot_name FROM pg_replication_slots WHERE database = current_database()"
        return schema_dump(self._server, self._name), self.ask(slots)


@pytest.fixture(scope="package")
def server():
    with postgres() as server:
        yield server


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=needs_postgres())])
def database(request):
    """A function that makes a database of one kind."""
    if request.param == "sqlite":
        return SQLiteFile
    server = request.getfixturevalue("server")
    return lambda name: PostgresDatabase(server, name)


@pytest.fixture
def engine(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("AEGIS_BOOTSTRAP", "./data")
    monkeypatch.setattr(sys, "path", [*sys.path])
    with sync.StreamingEngine.connect("./data") as engine:
        yield engine


@pytest.fixture
def aegis(capsys):
    """Runs a command, and returns all that it has printed."""

    def typed(command, code=0):
        result = run(command.split())
        printed = " ".join("".join(capsys.readouterr()).split())
        assert result == code, printed
        return printed

    return typed


@pytest.fixture
def state(engine, aegis):
    """Returns all that a removal has to leave as it was before the feature."""

    def look(*databases):
        cluster_id = (
            aegis("cluster status --json").partition('"cluster_id": "')[2].partition('"')[0]
        )
        temporary = Path(tempfile.gettempdir()).glob(f"aegis-streams-*/{cluster_id or '-'}/*")
        durable = _durable_dir().glob(f"{cluster_id or '-'}/*")
        return {
            "schemas": [database.schema() for database in databases],
            "topics": engine.list_topics(),
            "groups": engine.list_groups(),
            "consumers": aegis("consumer list --json"),
            "files": [
                *Path().glob("data/streams/*"),
                *Path().glob("state/*"),
                *temporary,
                *durable,
            ],
        }

    return look
