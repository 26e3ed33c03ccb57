"""Workflows that wait in every way, and one that has failed, with a backup.

`python -m tests.released.workflows FOLDER` stores them at the date `STORED`; `test_workflows.py`
continues. Each step that runs adds a line to `effects.jsonl`, with its idempotency key.
"""

import asyncio
import json
import sys
from decimal import Decimal
from pathlib import Path

from aegis_cluster import TaskQueue
from aegis_cluster.sync import Background, StreamingEngine
from tests.released.dates import STORED, booted_at
from tests.waiting import wait_until


class Declined(Exception):
    pass


def effects_in(folder: Path) -> list[list[str]]:
    return [json.loads(line) for line in (folder / "effects.jsonl").read_text().splitlines()]


def declare(folder: Path, *, is_provider_up: bool):
    """Return the queue, and its workflows by name."""
    tasks = TaskQueue("orders", concurrency=10)

    workflow = getattr(tasks, "workflow", tasks.task)  # release 0.7 has no declaration for them

    def act(what: str) -> str:
        with (folder / "effects.jsonl").open("a") as file:
            print(json.dumps([what, tasks.current_step.idempotency_key]), file=file)
        return what

    def charge(what: str) -> Decimal:
        act(what)
        if not is_provider_up:
            raise Declined("no funds")
        return Decimal("9.90")

    @tasks.task
    async def label(item: str) -> str:
        return f"label of {item}"

    @workflow
    async def sleeping() -> list[str]:
        job = tasks.current_job
        first = await job.step("reserve", act, "sleeping: reserve")
        await job.sleep("cooling-off", "1h")
        return [first, await job.step("ship", act, "sleeping: ship")]

    @workflow
    def blocking() -> list[str]:
        job = tasks.current_blocking_job
        first = job.step("reserve", act, "blocking: reserve")
        job.sleep("cooling-off", "1h")
        return [first, job.step("ship", act, "blocking: ship")]

    @workflow
    async def signalled() -> list[str]:
        job = tasks.current_job
        city = await job.wait_for("city", type=str)
        await job.step("note", act, "signalled: note")
        return [city, await job.wait_for("street", timeout="30d", type=str)]

    @workflow
    async def parent() -> list[str]:
        job = tasks.current_job
        lamp = await job.spawn("lamp", label, "lamp")
        desk = await job.spawn("desk", label.using(delay="1h"), "desk")
        return await job.join([lamp, desk])

    @workflow
    async def unanswered() -> str:
        job = tasks.current_job
        await job.step("ask", act, "unanswered: ask")
        try:
            async with asyncio.timeout(3_600):
                return await job.wait_for("approval", type=str)
        except TimeoutError:
            return await job.step("decline", act, "unanswered: decline")

    @workflow
    async def branches() -> list[str]:
        job = tasks.current_job

        async def branch(name: str, wait: str) -> str:
            await job.step(f"{name}-first", act, f"branches: {name} first")
            await job.sleep(f"{name}-wait", wait)
            return await job.step(f"{name}-last", act, f"branches: {name} last")

        return list(await asyncio.gather(branch("ann", "1h"), branch("bob", "30m")))

    @workflow
    async def dunning() -> Decimal:
        job = tasks.current_job
        while True:
            try:
                return await job.step("charge", charge, "dunning: charge")
            except Declined:
                await job.sleep("pause", "1h")

    @workflow(max_deliveries=1)
    async def failed() -> Decimal:
        job = tasks.current_job
        await job.step("reserve", act, "failed: reserve")
        return await job.step("charge", charge, "failed: charge")

    workflows = sleeping, blocking, signalled, parent, unanswered, branches, dunning, failed
    return tasks, {each.name.rpartition(".")[2]: each for each in workflows}


def store(folder: Path) -> None:
    tasks, workflows = declare(folder, is_provider_up=False)
    with StreamingEngine.open(folder / "engine") as engine:
        with Background(engine, tasks):
            handles = {name: workflow.enqueue_blocking() for name, workflow in workflows.items()}
            handles["signalled"].signal("city", "Oslo")

            def has_settled(name: str) -> bool:
                status = handles[name].status()
                if name == "signalled":
                    return "street" in (status.waiting_reason or "")
                return status.state == "failed" if name == "failed" else bool(status.waiting_reason)

            wait_until(lambda: all(map(has_settled, handles)), "all workflows wait")
        engine.backup(folder / "backups")
        (folder / "ids.json").write_text(json.dumps({name: h.id for name, h in handles.items()}))


if __name__ == "__main__":
    from tests.released import workflows  # stored errors have the name of their module

    with booted_at(STORED):
        workflows.store(Path(sys.argv[1]))
