"""Runs one query in a worker.

The rule it protects: whatever a query does, it costs one process for a limited time, with limited
memory. That process has neither the environment nor a file or socket of the gateway.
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

from aegis_cluster.basics.concurrency.tasks import background_tasks
from aegis_cluster.errors import ConfigError, Misuse, QueryFailed, Throttled, TopicNotFound
from aegis_cluster.host import children
from aegis_cluster.http.sql import protocol
from aegis_cluster.limits import MIB

if TYPE_CHECKING:
    from aegis_cluster.http.sql.reading import QueryReader

LOOK_S: Final = 0.02
"""The time between two looks at a worker's memory."""
_ERRORS: Final = {kind.__name__: kind for kind in (ConfigError, Misuse, TopicNotFound)}
_FOR_PYTHON: Final = ("LD_LIBRARY_PATH", "DYLD_LIBRARY_PATH", "PYTHONHOME")
_FROM_WORKER: Final = msgpack.Decoder(protocol.Ask | protocol.Done | protocol.Failed)


async def result_of(job: protocol.QueryJob, reading: QueryReader) -> protocol.Done:
    """Run a query. Raises `QueryFailed`, `Misuse`, `TopicNotFound`, and the errors of reading."""
    worker = await _started()
    try:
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
    finally:
        with suppress(ProcessLookupError):
            worker.kill()
        await worker.communicate()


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
    with suppress(psutil.NoSuchProcess):
        process = psutil.Process(pid)
        while process.memory_info().rss <= memory_bytes:  # noqa: ASYNC110
            await asyncio.sleep(LOOK_S)
        raise QueryFailed(_over_limit(f"{memory_bytes // MIB} MB of memory"))
    await asyncio.Event().wait()  # the end of its output reports the rest


def _over_limit(limit: str) -> str:
    return f"A query through HTTP may have {limit}. Narrow it, or use `aegis sql`."
