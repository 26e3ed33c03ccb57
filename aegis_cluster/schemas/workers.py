"""Processes that parse and compare schemas for an HTTP gateway.

Each gets one job at a time, as a line of JSON.

The rule it protects: whatever a schema does to a parser, it costs one worker for a limited time. A
worker that takes too long is killed, and its schema is refused.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress
from typing import Final

import msgspec

from aegis_cluster.basics.concurrency.tasks import Tasks
from aegis_cluster.host import children
from aegis_cluster.schemas.jobs import Answer, SchemaJob
from aegis_cluster.schemas.model import RegistryError

WORKERS_MAX: Final = 4
WORK_S: Final = 20.0
IDLE_S: Final = 60.0
"""A worker without work ends after this time, and gives back its memory."""
_LINE_BYTES_MAX: Final = 1 << 28
_CALLS_MAX: Final = 5_000
"""The depth of calls in a worker. Types may refer to each other in long chains."""

Process = asyncio.subprocess.Process


class Workers:
    """The workers of one gateway. They are started when they are needed."""

    def __init__(self) -> None:
        self._free_workers = asyncio.Semaphore(WORKERS_MAX)
        self._idle: dict[Process, asyncio.TimerHandle] = {}
        self._ending = Tasks()

    async def answer(self, job: SchemaJob) -> Answer:
        """Run a job in a worker. Raises `RegistryError` if no worker can run."""
        async with self._free_workers:
            worker = await self._take()
            assert worker.stdin is not None
            assert worker.stdout is not None
            line = b""
            try:
                async with asyncio.timeout(WORK_S):
                    worker.stdin.write(msgspec.json.encode(job) + b"\n")
                    line = await worker.stdout.readline()
            except TimeoutError:
                why = f"The schema cannot be examined within {WORK_S:.0f} s."
                return Answer(failure=why, is_final=False)
            finally:
                if line.endswith(b"\n"):
                    loop = asyncio.get_running_loop()
                    self._idle[worker] = loop.call_later(IDLE_S, self._end, worker)
                else:
                    self._end(worker)
        if not line.endswith(b"\n"):
            raise RegistryError(50001, "The process that examined the schema failed; see the log.")
        return msgspec.json.decode(line, type=Answer)

    async def _take(self) -> Process:
        while self._idle:
            worker, timer = self._idle.popitem()
            timer.cancel()
            if worker.returncode is None:
                return worker
        command = children.python_command(__name__)
        try:
            return await children.start_async(command, limit=_LINE_BYTES_MAX)
        except OSError as error:
            raise RegistryError(50001, f"No process can examine the schema: {error}") from error

    def _end(self, worker: Process) -> None:
        if timer := self._idle.pop(worker, None):
            timer.cancel()
        with suppress(ProcessLookupError):
            worker.kill()
        self._ending.start(worker.communicate())

    async def close(self) -> None:
        for worker in list(self._idle):
            self._end(worker)
        await self._ending.wait()


def main() -> None:
    from aegis_cluster.schemas.formats import answer

    sys.setrecursionlimit(_CALLS_MAX)
    for line in sys.stdin.buffer:
        job = msgspec.json.decode(line, type=SchemaJob)
        sys.stdout.buffer.write(msgspec.json.encode(answer(job)) + b"\n")
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
