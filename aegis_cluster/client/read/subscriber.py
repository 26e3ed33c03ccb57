"""Reading topics: an async context manager, an async iterator, polls, and whole batches.

A subscriber starts when it is entered or when the program asks for the first message, and ends with
`close()`. Without a group it stores no positions and reads every partition from `start` on. Its
`TopicConsumer` does the work.
"""

from __future__ import annotations

from collections.abc import (
    AsyncIterator,
    Iterable,
    Mapping,
    Sequence,
)
from typing import TYPE_CHECKING, Generic, Self

from aegis_cluster.basics import arguments
from aegis_cluster.basics.payload_types import ModelT
from aegis_cluster.client.delivery import AsyncItemIterator
from aegis_cluster.client.fixed_arguments import copies_args
from aegis_cluster.client.health import Health
from aegis_cluster.client.read.consumer import OnPartitions, Steps, TopicConsumer
from aegis_cluster.client.read.message_batch import (
    MessageBatch as MessageBatch,  # noqa: TC001 - programs import it from here
)
from aegis_cluster.client.read.offsets import lag_of
from aegis_cluster.errors import Misuse
from aegis_cluster.host import python_internals
from aegis_cluster.wire.copies import copy_value

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Seconds, Timeout
    from aegis_cluster.client.message import ReceivedMessage, StartAt
    from aegis_cluster.client.outputs import OutputTopics
    from aegis_cluster.client.read.bad_records import SendDeadLetter
    from aegis_cluster.client.read.checkpoint import Checkpoint
    from aegis_cluster.client.read.filters import EventFilter
    from aegis_cluster.client.read.subscribe_config import SubscribeConfig
    from aegis_cluster.client.read.typed import TypedDecoder
    from aegis_cluster.client.session import Session
    from aegis_cluster.ids import TopicPartition


class Subscriber(Generic[ModelT]):
    """Reads the messages of some topics, each partition in order. Made by `engine.subscribe`, for
    one event loop."""

    def __init__(
        self,
        engine: Session,
        topics: Sequence[str],
        config: SubscribeConfig,
        timeout: float,
        *,
        max_poll_records: int,
        event_filter: EventFilter | None = None,
        typed: TypedDecoder | None = None,
        send_dead_letter: SendDeadLetter | None = None,
    ) -> None:
        self.consumer = TopicConsumer(
            engine,
            topics,
            config,
            timeout,
            max_poll_records=max_poll_records,
            event_filter=event_filter,
            typed=typed,
            send_dead_letter=send_dead_letter,
        )
        """Does the work. It is for this package, and may change with any release."""

    def __repr__(self) -> str:
        return f"<{self.consumer.label}>"

    @property
    def skipped(self) -> int:
        """The number of bad records that it has passed; see `SubscribeConfig.on_error`."""
        return self.consumer.bad_records.skipped

    async def __aenter__(self) -> Self:
        await self.consumer.enter()
        return self

    async def __aexit__(self, _: object, error: BaseException | None, *__: object) -> None:
        await self.consumer.leave(error)

    @property
    def _outputs(self) -> OutputTopics | None:
        """For the `with` block of the blocking form."""
        return self.consumer.outputs

    @property
    def on_assigned(self) -> OnPartitions | None:
        """Called when this subscriber gets partitions, and awaited if it is async. Their messages
        are delivered after it returns, so `seek` and `pause` apply from the first one on."""
        return self.consumer.on_assigned

    @on_assigned.setter
    def on_assigned(self, callback: OnPartitions | None) -> None:
        self.consumer.on_assigned = callback

    @property
    def on_revoked(self) -> OnPartitions | None:
        """Called when this subscriber loses partitions, also when it is closed. All handlers have
        finished by then; the positions are committed next."""
        return self.consumer.on_revoked

    @on_revoked.setter
    def on_revoked(self, callback: OnPartitions | None) -> None:
        self.consumer.on_revoked = callback

    async def close(self) -> None:
        """Stop reading, and end a call that waits for messages. In a group, this commits the
        positions, as leaving the block does. `AckMode` says which messages count as handled."""
        await self.consumer.close()

    @property
    def is_closed(self) -> bool:
        """Whether the subscriber was closed, so that it delivers no more messages."""
        return self.consumer.is_closed

    async def healthy(self, *, timeout: Timeout = None) -> Health:
        """Whether it is open, and its heartbeats, callbacks and fetching have not broken down. It
        asks no node, so it needs none of the `timeout`."""
        closed = "The subscriber is closed." if self.consumer.is_closed else ""
        return Health.of(self.consumer.failure.reason or closed)

    # ---- messages

    def __aiter__(self) -> AsyncIterator[ReceivedMessage[ModelT]]:
        return Steps(self.consumer, self, python_internals.calling_frame())

    async def __anext__(self) -> ReceivedMessage[ModelT]:
        """Wait for the next message. Raises `OffsetOutOfRange` and `TopicNotFound`. A message
        that is damaged, or does not fit the `type`, raises `CorruptRecord` at every step, until
        `seek` skips it."""
        return await self.consumer.next_message(self)

    async def poll(
        self, max_records: int | None = None, timeout: Timeout = None
    ) -> list[ReceivedMessage[ModelT]]:
        """The next messages, at most `max_records` (default: `max_poll_records`); an empty list if
        there is none within `timeout` seconds. Raises the errors of a step of the iterator.

        If a loop over the list is left midway, the next call returns the messages that it has not
        reached; see `AckMode`.
        """
        consumer = self.consumer
        limit = consumer.max_poll_records if max_records is None else max_records
        arguments.integer(limit, "max_records", least=1)
        return await consumer.poll(self, limit, timeout)

    def batches(self) -> AsyncIterator[MessageBatch[ModelT]]:
        """Iterate over whole batches as columns, which is faster. Ends when the subscriber is
        closed.

        In a group, a batch counts as handled when the program asks for the next one, in every ack
        mode. Raises `Misuse` for a subscription with a filter, which needs single messages.
        """
        consumer = self.consumer
        previous: list[MessageBatch[ModelT]] = []

        async def step() -> MessageBatch[ModelT]:
            if consumer.filter is not None:
                raise Misuse("batches() does not work with a filter.")
            batch = await consumer.next_batch(previous, None)
            if batch is None:
                raise StopAsyncIteration
            return batch

        return AsyncItemIterator(consumer.delivery, step, None)

    async def poll_batch(self, timeout: Timeout = None) -> MessageBatch[ModelT] | None:
        """The next whole batch as columns, which is faster than `poll`; None if there is none
        within `timeout`.

        In a group, a batch counts as handled when the program asks for the next one; with
        EXACTLY_ONCE, only `tx.send_offsets` marks it as handled. Raises the errors of `batches` and
        `poll`.
        """
        if self.consumer.filter is not None:
            raise Misuse("poll_batch() does not work with a filter.")
        return await self.consumer.poll_batch(timeout)

    # ---- positions

    @property
    def assignment(self) -> list[TopicPartition]:
        """The partitions that this subscriber reads, sorted. Empty before the start."""
        return self.consumer.assignment

    @property
    def positions(self) -> dict[int, int]:
        """The next offset to deliver, by partition, for a subscription to one topic.

        Empty before the start. Raises `Misuse` for several topics; use `position` there.
        """
        if self.consumer.topics.only is None:
            raise Misuse("This subscription has several topics; use position(partition).")
        return {
            partition.partition: offset
            for partition, offset in self.consumer.buffer.finished_positions().items()
        }

    def position(self, partition: int | TopicPartition) -> int:
        """The next offset to deliver from one partition. Raises `Misuse` if this subscriber does
        not read it."""
        partition = self.consumer.named(partition)
        buffer = self.consumer.buffer
        position = buffer.position(partition)
        if position is None:
            raise Misuse(f"{partition} is not read here; see `assignment`.")
        return buffer.finished_positions()[partition] if buffer.unfinished() else position

    @property
    def checkpoint(self) -> Checkpoint:
        """The checkpoint after the messages that were delivered, for `seek_checkpoint`. Like
        `positions`, it stays before those that a loop has not reached, or whose work was
        interrupted. Raises `Misuse` for several topics."""
        return self.consumer.checkpoint

    async def lag(self, *, timeout: Timeout = None) -> dict[TopicPartition, int]:
        """The number of offsets in each partition that were not delivered yet.

        Raises `TopicNotFound` at the start, and `RequestTimeout`.
        """
        consumer = self.consumer
        await consumer.start()
        deadline = consumer.session.deadline(timeout, consumer.timeout)
        return await lag_of(consumer.session.cluster, consumer.buffer.positions(), deadline)

    # ---- control

    async def seek(
        self,
        partition: int | TopicPartition,
        offset: int | StartAt,
        *,
        timeout: Timeout = None,
    ) -> None:
        """Continue reading one partition at another offset, for example past a damaged message.

        partition: the number is enough for a subscription to one topic.
        offset: a number, `"earliest"`, `"latest"` or an `Offset`.

        Raises `Misuse` if the partition is not read. Reading raises `OffsetOutOfRange` if the
        partition does not have that offset.
        """
        await self.consumer.seek(partition, offset, timeout)

    @copies_args(checkpoint=copy_value)
    async def seek_checkpoint(
        self, checkpoint: Checkpoint | str | Mapping[int, int] | None, *, timeout: Timeout = None
    ) -> None:
        """Continue at a stored `checkpoint`; None: where the subscriber is. In a group, call it in
        `on_assigned`; it moves only the new partitions then.

        Raises `OffsetOutOfRange` unless the topic continues there, and so does reading from now on;
        see `engine.check_checkpoint`. Also raises `Misuse`, `RequestTimeout`.
        """
        await self.consumer.seek_checkpoint(checkpoint, timeout)

    def pause(self, partitions: Iterable[int | TopicPartition] | None = None) -> None:
        """Deliver no messages of these partitions until `resume`. None: all partitions that are
        read now. Raises `Misuse` for a partition that is not read."""
        for partition in self.consumer.chosen(partitions):
            self.consumer.buffer.pause(partition)

    def resume(self, partitions: Iterable[int | TopicPartition] | None = None) -> None:
        """Continue to deliver messages of these partitions. None: all paused partitions."""
        for partition in sorted(
            self.consumer.buffer.paused if partitions is None else self.consumer.chosen(partitions)
        ):
            self.consumer.buffer.resume(partition)

    # ---- in a group

    @property
    def group_id(self) -> str:
        """The name of its group. Raises `Misuse` without one."""
        if self.consumer.config.group_id is None:
            raise Misuse(
                "This subscriber has no group, and so no positions. Subscribe with group=."
            )
        return self.consumer.config.group_id

    @property
    def member_id(self) -> str | None:
        """The name of this member in its group; None while it is not a member."""
        return None if self.consumer.membership is None else self.consumer.membership.member_id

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
        acknowledged messages count. Whole batches count as handled in both modes. What a loop has
        not reached or finished never counts; see `AckMode`.

        Raises `Misuse` without a group; `MemberFenced` if the group has excluded this member, so
        that uncommitted messages are delivered again; `OffsetOutOfRange` after a `seek` beyond the
        end, which commits nothing; `RequestTimeout`, `OutcomeUnknown`.
        """
        await self.consumer.commit(timeout)
