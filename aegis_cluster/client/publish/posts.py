"""Messages that the non-blocking call `post` has accepted, queued by topic until batching.

The rule it protects: every message that `post` has accepted is stored, or `flush` raises an error
and the log counts it. This is also true if the topic must be found first, and if several threads
post at the same time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakSet

from aegis_cluster.basics import arguments
from aegis_cluster.client.publish.columns import check_message, check_size, row_bytes
from aegis_cluster.client.publish.partitioners import has_keys, with_partitioner
from aegis_cluster.errors import AegisError, BufferFull, RequestTimeout
from aegis_cluster.host import system
from aegis_cluster.limits import BUFFERED_RECORD_EXTRA_BYTES, MESSAGE_BYTES_MAX, MIB
from aegis_cluster.wire.codec import codec

if TYPE_CHECKING:
    import asyncio

    from aegis_cluster.client.publish.outcome import BatchOutcome
    from aegis_cluster.client.publish.sender import Sender
    from aegis_cluster.wire.descriptions import TopicInfo

QUEUE_BYTES: Final = 1 * MIB
"""The size of the messages that one queue collects. Packing them takes a few milliseconds."""
TOGETHER_S: Final = 1.0
"""Seconds in which messages are put into one queue while their topic is not known. The earliest
deadline applies to all."""


class PostQueue(codec.RowQueue):
    """Posted messages of one topic that are in no batch yet. The row of a message from `send` has
    a handle for its result (a *pending*) as a fifth item.

    space: the bytes that are reserved for it in the buffer.
    deadline: the time by which the messages must be stored.
    """

    __slots__ = ("deadline", "is_taken", "posts", "reserved", "settings", "topic")

    def __init__(
        self, posts: Posts, topic: str, info: TopicInfo | None, space: int, deadline: float
    ) -> None:
        size_max = MESSAGE_BYTES_MAX if info is None else info.settings.max_message_bytes
        needs_keys = info is not None and info.settings.compacts
        super().__init__(space, size_max + BUFFERED_RECORD_EXTRA_BYTES, needs_keys)
        self.posts = posts
        self.topic = topic
        self.reserved = space
        self.settings = None if info is None else info.settings
        self.deadline = deadline
        self.is_taken = False
        """Whether its messages were moved into batches, so that nobody looks at later ones."""

    def pop_all(self) -> list[Any]:
        """Remove all items, and return them. Another thread may add more meanwhile, and calls
        `take_rest` then."""
        items = self.items[:]
        del self.items[: len(items)]
        return items


class Posts:
    """The posted messages of one producer, or of one transaction, that are in no batch yet.

    put: adds checked messages to batches, with their deadline.
    """

    everywhere: Final[WeakSet[Posts]] = WeakSet()

    def __init__(
        self,
        sender: Sender,
        put: Callable[[TopicInfo, list[Any], float], None],
    ) -> None:
        self.queues: dict[str, PostQueue] = {}
        """By topic, the queue that accepts messages."""
        self.batched: asyncio.Future[None] | None = None
        """Ends when all messages are in batches. None: they are."""
        self.loop = sender.loop
        self.has_pendings = False
        """Whether `send` has ever used a queue."""
        self._aside: dict[str, list[PostQueue]] = {}
        """By topic, queues whose partitions are not known yet, without unused space."""
        self._sender = sender
        self._buffer = sender.buffer
        self._put = put
        self.everywhere.add(self)

    @property
    def count(self) -> int:
        """The number of messages."""
        return sum(len(queue.items) for queue in self._all())

    @property
    def unused_bytes(self) -> int:
        """The size of the reserved part of the buffer without messages."""
        return sum(queue.left for queue in self._all())

    def _all(self) -> Iterable[PostQueue]:
        return chain(self.queues.values(), *self._aside.values())

    def _known_topic(self, name: str) -> TopicInfo | None:
        # Refresh old metadata in the background.
        self._sender.cluster.refresh_in_background(self.loop.time())
        return self._sender.cluster.metadata.topics.get(name)

    def postpone(self, seconds: float) -> None:
        """Move the deadlines of all messages."""
        for queue in self._all():
            queue.deadline += seconds

    def queue_for(
        self, topic: str, size: int, *, has_key: bool, deadline: float, pause: float
    ) -> PostQueue:
        """The queue of a topic, with space for a message of this size.

        pause: the seconds until its messages are taken.

        Raises `MessageTooLarge`, `KeyRequired`, `BufferFull`.
        """
        info = self._known_topic(arguments.name(topic))
        if info is not None:
            check_message(info, size, has_key=has_key)
        else:
            check_size(topic, size, MESSAGE_BYTES_MAX)
        # Extend pending deadlines by the time lost to a blocked event loop or to quotas.
        self._sender.allow_for_stall(self.loop.time())
        queue = self.queues.get(topic)
        if queue is not None:
            if size <= queue.left:
                return queue  # another thread has opened it meanwhile
            self._take(queue)
        space = self._buffer.reserve(size, QUEUE_BYTES)
        if not space:
            self.take_all()  # other queues may have reserved more than they needed
            space = self._buffer.reserve(size, QUEUE_BYTES)
        if not space:
            have = self._buffer.used - self.unused_bytes
            raise BufferFull(
                f"The producer's buffer is full: {have} bytes are not stored yet."
                " Wait for room with `await producer.drain()`, or set a larger buffer_size.",
                have=have,
            )
        queue = self.queues[topic] = PostQueue(self, topic, info, space, deadline)
        self._sender.wake_later(pause)
        if self.batched is None:
            self.batched = self.loop.create_future()
            self._sender.backlog = self
        return queue

    def take_all(self) -> None:
        """Move all messages into batches, if their partitions are known."""
        self._sender.allow_for_stall(self.loop.time())
        for queue in list(self.queues.values()):
            self._take(queue)
        for topic in list(self._aside):
            info = self._known_topic(topic)
            if info is not None and self._can_place(info, self._aside[topic]):
                self._batch_waiting(topic, info)
            else:  # the end of `asyncio.run` cancels every task
                self._sender.tasks.once(("posted", topic), partial(self._find, topic))
        self._settle()

    def take_rest(self, queue: PostQueue) -> None:
        """Move messages into batches that another thread has added to a queue after it was
        taken. Raises `Misuse` if the producer was closed meanwhile."""
        is_late = self._sender.is_ended and bool(queue.items)
        self._take(queue)
        self._settle()
        if is_late:
            raise self._sender.ended()

    def end(self, error: AegisError | None) -> None:
        """Count all messages as lost.

        error: None: they were not sent.
        """
        error = error or RequestTimeout("The producer was closed before it could be stored.")
        for queue in list(self._all()):
            self._lose(queue, error)
        self.queues.clear()
        self._aside.clear()
        self._settle()

    def _settle(self) -> None:
        if self.batched is not None and not self.queues and not self._aside:
            if not self.batched.done():
                self.batched.set_result(None)
            self.batched = self._sender.backlog = None

    def _lose(self, queue: PostQueue, error: AegisError) -> None:
        queue.is_taken = True
        self._free(queue)
        self._lose_rows(queue.pop_all(), error)

    def _lose_rows(self, rows: list[Any], error: AegisError) -> None:
        if rows:
            self.assign(rows, 0, len(rows), self._buffer.lose(len(rows), error), 0)

    def assign(
        self, rows: list[Any], start: int, count: int, batch: BatchOutcome, first: int
    ) -> None:
        """Give the messages from `send` among these rows their batch.

        first: the index in the batch of the row at `start`.
        """
        if self.has_pendings:
            for index, row in enumerate(rows[start : start + count], first):
                if len(row) > 4:
                    row[4].assign(batch, index)

    def _free(self, queue: PostQueue) -> None:
        """Give back the reserved space."""
        reserved = queue.reserved
        queue.reserved = 0
        queue.left = 0
        self._buffer.give_back(reserved)

    def _take(self, queue: PostQueue) -> None:
        """Move the messages of a queue into batches, or have their topic found first."""
        queue.is_taken = True
        topic = queue.topic
        if self.queues.get(topic) is queue:
            del self.queues[topic]
        if self._sender.is_ended:
            self._lose(queue, self._sender.ended())
            return
        info = self._known_topic(topic)
        if info is None or topic in self._aside or not self._can_place(info, [queue]):
            self._set_aside(queue)
            self._sender.tasks.once(("posted", topic), partial(self._find, topic))
        else:
            self._batch(queue, info)

    def _can_place(self, info: TopicInfo, queues: list[PostQueue]) -> bool:
        """Whether the messages can go into batches without a request."""
        return self._sender.is_ready and not self._lacks_partitioner(info, queues)

    def _lacks_partitioner(self, info: TopicInfo, queues: list[PostQueue]) -> bool:
        is_open = info.awaits_partitioner(self._sender.cluster.metadata.release)
        return is_open and any(has_keys(queue.items) for queue in queues)

    # ---- topics that are not known yet

    def _set_aside(self, queue: PostQueue) -> None:
        """Keep the messages of a queue until their topic is found. The unused space is given back,
        because a program may fill only a small part of a queue in each turn of the event loop."""
        waiting = self._aside.setdefault(queue.topic, [])
        if queue in waiting:
            return  # another thread has added messages since
        unused = min(max(queue.left, 0), queue.reserved)
        queue.reserved -= unused
        queue.left = 0
        self._buffer.give_back(unused)
        last = waiting[-1] if waiting else queue
        fits = last.reserved + queue.reserved <= QUEUE_BYTES
        if last is queue or not fits or queue.deadline > last.deadline + TOGETHER_S:
            waiting.append(queue)
            return
        if last.settings != queue.settings:
            last.settings = None  # so all are checked again
        last.items += queue.pop_all()
        last.reserved += queue.reserved
        queue.reserved = 0

    async def _find(self, topic: str) -> None:
        while waiting := self._aside.get(topic):
            deadline = waiting[0].deadline
            try:
                info = await self._sender.find_topic(topic, deadline)
                if self._lacks_partitioner(info, self._aside.get(topic, [])):
                    info = await with_partitioner(self._sender.cluster, info, deadline)
            except AegisError as error:
                now = self.loop.time()
                self._sender.allow_for_stall(now)
                for queue in self._aside.pop(topic, ()):
                    if deadline <= now < queue.deadline:  # later messages have more time
                        self._aside.setdefault(topic, []).append(queue)
                    else:
                        self._lose(queue, error)
            else:
                if self._sender.is_ended:
                    return  # `end` counts the messages
                self._batch_waiting(topic, info)
        self._settle()

    def _batch_waiting(self, topic: str, info: TopicInfo) -> None:
        self._sender.allow_for_stall(self.loop.time())
        for queue in self._aside.pop(topic, ()):
            self._batch(queue, info)

    # ---- into batches

    def _batch(self, queue: PostQueue, info: TopicInfo) -> None:
        self._free(queue)
        items = queue.pop_all()
        if queue.settings != info.settings:  # `post` did not know the present limits of the topic
            items = [item for item in items if self._is_accepted(item, info)]
        if items:
            self._put(info, items, queue.deadline)

    def _is_accepted(self, item: Any, info: TopicInfo) -> bool:
        try:
            check_message(info, row_bytes(item), has_key=item[1] is not None)
        except AegisError as error:
            self._lose_rows([item], error)
            return False
        return True


def _close_queues() -> None:
    """Refuse messages in a forked process, where nobody would take them from the queues."""
    for posts in Posts.everywhere:
        posts.queues.clear()


system.after_fork(_close_queues)
