"""A processor counts records by key and minute, also as a process of its own.

`python -m tests.stream.counting DIRECTORY` starts it.

The process opens the engine in `DIRECTORY/data`, starts, reports its first commit, and works until
it is killed.
"""

from __future__ import annotations

import asyncio
import sys
import time
from datetime import timedelta
from pathlib import Path
from typing import Any

from aegis_cluster import StreamingEngine
from aegis_cluster.stream import Count, StreamProcessor

PACE_S = 0.0003
"""Each record takes this long, so that a kill interrupts work."""


def counting(engine: StreamingEngine, directory: Path) -> StreamProcessor:
    """The processor reads "in", and writes "out" and, for each record, "copies"."""

    def slowly(value: Any) -> Any:
        time.sleep(PACE_S)
        return value

    processor = StreamProcessor(
        engine,
        "counting",
        state_dir=directory / "state",
        commit_interval=timedelta(milliseconds=20),
        idle_timeout=timedelta(seconds=1),
    )
    source = processor.source("in", timestamp="t").map(slowly)
    source.map(lambda value: value["n"]).sink("copies")
    keyed = source.key_by(lambda value: value["n"] % 5)
    return (
        keyed.window(timedelta(minutes=1), grace=timedelta(hours=1)).aggregate(Count()).sink("out")
    )


async def _main(directory: Path) -> None:
    async with StreamingEngine.open(directory / "data") as engine:
        running = await counting(engine, directory).start()
        while running.stats.commits == 0:  # noqa: ASYNC110 - there is no event for it
            await asyncio.sleep(0.01)
        sys.stdout.write("works\n")
        sys.stdout.flush()
        await running.wait()


if __name__ == "__main__":
    asyncio.run(_main(Path(sys.argv[1])))
