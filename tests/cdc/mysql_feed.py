"""Reads a MySQL source step by step into a feed in memory, and compares it with the tables."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Any, Self

import pytest

from aegis_cluster.cdc import MySQLSource
from aegis_cluster.cdc.mysql.settings import log_end
from chaos.cdc.feed_tables import FeedTables, counted, difference
from tests.cdc.model import Runner, exactly, replayed_tables
from tests.cdc.mysql_servers import captured

if TYPE_CHECKING:
    from aegis_cluster.cdc import ChangeEvent
    from aegis_cluster.cdc.source import PartitionResumeState
    from chaos.servers.mysql_server import MySQLServer


@pytest.fixture(autouse=True)
def without_waste(monkeypatch: pytest.MonkeyPatch) -> None:
    """PyMySQL loads all certificates of the system for each connection, and then checks none."""
    monkeypatch.setattr("ssl.SSLContext.load_default_certs", lambda *_: None)
    monkeypatch.setattr("aegis_cluster.cdc.source_thread.IDLE_S", 0.1)


def rows_of(server: MySQLServer, table: str) -> list[Any]:
    """Return the rows in the form of `replayed_tables`."""
    connection = server.connect()
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT * FROM {table}")
        names = [column[0] for column in cursor.description]
        rows = [exactly(dict(zip(names, row, strict=True))) for row in cursor]
    connection.close()
    return sorted(rows, key=repr)


class Feed:
    """Reads a source step by step into a feed in memory."""

    def __init__(
        self, server: MySQLServer, partitions: int = 1, url: str = "", **options: Any
    ) -> None:
        self.server, self.url, self.options = server, url, options
        self.runner = Runner(self._source, partitions, random.Random(1), crashes=0.0)

    def _source(self) -> MySQLSource:
        return MySQLSource(self.url or captured(self.server), **self.options)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.runner.die()

    async def crash(self) -> None:
        await self.runner.die()

    async def news(self) -> list[ChangeEvent]:
        """Return the changes since the last call."""
        have = {(change.partition, change.offset) for change in self.runner.feed.changes()}
        await self.runner.drain()
        while await self.runner.source._run(self._is_behind):
            await self.runner.drain()
        return [c for c in self.runner.feed.changes() if (c.partition, c.offset) not in have]

    def _is_behind(self) -> bool:
        reader = self.runner.source._opened()
        return reader.is_busy or reader._stream.at < log_end(reader._control)

    @property
    def points(self) -> list[PartitionResumeState]:
        return self.runner.feed.points

    @property
    def warnings(self) -> str:
        return " ".join(self.runner.source.warnings.values())

    def differences(self, *tables: str) -> list[str]:
        """Compare the feed with these tables, which should be all that it has rows of."""
        feed_tables = FeedTables()
        for change in self.runner.feed.changes():
            feed_tables.add(change)
        rows = {
            table: [
                {n: value for n, (_, value) in row.items()} for row in rows_of(self.server, table)
            ]
            for table in tables
        }
        return feed_tables.problems + difference(feed_tables.tables(), counted(rows, {}))

    def rows(self, table: str) -> list[Any]:
        return replayed_tables(self.runner.feed.changes()).get(table, [])


def kinds_and_keys(changes: list[ChangeEvent]) -> list[tuple[str, Any]]:
    """Return the type and the key of each change."""
    return [
        (type(message).__name__, message.key and tuple(message.key.values())) for message in changes
    ]
