"""The worker of `tools.benchmarks.views`. Release 0.5 runs this file too."""

from __future__ import annotations

import asyncio
import sys
from typing import Final

from aegis_cluster import StreamingEngine
from aegis_cluster.stream import StreamProcessor

QUERY: Final = """
    SELECT u.country, count(*) AS orders, sum(o.total) AS revenue
    FROM orders o JOIN users u ON u.id = o.user_id
    GROUP BY 1
"""
MEMORY: Final = "224MiB"


async def _work(bootstrap: str, feed: str, sink: str, state_dir: str) -> None:
    app = StreamProcessor(None, sink, state_dir=state_dir, view_memory=MEMORY)
    app.sql(QUERY, name="revenue", feed=feed).sink(sink)
    async with StreamingEngine.connect(bootstrap) as engine, await app.start(engine) as running:
        await running.wait()


if __name__ == "__main__":
    asyncio.run(_work(*sys.argv[1:]))
