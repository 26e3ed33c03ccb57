"""`POST /sql`, and the number of queries that a gateway runs at a time."""

from __future__ import annotations

import asyncio
import json
from codecs import BOM_UTF8
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from typing import TYPE_CHECKING, Final

from starlette.requests import ClientDisconnect
from starlette.responses import Response

from aegis_cluster.basics.concurrency.tasks import background_tasks
from aegis_cluster.errors import Throttled
from aegis_cluster.http.access import request_access
from aegis_cluster.http.data.following import until_disconnected
from aegis_cluster.http.data.shapes import Query
from aegis_cluster.http.responses import JSON_TYPE, Refusal
from aegis_cluster.http.sql import protocol
from aegis_cluster.http.sql.process import Workers
from aegis_cluster.http.sql.protocol import Done, QueryJob
from aegis_cluster.http.sql.reading import QueryReader
from aegis_cluster.limits import KIB

if TYPE_CHECKING:
    from aegis_cluster.http.data.calls import HttpCall

QUERIES_MAX: Final = 3
QUERIES_OF_A_USER_MAX: Final = 2
WAITING_OF_A_USER_MAX: Final = 16
WAIT_S: Final = 10.0
_SHARE_MIN: Final = 1 / 4
"""With less memory, DuckDB and Arrow cannot work."""
BODY_BYTES_MAX: Final = 256 * KIB
HEADER_BYTES_MAX: Final = 3 * KIB
FILE_TYPES: Final = {"csv": "text/csv", "parquet": "application/vnd.apache.parquet"}


def _in_a_header(remarks: list[str]) -> str:
    """JSON in ASCII, short enough for proxies."""
    text = json.dumps(remarks)
    kept = list(remarks)
    while len(text) > HEADER_BYTES_MAX:
        kept.pop()
        text = json.dumps([*kept, "The answer as JSON has more remarks."])
    return text


class Queries:
    """The queries of one gateway."""

    def __init__(self, memory_share: float = 1.0) -> None:
        self._share = max(memory_share, _SHARE_MIN)
        self._running: Counter[str] = Counter()
        self._waiting: Counter[str] = Counter()
        self._ended = asyncio.Event()
        self._workers = Workers()

    async def ask(self, call: HttpCall) -> Response:
        accepted = [
            k
            for k, file_media_type in FILE_TYPES.items()
            if file_media_type == call.request.headers.get("accept")
        ]
        kinds = dict.fromkeys([*accepted, "json", *FILE_TYPES])
        kind = call.choice("format", *kinds)
        body = await call.request.body()
        if len(body) > BODY_BYTES_MAX:
            raise Refusal(413, f"A query and its parameters may have {BODY_BYTES_MAX} bytes.")
        # Validates the body, which the worker process parses again.
        await call.parse_body(Query)
        memory_bytes = int(protocol.MEMORY_BYTES_MAX * self._share)
        running = self._run(call, QueryJob(body.removeprefix(BOM_UTF8), kind, memory_bytes))
        async with background_tasks(running, until_disconnected(call.request.receive)) as tasks:
            ended, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            if (result := ended.pop().result()) is None:
                raise ClientDisconnect
        if kind not in FILE_TYPES:
            return Response(result.body, media_type=JSON_TYPE)
        saved = {"content-disposition": f'attachment; filename="result.{kind}"'}
        if result.remarks:
            saved["aegis-remarks"] = _in_a_header(result.remarks)
        return Response(result.body, headers=saved, media_type=FILE_TYPES[kind])

    async def _run(self, call: HttpCall, job: QueryJob) -> Done:
        user = request_access(call.request).caller.user
        async with self._turn_of(user), aclosing(QueryReader(call)) as reading:
            return await self._workers.result_of(user, job, reading)

    @asynccontextmanager
    async def _turn_of(self, user: str) -> AsyncIterator[None]:
        """Wait until a query of this user may run. Raises `Throttled`."""
        this_query = Counter([user])
        running = self._running
        self._waiting += this_query
        try:
            async with asyncio.timeout(WAIT_S * (self._waiting[user] <= WAITING_OF_A_USER_MAX)):
                while running.total() >= QUERIES_MAX or running[user] >= QUERIES_OF_A_USER_MAX:
                    self._ended.clear()
                    await self._ended.wait()
        except TimeoutError:
            raise Throttled(
                f"This listener runs {QUERIES_MAX} queries at a time, {QUERIES_OF_A_USER_MAX} of"
                " one user; try again, or at another node."
            ) from None
        finally:
            self._waiting -= this_query
        running += this_query
        try:
            yield
        finally:
            running -= this_query
            self._ended.set()
