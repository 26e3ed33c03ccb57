"""Runs the workers of either system, and times them while they work off a queue that is full.

The clock runs from the moment at which all processes work until every job is done.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final

from aegis_cluster.bench.figures import WrongCount
from aegis_cluster.errors import Unavailable
from tools.benchmarks import servers
from tools.benchmarks.system import LOOK_S

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
    from pathlib import Path

PROCESSES: Final = 2
LIMIT_S: Final = 300.0


def new_marks(directory: Path, count: int) -> Path:
    marks = directory / "marks"
    marks.write_bytes(bytes(count))
    return marks


@contextmanager
def running(
    marks: Path, commands: Sequence[Sequence[str]], variables: Mapping[str, str]
) -> Iterator[servers.Servers]:
    """Run Python with each of these arguments."""
    settings = [f"{name}={value}" for name, value in {**variables, "JOB_MARKS": marks}.items()]
    workers = {
        f"worker-{number}": ["env", *settings, sys.executable, *command]
        for number, command in enumerate(commands)
    }
    with servers.running(marks.parent, workers) as started:
        try:
            yield started
        finally:
            for name in workers:
                with suppress(ProcessLookupError):
                    os.killpg(started.pid(name), signal.SIGKILL)


async def work_off(
    directory: Path,
    commands: Sequence[Sequence[str]],
    variables: Mapping[str, str],
    count: int,
    is_empty: Callable[[], Awaitable[bool]],
) -> float:
    """Run workers until they have done all jobs, and return the jobs a second."""
    marks = new_marks(directory, count)
    with running(marks, commands, variables) as started:
        try:
            async with asyncio.timeout(LIMIT_S):
                rate = await timed(marks, started.check)
                while not await is_empty():  # noqa: ASYNC110 - other processes
                    await asyncio.sleep(LOOK_S)
        except TimeoutError:
            left = marks.read_bytes().count(0)
            raise Unavailable(f"The queue did not get empty; {left} jobs were not done.") from None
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
