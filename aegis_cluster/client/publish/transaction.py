"""Transactions: messages to several partitions and positions of a group are committed together.

A partition is registered with the coordinator before a message is sent there. The coordinator
stores its decision durably, and then sends it to all partitions (KIP-98). Every transaction has its
own epoch (KIP-890), so a late message of an earlier transaction cannot become part of a later one.

The rule it protects: messages that a transaction has handled are delivered again unless it is
committed. A commit ends as committed, aborted or unknown; `outcome` settles an unknown one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from enum import StrEnum
from typing import TYPE_CHECKING, Any, Final, Self, Unpack

from aegis_cluster.basics import arguments
from aegis_cluster.basics.concurrency.tasks import Tasks
from aegis_cluster.basics.topic_roles import is_internal_topic
from aegis_cluster.client.connection import coordinators
from aegis_cluster.client.fixed_arguments import (
    as_copy,
    as_message,
    copies_args,
    copies_message,
    copies_messages,
)
from aegis_cluster.client.message import now_ms, to_row
from aegis_cluster.client.outputs import record_output_topic
from aegis_cluster.client.publish import delayed, transaction_calls
from aegis_cluster.client.publish.accumulator import Accumulator
from aegis_cluster.client.publish.batches import InTransaction
from aegis_cluster.client.publish.many import PublishManyCall, partition_in
from aegis_cluster.client.publish.posting import LoopPostMixin
from aegis_cluster.client.publish.producer_identity import ProducerIdentity
from aegis_cluster.client.read.consumer import begin_transaction, go_back_for
from aegis_cluster.client.read.subscriber import Subscriber
from aegis_cluster.errors import (
    AegisError,
    Misuse,
    OutcomeUnknown,
    ProducerFenced,
    RequestTimeout,
    TransactionAborted,
)
from aegis_cluster.security.acl.model import Operation

if TYPE_CHECKING:
    from datetime import datetime

    from aegis_cluster.basics.quantities import Seconds, Timeout
    from aegis_cluster.client.publish.columns import Columns
    from aegis_cluster.client.publish.many import Outcomes
    from aegis_cluster.client.publish.pending import Pending
    from aegis_cluster.client.read.transactional import TransactionalPositions
    from aegis_cluster.client.session import Session
    from aegis_cluster.client.tasks.options import TaskOptions
    from aegis_cluster.client.tasks.staged import StagedTasks
    from aegis_cluster.client.tasks.task import Task
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.wire.messages.transactions import EndResult, ProducerIdAndEpoch
    from aegis_cluster.wire.types import Key

ABORT_S: Final = 5.0
"""The time limit of an abort request. Without an answer, the transaction ends by its timeout."""


class TransactionOutcome(StrEnum):
    """The result of a transaction: committed or aborted."""

    COMMITTED = "committed"
    ABORTED = "aborted"


class TransactionalProducer(ProducerIdentity):
    """A producer with a transactional id, which has at most one open transaction."""

    _open: Transaction | None = None

    def transaction(self, subscribers: tuple[Subscriber, ...]) -> Transaction:
        return Transaction(self, subscribers)

    def begun(self, transaction: Transaction) -> None:
        if self._open is not None:
            raise Misuse(
                f"The producer {self.name!r} already has an open transaction. End it first."
            )
        self._open = transaction
        self.forget_if_idle()

    def ended(self, identity: ProducerIdAndEpoch | None, last: ProducerIdAndEpoch | None) -> None:
        self._open = None
        super().ended(identity, last)

    @property
    def buffered_bytes(self) -> int:
        return 0 if self._open is None else self._open.buffered_bytes

    async def close(self) -> None:
        if self._open is not None:
            await self._open._abandon()  # noqa: SLF001


class Transaction(LoopPostMixin):
    """A transaction, made by `producer.transaction()`: an `async with` block that commits at its
    end, and aborts if it ends with an exception. Belongs to one event loop.

    The end of the block raises `TransactionAborted` if the transaction is certainly not committed
    (a message could not be stored, or the transaction has exceeded its timeout), `ProducerFenced`
    if another producer has taken over the transactional id, and `OutcomeUnknown` if the coordinator
    has not answered by the deadline. `outcome` then settles it.
    """

    def __init__(self, owner: TransactionalProducer, subscribers: tuple[Subscriber, ...]) -> None:
        self._owner = owner
        self._subscribers = subscribers
        self._identity: ProducerIdAndEpoch | None = None
        self._accumulator: Accumulator | None = None
        self._joined = False
        """Whether the coordinator may have this transaction."""
        self._local_outcome = TransactionOutcome.ABORTED
        """The outcome of a transaction that ends before it reaches the coordinator."""
        self._registered: set[TopicPartition] = set()
        """The partitions that are registered with the coordinator."""
        self._used: set[TopicPartition] = set()
        """The partitions with messages or positions."""
        self._has_messages = False
        self._coming: set[TopicPartition] = set()
        """The partitions that `_ahead` registers."""
        self._ahead = Tasks()
        self._positions: list[tuple[TransactionalPositions, dict[TopicPartition, int]]] = []
        self._left_out: dict[Subscriber, BaseException] = {}
        """Subscribers whose positions could not be added, with the error."""
        self._tasks: StagedTasks | None = None
        self._over = False
        self._is_committing = False
        """Whether the commit has begun, so that no more messages can belong to it."""

    async def __aenter__(self) -> Self:
        owner = self._owner
        if self._identity is not None:
            raise Misuse("A transaction is used once; ask the producer for another one.")
        owner.begun(self)
        try:
            begin_transaction(owner.session)
            for subscriber in self._subscribers:
                subscriber.consumer.transactional.is_committed_by(owner)
            deadline = owner.cluster.deadline(owner.request_timeout)
            await owner.ready(deadline)
            assert owner.identity is not None
            self._identity = owner.identity
            txn = InTransaction(owner.name, *owner.identity, self._use, owner.sticky)
            self._accumulator = Accumulator(owner.cluster, owner.options, txn=txn)
            await self._accumulator.sender.start(deadline)
        except BaseException:
            owner.ended(owner.identity, None)
            self._rewind()
            raise
        return self

    async def __aexit__(self, _: object, error: BaseException | None, *__: object) -> None:
        if error is None:
            try:
                await self._commit()
            except BaseException:
                if not self._over:  # it was cancelled while it waited for messages
                    await self._abort()
                raise
        else:
            ended = await self._abort()
            if isinstance(error, ProducerFenced) and ended is not None and ended.follower:
                # A partition cannot know whether a producer was replaced or was too slow.
                raise self._not_committed(ended) from error

    # ---- its messages and positions

    @copies_message
    async def send(
        self,
        topic: str,
        message: Any,
        *,
        key: Key = None,
        headers: Mapping[str, str | bytes] | None = None,
        timestamp: datetime | None = None,
        delay: Seconds | None = None,
        at: datetime | None = None,
        timeout: Timeout = None,
    ) -> Pending:
        """Add one message, with the arguments of `engine.publish`. Returns once it is buffered; the
        end of the block waits until all messages are stored.

        Raises `TopicNotFound`, `MessageTooLarge`, `UnsupportedPayload`, `RequestTimeout` if the
        buffer stays full, and `ProducerFenced` or `TransactionAborted` if the transaction has
        failed already.
        """
        accumulator = self._accumulator_now()
        is_plain = delay is None and at is None and timeout is None
        if is_plain and (pending := self._send_queued(topic, message, key, headers, timestamp)):
            return pending
        deadline = self._deadline(timeout)
        is_first = not self._has_messages
        if is_first:
            self._before_message()
        if delay is None and at is None:
            row = to_row(message, now_ms(), key, headers, timestamp)
            pending = await accumulator.send(topic, row, deadline, timeout is not None)
            if is_plain:
                self._note_direct_send(topic)
        else:
            when = delayed.DeliveryTime.of(delay, at)
            row = to_row(message, delayed.TIMESTAMP_AT_DELIVERY, key, headers, timestamp)
            pending = await delayed.send(
                self._owner.session, accumulator, topic, row, when, deadline
            )
        if is_first:  # not earlier, because messages of other tasks would overtake this one
            await asyncio.sleep(0)  # sends the request of `_before_message`
        return pending

    @copies_messages
    async def send_many(
        self,
        topic: str,
        messages: Iterable[Any],
        keys: Iterable[Key] | None = None,
        *,
        partition: int | None = None,
        timeout: Timeout = None,
    ) -> None:
        """Add many messages, or plain payloads, as fast as `publish_many`. Returns once they are
        buffered.

        keys: one key for each payload.
        partition: the partition of all messages; None: chosen by their keys.

        Raises the errors of `send`.
        """
        publication = await self._publication(topic, partition, timeout)
        await publication.add(messages, keys)
        publication.outcomes.check()

    @copies_args(message=as_message, headers=as_copy)
    async def enqueue(
        self,
        topic: str,
        message: Any = None,
        *,
        key: Key = None,
        headers: Mapping[str, str | bytes] | None = None,
        unique: str | None = None,
        id: str | None = None,
        delay: Seconds | None = None,
        at: datetime | None = None,
        timeout: Timeout = None,
        **options: Unpack[TaskOptions],
    ) -> Task:
        """Add a task, with the arguments of `engine.enqueue`, and return its handle. The task
        exists from the commit on, so wait for its result after the block.

        Raises the errors of `send` and of `engine.enqueue`.
        """
        from aegis_cluster.client.tasks.planned import PlannedTask
        from aegis_cluster.client.tasks.staged import StagedTasks

        accumulator = self._accumulator_now()
        task = PlannedTask.of(
            topic, message, key=key, headers=headers, unique=unique, id=id, delay=delay, at=at,
            **options,
        )  # fmt: skip
        self._before_message()
        self._tasks = self._tasks or StagedTasks(self.session, lambda: not self._over)
        return await self._tasks.add(accumulator, task, self._deadline(timeout))

    @property
    def session(self) -> Session:
        """The session of the transaction's engine. Only this package uses it."""
        return self._owner.session

    async def _send_encoded(
        self, topic: str, columns: Columns, *, partition: int | None = None
    ) -> Outcomes:
        """Add many messages with encoded keys and values, which is faster than `send_many`."""
        publication = await self._publication(topic, partition, None)
        await publication.add_encoded(columns)
        publication.outcomes.check()
        await asyncio.sleep(0)  # lets the event loop send, as `send_many` does
        return publication.outcomes

    async def _publication(
        self, topic: str, partition: int | None, timeout: Timeout
    ) -> PublishManyCall:
        accumulator = self._accumulator_now()
        deadline = self._deadline(timeout)
        self._before_message()
        info = await self._owner.cluster.topic(topic, deadline, Operation.WRITE)
        return PublishManyCall(
            accumulator, info, deadline, partition_in(info, partition), is_fixed=timeout is not None
        )

    async def send_offsets(
        self, subscriber: Subscriber, *, unmoved: bool = False, timeout: Timeout = None
    ) -> None:
        """Add the group's positions to the transaction. If it commits, all messages that the
        subscriber has delivered so far count as handled; if not, they are delivered again. Those
        that a loop over the last poll has not reached are left out.

        unmoved: add positions that have not moved, too. The commit is then rejected if this member
            has lost one of its partitions, even if it has read nothing from them.

        Raises `MemberFenced` if the group has given a partition to another member meanwhile,
        `ProducerFenced` or `TransactionAborted` if the transaction has failed already, and `Misuse`
        for a subscriber that is not in a group with `DeliveryMode.EXACTLY_ONCE`, or whose work
        Ctrl-C or a cancellation has interrupted. After an error the transaction aborts at its end,
        unless another call of this method succeeds.
        """
        hint = "give what engine.subscribe() returned"
        arguments.instance(subscriber, Subscriber, "subscriber", hint)
        accumulator = self._accumulator_now()
        deadline = self._deadline(timeout)
        reader = subscriber.consumer.transactional
        reader.is_committed_by(self._owner)
        try:
            positions = reader.in_hand(unmoved=unmoved)
            if positions:
                await self._send_buffered(accumulator)
                cluster = self._owner.cluster
                group = subscriber.group_id
                partition = await coordinators.partition_of_group(cluster, group, deadline)
                await self._use([partition])
                assert self._identity is not None
                await reader.commit_within(self._identity, positions, deadline)
                self._positions.append((reader, positions))
        except BaseException as error:
            self._left_out[subscriber] = error
            raise
        self._left_out.pop(subscriber, None)

    @property
    def buffered_bytes(self) -> int:
        """The size in bytes of the messages that are sent and not acknowledged yet."""
        return 0 if self._accumulator is None else self._accumulator.buffered_bytes

    def _accumulator_now(self) -> Accumulator:
        if self._accumulator is None:
            raise Misuse("Use a transaction in a block: 'async with producer.transaction() as tx'.")
        if self._over or self._is_committing:
            raise Misuse("This transaction has ended; ask the producer for another one.")
        failure = self._accumulator.buffer.failure
        if failure is not None and isinstance(failure, ProducerFenced | TransactionAborted):
            raise failure
        return self._accumulator

    def _deadline(self, timeout: Timeout) -> float:
        return self._owner.session.deadline(timeout, self._owner.request_timeout)

    def _before_message(self) -> None:
        """Register the usual partitions while the program adds its first messages."""
        if self._has_messages:
            return
        self._has_messages = True
        owner = self._owner
        self._coming = self._owner.usual - self._registered
        if not self._coming:
            return

        async def join() -> None:
            try:
                await self._join(self._coming)
            except AegisError:  # what is used is registered again, and raises its own error
                owner.usual = set()

        self._ahead.start(join())

    async def _send_buffered(self, accumulator: Accumulator) -> None:
        if self._ahead and not self._joined:
            await asyncio.sleep(0)  # the coordinator then works while posted messages are packed
        accumulator.close_batches()

    async def _use(self, partitions: list[TopicPartition]) -> None:
        """Register the partitions of messages or positions, if they are not registered yet."""
        self._used.update(partitions)
        missing = {*partitions} - self._registered
        if new := missing - self._coming:
            await self._join(new)
        if not self._coming.isdisjoint(missing):
            await self._ahead.wait()
            if left := missing - self._registered:
                await self._join(left)

    async def _join(self, partitions: set[TopicPartition]) -> None:
        assert self._identity is not None
        self._joined = True
        for topic in sorted({partition.topic for partition in partitions}):
            if not is_internal_topic(topic):
                record_output_topic(topic)
        owner = self._owner
        deadline = owner.cluster.deadline(owner.request_timeout)
        await transaction_calls.join(
            owner.cluster, owner.name, self._identity, partitions, deadline
        )
        self._registered |= partitions

    # ---- its end

    async def _commit(self) -> None:
        accumulator = self._accumulator
        if accumulator is None or accumulator.buffer.failure is None:
            accumulator = self._accumulator_now()
        await self._send_buffered(accumulator)
        while waiting := accumulator.waiters():
            await asyncio.wait(waiting)
        self._is_committing = True
        failure = accumulator.buffer.failure or next(iter(self._left_out.values()), None)
        if failure is not None:
            await self._abort_after(failure)
        if not self._joined:
            self._local_outcome = TransactionOutcome.COMMITTED
            await self._drop(self._identity)
            return
        await self._end_committed()

    async def _end_committed(self) -> None:
        try:
            ended = await self._end(committed=True, deadline=self._deadline(None))
        except BaseException as error:
            self._rewind()
            if isinstance(error, ProducerFenced):
                self._owner.fenced(error)
            if isinstance(error, OutcomeUnknown | RequestTimeout):
                raise OutcomeUnknown(
                    f"The transaction may be committed: {error} Call its outcome() to find out.",
                    transactional_id=self._owner.name,
                ) from error
            raise
        if not ended.committed:
            self._rewind()
            self._abort_tasks()
            raise self._not_committed(ended)
        if ended.follower is None:
            self._owner.fenced(self._replaced("this one was committed before"))
        self._owner.committed(self._used)
        for reader, positions in self._positions:
            reader.committed_within(positions)
        if self._tasks is not None:
            await self._tasks.committed()

    async def _abort_after(self, failure: BaseException) -> None:
        """Abort because a message or position could not be stored, and raise the reason."""
        ended = await self._abort()
        if ended is not None and ended.committed is False and ended.reason:
            reason = self._not_committed(ended)
            if isinstance(reason, ProducerFenced) or isinstance(failure, ProducerFenced):
                raise reason from failure
        if isinstance(failure, Exception) and not isinstance(failure, OutcomeUnknown):
            raise failure
        raise TransactionAborted(
            f"A part of the transaction was not stored: {str(failure) or 'it was cancelled.'}",
            transactional_id=self._owner.name,
        ) from failure

    async def _abort(self) -> EndResult | None:
        """Abort the transaction. Returns the coordinator's reply, if there is one. Raises no
        `AegisError`, because the reason for the abort matters more."""
        self._rewind()
        self._abort_tasks()
        if not self._joined:
            await self._drop(self._identity)
            return None
        try:
            deadline = self._owner.cluster.now() + ABORT_S
            ended = await self._end(committed=False, deadline=deadline)
        except AegisError as error:
            if isinstance(error, ProducerFenced):
                self._owner.fenced(error)
            return None  # the transaction ends when the next one begins, or by its timeout
        if ended.follower is None:
            self._not_committed(ended)
        return ended

    async def _end(self, *, committed: bool, deadline: float) -> EndResult:
        """Ask the coordinator to end the transaction. After that, this object cannot be used,
        whatever the answer is."""
        owner = self._owner
        identity = self._identity
        assert identity is not None
        follower: ProducerIdAndEpoch | None = None
        if not committed:
            await self._stop()
        try:
            ended = await transaction_calls.end(
                owner.cluster, owner.name, identity, committed=committed, deadline=deadline
            )
            follower = ended.follower
        finally:
            await self._drop(follower)
        return ended

    def _not_committed(self, ended: EndResult) -> ProducerFenced | TransactionAborted:
        name = self._owner.name
        if ended.follower is None:
            error = self._replaced("this transaction is aborted")
            self._owner.fenced(error)
            return error
        return TransactionAborted(
            f"The transaction of {name!r} was aborted: {ended.reason}.", transactional_id=name
        )

    def _replaced(self, what: str) -> ProducerFenced:
        name = self._owner.name
        return ProducerFenced(
            f"Another producer has taken the transactional id {name!r} over; {what}.",
            transactional_id=name,
        )

    async def _abandon(self) -> None:
        """Abort because the producer is closed. Otherwise readers would wait for the timeout."""
        try:
            await self._abort()
        finally:
            await self._drop(None)

    async def _drop(self, follower: ProducerIdAndEpoch | None = None) -> None:
        """End the use of this object.

        follower: the identity of the next transaction; None: not known.
        """
        if not self._over:
            self._over = True
            self._owner.ended(follower, self._identity)
        self._ahead.cancel()
        await self._stop()
        await self._ahead.wait()

    async def _stop(self) -> None:
        """Stop sending. Messages that are still in flight are not committed, because a commit has
        waited for all messages."""
        if self._accumulator is not None:
            why = f"The transaction of {self._owner.name!r} has ended without a commit."
            name = self._owner.name
            await self._accumulator.close(TransactionAborted(why, transactional_id=name))

    def _abort_tasks(self) -> None:
        if self._tasks is not None:
            self._tasks.aborted()

    def _rewind(self) -> None:
        """Have subscribers deliver again the messages that are not committed."""
        go_back_for(self._owner.session, self._owner)

    async def outcome(self, *, timeout: Timeout = None) -> TransactionOutcome:
        """The result of the transaction, for use after `OutcomeUnknown`. A transaction that is
        still open is aborted now.

        Raises `Misuse` before the end of the block; `ProducerFenced` if another producer has used
        the transactional id since and the coordinator has forgotten the outcome; `RequestTimeout`
        or `OutcomeUnknown` if no coordinator answers in time.
        """
        owner = self._owner
        identity = self._identity
        if not self._over or identity is None:
            raise Misuse("Ask for the outcome after the transaction's block.")
        if not self._joined:
            return self._local_outcome
        ended = await transaction_calls.end(
            owner.cluster, owner.name, identity, committed=False, deadline=self._deadline(timeout)
        )
        if not ended.committed:
            self._abort_tasks()
        return TransactionOutcome.COMMITTED if ended.committed else TransactionOutcome.ABORTED
