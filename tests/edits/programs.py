"""Deploys versions of an application as programs in the simulator."""

import asyncio
import itertools

from aegis_cluster import StreamingEngine


async def until(is_true, within_s=120):
    async with asyncio.timeout(within_s):
        while not is_true():  # noqa: ASYNC110 - the condition is about other programs
            await asyncio.sleep(0.1)


class Deployments:
    def __init__(self, world):
        self._world = world
        self._numbers = itertools.count()

    async def start(self, running):
        """Enter `running(engine)` in a new program, or raise what it raises."""
        version = _Version(self._world.program(f"version-{next(self._numbers)}"))
        await version.start(self._world.bootstrap, running)
        return version


class _Version:
    def __init__(self, program):
        self._program = program
        self._has_started = self._is_stopping = False

    async def start(self, bootstrap, running):
        async def main():
            async with StreamingEngine.connect(bootstrap) as engine, running(engine):
                self._has_started = True
                await until(lambda: self._is_stopping, within_s=None)

        self._task = self._program.start(main())
        await until(lambda: self._has_started or self._task.done())
        if self._task.done():
            self._task.result()

    async def end(self, how="stopped"):
        if self._is_stopping:
            return
        self._is_stopping = True
        if how == "killed":
            self._program.kill()
        else:
            await until(self._task.done)
            self._task.result()
