"""The call `post` of producers and transactions, which queues a message and returns at once.

The idea: `post` only encodes a message and appends it to the queue of its topic. Its partition and
the packing wait until the event loop runs again, or until the queue is full. Then the messages of
the queue go into batches together.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.client.message import now_ms, to_row
from aegis_cluster.client.publish.columns import (
    row_bytes,
)
from aegis_cluster.client.publish.posts import NO_QUEUE
from aegis_cluster.errors import BufferFull, Misuse
from aegis_cluster.limits import BUFFERED_RECORD_EXTRA_BYTES
from aegis_cluster.wire.batch import check_row

if TYPE_CHECKING:
    from datetime import datetime

    from aegis_cluster.basics.quantities import Timeout
    from aegis_cluster.client.publish.accumulator import Accumulator
    from aegis_cluster.client.publish.posts import Queue
    from aegis_cluster.wire.types import Key

SHARE_S: Final = 0.005
"""Seconds in which another thread may add messages to a queue. Opening one takes it ten thousand
times as long as adding a message."""
CATCH_UP_S: Final = 1.0
"""If the program has blocked the event loop for this time, `drain` waits up to as long for its
messages. Finding a topic and its leader takes many turns of the loop."""


class Posting:
    """The call `post`, which any thread may use. `_queue_for` opens its queues."""

    _queues: Mapping[str, Queue] = MappingProxyType({})
    """The open queues by topic."""

    def post(
        self,
        topic: str,
        value: Any,
        key: Key = None,
        *,
        headers: Mapping[str, str | bytes] | None = None,
        timestamp: datetime | None = None,
    ) -> None:
        """Queue one message and return at once: the cheapest way to send many messages one by one.
        The message leaves when the program awaits something.

        value: the payload, as in `engine.publish`. It is encoded now, so later changes of a list or
            dict have no effect.

        Nothing waits for the message: `flush`, and the end of the producer's block, raise the first
        error of a message that is not stored.

        Raises `UnsupportedPayload`, `MessageTooLarge`, `KeyRequired`, and `BufferFull`, which is
        also a `BufferError`: `await drain()` now and then prevents it.
        """
        row = None
        if (  # a shortcut for bytes, which need no encoding; a call would cost what it gains
            type(value) is bytes
            and headers is None
            and timestamp is None
            and (key is None or (type(key) is str and key.isascii()))
        ):
            size = BUFFERED_RECORD_EXTRA_BYTES + len(value)
            if key is not None:
                key = key.encode()
                size += len(key)
        else:
            row = to_row(value, now_ms(), key, headers, timestamp)
            check_row(0, row[0], row[3])
            size = row_bytes(row)
            key = row[1]
        try:
            queue = self._queues[topic]
        except (KeyError, TypeError):  # what has no hash is no name
            queue = NO_QUEUE
        if size > queue.left or size > queue.size_max or (queue.needs_keys and key is None):
            queue = self._queue_for(topic, size, has_key=key is not None)
        queue.left -= size
        if row is None:
            now = time.time()  # floats compare faster than large integers
            if now >= queue.until or now < queue.since:
                queue.note_time()
            queue.items.append((queue.time_ms, key, value, (), size))
        else:
            queue.items.append((*row, size))
        if queue.is_taken:  # meanwhile, by the event loop in another thread
            self._take_rest(queue)

    def _queue_for(self, topic: str, size: int, *, has_key: bool) -> Queue:
        """A queue that accepts a message of this size. Raises the errors of `post`."""
        raise NotImplementedError

    def _take_rest(self, queue: Queue) -> None:
        """Have the event loop take the messages that came after it had taken the others."""
        raise NotImplementedError


class LoopPosting(Posting):
    """The call `post` of an object that belongs to an event loop."""

    _stalled_s = 0.0
    """`Sender.stalled_s` at the last `drain`."""

    async def drain(self, *, timeout: Timeout = None) -> None:
        """Let the event loop send posted messages, and wait while the buffer is more than half
        full. A program that calls `post` in a loop awaits this after every thousand messages or so.
        Raises `RequestTimeout` if the cluster stores nothing."""
        await asyncio.sleep(0)
        accumulator = self._accumulator_now()
        deadline = self._deadline(timeout)
        sender = accumulator.sender
        if sender.stalled_s >= self._stalled_s + CATCH_UP_S:
            self._stalled_s = sender.stalled_s
            until = min(deadline, sender.loop.time() + CATCH_UP_S)
            while (left := until - sender.loop.time()) > 0 and (waiting := accumulator.waiters()):
                if (await asyncio.wait(waiting, timeout=left))[1]:
                    break
        while accumulator.buffered_bytes > accumulator.buffer.limit // 2:
            deadline = await accumulator.wait_for_room(deadline)

    def _queue_for(self, topic: str, size: int, *, has_key: bool, pause: float = 0.0) -> Queue:
        """Return the queue for a posted message.

        pause: the seconds after which the event loop takes the messages.
        """
        try:
            deadline = self._deadline(None)
        except RuntimeError:
            raise Misuse(
                "post() was called outside of the engine's event loop. Other threads use"
                " aegis_cluster.sync."
            ) from None
        posts = self._accumulator_now().posts
        self._before_message()
        queue = posts.queue_for(topic, size, has_key=has_key, deadline=deadline, pause=pause)
        self._queues = posts.queues
        return queue

    def _take_rest(self, queue: Queue) -> None:
        posts = queue.posts
        posts.loop.call_soon_threadsafe(posts.take_rest, queue)

    async def _queue_in_time(self, topic: str, size: int, *, has_key: bool) -> Queue:
        """A queue for another thread, which waits while the buffer is full."""
        deadline = self._deadline(None)
        while True:
            try:
                return self._queue_for(topic, size, has_key=has_key, pause=SHARE_S)
            except BufferFull:
                deadline = await self._accumulator_now().wait_for_room(deadline)

    def _before_message(self) -> None:
        """Start work that should run before the next message is packed."""

    def _accumulator_now(self) -> Accumulator:
        """The batches for new messages. Raises `Misuse` after the end."""
        raise NotImplementedError

    def _deadline(self, timeout: Timeout) -> float:
        """The time by which a message must be stored, in the event loop's time."""
        raise NotImplementedError
