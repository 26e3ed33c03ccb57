"""Helpers that the tests of workers share."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

from aegis_cluster import StreamingEngine

DEAD = "jobs.dead"


def with_jobs(world, payloads, work, *, partitions=1, **options):
    """Publish the payloads, and run `work(engine, queue)` in the simulated world."""

    async def main():
        async with StreamingEngine.connect(world.bootstrap) as engine:
            await engine.create_topic("jobs", partitions=partitions, exist_ok=True)
            await engine.publish_many("jobs", payloads)
            async with engine.persistent_subscription("jobs", "workers", **options) as jobs:
                return await work(engine, jobs)

    return world.run(main())


@asynccontextmanager
async def running(jobs, handler, **options):
    task = asyncio.create_task(jobs.run(handler, **options))
    try:
        yield task
    finally:
        jobs.stop()
        await task


async def until(holds):
    while not holds():  # noqa: ASYNC110 - the simulation has a limit
        await asyncio.sleep(0.01)


async def until_done(jobs):
    while any((await jobs.lag()).values()):  # noqa: ASYNC110 - there is no event
        await asyncio.sleep(0.05)


async def work_off(jobs, handler, **options):
    async with running(jobs, handler, **options):
        await until_done(jobs)
