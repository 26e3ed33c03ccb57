"""Both systems work off a queue that is full, in turns, with the same number of processes.

The clock runs from the moment at which all processes work until every job is done.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from aegis_cluster.bench.figures import WrongCount
from aegis_cluster.errors import Unavailable
from aegis_cluster.node.local_cluster.free_ports import free_base_port, is_taken
from aegis_cluster.node.local_cluster.node_files import PORTS_PER_NODE, bootstrap_of
from peers import install, servers
from peers.system import LOOK_S, RATE

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Sequence

    from aegis_cluster.bench.stage import Stage
    from peers.ours import Ours
    from peers.system import Figures, Work

CELERY: Final = "5.7.0"
REDIS: Final = "8.8.0"
PROCESSES: Final = 2
OUR_JOBS: Final = 150_000
CELERY_JOBS: Final = 10_000
"""Each system is busy with its jobs for some seconds."""
HANDLERS: Final = {RATE: "async", "plain": "plain"}
POOLS: Final = ("solo", "prefork")
LIMIT_S: Final = 300.0


def prepare() -> str:
    """Install Celery and Redis, and return their versions. Raises `ConfigError`."""
    _libraries()
    _redis()
    return f"Celery {CELERY}, Redis {REDIS}"


def _libraries() -> Path:
    wanted = (f"celery[redis,msgpack]=={CELERY}", "hiredis")
    pip = (sys.executable, "-m", "pip", "install", *wanted, "--target")
    return install.installed(f"celery-{CELERY}", sys.executable, lambda to: install.run(*pip, to))


def _redis() -> Path:
    create = ("micromamba", "create", "-y", "-c", "conda-forge", f"redis-server={REDIS}", "-p")
    root = install.installed(
        f"redis-{REDIS}", "micromamba", lambda to: install.run(*create, to / "env")
    )
    return root / "env" / "bin"


@asynccontextmanager
async def running(place: Path, **_: bool) -> AsyncIterator[int]:
    """Run a Redis that writes nothing to disk, and give its port."""
    port = free_base_port(1) + PORTS_PER_NODE  # the base itself reserves the block
    options = ("--bind", "127.0.0.1", "--port", str(port), "--save", "")
    with servers.running(place, {"redis": [_redis() / "redis-server", *options]}):
        yield port


@asynccontextmanager
async def celery(port: int, seconds: float) -> Work:
    workers = _Celery(Path.cwd(), port, round(CELERY_JOBS * seconds))
    await workers.prepare()

    async def turn() -> Figures:
        return {RATE: max([await workers.turn(pool) for pool in POOLS])}

    yield turn


@asynccontextmanager
async def ours(system: Ours, seconds: float) -> Work:
    async def turn() -> Figures:
        count = round(OUR_JOBS * seconds)
        return {name: await _ours(system.stage, one, count) for name, one in HANDLERS.items()}

    yield turn


async def _ours(stage: Stage, handler: str, count: int) -> float:
    async with stage.topic() as topic:
        await stage.engine.publish_many(topic, range(count), timeout=LIMIT_S)
        queue = stage.engine.persistent_subscription(topic, "workers")

        async def is_empty() -> bool:
            return not any((await queue.lag()).values())

        command = ["-m", "aegis_cluster.cli", "worker", f"peers.jobs.our_app:{handler}_jobs"]
        command += [f"--processes={PROCESSES}", f"--bootstrap={bootstrap_of(stage.nodes)}"]
        return await _turn(stage.directory, [command], {"JOB_TOPIC": topic}, count, is_empty)


class _Celery:
    def __init__(self, directory: Path, port: int, count: int) -> None:
        self._directory = directory
        self._port = port
        self._count = count
        paths = f"{_libraries()}{os.pathsep}{Path(__file__).parents[2]}"
        self._variables = {"JOB_BROKER": f"redis://127.0.0.1:{port}", "PYTHONPATH": paths}

    async def prepare(self) -> None:
        """Send the jobs once. Each turn gets a copy of their list, because sending is slow."""
        async with asyncio.timeout(LIMIT_S):
            while not is_taken("127.0.0.1", self._port):  # noqa: ASYNC110 - another process
                await asyncio.sleep(LOOK_S)
        marks = str(_new_marks(self._directory, self._count))
        command = sys.executable, "-m", "peers.jobs.celery_app", str(self._count)
        await asyncio.to_thread(install.run, *command, JOB_MARKS=marks, **self._variables)
        await self._ask("RENAME", "celery", "kept")

    async def turn(self, pool: str) -> float:
        """`solo` is one worker for each process. `prefork` has one process more: the parent."""
        await self._ask("COPY", "kept", "celery")
        command = ["-m", "celery", "--quiet", "--app=peers.jobs.celery_app", "worker"]
        command += [f"--pool={pool}", "--without-gossip", "--without-mingle", "--without-heartbeat"]
        commands = [[*command, f"--concurrency={PROCESSES}"]]
        if pool == "solo":
            commands = [[*command, "--concurrency=1", f"-nw{n}"] for n in range(PROCESSES)]

        async def is_empty() -> bool:
            return await self._ask("LLEN", "celery") == "0"

        return await _turn(self._directory, commands, self._variables, self._count, is_empty)

    async def _ask(self, *words: str) -> str:
        process = await asyncio.create_subprocess_exec(
            _redis() / "redis-cli", "-p", str(self._port), *words, stdout=asyncio.subprocess.PIPE
        )
        return (await process.communicate())[0].decode().strip()


def _new_marks(directory: Path, count: int) -> Path:
    marks = directory / "marks"
    marks.write_bytes(bytes(count))
    return marks


async def _turn(
    directory: Path,
    commands: Sequence[Sequence[str]],
    variables: dict[str, str],
    count: int,
    is_empty: Callable[[], Awaitable[bool]],
) -> float:
    """Run workers until they have done all jobs, and return the jobs a second."""
    marks = _new_marks(directory, count)
    settings = [f"{name}={value}" for name, value in (variables | {"JOB_MARKS": marks}).items()]
    workers = {
        f"worker-{number}": ["env", *settings, sys.executable, *command]
        for number, command in enumerate(commands)
    }
    with servers.running(directory, workers) as started:
        try:
            async with asyncio.timeout(LIMIT_S):
                rate = await timed(marks, started.check)
                while not await is_empty():  # noqa: ASYNC110 - other processes
                    await asyncio.sleep(LOOK_S)
        except TimeoutError:
            left = marks.read_bytes().count(0)
            raise Unavailable(f"The queue did not get empty; {left} jobs were not done.") from None
        finally:
            for name in workers:
                with suppress(ProcessLookupError):
                    os.killpg(started.pid(name), signal.SIGKILL)
    return rate


async def timed(marks: Path, check: Callable[[], None]) -> float:
    """Watch the marks of jobs until all are set, and return the jobs a second."""
    read = marks.read_bytes  # a small file in memory
    while len(set(done := read()) - {0}) < PROCESSES and 0 in done:
        check()
        await asyncio.sleep(LOOK_S)
    left, begun = read().count(0), time.perf_counter()
    if left < len(done) // 4:
        raise WrongCount("Most jobs were done before all processes worked.")
    while 0 in read():
        check()
        await asyncio.sleep(LOOK_S)
    return left / (time.perf_counter() - begun)
