"""The worker of `peers.views`. Release 0.4 runs this file too, with a live table for the view."""

from __future__ import annotations

import asyncio
import sys
from typing import Final

from aegis_cluster import StreamingEngine
from aegis_cluster.stream import Count, StreamProcessor, Sum, changes

QUERY: Final = """
    SELECT u.country, count(*) AS orders, sum(o.total) AS revenue
    FROM orders o JOIN users u ON u.id = o.user_id
    GROUP BY 1
"""
MEMORY: Final = "224MiB"


def _view(feed: str, sink: str, state_dir: str) -> StreamProcessor:
    app = StreamProcessor(None, sink, state_dir=state_dir, view_memory=MEMORY)
    return app.sql(QUERY, name="revenue", feed=feed).sink(sink)


def _table(feed: str, sink: str, state_dir: str) -> StreamProcessor:
    app = StreamProcessor(None, sink, state_dir=state_dir)
    orders = app.table(changes(feed, "orders"))
    users = app.table(changes(feed, "users"))
    return (
        orders.join(users, lambda order, user: order | {"country": user["country"]}, on="user_id")
        .group_by("country")
        .aggregate({"orders": Count(), "revenue": Sum("total")})
        .sink(sink)
    )


async def _work(kind: str, bootstrap: str, *arguments: str) -> None:
    app = (_view if kind == "view" else _table)(*arguments)
    async with StreamingEngine.connect(bootstrap) as engine, await app.start(engine) as running:
        await running.wait()


if __name__ == "__main__":
    asyncio.run(_work(*sys.argv[1:]))
