"""One blocking publish of an embedded engine, beside one insert into a SQLite file that syncs."""

from __future__ import annotations

import asyncio
import itertools
import json
import sqlite3
import statistics
import threading
import time
from contextlib import asynccontextmanager, closing, contextmanager
from typing import TYPE_CHECKING

from aegis_cluster import sync
from tools.benchmarks import flights

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from tools.benchmarks.ours import Ours
    from tools.benchmarks.system import Figures, Work


@contextmanager
def busy_thread() -> Iterator[None]:
    """Run a thread that only computes, and so never gives up the interpreter by itself."""
    done = threading.Event()

    def compute() -> None:
        while not done.is_set():
            pass

    thread = threading.Thread(target=compute)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def median_us(call: Callable[[], object], seconds: float) -> float:
    ends = [time.perf_counter()]
    while ends[-1] - ends[0] < seconds:
        call()
        ends.append(time.perf_counter())
    return statistics.median(end - begin for begin, end in itertools.pairwise(ends)) * 1e6


@asynccontextmanager
async def beside_sqlite(system: Ours, seconds: float) -> Work:
    place = system.stage.directory
    rows = itertools.cycle(flights.flights())

    def publish() -> None:
        engine.publish("flights", next(rows))

    def insert() -> None:
        database.execute("INSERT INTO flights (flight) VALUES (?)", (json.dumps(next(rows)),))

    def turn() -> Figures:
        calls = {"publish": publish, "insert": insert}
        figures = {name: median_us(call, seconds) for name, call in calls.items()}
        with busy_thread():
            figures |= {f"busy_{name}": median_us(call, seconds) for name, call in calls.items()}
        return figures

    database = sqlite3.connect(place / "flights.db", isolation_level=None, check_same_thread=False)
    with closing(database), sync.StreamingEngine.open(place / "embedded") as engine:
        database.executescript(
            "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL;"
            " CREATE TABLE flights (id INTEGER PRIMARY KEY, flight TEXT)"
        )
        await asyncio.to_thread(engine.create_topic, "flights", partitions=1)
        yield lambda: asyncio.to_thread(turn)
