"""A database that gets one numbered row after another, and a connector that captures it."""

from __future__ import annotations

import asyncio
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from threading import Event
from typing import TYPE_CHECKING, Final

from aegis_cluster import StreamingEngine
from aegis_cluster.cdc import CDCEngine, Insert, SQLiteSource
from chaos.processes.ending import SETTLE_S

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

DATABASE: Final = "shop.db"
PAUSE_S: Final = 0.2


class SourceDatabase:
    """The database of a directory."""

    def __init__(self, directory: Path) -> None:
        self.file = directory / DATABASE
        self._run("CREATE TABLE IF NOT EXISTS sales (id INTEGER PRIMARY KEY)")

    def sell(self) -> int:
        """Add a row; return its number."""
        return int(self._run("INSERT INTO sales DEFAULT VALUES RETURNING id")[0][0])

    def copy_to(self, file: Path) -> None:
        """Write a copy, with the changes that no connector has taken yet."""
        self._run("VACUUM INTO ?", str(file))

    def _run(self, sql: str, *values: str) -> list[tuple[int]]:
        with closing(
            sqlite3.connect(self.file, timeout=SETTLE_S, isolation_level=None)
        ) as database:
            return database.execute(sql, values).fetchall()

    @contextmanager
    def captured(self, bootstrap: str) -> Iterator[None]:
        """Add rows and capture them during the block. Raises what has stopped the connector."""
        stop = Event()
        with ThreadPoolExecutor(1) as thread:
            work = thread.submit(asyncio.run, self._capture(bootstrap, stop))
            try:
                yield
            finally:
                stop.set()
            work.result()

    async def _capture(self, bootstrap: str, stop: Event) -> None:
        async with (
            StreamingEngine.connect(bootstrap) as engine,
            CDCEngine(engine, SQLiteSource(self.file)) as cdc,
        ):
            while not stop.is_set():
                await asyncio.to_thread(self.sell)
                await asyncio.sleep(PAUSE_S)
            await self._read_up_to(cdc, self.sell())

    def numbers_in_feed(self, bootstrap: str) -> tuple[list[int], int]:
        """Add a last row. Return the numbers in the feed up to that row, and its own."""

        async def read() -> tuple[list[int], int]:
            async with (
                StreamingEngine.connect(bootstrap) as engine,
                CDCEngine(engine, SQLiteSource(self.file)) as cdc,
            ):
                last = self.sell()
                return await self._read_up_to(cdc, last), last

        return asyncio.run(read())

    async def _read_up_to(self, cdc: CDCEngine, last: int) -> list[int]:
        numbers: list[int] = []
        async with asyncio.timeout(SETTLE_S), cdc.subscribe("sales") as changes:
            async for change in changes:
                numbers.append(change.new_row["id"] if isinstance(change, Insert) else 0)
                if numbers[-1] == last:
                    break
        return numbers
