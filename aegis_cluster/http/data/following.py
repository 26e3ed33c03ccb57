"""Server-Sent Events, whose ids are checkpoints in a topic, so a reader can go on at any node.

The rules it protects: a reader that resumes misses and repeats nothing, or gets the status 410. It
has its first id before its first message. It gets nothing more once its login or right has gone.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Iterable, Iterator
from contextlib import aclosing, contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final

import msgspec
from starlette.responses import Response

from aegis_cluster.basics.concurrency.tasks import background_tasks
from aegis_cluster.client.read.checkpoint import Checkpoint
from aegis_cluster.client.read.continuity import check
from aegis_cluster.errors import AegisError, Misuse, OffsetOutOfRange, Throttled
from aegis_cluster.http.access import reauthorize
from aegis_cluster.http.data.calls import problem_of
from aegis_cluster.http.guards import REQUESTS_MAX, lift_time_limit
from aegis_cluster.http.responses import Refusal
from aegis_cluster.limits import MIB
from aegis_cluster.wire import exact_json

if TYPE_CHECKING:
    from starlette.types import Receive, Scope, Send

    from aegis_cluster.http.data.calls import HttpCall
    from aegis_cluster.http.data.shapes import Problem
    from aegis_cluster.wire.descriptions import TopicInfo

type Items = AsyncGenerator[tuple[str, Any]]
"""Items, each with the id after it. The item None means that no more is at hand; it comes first,
and then at least every `RECHECK_INTERVAL_S`."""

MEDIA_TYPE: Final = "text/event-stream"
RECHECK_INTERVAL_S: Final = 1.0
KEEPALIVE_S: Final = 15.0
"""Proxies close a connection that is silent for long."""
STALLED_S: Final = 60.0
CHUNK_BYTES: Final = 32 * 1_024
BUFFER_BYTES: Final = 1 * MIB
PARTITIONS_MAX: Final = 256
"""The most partitions of one reader, since each event's id has all their offsets."""
READERS_MAX: Final = REQUESTS_MAX // 2
READERS_OF_A_USER_MAX: Final = 200
"""A user's fetches wait on the same connections, for which a broker has a limit."""
_ADVICE: Final = "Begin again without an id."
_RETRY: Final = b"retry: 1000\n"


def id_of(info: TopicInfo, position: object) -> str:
    """An event's id. It names the log, so that it fits no other topic, even an empty one."""
    return f"{info.identity}/{position}"


def last_id(call: HttpCall) -> str:
    """Browsers send the header when they connect again, and then it is the newer one."""
    request = call.request
    return request.headers.get("last-event-id") or request.query_params.get("last_event_id", "")


async def resumed(call: HttpCall, info: TopicInfo, text: str) -> Checkpoint:
    """The checkpoint in an id. Raises `Refusal`, `OffsetOutOfRange`."""
    log, slash, rest = text.partition("/")
    try:
        checkpoint = Checkpoint.of(rest if slash and log.isdecimal() else "?")
    except Misuse:
        raise Refusal(400, f"{text[:60]!r} is not an id that this route has sent.") from None
    if log != str(info.identity):
        raise OffsetOutOfRange(f"This id is of another topic, or of an earlier one. {_ADVICE}")
    return await checked(call, info, checkpoint)


async def checked(
    call: HttpCall, info: TopicInfo, checkpoint: Checkpoint, also: Iterable[int] = ()
) -> Checkpoint:
    """The checkpoint with all its fingerprints; see `check`. Raises `OffsetOutOfRange`."""
    engine = call.engine
    status = await check(engine.cluster, info, checkpoint, engine.deadline(None), also=also)
    return status.require(_ADVICE)


def check_width(count: int) -> None:
    if count > PARTITIONS_MAX:
        raise Misuse(f"One request follows up to {PARTITIONS_MAX} partitions, not {count}.")


def try_again(problem: Problem) -> Response:
    """An `EventSource` gives up at any status but 200, so a transient error is an event."""
    return Response(_RETRY + _event_of(problem), media_type=MEDIA_TYPE)


def _event_of(problem: Problem) -> bytes:
    return b"event: problem\ndata: %b\n\n" % msgspec.json.encode(problem)


class ReaderLimit:
    """Counts the readers of a gateway, which must leave capacity for other requests."""

    def __init__(self) -> None:
        self._counts: Counter[str] = Counter()

    @contextmanager
    def of(self, user: str, reserve: int) -> Iterator[None]:
        """Count a reader.

        reserve: how far it may exceed the limits.

        Raises `Throttled`.
        """
        counts = self._counts
        if max(counts.total() - READERS_MAX, counts[user] - READERS_OF_A_USER_MAX) >= reserve:
            raise Throttled("This listener has too many readers; try again, or at another node.")
        self._counts[user] += 1
        try:
            yield
        finally:
            self._counts -= Counter([user])


class FollowResponse(Response):
    """A streaming response.

    opened: is closed at its end.
    """

    media_type: str = MEDIA_TYPE
    meaning = (
        "Server-Sent Events with this data. A last one of the type `problem` says why they end."
    )

    def __init__(self, call: HttpCall, items: Items, opened: Any) -> None:
        self.status_code = 200
        self.init_headers({"x-accel-buffering": "no"})  # nginx would hold events back
        self._call = call
        self._items = items
        self._opened = opened

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        lift_time_limit(scope)
        with self._opened:
            await send({"type": "http.response.start", "status": 200, "headers": self.raw_headers})
            async with background_tasks(self._send_all(send), until_disconnected(receive)) as tasks:
                ended, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                for task in ended:
                    task.result()

    async def _send_all(self, send: Send) -> None:
        async def write(data: bytes, *, more: bool = True) -> None:
            async with asyncio.timeout(STALLED_S):
                await send({"type": "http.response.body", "body": data, "more_body": more})

        with suppress(TimeoutError):  # the server then closes the connection
            last = b""
            try:
                async with aclosing(self._items), aclosing(self._chunks()) as chunks:
                    async for chunk in chunks:
                        await write(chunk)
            except OffsetOutOfRange:  # its advice is for programs in Python
                lost = OffsetOutOfRange(f"The topic does not continue at this id. {_ADVICE}")
                last = self._last(problem_of(lost))
            except (AegisError, Refusal) as error:
                last = self._last(problem_of(error))
            await write(last, more=False)

    def _last(self, problem: Problem) -> bytes:
        return _event_of(problem)

    async def _chunks(self) -> AsyncGenerator[bytes]:
        now = asyncio.get_running_loop().time
        chunk = bytearray(_RETRY)
        heartbeat_at = 0.0
        recheck_at = now() + RECHECK_INTERVAL_S
        sent = ""
        async for event_id, item in self._items:
            if item is not None:
                chunk += b"id: %b\ndata: %b\n\n" % (event_id.encode(), exact_json.write(item))
                sent = event_id
                if len(chunk) < CHUNK_BYTES:
                    continue
            elif now() >= heartbeat_at or (chunk and event_id != sent):
                chunk += b"id: %b\n\n" % event_id.encode()  # without data, it is no event
            if now() >= recheck_at:
                await reauthorize(self._call.request)
                recheck_at = now() + RECHECK_INTERVAL_S
            if chunk:
                yield bytes(chunk)
                chunk = bytearray()
                heartbeat_at = now() + KEEPALIVE_S
            await self._call.turns.wait()


async def until_disconnected(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        continue
