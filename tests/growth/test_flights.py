"""Real flights pass a windowed processor and a table on three nodes with keys, while their topic
grows from 2 to 3 to 8 partitions and a node is killed."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import pandas as pd
import psutil
import pytest

from aegis_cluster import ClientKeys, Message, StreamingEngine
from aegis_cluster.stream import Count, StreamProcessor, Sum, TableSink
from tests.integration.cluster import RunningCluster, run
from tests.pages.blocks import ROOT
from tests.stream.test_running import until

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(400)]
FLIGHTS = ROOT / "tests" / "data" / "flights-sample.csv.gz"
DAY = timedelta(days=1)
PARTS = 8
GROWTHS = {2: 3, 5: 8}
"""By the part of the flights during which it happens, the new number of partitions."""


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[RunningCluster]:
    cluster = RunningCluster(tmp_path)
    try:
        cluster.run("cluster", "up", "--secure", f"--base-port={cluster.base_port}")
        yield cluster
    finally:
        cluster.down()


def flights() -> pd.DataFrame:
    columns = ["carrier", "flight", "dest", "distance", "time_hour"]
    return pd.read_csv(FLIGHTS, usecols=columns).sort_values("time_hour", kind="stable")


def processor(engine: StreamingEngine, folder: Path) -> StreamProcessor:
    app = StreamProcessor(engine, "airports", state_dir=folder / "state", standby_replicas=1)
    source = app.source("flights", timestamp="time_hour")
    # The partitions of one call of `publish_many` are stored in any order.
    days = source.window(DAY, grace=7 * DAY)
    days.aggregate({"n": Count(), "miles": Sum("distance")}, name="days").sink("days")
    source.to_table(name="latest").sink(TableSink(folder / "report.db", "latest"))
    return app


def kill(nodes: RunningCluster, name: str) -> None:
    processes = nodes.processes(name)
    for process in processes:
        process.kill()
    psutil.wait_procs(processes, timeout=10)


async def results(nodes: RunningCluster, rows: list[dict[str, Any]]) -> list[Any]:
    keys = ClientKeys(nodes.path / "nodes/keys/client.key", servers=nodes.path / "nodes/keys/peers")
    async with StreamingEngine.connect(nodes.bootstrap, keys=keys, request_timeout=60) as engine:
        await engine.create_topic("flights", partitions=2)
        await engine.create_topic("days")
        workers = [await processor(engine, nodes.path).start() for _ in range(2)]
        size = len(rows) // PARTS + 1
        for part in range(PARTS):
            messages = [Message(row["dest"], row) for row in rows[part * size : (part + 1) * size]]
            async with asyncio.TaskGroup() as together:
                together.create_task(engine.publish_many("flights", messages))
                if part in GROWTHS:
                    together.create_task(engine.alter_topic("flights", partitions=GROWTHS[part]))
            if GROWTHS.get(part) == 8:  # before the workers have moved their state
                await asyncio.to_thread(kill, nodes, nodes.nodes()[0].name)
        await until(lambda: [len(worker.stats.tasks) for worker in workers] == [4, 4])
        totals = await asyncio.gather(*(worker.finish(close_windows=True) for worker in workers))
        assert not any(each.late for each in totals)
        return await engine.history("days", 100_000)


def test_the_results_equal_pandas(nodes: RunningCluster) -> None:
    frame = flights()

    async def compare() -> None:
        messages = await results(nodes, frame.to_dict("records"))
        found = [
            (m.key, m.headers["window-start"][:10], m.payload["n"], m.payload["miles"])
            for m in messages
        ]
        days = frame.groupby(["dest", frame.time_hour.str[:10]]).distance.agg(["count", "sum"])
        assert sorted(found) == [*days.reset_index().itertuples(index=False, name=None)]

    run(compare(), 300)
    with closing(sqlite3.connect(nodes.path / "report.db")) as database:
        table = pd.read_sql("SELECT * FROM latest ORDER BY dest", database)
    columns = ["dest", "carrier", "flight", "distance"]
    latest = frame.groupby("dest").tail(1).sort_values("dest")
    assert table[columns].to_numpy().tolist() == latest[columns].to_numpy().tolist()
