"""The call `post` of producers and transactions, which queues a message and returns at once.

The idea: `post` only encodes a message and appends it to the queue of its topic. Its partition and
the packing wait until the event loop runs again, or until the queue is full. Then the messages of
the queue go into batches together, as those of `publish_many` do.

The rule it protects: every message that `post` has accepted is stored, or `flush` raises an error
and the log counts it. This is also true if the topic must be found first, and if several threads
post at the same time.
"""

from __future__ import annotations

import asyncio
import time
from functools import partial
from itertools import chain, pairwise, repeat
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final, Protocol
from weakref import WeakSet

from aegis_cluster.basics import arguments, system
from aegis_cluster.client.message import now_ms, to_row
from aegis_cluster.client.publish.columns import (
    RECORD_OVERHEAD_BYTES,
    Columns,
    check_size,
    row_bytes,
)
from aegis_cluster.errors import AegisError, BufferFull, Misuse, RequestTimeout
from aegis_cluster.limits import MESSAGE_BYTES_MAX, MIB
from aegis_cluster.wire.batch import check_row

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable, Mapping
    from datetime import datetime

    from aegis_cluster.basics.quantities import Timeout
    from aegis_cluster.wire.batch import Row
    from aegis_cluster.wire.descriptions import TopicInfo

QUEUE_BYTES: Final = 1 * MIB
"""The size of the messages that one queue collects. Packing them takes a few milliseconds."""
SHARE_S: Final = 0.005
"""Seconds in which another thread may add messages to a queue. Opening one takes it ten thousand
times as long as adding a message."""
TOGETHER_S: Final = 1.0
"""Seconds in which messages are put into one queue while their topic is not known. The earliest
deadline applies to all."""
CATCH_UP_S: Final = 1.0
"""If the program has blocked the event loop for this time, `drain` waits up to as long for its
messages. Finding a topic and its leader takes many turns of the loop."""


class Lanes(Protocol):
    """The batches of a producer, which `batches.Producer` implements."""

    loop: asyncio.AbstractEventLoop
    is_ready: bool
    posts: Posts
    stalled_s: float

    @property
    def is_ended(self) -> bool: ...
    @property
    def buffered_bytes(self) -> int: ...
    def ended(self) -> AegisError: ...
    def known_topic(self, name: str) -> TopicInfo | None: ...
    async def find_topic(self, name: str, deadline: float) -> TopicInfo: ...
    def check_message(self, info: TopicInfo, size: int, *, has_key: bool) -> None: ...
    def reserve(self, least: int, most: int) -> int: ...
    def give_room(self, size: int) -> None: ...
    def put_row(self, info: TopicInfo, row: Row, deadline: float) -> None: ...
    def put_columns(self, info: TopicInfo, columns: Columns, deadline: float) -> None: ...
    def lose(self, count: int, error: Exception) -> None: ...
    def excuse_stall(self, now: float) -> None: ...
    def waiters(self) -> set[asyncio.Future[Any]]: ...
    def wake_later(self, pause: float) -> None: ...
    def once(self, key: object, work: Callable[[], Coroutine[Any, Any, None]]) -> None: ...
    async def wait_for_room(self, deadline: float) -> None: ...
    async def drained(self, deadline: float) -> None: ...


class Queue:
    """Posted messages of one topic that are in no batch yet.

    size_max: the size of the largest message that the topic accepts. needs_keys: whether every
    message needs a key. deadline: the time by which the messages must be stored.
    """

    __slots__ = (
        "deadline", "is_taken", "items", "left", "needs_keys", "posts", "reserved", "settings",
        "since", "size_max", "times", "topic", "until",
    )  # fmt: skip

    def __init__(
        self, posts: Posts, topic: str, info: TopicInfo | None, room: int, deadline: float
    ) -> None:
        self.posts = posts
        self.topic = topic
        self.items: list[Any] = []
        """For each message one of these: its value, if that is `bytes` and has no key; its encoded
        key and such a value; or a row with all fields. A message without a row has its time in
        `times`."""
        self.times: list[tuple[int, int]] = []
        """For each millisecond with messages: the index of the first one, and that time."""
        self.since = self.until = 0.0
        """The bounds of the last of these milliseconds, in seconds since 1970."""
        self.left = self.reserved = room
        """`left`: the bytes that the queue still accepts, of those `reserved` in the buffer."""
        self.settings = None if info is None else info.settings
        size_max = MESSAGE_BYTES_MAX if info is None else info.settings.max_message_bytes
        self.size_max = size_max + RECORD_OVERHEAD_BYTES
        self.needs_keys = info is not None and info.settings.compacts
        self.deadline = deadline
        self.is_taken = False
        """Whether its messages were moved into batches, so that nobody looks at later ones."""

    def note_time(self) -> None:
        """Give the next messages the present millisecond."""
        time_ms = now_ms()
        self.times.append((len(self.items), time_ms))
        self.since, self.until = time_ms / 1_000, (time_ms + 1) / 1_000

    def pop_all(self) -> tuple[list[Any], list[tuple[int, int]]]:
        """Remove all items, and return them with their `times`. Another thread may add more
        meanwhile, and calls `take_rest` then."""
        items = self.items[:]
        del self.items[: len(items)]
        times = self.times or [(0, now_ms())]
        self.times = [(0, times[-1][1])]
        return items, times


NO_QUEUE: Final = Queue.__new__(Queue)
"""Stands for a queue that is not open: it has no room."""
NO_QUEUE.left = 0


class Posting:
    """The call `post`, which any thread may use. `_queue_for` opens its queues."""

    _queues: Mapping[str, Queue] = MappingProxyType({})
    """The open queues by topic."""

    def post(
        self,
        topic: str,
        value: Any,
        key: str | bytes | None = None,
        *,
        headers: Mapping[str, str | bytes] | None = None,
        timestamp: datetime | None = None,
    ) -> None:
        """Queue one message and return at once: the cheapest way to send many messages one by one.
        The message leaves when the program awaits something.

        value: the payload, as in `engine.publish`. It is encoded now, so later changes of a list or
        dict have no effect. Nothing waits for the message: `flush`, and the end of the producer's
        block, raise the first error of a message that is not stored.

        Raises `UnsupportedPayload`, `MessageTooLarge`, `KeyRequired`, and `BufferFull`, which is
        also a `BufferError`: `await drain()` now and then prevents it.
        """
        item: Any = value
        if (
            type(value) is bytes
            and headers is None
            and timestamp is None
            and (key is None or (type(key) is str and key.isascii()))
        ):
            size = RECORD_OVERHEAD_BYTES + len(value)
            if key is not None:
                key = key.encode()
                item = key, value
                size += len(key)
        else:
            item = to_row(value, now_ms(), key, headers, timestamp)
            check_row(0, item[0], item[3])
            size, key = row_bytes(item), item[1]
        try:
            queue = self._queues[topic]
        except (KeyError, TypeError):  # what has no hash is no name
            queue = NO_QUEUE
        if size > queue.left or size > queue.size_max or (queue.needs_keys and key is None):
            queue = self._queue_for(topic, size, has_key=key is not None)
        now = time.time()  # floats compare faster than large integers
        if now >= queue.until or now < queue.since:
            queue.note_time()
        queue.left -= size
        queue.items.append(item)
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
    """`Lanes.stalled_s` at the last `drain`."""

    async def drain(self, *, timeout: Timeout = None) -> None:
        """Let the event loop send posted messages, and wait while the buffer is more than half
        full. A program that calls `post` in a loop awaits this after every thousand messages or so.
        Raises `RequestTimeout` if the cluster stores nothing."""
        await asyncio.sleep(0)
        lanes, deadline = self._lanes_now(), self._deadline(timeout)
        if lanes.stalled_s >= self._stalled_s + CATCH_UP_S:
            self._stalled_s = lanes.stalled_s
            until = min(deadline, lanes.loop.time() + CATCH_UP_S)
            while (left := until - lanes.loop.time()) > 0 and (waiting := lanes.waiters()):
                if (await asyncio.wait(waiting, timeout=left))[1]:
                    break
        await lanes.drained(deadline)

    def _queue_for(self, topic: str, size: int, *, has_key: bool, pause: float = 0.0) -> Queue:
        """pause: the seconds after which the event loop takes the messages."""
        try:
            deadline = self._deadline(None)
        except RuntimeError:
            raise Misuse(
                "post() was called outside of the engine's event loop. Other threads use"
                " aegis_cluster.sync."
            ) from None
        posts = self._lanes_now().posts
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
                await self._lanes_now().wait_for_room(deadline)

    def _lanes_now(self) -> Lanes:
        """The batches for new messages. Raises `Misuse` after the end."""
        raise NotImplementedError

    def _deadline(self, timeout: Timeout) -> float:
        """The time by which a message must be stored, in the event loop's time."""
        raise NotImplementedError


class Posts:
    """The posted messages of one producer, or of one transaction, that are in no batch yet."""

    everywhere: Final[WeakSet[Posts]] = WeakSet()

    def __init__(self, lanes: Lanes) -> None:
        self.queues: dict[str, Queue] = {}
        """By topic, the queue that accepts messages."""
        self.placed: asyncio.Future[None] | None = None
        """Ends when all messages are in batches. None: they are."""
        self.loop = lanes.loop
        self._unplaced: dict[str, list[Queue]] = {}
        """By topic, queues whose partitions are not known yet, without unused room."""
        self._lanes = lanes
        self.everywhere.add(self)

    @property
    def count(self) -> int:
        """The number of messages."""
        return sum(len(queue.items) for queue in self._all())

    @property
    def unused_bytes(self) -> int:
        """The size of the reserved part of the buffer without messages."""
        return sum(queue.left for queue in self._all())

    def _all(self) -> Iterable[Queue]:
        return chain(self.queues.values(), *self._unplaced.values())

    def postpone(self, seconds: float) -> None:
        """Move the deadlines of all messages."""
        for queue in self._all():
            queue.deadline += seconds

    def queue_for(
        self, topic: str, size: int, *, has_key: bool, deadline: float, pause: float
    ) -> Queue:
        """The queue of a topic, with room for a message of this size. pause: the seconds until its
        messages are taken. Raises `MessageTooLarge`, `KeyRequired`, `BufferFull`."""
        lanes = self._lanes
        info = lanes.known_topic(arguments.name(topic))
        if info is not None:
            lanes.check_message(info, size, has_key=has_key)
        else:
            check_size(topic, size, MESSAGE_BYTES_MAX)
        lanes.excuse_stall(self.loop.time())
        queue = self.queues.get(topic)
        if queue is not None:
            if size <= queue.left:
                return queue  # another thread has opened it meanwhile
            self._take(queue)
        room = lanes.reserve(size, QUEUE_BYTES)
        if not room:
            self.take_all()  # other queues may have reserved more than they needed
            room = lanes.reserve(size, QUEUE_BYTES)
        if not room:
            raise BufferFull(
                f"The producer's buffer is full: {lanes.buffered_bytes} bytes are not stored yet."
                " Wait for room with `await producer.drain()`, or set a larger buffer_size.",
                have=lanes.buffered_bytes,
            )
        queue = self.queues[topic] = Queue(self, topic, info, room, deadline)
        lanes.wake_later(pause)
        if self.placed is None:
            self.placed = lanes.loop.create_future()
        return queue

    def take_all(self) -> None:
        """Move all messages into batches, if their partitions are known."""
        self._lanes.excuse_stall(self.loop.time())
        for queue in list(self.queues.values()):
            self._take(queue)
        for topic in list(self._unplaced):
            info = self._lanes.known_topic(topic)
            if info is not None and self._lanes.is_ready:
                self._place_waiting(topic, info)
            else:  # the end of `asyncio.run` cancels every task
                self._lanes.once(("posted", topic), partial(self._find, topic))
        self._settle()

    def take_rest(self, queue: Queue) -> None:
        """Move messages into batches that another thread has added to a queue after it was
        taken. Raises `Misuse` if the producer was closed meanwhile."""
        is_late = self._lanes.is_ended and bool(queue.items)
        self._take(queue)
        self._settle()
        if is_late:
            raise self._lanes.ended()

    def end(self, error: AegisError | None) -> None:
        """Count all messages as lost. error: None: they were not sent."""
        error = error or RequestTimeout("The producer was closed before it could be stored.")
        for queue in list(self._all()):
            self._lose(queue, error)
        self.queues.clear()
        self._unplaced.clear()
        self._settle()

    def _settle(self) -> None:
        if self.placed is not None and not self.queues and not self._unplaced:
            if not self.placed.done():
                self.placed.set_result(None)
            self.placed = None

    def _lose(self, queue: Queue, error: AegisError) -> None:
        queue.is_taken = True
        count = len(queue.items)
        self._free(queue)
        del queue.items[:count]
        if count:
            self._lanes.lose(count, error)

    def _free(self, queue: Queue) -> None:
        """Give back the reserved room."""
        reserved, queue.reserved, queue.left = queue.reserved, 0, 0
        self._lanes.give_room(reserved)

    def _take(self, queue: Queue) -> None:
        """Move the messages of a queue into batches, or have their topic found first."""
        queue.is_taken = True
        topic, lanes = queue.topic, self._lanes
        if self.queues.get(topic) is queue:
            del self.queues[topic]
        if lanes.is_ended:
            self._lose(queue, lanes.ended())
            return
        info = lanes.known_topic(topic)
        if info is None or not lanes.is_ready or topic in self._unplaced:
            self._set_aside(queue)
            lanes.once(("posted", topic), partial(self._find, topic))
        else:
            self._place(queue, info)

    # ---- topics that are not known yet

    def _set_aside(self, queue: Queue) -> None:
        """Keep the messages of a queue until their topic is found. The unused room is given back,
        because a program may fill only a small part of a queue in each turn of the event loop."""
        waiting = self._unplaced.setdefault(queue.topic, [])
        if queue in waiting:
            return  # another thread has added messages since
        unused = min(max(queue.left, 0), queue.reserved)
        queue.reserved -= unused
        queue.left = 0
        self._lanes.give_room(unused)
        last = waiting[-1] if waiting else queue
        fits = last.reserved + queue.reserved <= QUEUE_BYTES
        if last is queue or not fits or queue.deadline > last.deadline + TOGETHER_S:
            waiting.append(queue)
            return
        last.settings = None  # add rows: with columns, one large message would make batches small
        items, times = queue.pop_all()
        last.times += [(len(last.items) + first, time_ms) for first, time_ms in times]
        last.items += items
        last.reserved += queue.reserved
        queue.reserved = 0

    async def _find(self, topic: str) -> None:
        while waiting := self._unplaced.get(topic):
            deadline = waiting[0].deadline
            try:
                info = await self._lanes.find_topic(topic, deadline)
            except AegisError as error:
                now = self.loop.time()
                self._lanes.excuse_stall(now)
                for queue in self._unplaced.pop(topic, ()):
                    if deadline <= now < queue.deadline:  # later messages have more time
                        self._unplaced.setdefault(topic, []).append(queue)
                    else:
                        self._lose(queue, error)
            else:
                if self._lanes.is_ended:
                    return  # `end` counts the messages
                self._place_waiting(topic, info)
        self._settle()

    def _place_waiting(self, topic: str, info: TopicInfo) -> None:
        self._lanes.excuse_stall(self.loop.time())
        for queue in self._unplaced.pop(topic, ()):
            self._place(queue, info)

    # ---- into batches

    def _place(self, queue: Queue, info: TopicInfo) -> None:
        self._free(queue)
        items, times = queue.pop_all()
        if not items:
            return
        lanes, at_ms = self._lanes, times[0][1]
        each_ms = None if len(times) == 1 else _for_each(times, len(items))
        if queue.settings == info.settings:  # which `post` has checked
            columns = _as_columns(items, at_ms, each_ms)
            if columns is not None:
                lanes.put_columns(info, columns, queue.deadline)
                return
        for row in map(_as_row, items, each_ms or repeat(at_ms)):
            try:
                lanes.put_row(info, row, queue.deadline)
            except AegisError as error:  # `post` did not know the present limits of the topic
                lanes.lose(1, error)


def _for_each(times: list[tuple[int, int]], count: int) -> list[int]:
    """Turn the `times` of a queue into one for each of its items."""
    each_ms: list[int] = []
    for (_, time_ms), (end, _) in pairwise([*times, (count, 0)]):
        each_ms += [time_ms] * (min(end, count) - len(each_ms))
    return each_ms


def _as_columns(items: list[Any], at_ms: int, each_ms: list[int] | None) -> Columns | None:
    """Turn the items of a queue into columns; None if their headers differ, or only some have keys.
    each_ms: their times; None: all have `at_ms`."""
    kinds = set(map(type, items))
    if kinds == {bytes}:
        return Columns(at_ms, None, items, [], each_ms, are_checked=True)
    if kinds == {tuple} and set(map(len, items)) == {2}:
        keys, values = zip(*items, strict=True)
        return Columns(at_ms, keys, values, [], each_ms, are_checked=True)
    rows = map(_as_row, items, each_ms or repeat(at_ms))
    times, keys, values, headers = zip(*rows, strict=True)
    without_key = keys.count(None)
    if without_key not in (0, len(items)) or headers.count(headers[0]) < len(items):
        return None
    return Columns(
        at_ms, None if without_key else keys, values, headers[0], times, are_checked=True
    )


def _as_row(item: Any, at_ms: int) -> Row:
    if type(item) is bytes:
        return at_ms, None, item, []
    if len(item) == 2:
        return at_ms, item[0], item[1], []
    row: Row = item
    return row


def _close_queues() -> None:
    """Refuse messages in a forked process, where nobody would take them from the queues."""
    for posts in Posts.everywhere:
        posts.queues.clear()


system.after_fork(_close_queues)
