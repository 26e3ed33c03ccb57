"""Runs each query in a worker.

The rule it protects: whatever a query does, it costs one process for a limited time, with limited
memory. That process has neither the environment nor a file or socket of the gateway, and
it never serves another user.
"""

from __future__ import annotations

import asyncio
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import psutil
from msgspec import msgpack

from aegis_cluster.basics.concurrency.tasks import Tasks, background_tasks
from aegis_cluster.errors import ConfigError, Misuse, QueryFailed, Throttled, TopicNotFound
from aegis_cluster.host import children
from aegis_cluster.http.sql import protocol
from aegis_cluster.limits import MIB

if TYPE_CHECKING:
    from aegis_cluster.http.sql.reading import QueryReader

LOOK_S: Final = 0.02
"""The time between two looks at a worker's memory."""
IDLE_S: Final = 60.0
IDLE_MEMORY_SHARE: Final = 1 / 4
"""A worker that has kept more of a query's memory would leave too little for the next query."""
_ERRORS: Final = {kind.__name__: kind for kind in (ConfigError, Misuse, TopicNotFound)}
_FOR_PYTHON: Final = ("LD_LIBRARY_PATH", "DYLD_LIBRARY_PATH", "PYTHONHOME")
_FROM_WORKER: Final = msgpack.Decoder(protocol.Ask | protocol.Done | protocol.Failed)


class Workers:
    """The workers of one gateway. Starting one takes ten times as long as a small query, so the
    last one that has succeeded waits for its user's next query."""

    def __init__(self) -> None:
        self._idle: dict[str, asyncio.subprocess.Process] = {}
        """At most one worker, by its user."""
        self._expiry = Tasks()

    async def result_of(
        self, user: str, job: protocol.QueryJob, reading: QueryReader
    ) -> protocol.Done:
        """Run a query. Raises `QueryFailed`, `Misuse`, `TopicNotFound`, and errors of reading."""
        worker = self._idle.pop(user, None)
        if worker is None or worker.returncode is not None or not _memory_of(worker.pid):
            worker = await _started()
        try:
            result = await _within_limits(worker, job, reading)
        except BaseException:
            await _end(worker)
            raise
        if _memory_of(worker.pid) > job.memory_bytes * IDLE_MEMORY_SHARE:
            await _end(worker)
        else:
            await self._keep(user, worker)
        return result

    async def _keep(self, user: str, worker: asyncio.subprocess.Process) -> None:
        replaced = self._idle
        self._idle = {user: worker}
        self._expiry.cancel()
        self._expiry.start(_expire(self._idle))
        await _end_all(replaced)


async def _expire(idle: dict[str, asyncio.subprocess.Process]) -> None:
    try:
        await asyncio.sleep(IDLE_S)
    finally:  # also at the end of the event loop
        await _end_all(idle)


async def _end_all(idle: dict[str, asyncio.subprocess.Process]) -> None:
    while idle:
        await _end(idle.popitem()[1])


async def _end(worker: asyncio.subprocess.Process) -> None:
    with suppress(ProcessLookupError):
        worker.kill()
    try:
        await worker.communicate()
    except asyncio.CancelledError:
        await worker.communicate()  # the end of the event loop must not leave it unreaped
        raise


async def _within_limits(
    worker: asyncio.subprocess.Process, job: protocol.QueryJob, reading: QueryReader
) -> protocol.Done:
    async with background_tasks(
        _serve(worker, job, reading), _watch(worker.pid, job.memory_bytes)
    ) as tasks:
        ended, _ = await asyncio.wait(
            tasks, timeout=protocol.QUERY_S, return_when=asyncio.FIRST_COMPLETED
        )
        if not ended:
            raise QueryFailed(_over_limit(f"{protocol.QUERY_S:g} s"))
        result: protocol.Done = ended.pop().result()
        return result


async def _started() -> asyncio.subprocess.Process:
    environment = {name: os.environ[name] for name in _FOR_PYTHON if name in os.environ} | {
        "PYTHONPATH": os.pathsep.join(str(Path(entry).absolute()) for entry in sys.path),  # noqa: ASYNC240
        "PYTHONSAFEPATH": "1",
        "OPENBLAS_NUM_THREADS": "1",
    }
    command = children.python_command(f"{__package__}.worker")
    try:
        return await children.start_async(command, env=environment, cwd=os.sep, limit=MIB)
    except OSError as error:
        raise Throttled(f"No process can run the query now: {error}.") from error


async def _serve(
    worker: asyncio.subprocess.Process, job: protocol.QueryJob, reading: QueryReader
) -> protocol.Done:
    assert worker.stdin is not None
    assert worker.stdout is not None
    worker.stdin.write(protocol.framed(job))
    while True:
        try:
            size = int.from_bytes(await worker.stdout.readexactly(protocol.SIZE_BYTES))
            if size > protocol.FILE_BYTES_MAX + MIB:
                raise QueryFailed(_over_limit(f"{protocol.FILE_BYTES_MAX // MIB} MB in its result"))
            message = _FROM_WORKER.decode(await worker.stdout.readexactly(size))
        except asyncio.IncompleteReadError:
            raise QueryFailed("The process of the query has died; see the node's log.") from None
        match message:
            case protocol.Done():
                return message
            case protocol.Failed(error, text):
                raise _ERRORS.get(error, QueryFailed)(text)
        worker.stdin.write(protocol.framed(await reading.answer(message)))


async def _watch(pid: int, memory_bytes: int) -> None:
    """DuckDB's own limit counts neither single values nor what Arrow and Python hold."""
    while _memory_of(pid) <= memory_bytes:  # noqa: ASYNC110
        await asyncio.sleep(LOOK_S)
    raise QueryFailed(_over_limit(f"{memory_bytes // MIB} MB of memory"))


def _memory_of(pid: int) -> int:
    try:
        return int(psutil.Process(pid).memory_info().rss)
    except psutil.NoSuchProcess:
        return 0  # the end of its output reports that


def _over_limit(limit: str) -> str:
    return f"A query through HTTP may have {limit}. Narrow it, or use `aegis sql`."
