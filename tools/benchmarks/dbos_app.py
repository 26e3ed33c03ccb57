"""Runs workflows of empty steps in DBOS: one turn for each line of its input.

    python dbos_app.py DATABASE_URL RUNS STEPS

A line has the seconds of the turn, and the answer its steps a second.
"""

from __future__ import annotations

import asyncio
import importlib
import sys
import time
from concurrent.futures import ThreadPoolExecutor


async def main(url: str, runs: int, steps: int) -> None:
    dbos = importlib.import_module("dbos").DBOS  # only this process has it
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(runs + 1))
    config = {"system_database_url": url, "sys_db_pool_size": runs, "log_level": "ERROR"}
    dbos(config={"name": "steps", **config})

    async def double(number: int) -> int:
        return 2 * number

    async def chain() -> int:
        return sum([await step(number) for number in range(steps)])

    step = dbos.step()(double)
    workflow = dbos.workflow()(chain)
    dbos.launch()

    async def repeat(until: float) -> int:
        done = 0
        while not done or time.perf_counter() < until:
            if await workflow() != steps * (steps - 1):
                raise AssertionError("A workflow has a wrong result.")
            done += steps
        return done

    while line := await asyncio.to_thread(sys.stdin.readline):
        begun = time.perf_counter()
        done = await asyncio.gather(*(repeat(begun + float(line)) for _ in range(runs)))
        sys.stdout.write(f"{sum(done) / (time.perf_counter() - begun)}\n")
        sys.stdout.flush()
    dbos.destroy()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3])))
