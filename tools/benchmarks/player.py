"""A process that runs one system with its client, and does a turn whenever it is asked.

Requests and answers are lines of JSON. After a failed request the system keeps running, because a
new Kafka would take minutes to get warm.
"""

from __future__ import annotations

import asyncio
import gc
import json
import os
import sys
import traceback
from contextlib import AsyncExitStack, suppress
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any

import aegis_cluster
from aegis_cluster.bench.run import describe_machine
from aegis_cluster.cli.bench import run_until_sigterm

if TYPE_CHECKING:
    from tools.benchmarks.system import Figures, Turn


def named(name: str) -> Any:
    """Import a function of this package, such as "load.read"."""
    module, _, function = name.rpartition(".")
    return getattr(import_module(f"tools.benchmarks.{module}"), function)


class Requests:
    """Each method is a request."""

    _turn: Turn

    def __init__(self, stack: AsyncExitStack) -> None:
        self._stack, self._work = stack, AsyncExitStack()
        self._system: Any = None

    async def start(self, module: str, options: dict[str, bool]) -> tuple[str, bool]:
        """Return where this project's package is, and whether it is compiled."""
        running = named(f"{module}.running")(Path.cwd(), **options)
        self._system = await self._stack.enter_async_context(running)
        await self._stack.enter_async_context(self._work)
        return aegis_cluster.__path__[0], describe_machine()["compiled"]

    async def begin(self, work: str, seconds: float) -> None:
        prepared = named(work)(self._system, seconds)
        self._turn = await self._work.enter_async_context(prepared)

    async def sync(self, synced: bool) -> None:
        await self._system.sync(synced)

    async def turn(self) -> Figures:
        gc.collect()
        return await self._turn()

    async def repeat(self, times: int) -> None:
        for _ in range(times):
            await self._turn()

    async def end(self) -> None:
        await self._work.aclose()

    async def answer(self, limit_s: float, name: str, *arguments: Any) -> dict[str, Any]:
        try:
            async with asyncio.timeout(limit_s):
                return {"result": await getattr(self, name)(*arguments)}
        except Exception as error:  # noqa: BLE001 - the other process reports it
            traceback.print_exc()
            with suppress(Exception):
                await self._work.__aexit__(*sys.exc_info())
            return {"error": f"{type(error).__name__}: {error}"}


async def serve() -> None:
    answers = os.dup(1)
    os.dup2(2, 1)  # what libraries print is no answer
    lines = asyncio.StreamReader()
    protocol = asyncio.StreamReaderProtocol(lines)
    await asyncio.get_running_loop().connect_read_pipe(lambda: protocol, sys.stdin)
    async with AsyncExitStack() as stack:
        requests = Requests(stack)
        async for line in lines:
            os.write(answers, json.dumps(await requests.answer(*json.loads(line))).encode() + b"\n")


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        run_until_sigterm(serve())
