"""The implementation of a `Subscriber`: starts and ends the reading, and delivers the messages.

In a group, its `Membership` chooses the partitions, and tracks which messages were delivered and
which are handled. `ReadBuffer` has the fetched messages, `TopicWatch` finds the topics, and
transactions call `TransactionalPositions`.
"""

from __future__ import annotations

import asyncio
import logging
import sys
import uuid
from collections.abc import (
    Callable,
    Iterable,
    Mapping,
    Sequence,
)
from contextvars import ContextVar
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final, TypeVar

from aegis_cluster.basics import arguments
from aegis_cluster.basics.concurrency.failure import FirstError, raise_unreported
from aegis_cluster.basics.text.repeated_warnings import RepeatedWarning
from aegis_cluster.client.connection.acl_advice import with_acl_hint
from aegis_cluster.client.connection.failures import is_transient
from aegis_cluster.client.connection.retries import RESTART_BACKOFF
from aegis_cluster.client.delivery import AsyncLoopIterator
from aegis_cluster.client.message import Offset
from aegis_cluster.client.read import forgotten
from aegis_cluster.client.read.bad_records import BadRecords, SendDeadLetter
from aegis_cluster.client.read.buffer import MessageRun, ReadBuffer
from aegis_cluster.client.read.checkpoint import Checkpoint, Point
from aegis_cluster.client.read.continuity import check
from aegis_cluster.client.read.fetcher import Fetcher
from aegis_cluster.client.read.heartbeats import MemberConfig
from aegis_cluster.client.read.membership import Membership
from aegis_cluster.client.read.subscribe_config import AckMode, SubscribeConfig
from aegis_cluster.client.read.time_lookup import offsets_at
from aegis_cluster.client.read.topic_watch import TopicWatch
from aegis_cluster.client.read.transactional import TransactionalPositions
from aegis_cluster.client.session import IS_HANDLING_EXCEPTION, caller
from aegis_cluster.client.user_functions import call, discard_result
from aegis_cluster.errors import AegisError, MemberFenced, Misuse
from aegis_cluster.ids import TopicPartition
from aegis_cluster.security.acl.model import Operation
from aegis_cluster.wire.messages.reports import ConsumerIdentity

if TYPE_CHECKING:
    from types import FrameType

    from aegis_cluster.basics.quantities import Timeout
    from aegis_cluster.client.message import ReceivedMessage, Redelivery, StartAt
    from aegis_cluster.client.outputs import OutputTopics
    from aegis_cluster.client.read.filters import EventFilter
    from aegis_cluster.client.read.message_batch import MessageBatch
    from aegis_cluster.client.read.transactional import Committer
    from aegis_cluster.client.read.typed import TypedDecoder
    from aegis_cluster.client.session import Session
    from aegis_cluster.wire.records import Record

_CALLBACK: Final[ContextVar[object]] = ContextVar("callback")
"""Set while `on_assigned` or `on_revoked` runs, to recognise calls from these functions."""
_SIGNALLED: Final = (KeyboardInterrupt, SystemExit)

log = logging.getLogger(__name__)

T = TypeVar("T")
OnPartitions = Callable[[list[TopicPartition]], object]


class TopicConsumer:
    """The state and the work of one `Subscriber`, whose calls describe those of the same names."""

    def __init__(
        self,
        session: Session,
        topics: Sequence[str],
        config: SubscribeConfig,
        timeout: float,
        *,
        max_poll_records: int,
        event_filter: EventFilter | None = None,
        typed: TypedDecoder | None = None,
        send_dead_letter: SendDeadLetter | None = None,
    ) -> None:
        self.on_assigned: OnPartitions | None = None
        self.on_revoked: OnPartitions | None = None
        self.session = session
        self.topics = TopicWatch(session, topics, config, timeout)
        self.config = config
        self.member_prefix = "member"
        self.commit_note: Callable[[], str] = str
        self._member: forgotten.WatchedMember | None = None
        self.timeout = timeout
        self.max_poll_records = config.max_poll_records or max_poll_records
        self.filter = event_filter
        self.buffer = ReadBuffer(session, config, event_filter, typed)
        # A checkpoint needs the offset ranges (spans) of the batches that were fetched last.
        self.buffer.keeps_spans = self.topics.only is not None
        self.bad_records = BadRecords(config, self.buffer, send_dead_letter)
        self.delivery = self.buffer.delivery
        self.transactional = TransactionalPositions(self.buffer, config)
        self.membership: Membership | None = None
        self._starting = asyncio.Lock()
        self.is_closed = False
        self.acks_on_next_read = False
        self.may_stay: Callable[[], bool] = lambda: True
        """Called before each heartbeat; if it returns False, the member leaves its group."""
        self._polled: list[MessageBatch] = []
        """The last result of `poll_batch`, if there is one."""
        self._callback: object = None
        """Identifies the running call of `on_assigned` or `on_revoked`."""
        self._warning = RepeatedWarning(log)
        group = f" in group {config.group_id}" if config.group_id else ""
        self.failure = FirstError(self.label + group, log, session.failures)
        self._subject = ConsumerIdentity("group", "", config.group_id or "")
        self.outputs: OutputTopics | None = None
        self.has_runs = False
        """Whether messages can be delivered in runs; see `Steps`."""

    @property
    def label(self) -> str:
        return f"Subscriber of {', '.join(self.topics.all)}"

    @property
    def assignment(self) -> list[TopicPartition]:
        return sorted(self.buffer.positions())

    @property
    def checkpoint(self) -> Checkpoint:
        self._only_topic()
        positions = self.buffer.finished_positions().items()
        return Checkpoint({p.partition: self.buffer.point(p, at) for p, at in positions})

    def _only_topic(self) -> str:
        if self.topics.only is None:
            raise Misuse("A checkpoint belongs to one topic; subscribe to each separately.")
        return self.topics.only

    async def enter(self) -> None:
        try:
            await self.start()
        except BaseException:
            # The block is not entered, so `__aexit__` is not called.
            await self._end(has_begun=False, is_well=False)
            raise
        if self.config.group_id is not None:
            self.outputs = self.session.reporter.outputs(self._subject)

    async def leave(self, error: BaseException | None) -> None:
        self._report(error or self.failure.error)
        await self._end(has_begun=True, is_well=error is None)
        # Raise a failure that nobody has seen, unless the block raises an error of its own.
        raise_unreported(error, self.failure)

    def _report(self, error: BaseException | None) -> None:
        """Report to the monitoring how a member of a group ends."""
        if self.outputs is not None:
            self.outputs.close()
        if self.config.group_id is not None and isinstance(error, Exception):
            self.session.reporter.error(self._subject, error, is_fatal=True)

    async def close(self) -> None:
        is_well = sys.exception() is None and not IS_HANDLING_EXCEPTION.get()
        self._report(None if self.is_closed else self.failure.error)
        await self._end(has_begun=True, is_well=is_well)

    async def _end(self, *, has_begun: bool, is_well: bool) -> None:
        """Stop reading and leave the group.

        has_begun: whether the block was entered.
        is_well: whether the block ends without an exception.
        """
        self.buffer.end_run()
        if not is_well:
            self.failure.dismiss()
            self.delivery.fail()
        self.delivery.close()
        try:
            if is_well and not self.is_closed:
                self._end_cleanly()
        finally:
            await self._release(has_begun=has_begun)

    async def _release(self, *, has_begun: bool) -> None:
        self.is_closed = True
        self.session.users.discard(self)
        if self._member is not None:
            self._member.close()
            self._member = None
        try:
            await self.topics.close()
            await self.buffer.gate.close()
            if self.membership is not None:
                # AT_MOST_ONCE commits (claims) messages in advance. Give back the undelivered ones.
                if self.buffer.claims:
                    for partition in self.membership.positions.partitions:
                        self.buffer.drop(partition)
                await self.membership.close(has_begun=has_begun)
        finally:
            if self.buffer.fetcher is not None:
                await self.buffer.fetcher.close()

    # ---- messages

    async def next_message(self, source: Redelivery) -> ReceivedMessage:
        """Wait for the next message. Raises `StopAsyncIteration` after `close`."""
        is_in_doubt = self.delivery.has_failed or self.delivery.is_interrupted
        if self.transactional.is_on or self.is_closed or is_in_doubt:
            await self._read_on()
        else:  # the same, without a coroutine for each message
            self.buffer.take_back()
        while not self.is_closed:
            if self.membership is not None and not await self._asked(self.membership):
                continue
            try:
                message = self.buffer.next_message(source)
                if message is not None:
                    self.delivery.hand_over((message,))
                    return message
            except _SIGNALLED:
                self._rewind()
                raise
            except Exception as error:
                if await self.bad_records.skip(error):
                    continue
                raise
            await self._fill(None)
        raise StopAsyncIteration

    async def _read_on(self) -> None:
        """Take back what the program has not finished of its last read."""
        if self.delivery.is_interrupted:
            await asyncio.sleep(0)  # raises a cancellation that is still pending
        if not self.is_closed:
            self.transactional.note_interruption()
            self.buffer.take_back()

    async def poll(self, source: Redelivery, limit: int, timeout: Timeout) -> list[ReceivedMessage]:
        def take() -> list[Any]:
            messages: list[Any] = self.buffer.take_messages(source, limit)
            return messages and self.delivery.hand_over_list(messages)

        deadline = self.until(timeout)
        await self._read_on()
        return await self._wait_for(take, deadline) or []

    def _rewind(self) -> None:
        """Continue at the first unhandled messages, because a signal's handler has raised an
        exception while messages were taken."""
        if self.membership is None or self.buffer.claims:
            return
        positions = self.membership.positions
        self.transactional.must_rewind |= self.transactional.is_on
        for partition, handled in positions.current.items() if positions.commits_itself else ():
            if self.buffer.reader().reads(partition):
                self.buffer.seek(partition, handled.position)
            positions.restart(partition, handled.position)

    async def _wait_for(self, take: Callable[[], T | None], deadline: float | None) -> T | None:
        """Call `take` until its result is not empty, and return that; None at the deadline, or
        after `close`."""
        is_late = False
        while not self.is_closed:
            if self.membership is not None and not await self._asked(self.membership):
                if deadline is not None and self._now() >= deadline:
                    break
                continue
            try:
                taken = take()
            except _SIGNALLED:
                self._rewind()
                raise
            except Exception as error:
                if not await self.bad_records.skip(error):
                    raise
                if is_late:
                    break
                is_late = deadline is not None and self._now() >= deadline
                continue
            if taken or is_late:
                return taken or None
            is_late = deadline is not None and self._now() >= deadline
            # After the deadline, messages that are fetched already are still returned.
            if not await self._fill(deadline):
                break
        return None

    def until(self, timeout: Timeout) -> float:
        """The deadline of a poll. Raises `Misuse`."""
        if self.is_closed:
            raise Misuse("This subscriber is closed; subscribe again.")
        return self._now() + (self.timeout if timeout is None else arguments.seconds(timeout))

    async def poll_batch(self, timeout: Timeout) -> MessageBatch | None:
        return await self.next_batch(self._polled, self.until(timeout))

    async def next_batch(
        self, previous: list[MessageBatch], deadline: float | None
    ) -> MessageBatch | None:
        """Wait for the next batch; None at the deadline, or after `close`.

        previous: has the caller's last batch, which counts as handled now, and gets the new one.
        """

        def take() -> MessageBatch | None:
            batch = self.buffer.take_batch()
            if batch is not None:
                self._note_batch_delivered(batch)
                self.delivery.hand_over((batch,))
                previous.append(batch)
            return batch

        if self.delivery.is_interrupted:
            previous[:] = [batch for batch in previous if batch not in self.delivery.items]
        await self._read_on()
        if previous and not self.is_closed:
            self._batch_done(previous.pop())
        return await self._wait_for(take, deadline)

    def hand_out_again(
        self, message: ReceivedMessage, delay: float | None, record: Record | None = None
    ) -> None:
        """Deliver a message again; `message.nack(delay)` calls this.

        record: its stored form, which is decoded again.
        """
        if not self.is_closed:
            self.buffer.give_back(self.buffer.decoded_again(message, record), delay)

    def handled(self, message: ReceivedMessage) -> None:
        """Mark a message as handled; `message.ack()` calls this. In transactions it has no effect:
        only `send_offsets` counts."""
        self.buffer.last_acknowledged = message
        if self.membership is not None and not self.transactional.is_on:
            self.membership.positions.handled(
                TopicPartition(message.topic, message.partition), message.offset
            )

    async def _fill(self, deadline: float | None) -> bool:
        """Wait for records of any partition. Returns False after the deadline or `close`."""
        try:
            await self.start()
            self.session.deadline(0)  # raises `Misuse` on another event loop
        except AegisError:
            if self.is_closed:  # the subscriber or its `StreamingEngine` was closed meanwhile
                return False
            raise
        try:
            has_news = await self.buffer.fill(deadline)
        except AegisError as error:
            if await self.bad_records.skip(error):
                return True
            self.failure.raised(error)
            raise
        return has_news or (not self.is_closed and (deadline is None or self._now() < deadline))

    # ---- positions

    async def seek(
        self, partition: int | TopicPartition, offset: int | StartAt, timeout: Timeout
    ) -> None:
        await self.start()
        partition = self.named(partition)
        if isinstance(offset, Offset | str | datetime):
            offset = Offset.of(offset)
            deadline = self.session.deadline(timeout, self.timeout)
            asked = await offsets_at(
                self.session.cluster, partition.topic, deadline, time_ms=offset.time_ms
            )
            offsets = asked.get(partition.partition)
            if offsets is None:
                raise Misuse(f"{partition} is not read here; see `assignment`.")
            target = self.topics.offset_of(offset, offsets)
        else:
            target = Offset.at(offset).number
        self.buffer.seek(partition, target)
        if self.membership is not None:
            self.membership.positions.moved_to(partition, target)

    async def seek_checkpoint(
        self, checkpoint: Checkpoint | str | Mapping[int, int] | None, timeout: Timeout
    ) -> None:
        topic = self._only_topic()
        stored = Checkpoint.of(checkpoint or "")
        await self.start()
        cluster = self.session.cluster
        deadline = self.session.deadline(timeout, self.timeout)
        mine = [partition.partition for partition in self.buffer.coming or self.assignment]
        if not stored.points:
            stored = self.checkpoint.only(mine)
        elif self.membership is not None:
            stored = stored.only(mine)
        else:  # the partitions that it lacks were added since
            stored = Checkpoint({**dict.fromkeys(mine, Point(0)), **stored.points})
        status = await check(cluster, await cluster.topic(topic, deadline), stored, deadline)
        advice = "Compute the results again from the start."
        if status.next is not None:
            advice += " Or keep them, and seek to `(await engine.check_checkpoint(…)).next`."
        for number, point in status.require(advice).points.items():
            self.buffer.seek_point(TopicPartition(topic, number), point)
            if self.membership is not None:
                self.membership.positions.moved_to(TopicPartition(topic, number), point.offset)

    def chosen(self, partitions: Iterable[int | TopicPartition] | None) -> list[TopicPartition]:
        reader = self.buffer.reader()
        coming = self.buffer.coming
        if partitions is None:
            return [*reader.positions, *coming]
        hint = "give a list of partitions"
        listed = arguments.iterable(partitions, "partitions", hint)
        chosen = [self.named(partition) for partition in listed]
        missing = [p for p in chosen if p not in coming and not reader.reads(p)]
        if missing:
            raise Misuse(f"{missing[0]} is not read here; see `assignment`.")
        return chosen

    def named(self, partition: int | TopicPartition) -> TopicPartition:
        if isinstance(partition, tuple):
            return TopicPartition(*partition)
        partition = arguments.integer(partition, "partition", least=0)
        if self.topics.only is None:
            raise Misuse(
                f"This subscription has several topics; name TopicPartition(topic, {partition})."
            )
        return TopicPartition(self.topics.only, partition)

    def _now(self) -> float:
        return asyncio.get_running_loop().time()

    # ---- in a group

    async def commit(self, timeout: Timeout) -> None:
        if self.membership is None:
            raise Misuse("Cannot commit: this subscriber has no group. Subscribe with group=.")
        if self.transactional.is_on:
            raise Misuse("With EXACTLY_ONCE, positions are committed by tx.send_offsets only.")
        is_in_callback = self._callback is not None and _CALLBACK.get(None) is self._callback
        if not is_in_callback:
            self._all_done(self.membership)  # a callback may run while a handler works
        if self.config.ack_mode is AckMode.NONE and not self.buffer.claims:
            raise Misuse('Cannot commit: a group with ack_mode="none" stores no positions.')
        await self.membership.commits.commit(self.session.deadline(timeout, self.timeout))
        if not is_in_callback:  # there, an error would end the membership
            self.membership.check_nothing_lost()

    async def _asked(self, membership: Membership) -> bool:
        """Update the state of the group before the next message is delivered. Raises the error that
        has ended the membership. Returns False if no message may be delivered yet, because the
        cluster is away, or an excluded member has to join again."""
        if membership.has_failed:
            self.failure.dismiss()
            membership.check()
        membership.has_lost_messages = False
        try:
            if self.transactional.is_on:
                self.buffer.last_caller = caller()
                if self.transactional.is_overdue(self._now()):
                    self._check_transactions()
                if self.transactional.must_rewind:
                    await self.transactional.go_back(membership, self._now() + self.timeout)
            if self.acks_on_next_read:
                self.buffer.last_caller = caller()
                membership.positions.all_handled()
            if self.buffer.claims:
                await self.buffer.claim(membership, self.max_poll_records, self.timeout)
        except AegisError as error:
            if not is_transient(error) and not isinstance(error, MemberFenced):
                raise
            group = self.config.group_id
            self._warning.warn("waits", f"Messages of group {group} wait: {error}")
            await asyncio.sleep(RESTART_BACKOFF.pause_s(0, error))
            return False
        return True

    def _note_batch_delivered(self, batch: MessageBatch) -> None:
        if self.membership is not None:
            self.buffer.last_caller = caller()
            partition = TopicPartition(batch.topic, batch.partition)
            self.membership.positions.batch_handed_out(partition, batch.offsets)

    def _batch_done(self, batch: MessageBatch) -> None:
        partition = TopicPartition(batch.topic, batch.partition)
        if self.membership is not None and not self.transactional.is_on:
            self.membership.positions.batch_handled(partition, batch.offsets)

    def _all_done(self, membership: Membership) -> None:
        """Mark as handled the finished messages and batches that the program does not
        acknowledge."""
        unfinished = self.buffer.unfinished()
        if self.acks_on_next_read:
            membership.positions.all_handled(except_for=unfinished)
        else:
            membership.positions.batches_handled(except_for=unfinished)

    def _end_cleanly(self) -> None:
        """Mark the finished messages as handled, because the program ends without an exception."""
        membership = self.membership
        if membership is None or not membership.positions.has_in_hand:
            return
        if self.transactional.is_on:
            self._check_transactions()
        elif self._is_reader_done():
            self._all_done(membership)

    def _check_transactions(self) -> None:
        """Raise `Misuse` if no transaction commits the positions, because the program would then
        repeat its work at every start. One that has had nothing to write yet is in order."""
        transactional = self.transactional
        is_waiting = self.session.has_transactions and not transactional.has_seen_transaction
        if transactional.is_unused and not is_waiting and not self.delivery.unfinished():
            raise Misuse(
                f'With "exactly_once", only a transaction commits the positions of group'
                f" {self.config.group_id}, and none has done so. Its messages would come again at"
                " each start. Call tx.send_offsets(subscriber) in producer.transaction(), or leave"
                " out delivery_mode."
            )

    def _is_reader_done(self) -> bool:
        """Whether no other task still handles messages: the caller has read them, or a task that
        has ended without an error."""
        reader = self.buffer.last_caller
        if reader is caller():
            return True
        if not isinstance(reader, asyncio.Task) or not reader.done() or reader.cancelled():
            return False
        error = reader.exception()
        if error is not None:
            # `exception()` above keeps asyncio from logging it, so it is logged here.
            log.warning(
                "The task that read in group %s has failed, so its messages are delivered again.",
                self.config.group_id,
                exc_info=error,
            )
            return False
        # With a result, it may have read for the caller, as in `asyncio.wait_for`.
        closer = caller()
        is_cancelled = isinstance(closer, asyncio.Task) and closer.cancelling() > 0
        return reader.result() is None or not is_cancelled

    # ---- starting

    async def start(self) -> None:
        if self.buffer.fetcher is not None and not self.is_closed:
            return  # also while it joins the group, for calls from `on_assigned`
        await self.session.ready()
        async with self._starting:
            if self.is_closed:
                raise Misuse("This subscriber is closed; subscribe again.")
            if self.buffer.fetcher is None:
                self.session.users.add(self)  # from here on the engine closes it
                topics = self.topics.names
                group = [self.config.group_id]
                try:
                    async with with_acl_hint(
                        self.session.cluster, "consumer", topic=topics, group=group
                    ):
                        await self._follow()
                except BaseException:
                    if self.buffer.fetcher is None:
                        self.session.users.discard(self)
                    raise

    async def _follow(self) -> None:
        cluster = self.session.cluster
        deadline = cluster.deadline(self.timeout)
        if len(self.topics.names) > 1:
            await cluster.look_up(self.topics.names, deadline)
        infos = {
            name: await cluster.topic(name, deadline, Operation.READ) for name in self.topics.names
        }
        if self.is_closed:  # meanwhile
            raise Misuse("This subscriber is closed; subscribe again.")
        if self.config.group_id is not None:
            logs = (info.partitions[-1].log_id for info in infos.values())
            await self._join(self.config.group_id, max(logs, default=-1) + 1, deadline)
            cluster_id = self.session.cluster.metadata.cluster_id
            self._member = forgotten.WatchedMember(cluster_id, self.config.group_id, self._progress)
            if not self.is_closed:
                self.topics.watch(None)
            return
        fetcher = self.buffer.fetcher = await self.topics.open(infos, deadline)
        if self.is_closed:  # meanwhile
            await fetcher.close()
            return
        fetcher.on_crash = self.failure.report
        self.topics.watch(fetcher)
        self.has_runs = self.filter is None

    def _progress(self) -> forgotten.Progress:
        """Return the count of waits and the positions, by which an unused subscriber is found."""
        if self.is_closed or self.buffer.is_waiting or not self.assignment:
            return None
        return self.buffer.waits, dict(self.buffer.positions())

    async def _join(self, group: str, next_log: int, deadline: float) -> None:
        """Become a member of the group, which assigns the partitions."""
        config = self.config
        defaults = self.session.settings.consumer
        ack_mode = config.ack_mode or AckMode.AUTO
        self.acks_on_next_read = ack_mode is AckMode.AUTO and not self.transactional.is_on
        self.has_runs = self.acks_on_next_read and not self.buffer.claims and self.filter is None
        self.buffer.fetcher = Fetcher(
            self.session.cluster, required=(), isolation=config.sees, keeps_order=config.ordered
        )
        self.buffer.fetcher.on_crash = self.failure.report
        self.membership = self.buffer.membership = membership = Membership(
            cluster=self.session.cluster,
            background=self.session.background,
            config=MemberConfig(
                group=group,
                name=config.member_id or f"{self.member_prefix}-{uuid.uuid4().hex}",
                static=config.member_id is not None,
                topics=self.topics.all,
                session_timeout_ms=config.session_timeout_ms(defaults.session_timeout_ms),
                next_log=next_log,
                note=self.commit_note,
            ),
            start=config.first,
            latest=self.topics.latest.of,
            keeps_positions=ack_mode is not AckMode.NONE or self.transactional.is_on,
            in_transactions=self.transactional.is_on,
            timeout=self.timeout,
            reading=self.buffer,
            on_assigned=self._call_assigned,
            on_revoked=self._call_revoked,
            on_failure=self.failure.report,
            may_stay=lambda: self.may_stay(),
        )
        await membership.join(deadline)

    async def _call_assigned(self, partitions: list[TopicPartition]) -> None:
        self.buffer.coming = frozenset(partitions)
        try:
            await self._call(self.on_assigned, partitions)
        finally:
            self.buffer.coming = frozenset()

    async def _call_revoked(self, partitions: list[TopicPartition]) -> None:
        await self._call(self.on_revoked, partitions)

    async def _call(
        self,
        callback: OnPartitions | None,
        partitions: list[TopicPartition],
    ) -> None:
        """Call a callback of the program, which may be async."""
        if callback is None or not partitions:
            return
        self._callback = object()
        before = _CALLBACK.set(self._callback)
        try:
            await call(discard_result, callback, list(partitions))
        finally:
            self._callback = None
            _CALLBACK.reset(before)


class Steps(AsyncLoopIterator):
    """The iterator of `async for`. It can be used again after an error or a timeout. After the
    first message of a fetched batch, the others are a run, which is iterated without bookkeeping
    for each message.
    """

    def __init__(
        self, consumer: TopicConsumer, source: Redelivery, frame: FrameType | None
    ) -> None:
        super().__init__(consumer.delivery, frame)
        self._consumer = consumer
        self._source = source
        self.run = MessageRun()
        self._may_run = False

    def fail_run(self) -> None:
        self._consumer.buffer.fail_run()

    async def __anext__(self) -> ReceivedMessage:
        try:
            for message in self.run.messages:  # one step, which is faster than a call of `next`
                return message
        except BaseException as error:
            self.fail_run()
            if not isinstance(error, Exception):  # the others come again below
                raise
        if self._may_run and not self._consumer.is_closed:
            self._may_run = False
            if self._consumer.buffer.begin_run(self.run):
                return await self.__anext__()
        message = await self._consumer.next_message(self._source)
        self._may_run = self._consumer.has_runs
        return message


def begin_transaction(session: Session) -> None:
    """Notify subscribers that a transaction begins, which earlier interruptions do not concern."""
    for user in session.users:
        if isinstance(user, TopicConsumer):
            user.transactional.transaction_begins()


def go_back_for(session: Session, owner: Committer) -> None:
    """Have subscribers deliver again what this producer's transaction has not committed."""
    for user in session.users:
        if isinstance(user, TopicConsumer):
            user.transactional.go_back_for(owner)
