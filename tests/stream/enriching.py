"""A processor adds their plane to flights. `python -m tests.stream.enriching DIRECTORY` runs it on
the engine in `DIRECTORY/data`, and prints a line after each commit, until it is killed."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

from aegis_cluster import StreamingEngine
from aegis_cluster.stream import StreamProcessor


def enriching(engine: StreamingEngine, directory: Path) -> StreamProcessor:
    processor = StreamProcessor(engine, "enriching", state_dir=directory / "state")
    flights = processor.source("flights").key_by("tailnum")
    return flights.join(processor.table("planes"), lambda flight, plane: flight | plane).sink("out")


async def _main(directory: Path) -> None:
    async with StreamingEngine.open(directory / "data") as engine:
        running, commits = await enriching(engine, directory).start(), 0
        while True:
            if running.stats.commits > commits:
                commits = running.stats.commits
                print(running.totals.written, flush=True)  # noqa: T201 - for the test
            await asyncio.sleep(0.005)


if __name__ == "__main__":
    asyncio.run(_main(Path(sys.argv[1])))
