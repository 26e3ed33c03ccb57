"""One server of each kind for these tests, with a new database for each test."""

from __future__ import annotations

from contextlib import ExitStack
from itertools import count

import pytest

from aegis_cluster.testing.postgres_server import postgres
from chaos.cdc.databases import run
from chaos.servers.mariadb_server import mariadb
from chaos.servers.mysql_server import mysql

_STARTERS = {"postgres": postgres, "mariadb": mariadb, "mysql": mysql}
_NUMBERS = count()


@pytest.fixture(scope="package")
def servers():
    addresses = {}
    with ExitStack() as running:

        def address_of(kind):
            if kind not in addresses:
                server = running.enter_context(_STARTERS[kind]())
                addresses[kind] = server.dsn if kind == "postgres" else server.url
            return addresses[kind]

        yield address_of


@pytest.fixture
def new_database(servers, tmp_path):
    """Return a function that returns the address of an empty database."""

    def create(kind, options=""):
        name = f"shop{next(_NUMBERS)}"
        if kind == "sqlite":
            run(address := f"sqlite:{tmp_path}/{name}.db", "PRAGMA journal_mode = WAL")
            return address
        server = servers(kind)
        if kind == "postgres":
            idle = "FROM pg_replication_slots WHERE NOT active"
            run(server, f"SELECT pg_drop_replication_slot(slot_name) {idle}")
            run(server, f"CREATE DATABASE {name} {options}")
            return server.replace("/postgres?", f"/{name}?")
        run(server, f"CREATE DATABASE {name} CHARACTER SET utf8mb4 {options}")
        return f"{server.rpartition('/')[0]}/{name}"

    return create


@pytest.fixture(autouse=True)
def _without_certificates(monkeypatch):
    """PyMySQL loads all certificates of the system for each connection, and then checks none."""
    monkeypatch.setattr("ssl.SSLContext.load_default_certs", lambda *_: None)
