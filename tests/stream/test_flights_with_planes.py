"""Real flights, joined with a table that was published first, equal the same join in pandas."""

from __future__ import annotations

import asyncio
import subprocess
import sys

import pytest

from aegis_cluster import StreamingEngine
from tests.pages.blocks import ROOT
from tests.stream.enriching import enriching
from tests.stream.test_running import read

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(300)]


def tables(file, flights_max, planes_count):
    """Return flights, and a table whose last rows are nine in ten of their planes."""
    pd = pytest.importorskip("pandas")
    columns = ["carrier", "flight", "tailnum", "time_hour"]
    flights = pd.read_csv(file, usecols=columns, keep_default_na=False, nrows=flights_max)
    known = [name for number, name in enumerate(flights["tailnum"].unique()) if number % 10]
    names = [f"X{number}" for number in range(planes_count - len(known))] + known
    return flights, pd.DataFrame({"tailnum": names, "seats": range(len(names)), "note": "x" * 100})


def joined(directory, flights, planes, kills):
    """Return the results, if a worker is killed after each of these numbers of its commits."""

    async def publish():
        async with StreamingEngine.open(directory / "data") as engine:
            for topic, partitions in {"planes": 2, "flights": 3, "out": 1}.items():
                await engine.create_topic(topic, partitions=partitions)
            await engine.publish_many("planes", planes.to_dict("records"), keys=planes["tailnum"])
            await engine.publish_many(
                "flights", flights.to_dict("records"), keys=flights["carrier"]
            )
            await asyncio.sleep(0.005)  # rows of the same millisecond would count
            gone = planes["tailnum"][-50:]
            await engine.publish_many("planes", [None] * len(gone), keys=gone)

    async def finish():
        async with StreamingEngine.open(directory / "data") as engine:
            async with await enriching(engine, directory).start():
                await read(engine, "out", flights["tailnum"].isin(planes["tailnum"]).sum())
            return [message.payload for message in await engine.history("out", 2 * len(flights))]

    asyncio.run(publish())
    for commits in kills:
        command = [sys.executable, "-m", "tests.stream.enriching", str(directory)]
        with subprocess.Popen(command, stdout=subprocess.PIPE, cwd=ROOT) as process:
            try:
                assert all(process.stdout.readline() for _ in range(commits))
            finally:
                process.kill()
    return asyncio.run(finish())


def in_order(rows):
    return sorted(sorted(row.items()) for row in rows)


@pytest.mark.release
@pytest.mark.parametrize("kills", [[], [1]], ids=["cold start", "killed"])
def test_flights_find_their_planes(tmp_path, kills):
    flights, planes = tables(ROOT / "tests" / "data" / "flights-sample.csv.gz", 1_000, 5_000)
    wanted = flights.merge(planes, on="tailnum").to_dict("records")
    assert 800 < len(wanted) < 1_000
    assert in_order(joined(tmp_path, flights, planes, kills)) == in_order(wanted)
