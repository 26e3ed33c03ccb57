"""Workflows whose order of events release 0.7 does not store. Each ends with a wait for "go".

`python -m tests.versions.begun_workflows FOLDER` runs them up to that wait, in either release.
"""

import asyncio
import sys
from contextlib import suppress
from pathlib import Path

from aegis_cluster import TaskQueue
from aegis_cluster.sync import Background, StreamingEngine
from tests.waiting import wait_until


def declare(folder: Path, edit: str = ""):
    """Return the queue and its workflows. Each returns the path that it has taken."""
    tasks = TaskQueue("orders", concurrency=20)
    workflows = []

    async def act(what: str, seconds: float = 0) -> str:
        with (folder / "effects").open("a") as file:
            print(what, file=file)
        await asyncio.sleep(seconds)
        return what

    def workflow(body):
        async def run() -> list:
            job = tasks.current_job
            path = await body(job, lambda what, *rest: job.step(what, act, f"{name} {what}", *rest))
            await job.wait_for("go")
            await job.step("last", act, f"{name} last")
            await job.sleep("once more", 0.01)
            return path

        name = body.__name__
        workflows.append(getattr(tasks, "workflow", tasks.task)(run, name=name))

    @tasks.task
    async def child(number: int) -> int:
        return number

    @workflow
    async def loop(job, step):
        for month in range(3):
            await job.sleep("month", 0.1)
            await step(f"charge-{month}")
            if edit == "fee":
                await step(f"fee-{month}")
        return []

    @workflow
    async def naps(job, step):
        async def branch(name, seconds):
            await asyncio.sleep(seconds)
            await step(name)
            await job.sleep(f"pause-{name}", seconds)
            return await step(f"after-{name}")

        return await asyncio.gather(branch("slow", 0.4), branch("quick", 0.02))

    @workflow
    async def slow_step(_, step):
        path = []
        async with asyncio.timeout(3_600):
            try:
                path.append(await asyncio.wait_for(step("hangs", 3_600), 0.3))
            except TimeoutError:
                path.append(await step("fallback"))
        return path

    @workflow
    async def reminders(job, step):
        path = []
        async with asyncio.timeout(3_600):
            for turn in range(2):
                with suppress(TimeoutError):
                    path.append(await asyncio.wait_for(job.wait_for("answer"), 0.3))
                path.append(await step(f"remind-{turn}"))
        return path

    @workflow
    async def race(job, step):
        waits = [
            asyncio.create_task(job.wait_for("never")),
            asyncio.create_task(job.sleep("s", 0.1)),
        ]
        _, (loser,) = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        loser.cancel()
        with suppress(TimeoutError):
            await job.wait_for("late", timeout=0.1)
        return [waits.index(loser), await step("after")]

    @workflow
    async def family(job, step):
        results = await job.join([await job.spawn(f"child-{n}", child, n) for n in range(2)])
        if edit != "removed":
            await step("removed")
        await step("after")
        return results

    return tasks, workflows


def begin(folder: Path) -> None:
    tasks, workflows = declare(folder)
    with StreamingEngine.open(folder / "engine") as engine, Background(engine, tasks):
        runs = [workflow.using(id=workflow.name).enqueue_blocking() for workflow in workflows]
        wait_until(
            lambda: all("'go'" in (run.status().waiting_reason or "") for run in runs), "all wait"
        )


if __name__ == "__main__":
    begin(Path(sys.argv[1]))
