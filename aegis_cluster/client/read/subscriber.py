"""Reading topics: an async context manager, an async iterator, polls, and whole batches.

A subscriber starts when it is entered or when the program asks for the first message, and ends with
`close()`. Without a group it stores no positions and reads every partition from `start` on. In a
group, its `Membership` chooses the partitions, and tracks which messages were delivered and which
are handled.

`ReadBuffer` has the fetched messages, `TopicWatch` finds the topics, and transactions call
`TransactionalPositions`.
"""

from __future__ import annotations

import asyncio
import logging
import sys
import uuid
from collections.abc import (
    AsyncIterator,
    Callable,
    Iterable,
    Mapping,
    Sequence,
)
from contextvars import ContextVar
from datetime import datetime
from typing import TYPE_CHECKING, ClassVar, Final, Generic, Self, TypeVar

from aegis_cluster.basics import arguments
from aegis_cluster.basics.concurrency.failure import Failure, end_block
from aegis_cluster.basics.legacy_methods import LegacyMethods
from aegis_cluster.basics.payload_types import ModelT
from aegis_cluster.basics.text.repeated_warnings import RepeatedWarning
from aegis_cluster.client.connection.acl_advice import advising
from aegis_cluster.client.connection.failures import is_passing
from aegis_cluster.client.connection.retries import RESTART
from aegis_cluster.client.health import Health
from aegis_cluster.client.message import Offset
from aegis_cluster.client.read import forgotten
from aegis_cluster.client.read.buffer import ReadBuffer, Run
from aegis_cluster.client.read.checkpoint import Checkpoint, Point
from aegis_cluster.client.read.continuity import check
from aegis_cluster.client.read.fetcher import Fetcher
from aegis_cluster.client.read.heartbeats import MemberConfig
from aegis_cluster.client.read.membership import Membership
from aegis_cluster.client.read.message_batch import (
    MessageBatch as MessageBatch,  # noqa: TC001 - programs import it from here
)
from aegis_cluster.client.read.offsets import lag_of
from aegis_cluster.client.read.subscribe_config import AckMode, SubscribeConfig
from aegis_cluster.client.read.time_lookup import offsets_at
from aegis_cluster.client.read.topic_watch import TopicWatch
from aegis_cluster.client.read.transactional import TransactionalPositions
from aegis_cluster.client.session import IS_FAILING, caller
from aegis_cluster.errors import AegisError, MemberFenced, Misuse
from aegis_cluster.ids import TopicPartition
from aegis_cluster.security.acl.model import Operation
from aegis_cluster.wire.messages.reports import Subject

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Seconds, Timeout
    from aegis_cluster.client.message import ReceivedMessage, StartAt
    from aegis_cluster.client.outputs import Outputs
    from aegis_cluster.client.read.filters import EventFilter
    from aegis_cluster.client.read.transactional import Committer
    from aegis_cluster.client.read.typed import Typed
    from aegis_cluster.client.session import Session

_CALLBACK: Final[ContextVar[object]] = ContextVar("callback")
"""Set while `on_assigned` or `on_revoked` runs, to recognise calls from these functions."""

log = logging.getLogger(__name__)

T = TypeVar("T")


class Subscriber(LegacyMethods, Generic[ModelT]):
    """Reads the messages of some topics, each partition in order. Made by `engine.subscribe`, for
    one event loop."""

    _EARLIER: ClassVar = {
        "begin": "_buffer.begin",
        "commit_within": "_transactional.commit_within",
        "committed_within": "_transactional.committed_within",
        "go_back_for": "_transactional.go_back_for",
        "hand_out_again": "_hand_out_again",
        "handled": "_handled",
        "is_committed_by": "_transactional.is_committed_by",
        "is_waiting": "_buffer.is_waiting",
        "positions_in_hand": "_transactional.in_hand",
        "stop": "_buffer.stop",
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
        typed: Typed | None = None,
    ) -> None:
        self.on_assigned: Callable[[list[TopicPartition]], object] | None = None
        """Called when this subscriber gets partitions, and awaited if it is async. Their messages
        are delivered after it returns, so `seek` and `pause` apply from the first one on."""
        self.on_revoked: Callable[[list[TopicPartition]], object] | None = None
        """Called when this subscriber loses partitions, also when it is closed. All handlers have
        finished by then; the positions are committed next."""
        self._session = engine
        self._topics = TopicWatch(engine, topics, config, timeout)
        self._config = config
        self._member: forgotten.Member | None = None
        self._timeout = timeout
        self._max_poll_records = config.max_poll_records or max_poll_records
        self._filter = event_filter
        self._buffer = ReadBuffer(engine, config, event_filter, typed)
        self._buffer.keeps_spans = self._topics.only is not None
        self._transactional = TransactionalPositions(self._buffer, config)
        self._membership: Membership | None = None
        self._starting = asyncio.Lock()
        self._closed = False
        self._acks_by_asking = False
        self._polled: MessageBatch | None = None
        """The last result of `poll_batch`."""
        self._callback: object = None
        """Identifies the running call of `on_assigned` or `on_revoked`."""
        self._has_warned = False
        """Whether the log already has a warning that the group's position does not move."""
        self._warning = RepeatedWarning(log)
        group = f" in group {config.group_id}" if config.group_id else ""
        self._failure = Failure(repr(self).strip("<>") + group, log, engine.failures)
        self._subject = Subject("group", "", config.group_id or "")
        self._outputs: Outputs | None = None
        self._has_runs = False
        """Whether messages can be delivered in runs; see `_Steps`."""

    def __repr__(self) -> str:
        return f"<Subscriber of {', '.join(self._topics.all)}>"

    async def __aenter__(self) -> Self:
        try:
            await self._start()
        except BaseException:
            # The block is not entered, so `__aexit__` is not called.
            await self._end(has_begun=False, is_well=False)
            raise
        if self._config.group_id is not None:
            self._outputs = self._session.reporter.outputs(self._subject)
        return self

    async def __aexit__(self, _: object, error: BaseException | None, *__: object) -> None:
        self._report(error or self._failure.error)
        await self._end(has_begun=True, is_well=error is None)
        end_block(error, self._failure)

    def _report(self, error: BaseException | None) -> None:
        """Tell the monitoring how a member of a group ends."""
        if self._outputs is not None:
            self._outputs.close()
        if self._config.group_id is not None and isinstance(error, Exception):
            self._session.reporter.error(self._subject, error, is_fatal=True)

    async def close(self) -> None:
        """Stop reading, and end a call that waits for messages. In a group, this commits the
        positions, as leaving the block does. `AckMode` says which messages count as handled."""
        is_well = sys.exception() is None and not IS_FAILING.get()
        self._report(None if self._closed else self._failure.error)
        await self._end(has_begun=True, is_well=is_well)

    async def _end(self, *, has_begun: bool, is_well: bool) -> None:
        """Stop reading and leave the group. has_begun: whether the block was entered. is_well:
        whether the block ends without an exception."""
        if is_well:
            self._end_well()
        else:
            self._failure.dismiss()
        self._closed = True
        self._buffer.end_run()
        self._session.users.discard(self)
        if self._member is not None:
            self._member.close()
            self._member = None
        try:
            await self._topics.close()
            if self._membership is not None:
                if self._buffer.claims:  # gives back what was committed and not delivered
                    for partition in self._membership.partitions:
                        self._buffer.drop(partition)
                await self._membership.close(has_begun=has_begun)
        finally:
            if self._buffer.fetcher is not None:
                await self._buffer.fetcher.close()

    @property
    def is_closed(self) -> bool:
        """Whether the subscriber was closed, so that it delivers no more messages."""
        return self._closed

    async def healthy(self, *, timeout: Timeout = None) -> Health:
        """Whether it is open, and its heartbeats, callbacks and fetching have not broken down. It
        asks no node, so it needs none of the `timeout`."""
        closed = "The subscriber is closed." if self._closed else ""
        return Health.of(self._failure.reason or closed)

    # ---- messages

    def __aiter__(self) -> AsyncIterator[ReceivedMessage[ModelT]]:
        return _Steps(self)

    async def __anext__(self) -> ReceivedMessage[ModelT]:
        """Wait for the next message. Raises `OffsetOutOfRange` and `TopicNotFound`. A message
        that is damaged, or does not fit the `type`, raises `CorruptRecord` at every step, until
        `seek` skips it."""
        while not self._closed:
            if self._membership is not None and not await self._asked(self._membership):
                continue
            message = self._buffer.next_message(self)
            if message is not None:
                return message
            await self._fill(None)
        raise StopAsyncIteration

    async def poll(
        self, max_records: int | None = None, timeout: Timeout = None
    ) -> list[ReceivedMessage[ModelT]]:
        """The next messages, at most `max_records` (default: `max_poll_records`); an empty list if
        there is none within `timeout` seconds. Raises the errors of a step of the iterator."""
        limit = self._max_poll_records if max_records is None else max_records
        arguments.whole(limit, "max_records", least=1)
        return (
            await self._wait_for(
                lambda: self._buffer.take_messages(self, limit), self._until(timeout)
            )
            or []
        )

    async def _wait_for(self, take: Callable[[], T | None], deadline: float | None) -> T | None:
        """Call `take` until its result is not empty, and return that; None at the deadline, or
        after `close`."""
        is_late = False
        while not self._closed:
            if self._membership is not None and not await self._asked(self._membership):
                if deadline is not None and self._now() >= deadline:
                    break
                continue
            taken = take()
            if taken or is_late:
                return taken or None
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

    async def batches(self) -> AsyncIterator[MessageBatch[ModelT]]:
        """Iterate over whole batches as columns, which is faster. Ends when the subscriber is
        closed.

        In a group, a batch counts as handled when the program asks for the next one, in every ack
        mode. Raises `Misuse` for a subscription with a filter, which needs single messages.
        """
        if self._filter is not None:
            raise Misuse("batches() does not work with a filter.")
        while (batch := await self._wait_for(self._buffer.take_batch, None)) is not None:
            self._batch_in_hand(batch)
            yield batch
            self._batch_done(batch)

    async def poll_batch(self, timeout: Timeout = None) -> MessageBatch[ModelT] | None:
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
            return self._buffer.take_batch()

        batch = self._polled = await self._wait_for(take, self._until(timeout))
        if batch is not None:
            self._batch_in_hand(batch)
        return batch

    # ---- positions

    @property
    def assignment(self) -> list[TopicPartition]:
        """The partitions that this subscriber reads, sorted. Empty before the start."""
        return sorted(self._buffer.positions())

    @property
    def positions(self) -> dict[int, int]:
        """The next offset to deliver, by partition, for a subscription to one topic.

        Empty before the start. Raises `Misuse` for several topics; use `position` there.
        """
        if self._topics.only is None:
            raise Misuse("This subscription has several topics; use position(partition).")
        return {
            partition.partition: offset for partition, offset in self._buffer.positions().items()
        }

    def position(self, partition: int | TopicPartition) -> int:
        """The next offset to deliver from one partition. Raises `Misuse` if this subscriber does
        not read it."""
        partition = self._named(partition)
        position = self._buffer.position(partition)
        if position is None:
            raise Misuse(f"{partition} is not read here; see `assignment`.")
        return position

    @property
    def checkpoint(self) -> Checkpoint:
        """The checkpoint after the messages that were delivered, for `seek_checkpoint`. Raises
        `Misuse` for several topics."""
        self._only_topic()
        positions = self._buffer.positions().items()
        return Checkpoint({p.partition: self._buffer.point(p, at) for p, at in positions})

    def _only_topic(self) -> str:
        if self._topics.only is None:
            raise Misuse("A checkpoint belongs to one topic; subscribe to each separately.")
        return self._topics.only

    async def lag(self, *, timeout: Timeout = None) -> dict[TopicPartition, int]:
        """The number of offsets in each partition that were not delivered yet.

        Raises `TopicNotFound` at the start, and `RequestTimeout`.
        """
        await self._start()
        deadline = self._session.deadline(timeout, self._timeout)
        return await lag_of(self._session.cluster, self._buffer.positions(), deadline)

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
        await self._start()
        partition = self._named(partition)
        if isinstance(offset, Offset | str | datetime):
            offset = Offset.of(offset)
            deadline = self._session.deadline(timeout, self._timeout)
            asked = await offsets_at(
                self._session.cluster, partition.topic, deadline, time_ms=offset.time_ms
            )
            offsets = asked.get(partition.partition)
            if offsets is None:
                raise Misuse(f"{partition} is not read here; see `assignment`.")
            target = self._topics.offset_of(offset, offsets)
        else:
            target = Offset.at(offset).number
        self._buffer.seek(partition, target)
        if self._membership is not None:
            self._membership.moved_to(partition, target)

    async def seek_checkpoint(
        self, checkpoint: Checkpoint | str | Mapping[int, int] | None, *, timeout: Timeout = None
    ) -> None:
        """Continue at a stored `checkpoint`; None: where the subscriber is. In a group, call it in
        `on_assigned`; it moves only the new partitions then.

        Raises `OffsetOutOfRange` unless the topic continues there, and so does reading from now on;
        see `engine.check_checkpoint`. Also raises `Misuse`, `RequestTimeout`.
        """
        topic, stored = self._only_topic(), Checkpoint.of(checkpoint or "")
        await self._start()
        cluster, deadline = self._session.cluster, self._session.deadline(timeout, self._timeout)
        mine = [partition.partition for partition in self._buffer.coming or self.assignment]
        if not stored.points:
            stored = self.checkpoint.only(mine)
        elif self._membership is not None:
            stored = stored.only(mine)
        else:  # the partitions that it lacks were added since
            stored = Checkpoint({**dict.fromkeys(mine, Point(0)), **stored.points})
        status = await check(cluster, await cluster.topic(topic, deadline), stored, deadline)
        advice = "Compute the results again from the start."
        if status.next is not None:
            advice += " Or keep them, and seek to `(await engine.check_checkpoint(…)).next`."
        for number, point in status.require(advice).points.items():
            self._buffer.seek_point(TopicPartition(topic, number), point)
            if self._membership is not None:
                self._membership.moved_to(TopicPartition(topic, number), point.offset)

    def pause(self, partitions: Iterable[int | TopicPartition] | None = None) -> None:
        """Deliver no messages of these partitions until `resume`. None: all partitions that are
        read now. Raises `Misuse` for a partition that is not read."""
        for partition in self._chosen(partitions):
            self._buffer.pause(partition)

    def resume(self, partitions: Iterable[int | TopicPartition] | None = None) -> None:
        """Continue to deliver messages of these partitions. None: all paused partitions."""
        for partition in sorted(
            self._buffer.paused if partitions is None else self._chosen(partitions)
        ):
            self._buffer.resume(partition)

    def _hand_out_again(self, message: ReceivedMessage, delay: float | None) -> None:
        """Deliver a message again; `message.nack(delay)` calls this."""
        if not self._closed:
            self._buffer.give_back(message, delay)

    def _chosen(self, partitions: Iterable[int | TopicPartition] | None) -> list[TopicPartition]:
        reader, coming = self._buffer.reader(), self._buffer.coming
        if partitions is None:
            return [*reader.positions, *coming]
        hint = "give a list of partitions"
        listed = arguments.many(partitions, "partitions", hint)
        chosen = [self._named(partition) for partition in listed]
        missing = [p for p in chosen if p not in coming and not reader.reads(p)]
        if missing:
            raise Misuse(f"{missing[0]} is not read here; see `assignment`.")
        return chosen

    def _named(self, partition: int | TopicPartition) -> TopicPartition:
        if isinstance(partition, tuple):
            return TopicPartition(*partition)
        partition = arguments.whole(partition, "partition", least=0)
        if self._topics.only is None:
            raise Misuse(
                f"This subscription has several topics; name TopicPartition(topic, {partition})."
            )
        return TopicPartition(self._topics.only, partition)

    def _now(self) -> float:
        return asyncio.get_running_loop().time()

    # ---- in a group

    async def _asked(self, membership: Membership) -> bool:
        """Update the state of the group before the next message is delivered. Raises the error that
        has ended the membership. Returns False if no message may be delivered yet, because the
        cluster is away, or an excluded member has to join again."""
        if membership.has_failed:
            self._failure.dismiss()
            membership.check()
        try:
            if self._transactional.is_on:
                self._buffer.asked_by = caller()
                if self._transactional.must_go_back:
                    await self._transactional.go_back(membership, self._now() + self._timeout)
            if self._acks_by_asking:
                self._buffer.asked_by = caller()
                membership.all_handled()
            if self._buffer.claims:
                await self._buffer.claim(membership, self._max_poll_records, self._timeout)
        except AegisError as error:
            if not is_passing(error) and not isinstance(error, MemberFenced):
                raise
            self._warning.warn("waits", f"Messages of group {self.group_id} wait: {error}")
            await asyncio.sleep(RESTART.pause_s(0, error))
            return False
        return True

    def _batch_in_hand(self, batch: MessageBatch) -> None:
        if self._membership is not None:
            self._buffer.asked_by = caller()
            partition = TopicPartition(batch.topic, batch.partition)
            self._membership.batch_handed_out(partition, batch.offsets)

    def _batch_done(self, batch: MessageBatch) -> None:
        partition = TopicPartition(batch.topic, batch.partition)
        if self._membership is not None and not self._transactional.is_on:
            self._membership.batch_handled(partition, batch.offsets)

    def _all_done(self, membership: Membership) -> None:
        """Mark as handled the messages and batches that the program does not acknowledge."""
        if self._acks_by_asking:
            membership.all_handled()
        else:
            membership.batches_handled()

    def _end_well(self) -> None:
        """Mark the delivered messages as handled, because the program ends without an exception."""
        membership = self._membership
        if membership is None or self._transactional.is_on or not membership.has_in_hand:
            return
        if self._is_reader_done():
            self._all_done(membership)

    def _is_reader_done(self) -> bool:
        """Whether no other task still handles messages: the caller has read them, or a task that
        has ended without an error."""
        reader = self._buffer.asked_by
        if reader is caller():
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

    def _handled(self, message: ReceivedMessage) -> None:
        """Mark a message as handled; `message.ack()` calls this. In transactions it has no effect:
        only `send_offsets` counts."""
        if self._membership is not None and not self._transactional.is_on:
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
        if self._transactional.is_on:
            raise Misuse("With EXACTLY_ONCE, positions are committed by tx.send_offsets only.")
        if self._callback is None or _CALLBACK.get(None) is not self._callback:
            self._all_done(self._membership)  # a callback may run while a handler works
        self._warn_of_missing_acks()
        if self._config.ack_mode is AckMode.NONE and not self._buffer.claims:
            self._warn("commit() does nothing with AckMode.NONE, which stores no positions.")
            return
        await self._membership.commit(self._session.deadline(timeout, self._timeout))

    async def _fill(self, deadline: float | None) -> bool:
        """Wait for records of any partition. Returns False after the deadline or `close`."""
        try:
            await self._start()
            self._session.deadline(0)  # raises `Misuse` on another event loop
        except AegisError:
            if self._closed:  # the subscriber or its engine was closed meanwhile
                return False
            raise
        try:
            has_news = await self._buffer.fill(deadline)
        except AegisError as error:
            self._failure.raised(error)
            raise
        return has_news or (not self._closed and (deadline is None or self._now() < deadline))

    # ---- starting

    async def _start(self) -> None:
        if self._buffer.fetcher is not None and not self._closed:
            return  # also while it joins the group, for calls from `on_assigned`
        async with self._starting:
            if self._closed:
                raise Misuse("This subscriber is closed; subscribe again.")
            if self._buffer.fetcher is None:
                self._session.users.add(self)  # from here on the engine closes it
                topics, group = self._topics.names, [self._config.group_id]
                try:
                    async with advising(
                        self._session.cluster, "consumer", topic=topics, group=group
                    ):
                        await self._follow()
                except BaseException:
                    if self._buffer.fetcher is None:
                        self._session.users.discard(self)
                    raise

    async def _follow(self) -> None:
        cluster = self._session.cluster
        deadline = cluster.deadline(self._timeout)
        if len(self._topics.names) > 1:
            await cluster.look_up(self._topics.names, deadline)
        infos = {
            name: await cluster.topic(name, deadline, Operation.READ) for name in self._topics.names
        }
        if self._closed:  # meanwhile
            raise Misuse("This subscriber is closed; subscribe again.")
        if self._config.group_id is not None:
            logs = (info.partitions[-1].log_id for info in infos.values())
            await self._join(self._config.group_id, max(logs, default=-1) + 1, deadline)
            cluster_id = self._session.cluster.metadata.cluster_id
            self._member = forgotten.Member(cluster_id, self._config.group_id, self._progress)
            if not self._closed:
                self._topics.watch(None)
            return
        fetcher = self._buffer.fetcher = await self._topics.open(infos, deadline)
        if self._closed:  # meanwhile
            await fetcher.close()
            return
        fetcher.on_crash = self._failure.report
        self._topics.watch(fetcher)
        self._has_runs = self._filter is None

    def _progress(self) -> forgotten.Progress:
        """See `forgotten.Member`."""
        if self._closed or self._buffer.is_waiting or not self.assignment:
            return None
        return self._buffer.waits, dict(self._buffer.positions())

    async def _join(self, group: str, next_log: int, deadline: float) -> None:
        """Become a member of the group, which assigns the partitions."""
        config, defaults = self._config, self._session.settings.consumer
        ack_mode = config.ack_mode or (AckMode.AUTO if defaults.auto_commit else AckMode.MANUAL)
        self._acks_by_asking = ack_mode is AckMode.AUTO and not self._transactional.is_on
        self._has_runs = self._acks_by_asking and not self._buffer.claims and self._filter is None
        self._buffer.fetcher = Fetcher(self._session.cluster, required=(), isolation=config.sees)
        self._buffer.fetcher.on_crash = self._failure.report
        self._membership = self._buffer.membership = membership = Membership(
            cluster=self._session.cluster,
            background=self._session.background,
            config=MemberConfig(
                group=group,
                name=config.member_id or f"member-{uuid.uuid4().hex}",
                static=config.member_id is not None,
                topics=self._topics.all,
                session_timeout_ms=config.session_timeout_ms(defaults.session_timeout_ms),
                next_log=next_log,
            ),
            start=config.start,
            keeps_positions=ack_mode is not AckMode.NONE or self._transactional.is_on,
            in_transactions=self._transactional.is_on,
            timeout=self._timeout,
            reading=self._buffer,
            on_assigned=self._call_assigned,
            on_revoked=self._call_revoked,
            on_failure=self._failure.report,
        )
        await membership.join(deadline)

    async def _call_assigned(self, partitions: list[TopicPartition]) -> None:
        self._buffer.coming = frozenset(partitions)
        try:
            await self._call(self.on_assigned, partitions)
        finally:
            self._buffer.coming = frozenset()

    async def _call_revoked(self, partitions: list[TopicPartition]) -> None:
        self._warn_of_missing_acks()
        await self._call(self.on_revoked, partitions)

    async def _call(
        self,
        callback: Callable[[list[TopicPartition]], object] | None,
        partitions: list[TopicPartition],
    ) -> None:
        """Call a callback of the program, which may be async."""
        if callback is None or not partitions:
            return
        self._callback = object()
        before = _CALLBACK.set(self._callback)
        try:
            result = callback(partitions)
            if asyncio.iscoroutine(result):
                await result
        finally:
            self._callback = None
            _CALLBACK.reset(before)


class _Steps(Run):
    """The iterator of `async for`. It can be used again after an error or a timeout. After the
    first message of a block, the others are a run."""

    __slots__ = ("_may_run", "_subscriber")

    def __init__(self, subscriber: Subscriber) -> None:
        super().__init__()
        self._subscriber = subscriber
        self._may_run = False

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> ReceivedMessage:
        try:
            for message in self.messages:
                return message
        except Exception:  # noqa: BLE001 - it comes again below
            self._subscriber._buffer.fail_run()
        if self._may_run and not self._subscriber._closed:
            self._may_run = False
            if self._subscriber._buffer.begin_run(self):
                return await self.__anext__()
        message = await self._subscriber.__anext__()
        self._may_run = self._subscriber._has_runs
        return message


def transactional_positions(subscriber: Subscriber) -> TransactionalPositions:
    """What a transaction may do with a subscriber."""
    return subscriber._transactional


def go_back_for(session: Session, owner: Committer) -> None:
    """Have subscribers deliver again what this producer's transaction has not committed."""
    for user in session.users:
        if isinstance(user, Subscriber):
            user._transactional.go_back_for(owner)
