"""Measures the first start of a stream processor with many table joins, over three partitions."""

from __future__ import annotations

import time
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Final

from aegis_cluster.bench.figures import START_S, Sample, WrongCount
from aegis_cluster.stream import StreamProcessor, Sum, changes, delete_application

if TYPE_CHECKING:
    from aegis_cluster.bench.stage import Stage

DIMENSIONS = 6
REPORTS = 22
PARTITIONS = 3
REPARTITIONS: Final = 2 * DIMENSIONS + 4 * REPORTS
"""A join by a foreign key takes two repartition topics, and a grouping one."""


def _reports(stage: Stage, feed: str) -> StreamProcessor:
    """Each report joins its totals back to one chain of joins."""
    app = StreamProcessor(stage.engine, f"{feed}-app", state_dir=stage.directory / "state")
    wide = app.table(changes(feed, "facts"))
    for number in range(DIMENSIONS):
        dimension = app.table(changes(feed, f"dimension_{number}"))
        wide = wide.join(dimension, dict.__or__, on=f"id_{number}")
    for field in (f"field_{number}" for number in range(REPORTS)):
        totals = wide.group_by(field).aggregate({"all": Sum("total")})
        shares = wide.join(totals, dict.__or__, on=field)
        shares.group_by("store").aggregate(Sum(lambda row: row["total"] / row["all"])).sink(repr)
    return app


async def start(stage: Stage, _seconds: float) -> Sample:
    """Create the application's topics, and start one worker."""
    async with AsyncExitStack() as stack:
        app = _reports(stage, await stack.enter_async_context(stage.topic(PARTITIONS)))
        stack.push_async_callback(delete_application, stage.engine, app.application_id)
        began = time.perf_counter()
        running = await stack.enter_async_context(await app.start())
        took_s = time.perf_counter() - began
        tasks = len(running.stats.tasks)
    if tasks != PARTITIONS * (1 + REPARTITIONS):
        raise WrongCount(f"The worker has started with {tasks} tasks.")
    return Sample(tasks, took_s, {START_S: took_s})
