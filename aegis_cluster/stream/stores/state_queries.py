"""Queries the state that other processes hold, through a topic.

A worker publishes a query. Every other worker answers with its tasks' names and their state. The
answer is complete when all tasks have answered. Messages in the topic are not needed later.
"""

from __future__ import annotations

import asyncio
import logging
import uuid
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.basics.concurrency.waiting import is_set_within
from aegis_cluster.client.message import Message
from aegis_cluster.errors import RequestTimeout
from aegis_cluster.limits import KIB
from aegis_cluster.stream.common.listening import listen
from aegis_cluster.wire.values import pack, unpack

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine, Subscriber

LOG = logging.getLogger(__name__)
REPEAT_S: Final = 0.5
"""A query is published again after this time without a part of an answer."""
CHUNK_BYTES: Final = 512 * KIB
"""The largest part of an answer in one message, in bytes."""


class StateQuery(NamedTuple):
    """A query of state.

    kind: `"key"` or `"range"`.
    arguments: the key, or low and high.
    step: the name of an operator in the topology; None: all operators.
    """

    kind: str
    arguments: list[Any]
    step: str | None


class Answer(NamedTuple):
    """The answer of one worker.

    tasks: the names of its tasks.
    results: their state by step.
    """

    tasks: list[str]
    results: dict[str, Any]


class _AnswerChunk(NamedTuple):
    """Part number `at`, from 0, of the `total` parts of the answer of worker `who`."""

    who: str
    at: int
    total: int
    data: bytes


class QueryRouter:
    """Asks other workers for state, and answers their queries.

    name: this worker's name.
    answer: answers a query from the tasks of this worker.
    """

    def __init__(
        self,
        engine: StreamingEngine,
        topic: str,
        name: str,
        answer: Callable[[StateQuery], Answer],
    ) -> None:
        self._engine = engine
        self._topic = topic
        self._name = name
        self._answer = answer
        self._open: dict[str, asyncio.Queue[_AnswerChunk]] = {}
        self.listens = asyncio.Event()
        """Set while answers can be received."""

    async def ask(
        self, query: StateQuery, tasks: Callable[[], set[str]], timeout_s: float
    ) -> list[Any]:
        """Return the answers of all workers.

        tasks: returns the names of the tasks that have to answer.

        Raises `RequestTimeout`, which names the tasks that did not.
        """
        number = uuid.uuid4().hex
        message = Message(payload=pack(["?", number, self._name, list(query)]))
        queue = self._open[number] = asyncio.Queue()
        chunks: dict[str, list[bytes]] = {}
        theirs: list[Answer] = []
        missing: set[str] = set()
        wanted = tasks()
        try:
            async with self._engine.cluster.delays.timeout(timeout_s):
                while True:
                    # This is repeated, because tasks may be moving between workers.
                    mine = self._answer(query)
                    if wanted != tasks():  # a source has grown, so keys move between tasks
                        wanted = tasks()
                        theirs = []
                    missing = wanted.difference(mine.tasks, *(other.tasks for other in theirs))
                    if not missing:
                        return [mine.results, *(answer.results for answer in theirs)]
                    if await is_set_within(self.listens, REPEAT_S):
                        await self._engine.publish(self._topic, message)
                        theirs += await _heard(queue, chunks, missing)
        except TimeoutError:
            raise RequestTimeout(
                f"No answer within {timeout_s} s from {', '.join(sorted(missing)[:5])}. Ask again."
            ) from None
        finally:
            del self._open[number]

    async def serve(self) -> None:
        """Answer queries until cancelled."""
        await listen(self._engine, self._topic, self._serve)

    async def _serve(self, subscriber: Subscriber) -> None:
        self.listens.set()
        try:
            async for message in subscriber:
                kind, number, who, content = unpack(message.payload)
                if kind == "?" and who != self._name:
                    await self._reply(number, StateQuery(*content))
                elif kind == "!" and number in self._open:
                    self._open[number].put_nowait(_AnswerChunk(who, *content))
        finally:
            self.listens.clear()

    async def _reply(self, number: str, query: StateQuery) -> None:
        try:
            answer = self._answer(query)
            reply = pack(list(answer))
        except Exception as error:  # noqa: BLE001 - aggregates are the user's, who may ask again
            LOG.warning("A query about %s is not answered: %r", query.arguments, error)
            return
        if not answer.tasks:
            return
        starts = range(0, len(reply), CHUNK_BYTES)
        for at, start in enumerate(starts):
            chunk = [at, len(starts), reply[start : start + CHUNK_BYTES]]
            message = pack(["!", number, self._name, chunk])
            await self._engine.publish(self._topic, Message(payload=message))


async def _heard(
    queue: asyncio.Queue[_AnswerChunk], chunks: dict[str, list[bytes]], missing: set[str]
) -> list[Answer]:
    """Return the answers that arrive until no task is missing, or nothing arrives for a while.

    chunks: the parts of incomplete answers.
    """
    answers: list[Answer] = []
    left = set(missing)
    with suppress(TimeoutError):
        while left:
            async with asyncio.timeout(REPEAT_S):
                answer = _whole(chunks, await queue.get())
            if answer is not None and left & set(answer.tasks):
                left -= set(answer.tasks)
                answers.append(answer)
    return answers


def _whole(chunks: dict[str, list[bytes]], chunk: _AnswerChunk) -> Answer | None:
    """Add a part, and return the answer once it is complete. A worker sends its answers one after
    the other."""
    if chunk.at == 0:
        chunks[chunk.who] = []
    mine = chunks.get(chunk.who, [])
    if len(mine) != chunk.at:
        return None  # its beginning was missed, and the query is repeated
    mine.append(chunk.data)
    return Answer(*unpack(b"".join(mine))) if len(mine) == chunk.total else None
