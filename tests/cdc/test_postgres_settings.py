"""PostgreSQL data that settings hide stays hidden after tables and columns are renamed."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.cdc import CDCConfig, CDCEngine, PostgresSource
from aegis_cluster.errors import ConfigError
from aegis_cluster.testing.postgres_server import postgres
from tests.needs import needs_postgres

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.testing.postgres_server import PostgresServer

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(90), needs_postgres()]

SETUP = """
CREATE TABLE users (id int PRIMARY KEY, mail text);
CREATE TABLE swapped (id int PRIMARY KEY, mail text);
CREATE TABLE orders (id int PRIMARY KEY);
INSERT INTO users VALUES (1, 'secret 1'); INSERT INTO swapped VALUES (1, 'secret 2');
"""
COLUMN = "ALTER TABLE users RENAME mail TO contact"
TABLE = "ALTER TABLE users RENAME TO clients"
SWAP = """
ALTER TABLE swapped RENAME TO old; CREATE TABLE swapped (id int PRIMARY KEY, mail text);
INSERT INTO old VALUES (2, 'secret 5')
"""


def masks(*columns: str) -> CDCConfig:
    return CDCConfig(masks=dict.fromkeys(columns, "***"))


def test_a_rename_never_ends_a_mask(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("aegis_cluster.cdc.postgres.table_watch.CATALOG_INTERVAL_S", 0.1)

    async def work(server: PostgresServer, engine: StreamingEngine) -> None:
        cursor = server.connect().cursor()
        cursor.execute(SETUP)

        def capture(**tables: CDCConfig) -> CDCEngine:
            return CDCEngine(engine, PostgresSource(server.dsn, name="shop"), tables=tables)

        async def refused(said: str, **tables: CDCConfig) -> None:
            with pytest.raises(ConfigError, match=said):
                async with capture(**tables) as cdc:
                    await cdc.stopped()

        async def until(wanted: str) -> None:
            feed = ""
            while wanted not in feed:
                feed = repr([message.payload for message in await engine.history("shop", 1000)])
                assert "secret" not in feed
                await asyncio.sleep(0.05)

        before = {"users": masks("mail"), "swapped": masks("mail")}
        await refused("did you mean 'users'", user=masks("mail"))
        await refused("did you mean 'mail'", users=masks("Mail"))
        async with capture(**before) as cdc:
            await until("'id': 1")
            cursor.execute("INSERT INTO users VALUES (3, 'secret 3')")
            cursor.execute(COLUMN)
            cursor.execute("INSERT INTO users VALUES (4, 'secret 4')")
            with pytest.raises(ConfigError, match="no column mail any more"):
                await cdc.stopped()
        await refused("no column mail any more", **before)
        async with capture(users=masks("contact"), swapped=masks("mail")):
            await until("'id': 4, 'contact': '***'")
        cursor.execute("INSERT INTO users VALUES (5, 'secret 5')")
        cursor.execute(TABLE)
        await refused("is called public.clients now", users=masks("contact"))
        async with capture(clients=masks("contact"), swapped=masks("mail")) as cdc:
            await until("'id': 5, 'contact': '***'")
            cursor.execute(SWAP)
            with pytest.raises(ConfigError, match=r"swapped is called public\.old now"):
                await cdc.stopped()
        await refused(r"public\.old", clients=masks("contact"), swapped=masks("mail"))
        await until("")

    async def run() -> None:
        async with asyncio.timeout(60), StreamingEngine.open(tmp_path / "data") as engine:
            await work(server, engine)

    with postgres() as server:
        asyncio.run(run())
