"""Reading topics: an async context manager, an async iterator, polls, and whole batches.

A subscriber starts when it is entered or when the program asks for the first message, and ends with
`close()`. Without a group it stores no positions and reads every partition from `start` on. In a
group, its `Membership` chooses the partitions, and tracks which messages were delivered and which
are handled.

The fetcher returns records of one partition at a time. They wait here in blocks, not decoded, until
the program asks for the next message. So a seek, a pause or a redelivery takes effect between two
messages, and a record that does not decode stops the reader exactly there.
"""

from __future__ import annotations

import asyncio
import logging
import sys
import uuid
from collections import deque
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import datetime
from fnmatch import fnmatchcase
from itertools import chain, islice, takewhile
from typing import TYPE_CHECKING, ClassVar, Final, Protocol, TypeVar
from weakref import ref

from aegis_cluster.basics import arguments
from aegis_cluster.basics.earlier_calls import EarlierCalls
from aegis_cluster.basics.seldom import Seldom
from aegis_cluster.client.connection.failures import is_passing
from aegis_cluster.client.connection.retries import RESTART
from aegis_cluster.client.message import Offset, offset_in
from aegis_cluster.client.read.fetcher import Fetcher
from aegis_cluster.client.read.heartbeats import MemberConfig
from aegis_cluster.client.read.membership import Membership
from aegis_cluster.client.read.message_batch import Block
from aegis_cluster.client.read.message_batch import (
    MessageBatch as MessageBatch,  # programs import it from here
)
from aegis_cluster.client.read.moments import offsets_at
from aegis_cluster.client.read.offsets import lag_of, list_offsets
from aegis_cluster.client.read.subscribe_config import AckMode, DeliveryMode, SubscribeConfig
from aegis_cluster.client.session import CALLER, IS_FAILING
from aegis_cluster.errors import AegisError, Corruption, MemberFenced, Misuse, TopicNotFound
from aegis_cluster.ids import TopicPartition, is_internal_topic
from aegis_cluster.limits import TOPIC_PATTERN_CHARS_MAX
from aegis_cluster.wire.protocol import Isolation

if TYPE_CHECKING:
    from collections.abc import (
        AsyncGenerator,
        AsyncIterator,
        Awaitable,
        Callable,
        Iterable,
        Mapping,
        Sequence,
    )
    from typing import Self

    from aegis_cluster.basics.quantities import Seconds, Timeout
    from aegis_cluster.client.message import ReceivedMessage, StartAt
    from aegis_cluster.client.read.filters import EventFilter
    from aegis_cluster.client.session import Session
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.messages.records import FoundOffsets

DISCOVER_S: Final = 1.0
"""Seconds between two searches for new topics, for a subscription to a pattern."""
GROWTH_S: Final = 3.0
"""Seconds between two searches for new partitions, for any other subscription."""
_WILDCARDS: Final = frozenset("*?[")
_CALLBACK: Final[ContextVar[object]] = ContextVar("callback")
"""Set while `on_assigned` or `on_revoked` runs, to recognise calls from these functions."""

log = logging.getLogger(__name__)

T = TypeVar("T")


class Committer(Protocol):
    """A producer whose transactions commit the positions of subscribers."""

    async def ready(self, deadline: float) -> None:
        """Return once no earlier transaction is open."""


class Subscriber(EarlierCalls):
    """Reads the messages of some topics, each partition in order. Made by `engine.subscribe`, for
    one event loop."""

    _EARLIER: ClassVar = {
        "begin": "_begin",
        "commit_within": "_commit_within",
        "committed_within": "_committed_within",
        "go_back_for": "_go_back_for",
        "hand_out_again": "_hand_out_again",
        "handled": "_handled",
        "is_committed_by": "_is_committed_by",
        "is_waiting": "_is_waiting",
        "positions_in_hand": "_positions_in_hand",
        "stop": "_stop",
    }

    def __init__(
        self,
        engine: Session,
        topics: Sequence[str],
        config: SubscribeConfig,
        timeout: float,
        *,
        max_poll_records: int,
        event_filter: EventFilter | None = None,
    ) -> None:
        self.on_assigned: Callable[[list[TopicPartition]], object] | None = None
        """Called when this subscriber gets partitions, and awaited if it is async. Their messages
        are delivered after it returns, so `seek` and `pause` apply from the first one on."""
        self.on_revoked: Callable[[list[TopicPartition]], object] | None = None
        """Called when this subscriber loses partitions, also when it is closed. All handlers have
        finished by then; the positions are committed next."""
        for name in topics:
            if len(name) > TOPIC_PATTERN_CHARS_MAX:
                raise Misuse(f"{name[:40]!r}… has more than {TOPIC_PATTERN_CHARS_MAX} characters.")
        self._session = engine
        self._names = [name for name in topics if not _is_pattern(name)]
        self._patterns = [name for name in topics if _is_pattern(name)]
        self._config = config
        self._timeout = timeout
        self._max_poll_records = config.max_poll_records or max_poll_records
        self._filter = event_filter
        self._fetcher: Fetcher | None = None
        self._starting = asyncio.Lock()
        self._discovery: asyncio.Task[None] | None = None
        self._blocks: deque[Block] = deque()
        """Messages to deliver, in this order."""
        self._held: dict[TopicPartition, list[Block]] = {}
        """Fetched messages of partitions that are paused, or delayed by `nack(delay)`."""
        self._coming: frozenset[TopicPartition] = frozenset()
        """New partitions while `on_assigned` runs for them. Reading them begins when it returns."""
        self._paused: set[TopicPartition] = set()
        self._delayed: dict[TopicPartition, float] = {}
        """The time at which each partition continues after `nack(delay)`, in the event loop's
        time."""
        self._closed = False
        self._membership: Membership | None = None
        self._acks_by_asking = False
        self._claims = config.delivery_mode is DeliveryMode.AT_MOST_ONCE
        self._claimed: dict[TopicPartition, int] = {}
        """With AT_MOST_ONCE, the committed position of each partition. Only messages below it are
        delivered."""
        self._in_transactions = config.delivery_mode is DeliveryMode.EXACTLY_ONCE
        self._committer: Committer | None = None
        """The producer whose transactions commit our positions; None: not known yet."""
        self._asked_by: object = None
        """The task, or `CALLER`, that asked for messages last."""
        self._given_up: set[Committer] = set()
        """Producers with a transaction that was not committed and may have handled our messages."""
        self._must_go_back = False
        """Whether to continue at the committed positions, because a transaction was not
        committed."""
        self._polled: MessageBatch | None = None
        """The last result of `poll_batch`."""
        self._callback: object = None
        """Identifies the running call of `on_assigned` or `on_revoked`."""
        self._has_warned = False
        """Whether the log already has a warning that the group's position does not move."""
        self._seldom = Seldom(log)
        self._is_waiting = False
        self._has_runs = False
        """Whether messages can be delivered in runs; see `__aiter__`."""
        self._run = _Run()
        self._filled: TopicPartition | None = None
        """The partition whose records were fetched last."""

    def __repr__(self) -> str:
        return f"<Subscriber of {', '.join([*self._names, *self._patterns])}>"

    async def __aenter__(self) -> Self:
        try:
            await self._start()
        except BaseException:
            # The block is not entered, so `__aexit__` is not called.
            await self._end(has_begun=False, is_well=False)
            raise
        return self

    async def __aexit__(self, _: object, error: BaseException | None, *__: object) -> None:
        await self._end(has_begun=True, is_well=error is None)

    async def close(self) -> None:
        """Stop reading, and end a call that waits for messages. In a group, this commits the
        positions, as leaving the block does. `AckMode` says which messages count as handled."""
        is_well = sys.exception() is None and not IS_FAILING.get()
        await self._end(has_begun=True, is_well=is_well)

    async def _end(self, *, has_begun: bool, is_well: bool) -> None:
        """Stop reading and leave the group. has_begun: whether the block was entered. is_well:
        whether the block ends without an exception."""
        if is_well:
            self._end_well()
        self._closed = True
        self._tell()
        self._session.users.discard(self)
        try:
            if self._discovery is not None:
                self._discovery.cancel()
                await asyncio.gather(self._discovery, return_exceptions=True)
                self._discovery = None
            if self._membership is not None:
                if self._claims:
                    for place in self._membership.places:
                        self._drop(place)
                await self._membership.close(has_begun=has_begun)
        finally:
            if self._fetcher is not None:
                await self._fetcher.close()

    @property
    def is_closed(self) -> bool:
        """Whether the subscriber was closed, so that it delivers no more messages."""
        return self._closed

    # ---- messages

    def __aiter__(self) -> AsyncIterator[ReceivedMessage]:
        return _Steps(self)

    async def _messages(self, steps: ref[_Steps]) -> AsyncGenerator[ReceivedMessage]:
        """All messages. After the first one of a block, the others are a run: each of them costs
        only a step of this generator, until `_tell` ends the run.

        steps: the program's iterator, which needs another generator after an error.
        """
        run = self._run
        while not self._closed:
            try:
                message = await self.__anext__()
            except StopAsyncIteration:
                return
            except BaseException:
                if (mine := steps()) is not None:
                    mine.begin(self)
                raise
            yield message
            block = self._run_now()
            if block is None or block.messages is None:
                continue
            try:
                for message in block.messages:
                    block.at += 1
                    yield message
                    if run.block is not block:
                        break
            except Corruption:
                block.messages = None  # the next step raises the error, with the offset
            self._tell()

    def _run_now(self) -> Block | None:
        """Begin a run with the rest of the first block. None: the next message needs a whole
        step."""
        block = self._blocks[0] if self._has_runs and self._blocks else None
        if self._closed or block is None or block.messages is None or block.given_back is not None:
            return None
        if self._membership is not None:
            if self._membership.has_failed:
                return None
            self._membership.all_handled()  # so that it commits soon, however long the run is
        self._run.block, self._run.start = block, block.at
        return block

    def _tell(self) -> None:
        """End the run, and tell the membership which messages it had. The program has handled all
        of them except the last one."""
        block, start, self._run.block = self._run.block, self._run.start, None
        if block is not None and self._membership is not None and block.at > start:
            offsets = block.columns.offsets[start : block.at]
            self._membership.run_handed_out(block.place, offsets)

    async def __anext__(self) -> ReceivedMessage:
        """Wait for the next message. Raises `OffsetOutOfRange` and `TopicNotFound`. A damaged
        message raises `CorruptRecord` at every step, until `seek` skips it."""
        while not self._closed:
            if self._membership is not None and not await self._asked(self._membership):
                continue
            message = self._next_ready()
            if message is not None:
                return message
            await self._fill(None)
        raise StopAsyncIteration

    async def poll(
        self, max_records: int | None = None, timeout: Timeout = None
    ) -> list[ReceivedMessage]:
        """The next messages, at most `max_records` (default: `max_poll_records`); an empty list if
        there is none within `timeout` seconds. Raises the errors of a step of the iterator."""
        limit = self._max_poll_records if max_records is None else max_records
        arguments.whole(limit, "max_records", least=1)
        return await self._found(lambda: self._take_ready(limit), self._until(timeout)) or []

    async def _found(self, take: Callable[[], T | None], deadline: float | None) -> T | None:
        """Call `take` until its result is not empty, and return that; None at the deadline, or
        after `close`."""
        is_late = False
        while not self._closed:
            if self._membership is not None and not await self._asked(self._membership):
                if deadline is not None and self._now() >= deadline:
                    break
                continue
            found = take()
            if found or is_late:
                return found or None
            is_late = deadline is not None and self._now() >= deadline
            # After the deadline, messages that are fetched already are still returned.
            if not await self._fill(deadline):
                break
        return None

    def _until(self, timeout: Timeout) -> float:
        """The deadline of a poll. Raises `Misuse`."""
        if self._closed:
            raise Misuse("This subscriber is closed; subscribe again.")
        return self._now() + (self._timeout if timeout is None else arguments.seconds(timeout))

    async def batches(self) -> AsyncIterator[MessageBatch]:
        """Iterate over whole batches as columns, which is faster. Ends when the subscriber is
        closed.

        In a group, a batch counts as handled when the program asks for the next one, in every ack
        mode. Raises `Misuse` for a subscription with a filter, which needs single messages.
        """
        if self._filter is not None:
            raise Misuse("batches() does not work with a filter.")
        while (batch := await self._found(self._take_batch, None)) is not None:
            self._batch_in_hand(batch)
            yield batch
            self._batch_done(batch)

    async def poll_batch(self, timeout: Timeout = None) -> MessageBatch | None:
        """The next whole batch as columns, which is faster than `poll`; None if there is none
        within `timeout`.

        In a group, a batch counts as handled when the program asks for the next one; with
        EXACTLY_ONCE, only `tx.send_offsets` marks it as handled. Raises the errors of `batches` and
        `poll`.
        """
        if self._filter is not None:
            raise Misuse("poll_batch() does not work with a filter.")

        def take() -> MessageBatch | None:
            if self._polled is not None:
                self._batch_done(self._polled)
                self._polled = None
            return self._take_batch()

        batch = self._polled = await self._found(take, self._until(timeout))
        if batch is not None:
            self._batch_in_hand(batch)
        return batch

    # ---- positions

    @property
    def assignment(self) -> list[TopicPartition]:
        """The partitions that this subscriber reads, sorted. Empty before the start."""
        return sorted(self._fetcher.positions) if self._fetcher else []

    @property
    def positions(self) -> dict[int, int]:
        """The next offset to deliver, by partition, for a subscription to one topic.

        Empty before the start. Raises `Misuse` for several topics; use `position` there.
        """
        if self._patterns or len(self._names) != 1:
            raise Misuse("This subscription has several topics; use position(partition).")
        return {place.partition: offset for place, offset in self._positions().items()}

    def position(self, partition: int | TopicPartition) -> int:
        """The next offset to deliver from one partition. Raises `Misuse` if this subscriber does
        not read it."""
        place = self._place(partition)
        positions = self._positions()
        if place not in positions:
            raise Misuse(f"{place} is not read here; see `assignment`.")
        return positions[place]

    def _positions(self) -> dict[TopicPartition, int]:
        positions = self._fetcher.positions if self._fetcher else {}
        for block in chain(self._blocks, *self._held.values()):
            if block.place in positions and not block.is_empty:
                positions[block.place] = min(positions[block.place], block.next_offset)
        return positions

    async def lag(self, *, timeout: Timeout = None) -> dict[TopicPartition, int]:
        """The number of offsets in each partition that were not delivered yet.

        Raises `TopicNotFound` at the start, and `RequestTimeout`.
        """
        await self._start()
        deadline = self._session.deadline(timeout, self._timeout)
        return await lag_of(self._session.cluster, self._positions(), deadline)

    # ---- control

    async def seek(
        self,
        partition: int | TopicPartition,
        offset: int | StartAt,
        *,
        timeout: Timeout = None,
    ) -> None:
        """Continue reading one partition at another offset, for example past a damaged message.

        partition: the number is enough for a subscription to one topic. offset: a number,
        `"earliest"`, `"latest"` or an `Offset`. Raises `Misuse` if the partition is not read.
        Reading raises `OffsetOutOfRange` if the partition does not have that offset.
        """
        fetcher = await self._start()
        place = self._place(partition)
        if isinstance(offset, Offset | str | datetime):
            offset = Offset.of(offset)
            deadline = self._session.deadline(timeout, self._timeout)
            asked = await offsets_at(
                self._session.cluster, place.topic, deadline, time_ms=offset.time_ms
            )
            found = asked.get(place.partition)
            if found is None:
                raise Misuse(f"{place} is not read here; see `assignment`.")
            target = offset_in(found, offset, self._end_of(found))
        else:
            target = Offset.at(offset).number
        if place not in self._coming:
            fetcher.seek(place, target)
            self._drop(place)
        if self._membership is not None:
            self._membership.moved_to(place, target)

    def pause(self, partitions: Iterable[int | TopicPartition] | None = None) -> None:
        """Deliver no messages of these partitions until `resume`. None: all partitions that are
        read now. Raises `Misuse` for a partition that is not read."""
        for place in self._places(partitions):
            self._paused.add(place)
            if place not in self._coming:
                self._hold(place)

    def resume(self, partitions: Iterable[int | TopicPartition] | None = None) -> None:
        """Continue to deliver messages of these partitions. None: all paused partitions."""
        places = list(self._paused) if partitions is None else self._places(partitions)
        for place in sorted(places):
            self._paused.discard(place)
            self._continue(place)

    def _hand_out_again(self, message: ReceivedMessage, delay: float | None) -> None:
        """Deliver a message again; `message.nack(delay)` calls this."""
        place = TopicPartition(message.topic, message.partition)
        if self._closed or self._fetcher is None or place not in self._fetcher.positions:
            return
        if self._membership and not self._membership.given_back(place, message.offset):
            return
        self._put_first([Block.of(place, message), *self._take_out(place)])
        if delay is not None and delay > 0:
            until = self._now() + delay
            self._delayed[place] = max(until, self._delayed.get(place, until))
        if place in self._delayed or place in self._paused:
            self._hold(place)

    def _hold(self, place: TopicPartition) -> None:
        self._reader().hold(place, held=True)
        # Of two blocks with the same next offset, the last one stays. A message that was given back
        # must not replace a whole batch.
        self._held[place] = [*self._take_out(place), *self._held.get(place, [])]

    def _take_out(self, place: TopicPartition) -> list[Block]:
        """Remove the blocks of a partition, and return them."""
        self._tell()
        mine = [block for block in self._blocks if block.place == place]
        self._blocks = deque(block for block in self._blocks if block.place != place)
        return mine

    def _put_first(self, blocks: list[Block]) -> None:
        """Deliver these blocks of one partition before all others."""
        self._tell()
        by_offset = {block.next_offset: block for block in blocks if not block.is_empty}
        self._blocks.extendleft(by_offset[offset] for offset in sorted(by_offset, reverse=True))

    def _continue(self, place: TopicPartition) -> None:
        """Continue a partition, unless it is still paused or delayed."""
        if place in self._paused or place in self._delayed:
            return
        self._put_first(self._held.pop(place, []))
        reader = self._reader()
        if place in reader.positions:
            reader.hold(place, held=False)
        reader.wake()

    def _drop(self, place: TopicPartition) -> None:
        """Forget the fetched messages of a partition."""
        waiting = [*self._take_out(place), *self._held.pop(place, [])]
        self._claimed.pop(place, None)
        new = [one.next_offset for one in waiting if not one.is_empty and one.given_back is None]
        if self._claims and new and self._membership is not None:
            self._membership.not_handed_out(place, min(new))

    def _reader(self) -> Fetcher:
        if self._fetcher is None:
            raise Misuse("This subscriber has not started; enter it with 'async with' first.")
        return self._fetcher

    def _places(self, partitions: Iterable[int | TopicPartition] | None) -> list[TopicPartition]:
        known = [*self._reader().positions, *self._coming]
        if partitions is None:
            return known
        hint = "give a list of partitions"
        listed = arguments.many(partitions, "partitions", hint)
        places = [self._place(partition) for partition in listed]
        missing = [place for place in places if place not in known]
        if missing:
            raise Misuse(f"{missing[0]} is not read here; see `assignment`.")
        return places

    def _place(self, partition: int | TopicPartition) -> TopicPartition:
        if isinstance(partition, tuple):
            return TopicPartition(*partition)
        partition = arguments.whole(partition, "partition", least=0)
        if self._patterns or len(self._names) != 1:
            raise Misuse(
                f"This subscription has several topics; name TopicPartition(topic, {partition})."
            )
        return TopicPartition(self._names[0], partition)

    # ---- filling

    def _now(self) -> float:
        return asyncio.get_running_loop().time()

    def _next_ready(self) -> ReceivedMessage | None:
        """The next fetched message that passes the filter; None if there is none."""
        while self._blocks:
            block = self._blocks[0]
            if self._claims and not block.is_empty and not self._is_claimed(block):
                return None
            message = block.next_message(self)
            if message is None:
                self._blocks.popleft()
                continue
            try:
                wanted = self._filter is None or self._filter.matches(message)
            except BaseException:
                block.go_back(message)
                raise
            if self._membership is not None:
                self._membership.handed_out(block.place, message.offset, wanted=wanted)
            if wanted:
                return message
        return None

    # ---- in a group

    async def _asked(self, membership: Membership) -> bool:
        """Update the state of the group before the next message is delivered. Raises the error that
        has ended the membership. Returns False if no message may be delivered yet, because the
        cluster is away, or an excluded member has to join again."""
        membership.check()
        try:
            if self._in_transactions:
                self._asked_by = _caller()
                if self._must_go_back:
                    await self._go_back(membership)
            if self._acks_by_asking:
                self._asked_by = _caller()
                membership.all_handled()
            if self._claims:
                await self._claim(membership)
        except AegisError as error:
            if not is_passing(error) and not isinstance(error, MemberFenced):
                raise
            self._seldom.warn("waits", f"Messages of group {self.group_id} wait: {error}")
            await asyncio.sleep(RESTART.pause_s(0, error))
            return False
        return True

    def _is_claimed(self, block: Block) -> bool:
        return block.next_offset < self._claimed.get(block.place, 0)

    async def _claim(self, membership: Membership) -> None:
        """With AT_MOST_ONCE, commit the position after the next messages before they are
        delivered."""
        while self._blocks and self._blocks[0].is_empty:
            self._blocks.popleft()
        if not self._blocks or self._is_claimed(self._blocks[0]):
            return  # this runs for every message, so it must not look at all blocks
        first, place, most = self._blocks[0], self._blocks[0].place, self._max_poll_records
        mine = takewhile(lambda block: block.place == place, self._blocks)
        offsets = (block.columns.offsets[block.at : block.at + most] for block in mine)
        upto = max(islice(chain.from_iterable(offsets), most)) + 1
        await membership.claim(place, upto, self._now() + self._timeout)
        if first in self._blocks:  # else the partition was lost meanwhile
            self._claimed[place] = upto

    def _batch_in_hand(self, batch: MessageBatch) -> None:
        if self._membership is not None:
            self._asked_by = _caller()
            place = TopicPartition(batch.topic, batch.partition)
            self._membership.batch_handed_out(place, batch.offsets)

    def _batch_done(self, batch: MessageBatch) -> None:
        place = TopicPartition(batch.topic, batch.partition)
        if self._membership is not None and not self._in_transactions:
            self._membership.batch_handled(place, batch.offsets)

    def _all_done(self, membership: Membership) -> None:
        """Mark as handled the messages and batches that the program does not acknowledge."""
        if self._acks_by_asking:
            membership.all_handled()
        else:
            membership.batches_handled()

    def _end_well(self) -> None:
        """Mark the delivered messages as handled, because the program ends without an exception."""
        membership = self._membership
        if membership is None or self._in_transactions or not membership.has_in_hand:
            return
        if self._is_reader_done():
            self._all_done(membership)

    def _is_reader_done(self) -> bool:
        """Whether no other task still handles messages: the caller has read them, or a task that
        has ended without an error."""
        reader = self._asked_by
        if reader is _caller():
            return True
        if not isinstance(reader, asyncio.Task) or not reader.done() or reader.cancelled():
            return False
        error = reader.exception()
        if error is not None:
            # `exception()` above keeps asyncio from logging it, so it is logged here.
            log.warning(
                "The task that read in group %s has failed, so its messages are delivered again.",
                self._config.group_id,
                exc_info=error,
            )
        return error is None

    def _warn_of_missing_acks(self) -> None:
        """Log a warning if the program never calls `ack()`, because it then gets the same messages
        after every start."""
        count = 0 if self._membership is None else self._membership.unacknowledged
        if count:
            what = "1 message was" if count == 1 else f"{count} messages were"
            self._warn(
                f"{what} delivered here and none was acknowledged, so they will be"
                " delivered again. Call ack() on each message, or use ack_mode=AckMode.AUTO."
            )

    def _warn(self, what: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning("Group %s: %s", self._config.group_id, what)

    # ---- in transactions

    @property
    def group_id(self) -> str:
        """The name of its group. Raises `Misuse` without one."""
        if self._config.group_id is None:
            raise Misuse("Only a subscriber of a group has positions.")
        return self._config.group_id

    @property
    def member_id(self) -> str | None:
        """The name of this member in its group; None while it is not a member."""
        return None if self._membership is None else self._membership.member_id

    def _is_committed_by(self, owner: Committer) -> None:
        """Note that this producer's transactions commit our positions. Raises `Misuse`."""
        if not self._in_transactions:
            raise Misuse(
                "In a transaction, subscribe with delivery_mode=DeliveryMode.EXACTLY_ONCE."
            )
        self._must_go_back |= owner in self._given_up
        self._given_up.clear()
        self._committer = owner

    def _positions_in_hand(self, *, unmoved: bool = False) -> dict[TopicPartition, int]:
        """The position of each partition after all delivered messages. unmoved: include positions
        that are committed already. Raises `MemberFenced`, `Misuse`."""
        if self._must_go_back:
            raise Misuse(
                "The last transaction was not committed, so its messages are delivered again. Read"
                " them first. If another task reads them, use producer.transaction(subscriber)."
            )
        if self._membership is None:
            return {}
        return self._membership.moved_since_commit(self._positions(), unmoved=unmoved)

    async def _commit_within(
        self, producer: Sequence[int], positions: Mapping[TopicPartition, int], deadline: float
    ) -> None:
        """Add positions to a transaction. producer: its producer id and epoch. Raises
        `MemberFenced`, `ProducerFenced`, `RequestTimeout`, `OutcomeUnknown`."""
        if self._membership is not None:
            await self._membership.commit_within(producer, positions, deadline)

    def _committed_within(self, positions: Mapping[TopicPartition, int]) -> None:
        """Note that the transaction with these positions is committed."""
        if self._membership is not None:
            self._membership.committed_within(positions)

    def _go_back_for(self, owner: Committer) -> None:
        """Continue at the committed positions if a transaction of this producer handled our
        messages. It was not committed, or its outcome is unknown."""
        if not self._in_transactions or self._committer not in (None, owner):
            return
        if self._committer is None and self._asked_by is not _caller():
            # Another task reads, and its producer is not known yet.
            if self._membership is not None and self._membership.has_in_hand:
                self._given_up.add(owner)
            return
        self._must_go_back = True

    async def _go_back(self, membership: Membership) -> None:
        """Continue at the committed positions, once no open transaction can change them."""
        deadline = self._now() + self._timeout
        if self._committer is not None:
            await self._committer.ready(deadline)  # ends a transaction that is still open
        reader = self._reader()
        for place, offset in (await membership.go_back(deadline)).items():
            if place in reader.positions:  # else it is being revoked, or not read yet
                reader.seek(place, offset)
                self._drop(place)
        self._must_go_back = False
        self._given_up.clear()

    def _handled(self, message: ReceivedMessage) -> None:
        """Mark a message as handled; `message.ack()` calls this. In transactions it has no effect:
        only `send_offsets` counts."""
        if self._membership is not None and not self._in_transactions:
            self._membership.handled(
                TopicPartition(message.topic, message.partition), message.offset
            )

    async def ack(self, message: ReceivedMessage) -> None:
        """Call `message.ack()`."""
        await message.ack()

    async def nack(self, message: ReceivedMessage, delay: Seconds | None = None) -> None:
        """Call `message.nack(delay)`."""
        await message.nack(delay)

    async def commit(self, *, timeout: Timeout = None) -> None:
        """Commit the group's positions now. Without this call, they are committed within 0.2
        seconds.

        With `AckMode.AUTO`, all delivered messages count as handled, including the one that the
        body of `async for` is handling: call it at the end of the body. With MANUAL, only
        acknowledged messages count. Whole batches count as handled in both modes.

        Raises `Misuse` without a group; `MemberFenced` if the group has excluded this member, so
        that uncommitted messages are delivered again; `OffsetOutOfRange` after a `seek` beyond the
        end, which commits nothing; `RequestTimeout`, `OutcomeUnknown`.
        """
        if self._membership is None:
            raise Misuse("Only a subscriber of a group has positions to commit.")
        if self._in_transactions:
            raise Misuse("With EXACTLY_ONCE, positions are committed by tx.send_offsets only.")
        if self._callback is None or _CALLBACK.get(None) is not self._callback:
            self._all_done(self._membership)  # a callback may run while a handler works
        self._warn_of_missing_acks()
        if self._config.ack_mode is AckMode.NONE and not self._claims:
            self._warn("commit() does nothing with AckMode.NONE, which stores no positions.")
            return
        await self._membership.commit(self._session.deadline(timeout, self._timeout))

    def _begin(self, positions: Mapping[TopicPartition, int]) -> None:
        """Start to read new partitions; the membership calls this."""
        fetcher = self._reader()
        topics = self._session.cluster.metadata.topics
        for place, offset in positions.items():
            fetcher.add(topics[place.topic], {place.partition: offset})
            fetcher.hold(place, held=place in self._paused)

    def _stop(self, places: Iterable[TopicPartition]) -> None:
        """Stop to read partitions; the membership calls this for revoked ones and at its end."""
        self._tell()  # an error may have ended the membership
        fetcher = self._reader()
        gone = set(places)
        fetcher.remove_places(gone)
        for place in gone:
            self._drop(place)
            self._paused.discard(place)
            self._delayed.pop(place, None)
        fetcher.wake()

    def _take_ready(self, limit: int) -> list[ReceivedMessage]:
        """At most `limit` fetched messages. An error of the decoder or the filter is raised only if
        it concerns the first message; otherwise the messages before it are returned."""
        found: list[ReceivedMessage] = []
        while len(found) < limit:
            try:
                message = self._next_ready()
            except Exception:
                if found:
                    break
                raise
            if message is None:
                break
            found.append(message)
        return found

    def _take_batch(self) -> MessageBatch | None:
        """The fetched messages of the first partition that has some; None if there are none."""
        self._tell()
        while self._blocks:
            block = self._blocks[0]
            batch = block.take_rest(self._claimed.get(block.place, 0) if self._claims else None)
            if not block.is_empty:
                return batch
            self._blocks.popleft()
            if len(batch):
                return batch
        return None

    async def _fill(self, deadline: float | None) -> bool:
        """Wait for records of any partition. Returns False after the deadline or `close`."""
        try:
            fetcher = await self._start()
            self._session.deadline(0)  # raises `Misuse` on another event loop
        except AegisError:
            if self._closed:  # the subscriber or its engine was closed meanwhile
                return False
            raise
        self._end_delays()
        if self._blocks:
            return True
        self._pass_what_is_no_message()
        until = [*self._delayed.values(), *([] if deadline is None else [deadline])]
        self._is_waiting = True
        try:
            found = await fetcher.next_batches(min(until, default=None))
        finally:
            self._is_waiting = False
        if found is not None:
            place, batches = found
            self._filled = place
            self._blocks.extend(Block(place, columns) for columns in batches)
            return True
        self._end_delays()
        return not self._closed and (deadline is None or self._now() < deadline)

    def _pass_what_is_no_message(self) -> None:
        """Move the group's position over offsets without a message at the end, such as the marker
        of a transaction. Otherwise the group would seem to lag."""
        place, self._filled = self._filled, None
        if place is None or self._membership is None:
            return
        position = self._positions().get(place)
        if position:
            self._membership.passed(place, position - 1)

    def _end_delays(self) -> None:
        now = self._now()
        for place in [place for place, until in self._delayed.items() if until <= now]:
            del self._delayed[place]
            self._continue(place)

    # ---- starting, and new topics

    async def _start(self) -> Fetcher:
        if self._fetcher is not None and not self._closed:
            return self._fetcher  # also while it joins the group, for calls from `on_assigned`
        async with self._starting:
            if self._closed:
                raise Misuse("This subscriber is closed; subscribe again.")
            if self._fetcher is None:
                self._session.users.add(self)  # from here on the engine closes it
                try:
                    await self._follow()
                except BaseException:
                    if self._fetcher is None:
                        self._session.users.discard(self)
                    raise
        return self._reader()

    async def _follow(self) -> None:
        cluster = self._session.cluster
        deadline = cluster.deadline(self._timeout)
        infos = {name: await cluster.topic(name, deadline) for name in self._names}
        if self._closed:  # meanwhile
            raise Misuse("This subscriber is closed; subscribe again.")
        if self._config.group_id is not None:
            logs = (info.partitions[-1].log_id for info in infos.values())
            await self._join(self._config.group_id, max(logs, default=-1) + 1, deadline)
            return
        if self._patterns:
            await cluster.refresh(None, deadline)
            infos |= self._matching()
        starts = [
            (info, await self._positions_of(info, self._config.start, deadline))
            for info in infos.values()
        ]
        fetcher = Fetcher(cluster, required=self._names, isolation=self._config.sees)
        for info, positions in starts:
            fetcher.add(info, positions, skip_before_ms=self._config.start.time_ms)
        self._fetcher = fetcher
        if self._closed:  # meanwhile
            await fetcher.close()
            return
        self._discovery = asyncio.get_running_loop().create_task(self._discover(fetcher))
        self._has_runs = self._filter is None

    async def _join(self, group: str, next_log: int, deadline: float) -> None:
        """Become a member of the group, which assigns the partitions."""
        config, defaults = self._config, self._session.settings.consumer
        ack_mode = config.ack_mode or (AckMode.AUTO if defaults.auto_commit else AckMode.MANUAL)
        self._acks_by_asking = ack_mode is AckMode.AUTO and not self._in_transactions
        self._has_runs = self._acks_by_asking and not self._claims and self._filter is None
        self._fetcher = Fetcher(self._session.cluster, required=(), isolation=config.sees)
        self._membership = membership = Membership(
            cluster=self._session.cluster,
            background=self._session.background,
            config=MemberConfig(
                group=group,
                name=config.member_id or f"member-{uuid.uuid4().hex}",
                static=config.member_id is not None,
                topics=(*self._names, *self._patterns),
                session_timeout_ms=config.session_timeout_ms(defaults.session_timeout_ms),
                next_log=next_log,
            ),
            start=config.start,
            keeps_positions=ack_mode is not AckMode.NONE or self._in_transactions,
            in_transactions=self._in_transactions,
            timeout=self._timeout,
            reading=self,
            on_assigned=self._call_assigned,
            on_revoked=self._call_revoked,
        )
        await membership.join(deadline)

    async def _call_assigned(self, places: list[TopicPartition]) -> None:
        self._coming = frozenset(places)
        try:
            await self._call(self.on_assigned, places)
        finally:
            self._coming = frozenset()

    async def _call_revoked(self, places: list[TopicPartition]) -> None:
        self._warn_of_missing_acks()
        await self._call(self.on_revoked, places)

    async def _call(
        self,
        callback: Callable[[list[TopicPartition]], object] | None,
        places: list[TopicPartition],
    ) -> None:
        """Call a callback of the program, which may be async."""
        if callback is None or not places:
            return
        self._callback = object()
        before = _CALLBACK.set(self._callback)
        try:
            result = callback(places)
            if asyncio.iscoroutine(result):
                await result
        finally:
            self._callback = None
            _CALLBACK.reset(before)

    def _matching(self) -> dict[str, TopicInfo]:
        """Known topics whose names match one of the patterns."""
        topics = self._session.cluster.metadata.topics
        return {
            name: topics[name]
            for name in sorted(topics)
            if not is_internal_topic(name)
            and any(fnmatchcase(name, pattern) for pattern in self._patterns)
        }

    async def _positions_of(
        self, info: TopicInfo, start: Offset, deadline: float
    ) -> dict[int, int]:
        found = await list_offsets(
            self._session.cluster, info.name, deadline, time_ms=start.time_ms
        )
        return {
            partition: offset_in(offsets, start, self._end_of(offsets))
            for partition, offsets in found.items()
            if partition < len(info.partitions)  # `info` may be older
        }

    def _end_of(self, offsets: FoundOffsets) -> int:
        """The offset of `LATEST`. With `read_committed` it is before an open transaction, whose
        messages are either all read or all skipped."""
        if self._config.sees is Isolation.UNCOMMITTED:
            return offsets.high_watermark
        return offsets.last_stable_offset

    async def _discover(self, fetcher: Fetcher) -> None:
        """Search for new topics and partitions, and read them from their beginning."""
        while True:
            await asyncio.sleep(DISCOVER_S if self._patterns else GROWTH_S)
            try:
                await self._look_for_topics(fetcher)
            except AegisError:
                continue  # no node answers

    async def _look_for_topics(self, fetcher: Fetcher) -> None:
        cluster = self._session.cluster
        deadline = cluster.deadline(self._timeout)
        await cluster.refresh(None if self._patterns else self._names, deadline)
        known = cluster.metadata.topics
        followed = {name: known[name] for name in self._names if name in known} | self._matching()
        for name, info in followed.items():
            group = fetcher.log_id_of(name)
            is_same = group == info.partitions[0].log_id
            if is_same and len(info.partitions) == fetcher.partitions_of(name):
                continue
            if not is_same and name in self._names:
                continue  # the topic was deleted; the fetcher raises an error for it
            try:
                positions = await self._positions_of(info, Offset.EARLIEST, deadline)
            except TopicNotFound:
                continue
            if is_same:
                count = fetcher.partitions_of(name)
                positions = {number: at for number, at in positions.items() if number >= count}
            elif group is not None:
                fetcher.remove(name)
            fetcher.add(info, positions)


@dataclass(slots=True)
class _Run:
    """The block whose messages `async for` delivers in a run, from the record `start` on."""

    block: Block | None = None
    start: int = 0


class _Steps:
    """The iterator of `async for`. It can be used again after an error or a timeout."""

    __slots__ = ("__anext__", "__weakref__")

    __anext__: Callable[[], Awaitable[ReceivedMessage]]
    """The method of a generator, so that a step costs no other call."""

    def __init__(self, subscriber: Subscriber) -> None:
        self.begin(subscriber)

    def __aiter__(self) -> Self:
        return self

    def begin(self, subscriber: Subscriber) -> None:
        """Continue with a new generator."""
        self.__anext__ = subscriber._messages(ref(self)).__anext__


def _caller() -> object:
    return CALLER.get(None) or asyncio.current_task()


def _is_pattern(name: str) -> bool:
    return not _WILDCARDS.isdisjoint(name)
