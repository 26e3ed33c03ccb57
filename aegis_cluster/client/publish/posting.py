"""The call `post` of producers and transactions, which queues a message and returns at once.

The idea: `post` only encodes a message and appends it to the queue of its topic. Its partition and
the packing wait until the event loop runs again, or until the queue is full. Then the messages of
the queue go into batches together. A program that calls `send` often gets such a queue, too.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.client import tracing
from aegis_cluster.client.message import now_ms, to_row
from aegis_cluster.client.publish.columns import row_bytes
from aegis_cluster.client.publish.pending import QueuedPending
from aegis_cluster.errors import AegisError, BufferFull, Misuse
from aegis_cluster.wire.batch import check_row
from aegis_cluster.wire.codec import codec

if TYPE_CHECKING:
    from datetime import datetime

    from aegis_cluster.basics.quantities import Timeout
    from aegis_cluster.client.publish.accumulator import Accumulator
    from aegis_cluster.client.publish.pending import Pending
    from aegis_cluster.client.publish.posts import PostQueue
    from aegis_cluster.wire.records import Row
    from aegis_cluster.wire.types import Key

SHARE_S: Final = 0.005
"""Seconds in which another thread may add messages to a queue. Opening one takes it ten thousand
times as long as adding a message."""
CATCH_UP_S: Final = 1.0
"""If the program has blocked the event loop for this time, `drain` waits up to as long for its
messages. Finding a topic and its leader takes many turns of the loop."""
DIRECT_SENDS: Final = 16
"""After this number of messages that `send` has put straight into batches, a queue is opened. A
program that waits for each message gains nothing from one."""


def _is_untraced(value: Any, headers: object) -> bool:
    """Whether `post` adds no header of the current trace."""
    return type(value) is bytes and headers is None


def _checked_row(
    message: Any, key: Key, headers: Mapping[str, str | bytes] | None, timestamp: datetime | None
) -> Row:
    row = to_row(message, now_ms(), key, headers, timestamp)
    check_row(0, row[0], row[3])
    return row


class PostMixin:
    """The call `post`, which any thread may use. `_queue_for` opens its queues."""

    _queues: Mapping[str, PostQueue] = MappingProxyType({})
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
        try:
            queue = self._queues.get(topic)
        except TypeError:  # what has no hash is no name
            queue = None
        is_usual = timestamp is None and (tracing.tracer is None or _is_untraced(value, headers))
        if queue is None or not (is_usual and queue.add_usual(value, key, headers, None)):
            row = codec.usual_row(now_ms(), value, key, headers) if is_usual else None
            row = row or _checked_row(value, key, headers, timestamp)
            if queue is None or not queue.add(row):
                size = row_bytes(row)
                queue = self._queue_for(topic, size, has_key=row[1] is not None)
                queue.left -= size  # other threads may have used the space, but that is bounded
                queue.items.append(row)
        if queue.is_taken:  # meanwhile, by the event loop in another thread
            self._take_rest(queue)

    def _send_queued(
        self,
        topic: str,
        message: Any,
        key: Key = None,
        headers: Mapping[str, str | bytes] | None = None,
        timestamp: datetime | None = None,
    ) -> Pending | None:
        """Do the work of `send` if the topic is known, and has an open queue with enough space."""
        queue = self._queues.get(topic) if type(topic) is str else None
        if queue is None or queue.settings is None:
            return None
        posts = queue.posts
        posts.has_pendings = True
        pending = QueuedPending(topic, posts)
        is_usual = timestamp is None and tracing.tracer is None
        is_added = is_usual and queue.add_usual(message, key, headers, pending)
        if not (is_added or queue.add((*_checked_row(message, key, headers, timestamp), pending))):
            return None
        if queue.is_taken:
            self._take_rest(queue)
        return pending

    def _queue_for(self, topic: str, size: int, *, has_key: bool) -> PostQueue:
        """A queue that accepts a message of this size. Raises the errors of `post`."""
        raise NotImplementedError

    def _take_rest(self, queue: PostQueue) -> None:
        """Have the event loop take the messages that came after it had taken the others."""
        raise NotImplementedError


class LoopPostMixin(PostMixin):
    """The call `post` of an object that belongs to an event loop."""

    _stalled_s = 0.0
    """`Sender.stalled_s` at the last `drain`."""
    _direct_sends = 0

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
            deadline = await accumulator.wait_for_space(deadline, is_fixed=timeout is not None)

    def _queue_for(self, topic: str, size: int, *, has_key: bool, pause: float = 0.0) -> PostQueue:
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

    def _note_direct_send(self, topic: str) -> None:
        self._direct_sends += 1
        if self._direct_sends % DIRECT_SENDS == 0:
            self._offer_queue(topic, 0.0)

    def _offer_queue(self, topic: str, pause: float) -> None:
        """Open a queue for the next calls of `send`, if that is possible.

        pause: the seconds after which its messages are taken, unless `linger` is shorter.
        """
        with contextlib.suppress(AegisError):  # the next call raises its own
            linger_s = self._accumulator_now().sender.options.linger_s
            self._queue_for(topic, 0, has_key=True, pause=min(pause, linger_s))

    async def _sent_by_thread(
        self, topic: str, send: Callable[[], Awaitable[Pending]]
    ) -> tuple[Pending, Mapping[str, PostQueue]]:
        """Finish a `send` of another thread. Also returns the queues for that thread's next ones,
        which then need not wait for the loop."""
        pending = await send()
        await asyncio.sleep(0)  # the message leaves, in a turn that would take the queue
        self._offer_queue(topic, SHARE_S)
        return pending, self._queues

    def _take_rest(self, queue: PostQueue) -> None:
        posts = queue.posts
        posts.loop.call_soon_threadsafe(posts.take_rest, queue)

    async def _queue_in_time(self, topic: str, size: int, *, has_key: bool) -> PostQueue:
        """A queue for another thread, which waits while the buffer is full."""
        deadline = self._deadline(None)
        while True:
            try:
                return self._queue_for(topic, size, has_key=has_key, pause=SHARE_S)
            except BufferFull:
                deadline = await self._accumulator_now().wait_for_space(deadline, is_fixed=False)

    def _before_message(self) -> None:
        """Start work that should run before the next message is packed."""

    def _accumulator_now(self) -> Accumulator:
        """The batches for new messages. Raises `Misuse` after the end."""
        raise NotImplementedError

    def _deadline(self, timeout: Timeout) -> float:
        """The time by which a message must be stored, in the event loop's time."""
        raise NotImplementedError
