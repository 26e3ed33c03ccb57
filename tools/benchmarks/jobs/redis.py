"""Celery on one Redis, which writes nothing to disk."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

from aegis_cluster.node.local_cluster.free_ports import free_base_port, is_taken
from aegis_cluster.node.local_cluster.node_files import PORTS_PER_NODE
from tools.benchmarks import install, servers
from tools.benchmarks.jobs import celery_programs, workers
from tools.benchmarks.jobs.celery_programs import JOBS, POOLS, SENT, client
from tools.benchmarks.system import LOOK_S, RATE

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence

    from tools.benchmarks.system import Figures, Work

VERSION: Final = "8.8.0"


def prepare() -> str:
    """Install Celery and Redis, and return their versions. Raises `ConfigError`."""
    celery_programs.libraries()
    _programs()
    return f"Celery {celery_programs.VERSION}, Redis {VERSION}"


def _programs() -> Path:
    create = ("micromamba", "create", "-y", "-c", "conda-forge", f"redis-server={VERSION}", "-p")
    root = install.installed(
        f"redis-{VERSION}", "micromamba", lambda to: install.run(*create, to / "env")
    )
    return root / "env" / "bin"


@asynccontextmanager
async def running(place: Path, options: Sequence[str] = (), **_: bool) -> AsyncIterator[Redis]:
    port = free_base_port(1) + PORTS_PER_NODE  # the base itself reserves the block
    options = ("--bind", "127.0.0.1", "--port", str(port), "--save", "", *options)
    with servers.running(place, {"redis": [_programs() / "redis-server", *options]}):
        async with asyncio.timeout(workers.LIMIT_S):
            while not is_taken("127.0.0.1", port):  # noqa: ASYNC110 - another process
                await asyncio.sleep(LOOK_S)
        yield Redis(port)


class Redis:
    def __init__(self, port: int) -> None:
        self._port = port

    def variables(self, *, has_results: bool = False) -> dict[str, str]:
        return celery_programs.variables(f"redis://127.0.0.1:{self._port}", has_results=has_results)

    async def ask(self, *words: str) -> str:
        command = str(_programs() / "redis-cli"), "-p", str(self._port), *words
        return (await asyncio.to_thread(install.run, *command)).strip()

    async def fill(self, count: int, *, has_results: bool = False) -> None:
        """Send the jobs once. Each turn gets a copy of their list, because sending is slow."""
        await self.ask("FLUSHALL")
        await client("send", count, self.variables(has_results=has_results))
        await self.ask("MOVE", "celery", "1")

    async def best_rate(self, count: int, *, has_results: bool = False) -> float:
        async def is_empty() -> bool:
            has_all = not has_results or int(await self.ask("DBSIZE")) >= count
            return has_all and await self.ask("LLEN", "celery") == "0"

        rates, variables = [], self.variables(has_results=has_results)
        for pool in POOLS:
            await self.ask("FLUSHDB")  # Celery would not store a result a second time
            await self.ask("-n", "1", "COPY", "celery", "celery", "DB", "0")
            commands = celery_programs.workers(pool)
            rates.append(await workers.work_off(Path.cwd(), commands, variables, count, is_empty))
        return max(rates)


@asynccontextmanager
async def jobs(redis: Redis, seconds: float) -> Work:
    await redis.fill(count := round(JOBS * seconds))

    async def turn() -> Figures:
        return {RATE: await redis.best_rate(count)}

    yield turn


@asynccontextmanager
async def results(redis: Redis, seconds: float) -> Work:
    await redis.fill(count := round(JOBS * seconds / 2), has_results=True)

    async def turn() -> Figures:
        return {RATE: await redis.best_rate(count, has_results=True)}

    yield turn


@asynccontextmanager
async def reply(redis: Redis, seconds: float) -> Work:
    variables = redis.variables(has_results=True)

    async def turn() -> Figures:
        await redis.ask("FLUSHALL")
        marks = workers.new_marks(Path.cwd(), 1)
        with workers.running(marks, celery_programs.workers("solo", 1), variables):
            return {"median": await client("ask", seconds, variables)}

    yield turn


@asynccontextmanager
async def broker(redis: Redis, seconds: float) -> Work:
    await redis.fill(count := round(JOBS * seconds / 2))

    async def turn() -> Figures:
        sent = await client("send", SENT * seconds, redis.variables())
        return {RATE: await redis.best_rate(count), "sent": sent}

    yield turn
