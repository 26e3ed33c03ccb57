"""The calls of an open engine: topics, publishing, tasks, transactions, groups, queues, reading."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import (
    TYPE_CHECKING,
    Any,
    Unpack,
)

from aegis_cluster.basics import arguments
from aegis_cluster.basics.options import parse_options
from aegis_cluster.basics.payload_types import NO_TYPE
from aegis_cluster.client import tracing
from aegis_cluster.client.fixed_arguments import (
    as_copy,
    as_message,
    copies_args,
    copies_message,
    copies_messages,
    shallow_copy,
)
from aegis_cluster.client.topics import TopicConfig, create_named_topic, ensure_topic
from aegis_cluster.errors import Misuse
from aegis_cluster.ids import is_internal_topic

if TYPE_CHECKING:
    from datetime import datetime

    from aegis_cluster.basics.payload_types import ModelT, TypeOf
    from aegis_cluster.basics.quantities import Seconds, Span, Timeout
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.message import BatchReceipt, PartitionOffsets, Receipt
    from aegis_cluster.client.publish.delayed import DelayedCount, DelayedMessage
    from aegis_cluster.client.publish.producer import Producer, ProducerConfig, ProducerKeywords
    from aegis_cluster.client.publish.transactional_ids import (
        TransactionDescription,
        TransactionListing,
    )
    from aegis_cluster.client.read.checkpoint import Checkpoint
    from aegis_cluster.client.read.consumer_group import ConsumerGroup, GroupListing
    from aegis_cluster.client.read.continuity import CheckpointStatus
    from aegis_cluster.client.read.filters import EventFilter
    from aegis_cluster.client.read.history import History, Messages
    from aegis_cluster.client.read.scan import OnProgress
    from aegis_cluster.client.read.search import FoundMessage, Since
    from aegis_cluster.client.read.subscribe_config import (
        SubscribeConfig,
        SubscribeOptions,
    )
    from aegis_cluster.client.read.subscriber import Subscriber
    from aegis_cluster.client.read.typed import TypedDecoder
    from aegis_cluster.client.session import Session
    from aegis_cluster.client.subscriptions.persistent import (
        PersistentConfig,
        PersistentOptions,
        PersistentSubscription,
        SubscriptionListing,
    )
    from aegis_cluster.client.tasks.options import TaskOptions
    from aegis_cluster.client.tasks.outbox_task import OutboxTask
    from aegis_cluster.client.tasks.status import TaskState, TaskStatus
    from aegis_cluster.client.tasks.task import Task
    from aegis_cluster.client.topic_description import TopicDescription
    from aegis_cluster.client.topics import TopicChanges, TopicOptions
    from aegis_cluster.config import StreamingConfig
    from aegis_cluster.wire.types import Key


@dataclass(frozen=True, slots=True)
class EngineStats:
    """Statistics of a cluster and an engine.

    messages: the number of offsets from log start to high watermark, in all partitions.
    buffered_bytes: the size of the messages that this engine has sent and that are not acknowledged
        yet.
    table_entries: the sizes of this engine's tables and caches, by the names on the limits page.
    """

    cluster_id: str
    nodes: int
    topics: int
    partitions: int
    messages: int
    buffered_bytes: int
    table_entries: dict[str, int] = field(default_factory=dict, compare=False)


class EngineCalls:
    """The part of `StreamingEngine` that only needs its session."""

    settings: StreamingConfig
    session: Session
    _publisher: Producer | None = None
    _delayed_publisher: Producer | None = None
    _task_publisher: Producer | None = None

    @property
    def request_timeout(self) -> float:
        """Seconds: the default of every call's `timeout`. It can be changed."""
        return self.session.request_timeout

    @request_timeout.setter
    def request_timeout(self, seconds: Seconds) -> None:
        self.session.request_timeout = arguments.seconds(seconds, "request_timeout")

    @property
    def cluster(self) -> ClusterClient:
        """The client for the cluster, for the parts of this package. Raises `Misuse` if the engine
        is not open."""
        return self.session.cluster

    def deadline(self, timeout: Timeout) -> float:
        """The deadline of a call with this `timeout`, in the event loop's time. It is for this
        package."""
        return self.session.deadline(timeout)

    # ---- topics

    async def create_topic(
        self,
        name: str,
        config: TopicConfig | None = None,
        *,
        exist_ok: bool = False,
        timeout: Timeout = None,
        **options: Unpack[TopicOptions],
    ) -> None:
        """Create a topic: `await engine.create_topic("orders", partitions=4)`.

        Options are those of `TopicConfig`, as keywords or as an object.

        exist_ok: accept an existing topic. An option whose value is new in the code is applied if
            it keeps more, such as a longer retention. Any other new difference raises
            `ConfigError`.

        Raises `TopicExists`, `InvalidTopic`, `NotEnoughReplicas`, `ConfigError`, `RequestTimeout`,
        `OutcomeUnknown`.
        """
        config = parse_options(TopicConfig, config, options)
        await self.session.ready()
        deadline = self.deadline(timeout)
        await create_named_topic(
            self.session, name, config, deadline, exist_ok=exist_ok, chosen=config
        )

    async def alter_topic(
        self,
        name: str,
        config: TopicConfig | None = None,
        *,
        timeout: Timeout = None,
        **changes: Unpack[TopicChanges],
    ) -> None:
        """Change a topic: `await engine.alter_topic("orders", retention="1d")`.

        Options are those of `TopicConfig`, as keywords or as an object. Options that are None do
        not change. The others apply at once.

        `partitions` can only grow, and not for an event store. A key may then belong to another
        partition, so that its older and newer messages are in two partitions, without an order
        between them. Readers find the new partitions within seconds, and read them from the first
        message on. Producers in other processes find them within half a minute.

        `replication_factor` may grow and shrink. Leaders copy the log to new replicas in the
        background, one at a time; `aegis topic describe` shows when they are in sync.

        Raises `TopicNotFound`, `InvalidTopic` (fewer partitions, or an impossible value),
        `NotEnoughReplicas`, `ConfigError`, `OutcomeUnknown`, and `Misuse` without any option.
        """
        wanted = parse_options(TopicConfig, config, changes)
        if wanted == TopicConfig():
            raise Misuse("Nothing to alter was given; for example retention='1d'.")
        await self.session.ready()
        if wanted.local_retention is not None or wanted.local_retention_bytes is not None:
            wanted._check_change(name, (await self.describe_topic(name, timeout=timeout)).settings)  # noqa: SLF001
        await self.cluster.alter_topic(
            arguments.name(name),
            partitions=wanted.partitions,
            replicas=wanted.replication_factor,
            changes=wanted._changed_settings(),  # noqa: SLF001
            deadline=self.deadline(timeout),
        )

    async def delete_topic(self, name: str, *, timeout: Timeout = None) -> None:
        """Delete a topic and all its messages, also delayed ones. Raises `TopicNotFound`,
        `RequestTimeout`, `OutcomeUnknown`."""
        await self.session.ready()
        await self.cluster.delete_topic(arguments.name(name), self.deadline(timeout))

    async def list_topics(self, *, timeout: Timeout = None) -> list[str]:
        """The names of all topics, sorted. Raises `Unavailable` if no node answers in time."""
        await self.session.ready()
        await self.cluster.refresh(None, self.deadline(timeout))
        return sorted(name for name in self.cluster.metadata.topics if not is_internal_topic(name))

    async def describe_topic(self, name: str, *, timeout: Timeout = None) -> TopicDescription:
        """The settings of a topic, and the nodes with its replicas. Raises `TopicNotFound`,
        `Unavailable`."""
        from aegis_cluster.client.topic_description import TopicDescription

        await self.session.ready()
        await self.cluster.find([arguments.name(name)], self.deadline(timeout))
        info = self.cluster.metadata.topic(name)
        nodes = self.cluster.metadata.nodes
        replicas = {
            placed.partition: [
                nodes[member.node].name if member.node in nodes else f"node {member.node}"
                for member in placed.replicas
            ]
            for placed in info.partitions
        }
        return TopicDescription(
            name, len(info.partitions), info.replication_factor, info.settings, replicas
        )

    async def offsets(self, topic: str, *, timeout: Timeout = None) -> dict[int, PartitionOffsets]:
        """The first and last offsets of each partition, at this moment.

        Raises `TopicNotFound`, and `RequestTimeout` if the leader of a partition does not answer.
        """
        from aegis_cluster.client.message import PartitionOffsets
        from aegis_cluster.client.read.offsets import list_offsets

        await self.session.ready()
        topic = arguments.name(topic)
        deadline = self.deadline(timeout)
        await self.cluster.refresh_partitions(topic, deadline)
        bounds = await list_offsets(self.cluster, topic, deadline)
        return {
            partition: PartitionOffsets(
                offsets.log_start, offsets.high_watermark, offsets.last_stable_offset
            )
            for partition, offsets in bounds.items()
        }

    @copies_args(checkpoint=as_copy)
    async def check_checkpoint(
        self,
        topic: str,
        checkpoint: Checkpoint | str | Mapping[int, int],
        *,
        timeout: Timeout = None,
    ) -> CheckpointStatus:
        """Whether a topic continues at a stored checkpoint, has a hole after it, or has another
        history. Raises `Misuse`, `TopicNotFound`, `RequestTimeout`."""
        from aegis_cluster.client.read.checkpoint import Checkpoint
        from aegis_cluster.client.read.continuity import check

        await self.session.ready()
        topic = arguments.name(topic)
        deadline = self.deadline(timeout)
        stored = Checkpoint.of(checkpoint)
        await self.cluster.refresh_partitions(topic, deadline)
        return await check(
            self.cluster, await self.cluster.topic(topic, deadline), stored, deadline
        )

    async def stats(self, *, timeout: Timeout = None) -> EngineStats:
        """Statistics of the cluster and of this engine, at this moment. Raises `RequestTimeout`,
        `Unavailable`."""
        from aegis_cluster.client.read.offsets import offsets_of_topics

        await self.session.ready()
        deadline = self.deadline(timeout)
        await self.cluster.refresh(None, deadline)
        metadata = self.cluster.metadata
        topics = sorted(name for name in metadata.topics if not is_internal_topic(name))
        by_topic = (await offsets_of_topics(self.cluster, topics, deadline)).values()
        messages = sum(
            ends.high_watermark - ends.log_start for topic in by_topic for ends in topic.values()
        )
        return EngineStats(
            cluster_id=metadata.cluster_id,
            nodes=len(metadata.nodes),
            topics=len(by_topic),
            partitions=sum(map(len, by_topic)),
            messages=messages,
            buffered_bytes=sum(producer.buffered_bytes for producer in self.session.producers),
            table_entries={
                **self.cluster.table_sizes(),
                "producers": len(self.session.producers),
                "subscribers": len(self.session.users),
            },
        )

    async def register_schema(
        self, topic: str, type: Any, *, registry: str | None = None, timeout: Timeout = None
    ) -> int:
        """Keep the JSON Schema of a type in the schema registry, as the subject `TOPIC-value`.
        Returns its id. An application calls it at its start; a known schema changes nothing.

        registry: the address of a node's HTTP server, `"https://NAME:PASSWORD@HOST:PORT"`. None:
            use the registry's topic directly, which needs the extra `http`, and works without a
            server.

        Raises `IncompatibleSchema`, `Forbidden`, `Unauthorized`, `ConfigError`, `Misuse`,
        `Unavailable`, `RequestTimeout`, `OutcomeUnknown`.
        """
        from aegis_cluster.schemas.registering import register
        from aegis_cluster.wire.models.reading import model_of
        from aegis_cluster.wire.topic_rules import check_topic_name

        await self.session.ready()
        check_topic_name(arguments.name(topic))
        if type is None or not isinstance(registry, str | None):
            raise Misuse("register_schema() takes a topic and a type, and text as registry=.")
        return await register(self.session, topic, model_of(type), registry, self.deadline(timeout))

    # ---- publishing

    @copies_message
    async def publish(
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
    ) -> Receipt:
        """Publish one message: `await engine.publish("orders", {"amount": 99.99}, key="order-1")`.
        Returns when a majority of the replicas have it on disk.

        message: the payload (`bytes`, `str`, a JSON-like value, a dataclass, msgspec struct or
            Pydantic model, or None, which deletes the key in a compacted topic), or a `Message`.
        key: messages of one key always go to the same partition.
        headers, timestamp: as in `Message`.
        delay, at: the message waits in the cluster for this time, as `"10m"` or in seconds, or
            until this `datetime`, and is then added to the topic. The receipt can cancel it.

        Raises `TopicNotFound`, `MessageTooLarge`, `UnsupportedPayload`, `OutcomeUnknown`, ….
        """
        await self.session.ready()
        producer = (
            self._own_producer() if delay is None and at is None else self._delayed_producer()
        )
        sending = producer.send(
            topic,
            message,
            key=key,
            headers=headers,
            timestamp=timestamp,
            delay=delay,
            at=at,
            timeout=timeout,
        )
        if tracing.tracer is None:
            return await (await sending).receipt()
        with tracing.tracer.sending(topic):
            return await (await sending).receipt()

    @copies_args(topics=shallow_copy, message=as_message, headers=as_copy)
    async def publish_to_many(
        self,
        topics: Sequence[str],
        message: Any,
        *,
        key: Key = None,
        headers: Mapping[str, str | bytes] | None = None,
        timestamp: datetime | None = None,
        delay: Seconds | None = None,
        at: datetime | None = None,
        timeout: Timeout = None,
    ) -> list[Receipt]:
        """Publish one message to each of several topics. Arguments are those of `publish`.

        Returns the receipts in the order of the topics. Raises `PartlyPublished` if only some
        topics have stored it: `failed` and `unknown` are positions in `topics`.
        """
        from aegis_cluster.client.publish.many import all_or_partly

        await self.session.ready()
        hint = "give a list of topics; publish() takes one"
        names = [arguments.name(topic) for topic in arguments.iterable(topics, "topics", hint)]
        more: Any = {"key": key, "headers": headers, "timestamp": timestamp, "timeout": timeout}
        calls = [self.publish(name, message, delay=delay, at=at, **more) for name in names]
        return all_or_partly(await asyncio.gather(*calls, return_exceptions=True))

    @copies_messages
    async def publish_many(
        self,
        topic: str,
        messages: Iterable[Any],
        keys: Iterable[Key] | None = None,
        *,
        timeout: Timeout = None,
    ) -> list[BatchReceipt]:
        """Publish many messages, or plain payloads.

        keys: one key for each of them.

        Raises `PartlyPublished` if only some are stored. It lists the messages that were rejected,
        and those that may or may not be stored.
        """
        await self.session.ready()
        deadline = self.deadline(timeout)
        publish = self._own_producer()._publish_many  # noqa: SLF001
        sending = publish(topic, messages, keys, deadline, is_fixed=timeout is not None)
        if tracing.tracer is None:
            return await sending
        with tracing.tracer.sending(topic):
            return await sending

    def producer(
        self, config: ProducerConfig | None = None, **options: Unpack[ProducerKeywords]
    ) -> Producer:
        """A producer with a buffer of its own: `engine.producer(acks="leader")`.

        Options are those of `ProducerConfig`, as keywords or as an object. Raises `ConfigError`.
        """
        from aegis_cluster.client.publish.producer import Producer, ProducerConfig

        config = parse_options(ProducerConfig, config, options)
        numbers = config.options(self.settings)
        timeout = config.timeout_s(self.request_timeout)
        transactional = None
        if config.transactional_id is not None:
            from aegis_cluster.client.publish.transaction import TransactionalProducer

            transactional = TransactionalProducer(
                self.session,
                numbers,
                name=config.transactional_id,
                timeout_ms=config.transaction_timeout_ms(),
                request_timeout=timeout,
            )
        return Producer(self.session, numbers, timeout, transactional)

    def _own_producer(self) -> Producer:
        if self._publisher is None:
            self._publisher = self.producer()._for_engine()  # noqa: SLF001
        return self._publisher

    def _delayed_producer(self) -> Producer:
        """A receipt needs the answer of a majority for its id, whatever `acks` is configured."""
        if self._delayed_publisher is None:
            self._delayed_publisher = self.producer(acks="quorum")._for_engine()  # noqa: SLF001
        return self._delayed_publisher

    # ---- tasks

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
        """Publish a task, and return its handle: `task = await engine.enqueue("reports", {"month":
        5})`. A `Worker` of the topic runs it, and `await task.result()` returns its result.

        message, key, headers, delay, at: as in `publish`.
        unique: while a task with this name waits, return that one instead. Tasks with the same name
            never run at the same time.
        id: the task's ID is `TOPIC:` and this. If that is known already, nothing is stored.
        priority: `"high"`, `"normal"` or `"low"`.
        expires: a duration from now or a `datetime`, after which no attempt begins.
        max_deliveries, time_limit, retry_delay: replace those of the worker for this task.

        Raises the errors of `publish`, and `ConfigError`.
        """
        from aegis_cluster.client.tasks.enqueueing import TaskNaming, enqueue

        await self.session.ready()
        topic = arguments.name(topic)
        deadline = self.deadline(timeout)
        naming = TaskNaming.of(id, unique, delay, at)
        producer = self._task_producer()
        sending = enqueue(
            self.session, producer, topic, [(message, key)], headers, naming, options, deadline
        )
        if tracing.tracer is None:
            return (await sending)[0]
        with tracing.tracer.sending(topic):
            return (await sending)[0]

    @copies_messages
    async def enqueue_many(
        self,
        topic: str,
        messages: Iterable[Any],
        keys: Iterable[Key] | None = None,
        *,
        timeout: Timeout = None,
        **options: Unpack[TaskOptions],
    ) -> list[Task]:
        """Publish many tasks with the same options, and return their handles in order.

        keys: one key for each of them.

        Raises the errors of `enqueue`, and `PartlyPublished` if only some are stored.
        """
        from aegis_cluster.client.tasks.enqueueing import enqueue, paired

        await self.session.ready()
        topic = arguments.name(topic)
        deadline = self.deadline(timeout)
        tasks = paired(messages, keys)
        sending = enqueue(
            self.session, self._task_producer(), topic, tasks, None, None, options, deadline
        )
        if tracing.tracer is None:
            return await sending
        with tracing.tracer.sending(topic):
            return await sending

    def task(self, id: str | OutboxTask) -> Task:
        """The handle of a task that any process has enqueued. This sends no request.

        id: with an `OutboxTask`, `result`, `wait` and `cancel` first wait until it is enqueued.
        """
        from aegis_cluster.client.tasks.outbox_task import handle_of

        return handle_of(self.session, id)

    async def list_tasks(
        self,
        topic: str,
        state: TaskState | None = None,
        limit: int = 100,
        *,
        function: str | None = None,
        before: str | None = None,
        timeout: Timeout = None,
    ) -> list[TaskStatus]:
        """The tasks of a topic: the delayed ones by their time, and then the others, newest first.

        state: only those with this one.
        function: only the calls of the function with this name.
        before: the last ID of the previous page, even if that task has left the list since.

        Raises `TopicNotFound`, `RequestTimeout`, and `TaskNotFound` for an unknown `before`.
        """
        from aegis_cluster.client.tasks.listing import list_tasks

        await self.session.ready()
        topic = arguments.name(topic)
        limit = arguments.integer(limit, "limit", least=1)
        function = None if function is None else arguments.name(function, "function")
        deadline = self.deadline(timeout)
        return await list_tasks(self.session, topic, state, limit, before, deadline, function)

    async def cancel_tasks(self, topic: str, *, key: Key, timeout: Timeout = None) -> int:
        """Cancel all tasks with a key that are delayed, waiting, retrying or running, as
        `Task.cancel` does. Returns their number. The call may be repeated after any failure.

        timeout: for each step of 500 tasks.

        Raises `TopicNotFound`, `OutcomeUnknown`.
        """
        from aegis_cluster.client.tasks.cancelling import cancel_by_key

        await self.session.ready()
        topic = arguments.name(topic)
        return await cancel_by_key(self.session, topic, key, lambda: self.deadline(timeout))

    def _task_producer(self) -> Producer:
        """A task's ID is its position, so it must be stored once, and by a majority."""
        if self._task_publisher is None:
            from aegis_cluster.client.tasks.enqueueing import BATCH_SIZE

            self._task_publisher = self.producer(acks="quorum", batch_size=BATCH_SIZE)._for_engine()  # noqa: SLF001
        return self._task_publisher

    # ---- delayed messages

    async def cancel(self, id: str, *, timeout: Timeout = None) -> bool:
        """Cancel a delayed message, by the `id` of its receipt. Returns True if it never arrives,
        and False if it is too late for that.

        A repeated call gives the same answer, until a day after the message's time. Raises `Misuse`
        for what is no id, and `OutcomeUnknown`.
        """
        from aegis_cluster.client.publish import delayed

        await self.session.ready()
        return await delayed.cancel(self.cluster, id, self.deadline(timeout))

    async def count_delayed(self, *, timeout: Timeout = None) -> list[DelayedCount]:
        """The number of delayed messages, for each topic that has some, sorted by topic. Raises
        `RequestTimeout`."""
        from aegis_cluster.client.publish import delayed

        await self.session.ready()
        return (await delayed.count(self.cluster, self.deadline(timeout)))[0]

    async def list_delayed(
        self, topic: str, limit: int = 100, *, timeout: Timeout = None
    ) -> list[DelayedMessage]:
        """The next delayed messages that will arrive in a topic. Raises `TopicNotFound`,
        `RequestTimeout`."""
        from aegis_cluster.client.publish import delayed

        await self.session.ready()
        topic = arguments.name(topic)
        limit = arguments.integer(limit, "limit", least=1)
        return await delayed.list_delayed(self.cluster, topic, limit, self.deadline(timeout))

    # ---- transactions

    async def list_transactions(self, *, timeout: Timeout = None) -> list[TransactionListing]:
        """All transactional ids, sorted by name. Raises `RequestTimeout`."""
        from aegis_cluster.client.publish import transactional_ids

        await self.session.ready()
        return await transactional_ids.list_ids(self.cluster, self.deadline(timeout))

    async def describe_transaction(
        self, transactional_id: str, *, timeout: Timeout = None
    ) -> TransactionDescription:
        """The open transaction of this id, and the outcomes of its last ones. Raises
        `NoOpenTransaction` for an unknown id, `RequestTimeout`."""
        from aegis_cluster.client.publish import transactional_ids

        await self.session.ready()
        name = arguments.name(transactional_id, "transactional_id")
        return await transactional_ids.describe_id(self.cluster, name, self.deadline(timeout))

    async def abort_transaction(self, transactional_id: str, *, timeout: Timeout = None) -> None:
        """Abort the open transaction of this id, even if another process has begun it. Returns when
        every partition has aborted it. Raises `NoOpenTransaction`, `RequestTimeout`,
        `OutcomeUnknown`."""
        from aegis_cluster.client.publish import transaction_calls

        await self.session.ready()
        name = arguments.name(transactional_id, "transactional_id")
        await transaction_calls.abort(self.cluster, name, self.deadline(timeout))

    # ---- groups

    def group(self, name: str) -> ConsumerGroup:
        """A consumer group, to describe, reset or delete it."""
        from aegis_cluster.client.read import consumer_group

        return consumer_group.ConsumerGroup(self.session, arguments.name(name, "group"))

    async def list_groups(self, *, timeout: Timeout = None) -> list[GroupListing]:
        """All consumer groups, sorted by name. Raises `RequestTimeout`."""
        from aegis_cluster.client.read import consumer_group

        await self.session.ready()
        return await consumer_group.list_groups(self.cluster, self.deadline(timeout))

    # ---- persistent subscriptions

    def persistent_subscription(
        self,
        topic: str,
        name: str,
        config: PersistentConfig | None = None,
        *,
        type: TypeOf[ModelT] = NO_TYPE,
        **options: Unpack[PersistentOptions],
    ) -> PersistentSubscription[ModelT]:
        """A subscription that is stored on the server and delivers each message to one of its
        consumers. An async context manager and an async iterator; entering creates the subscription
        if it does not exist.

        type: as in `subscribe`. A message that does not fit it, or is damaged, is not delivered: it
            becomes a dead letter, or is parked, with the reason.

        Options are those of `PersistentConfig`, as keywords or as an object. Entering raises
        `TopicNotFound`, and `ConfigError` if another queue runs the topic's tasks, or if an object
        would reset a stored option to its default.
        """
        from aegis_cluster.client.subscriptions import persistent
        from aegis_cluster.client.subscriptions.descriptions import without_removed

        given = without_removed(options)
        if config is not None or given:
            config = parse_options(persistent.PersistentConfig, config, given)
        return persistent.PersistentSubscription(
            self.session, topic, name, config, typed_reader(self.session, type), given
        )

    async def list_subscriptions(
        self, topic: str | None = None, *, timeout: Timeout = None
    ) -> list[SubscriptionListing]:
        """All persistent subscriptions, or those of one topic. Raises `RequestTimeout`."""
        from aegis_cluster.client.subscriptions.persistent import listed

        await self.session.ready()
        return await listed(self.cluster, topic, self.deadline(timeout))

    # ---- reading

    def subscribe(
        self,
        topics: str | Sequence[str],
        config: SubscribeConfig | None = None,
        *,
        group: str | None = None,
        filter: EventFilter | None = None,
        type: TypeOf[ModelT] = NO_TYPE,
        timeout: Timeout = None,
        **options: Unpack[SubscribeOptions],
    ) -> Subscriber[ModelT]:
        """Read topics: `engine.subscribe("orders", group="billing")`. An async context manager and
        an async iterator. Without `start`, a new group reads all stored messages, and a subscriber
        without a group those that are published after this call.

        topics: names, and patterns with `*`, `?` or `[…]`, which include new topics from their
            first message on.
        group: share the messages with all members of this group, and continue at its committed
            positions. A message counts as handled when the application asks for the next one, so a
            message is delivered again if the application crashes while it handles it. `ack_mode`
            changes this.
        type: deliver each payload as a checked value of this type, such as a dataclass, a msgspec
            struct or a Pydantic model. One that does not fit raises `CorruptRecord`, unless
            `on_error` says otherwise.
        filter: deliver only the messages that match.

        Other options are those of `SubscribeConfig`, as keywords or as an object.

        Starting raises `TopicNotFound` for a name that does not exist.
        """
        from aegis_cluster.client.read.filters import EventFilter
        from aegis_cluster.client.read.subscribe_config import SubscribeConfig
        from aegis_cluster.client.read.subscriber import Subscriber

        names = topic_names(topics)
        if group is not None:
            options["group_id"] = group
        is_object = config is not None
        config = parse_options(SubscribeConfig, config, options)
        if is_object:
            config._require_ack_mode()  # noqa: SLF001
        if filter is not None:
            hint = "give an EventFilter(…), for example EventFilter(where=your_function)"
            arguments.instance(filter, EventFilter, "filter", hint)
        return Subscriber(
            self.session,
            names,
            config,
            self.request_timeout if timeout is None else arguments.seconds(timeout),
            max_poll_records=self.settings.consumer.max_poll_records,
            event_filter=filter,
            typed=typed_reader(self.session, type, filter),
            send_dead_letter=self._send_dead_letter,
        )

    async def _send_dead_letter(self, topic: str, letter: Any) -> None:
        await ensure_topic(self.session, topic)
        await self.publish(topic, letter)

    def history(
        self, topic: str, count: int, *, type: TypeOf[ModelT] = NO_TYPE, timeout: Timeout = None
    ) -> History[ModelT]:
        """The last `count` messages of a topic, oldest first. These are the newest by timestamp
        among the last `count` messages of each partition.

        type: as in `subscribe`.

        `await` it for a list, or use `async for`. Raises `TopicNotFound`, `RequestTimeout`,
        `CorruptRecord`.
        """
        from aegis_cluster.client.read.history import History, last_messages

        topic = arguments.name(topic)
        count = arguments.integer(count, "count", least=1)
        typed = typed_reader(self.session, type)
        return History(
            self.session,
            lambda: last_messages(self.cluster, topic, count, self.deadline(timeout), typed),
        )

    def history_after(
        self,
        topic: str,
        timestamp: datetime,
        *,
        type: TypeOf[ModelT] = NO_TYPE,
        timeout: Timeout = None,
    ) -> History[ModelT]:
        """All stored messages with this timestamp or a later one, partition by partition.

        type: as in `subscribe`.

        `await` it for a list, or use `async for`. Raises `TopicNotFound`, `RequestTimeout`,
        `CorruptRecord`, and `Misuse` for a time without a zone.
        """
        from aegis_cluster.client.message import to_ms
        from aegis_cluster.client.read.history import History, messages_after

        topic = arguments.name(topic)
        time_ms = max(0, to_ms(timestamp))
        typed = typed_reader(self.session, type)
        return History(
            self.session,
            lambda: messages_after(self.cluster, topic, time_ms, self.deadline(timeout), typed),
        )

    # ---- searching and asking

    def find(
        self,
        topic: str,
        *,
        key: str | bytes | None = None,
        headers: Mapping[str, str | bytes | None] | None = None,
        text: str | None = None,
        fields: Mapping[str, Any] | None = None,
        start: Since = "earliest",
        until: datetime | Span | None = None,
        partition: int | None = None,
        offset: int | None = None,
        last: int | None = None,
        on_progress: OnProgress | None = None,
        timeout: Timeout = None,
    ) -> Messages[FoundMessage]:
        """The stored messages that meet all conditions: `await engine.find("orders", key="o-1")`.

        headers: names with their values; None is any value.
        text: a part of the key, the payload or a header, in any case.
        fields: paths in a JSON payload with their values, such as `{"customer.id": 7}`.
        start, until: a time, or how long ago (`"1h"`).
        last: only so many of the newest.
        on_progress: gets the number of offsets that were read, and of all.
        timeout: the longest wait for a node, not for the whole search.

        `await` it for a list, or use `async for`. Raises `TopicNotFound`, `RequestTimeout`.
        """
        from aegis_cluster.client.read.history import Messages
        from aegis_cluster.client.read.search import Conditions, Searcher, search_of
        from aegis_cluster.schemas.payloads import Payloads

        conditions = Conditions(key, as_copy(headers) or {}, text, as_copy(fields) or {})
        search = search_of(
            topic, conditions, start=start, until=until, partition=partition, offset=offset,
            last=last,
        )  # fmt: skip
        deadline = partial(self.deadline, timeout)
        report_progress = checked_progress(on_progress)
        payloads = partial(Payloads, self.session, deadline)
        return Messages(
            self.session,
            lambda: Searcher(self.cluster, search, payloads(), deadline, report_progress).run(),
        )

    @copies_args(parameters=as_copy, types=as_copy)
    async def sql(
        self,
        query: str,
        parameters: Sequence[Any] | Mapping[str, Any] | None = None,
        *,
        types: Mapping[str, str] | None = None,
        as_stored: bool = False,
        on_progress: OnProgress | None = None,
        timeout: Timeout = None,
    ) -> Any:
        """The result of a query in DuckDB's SQL, in which topics are tables, as a `pyarrow.Table`.

        parameters: the values of its `?` or `$name`.
        types: declares columns, such as `{"orders.price": "DECIMAL(10,2)"}`.
        as_stored: read events without the upcasters and keys of this engine's `EventStore`.
        on_progress, timeout: as in `find`.

        Remarks, such as on messages that could not be decoded, are logged as warnings, and are a
        JSON list in `table.schema.metadata[b"remarks"]`. It needs the extra `sql`. Raises
        `QueryFailed`, `TopicNotFound`, `RequestTimeout`.
        """
        from aegis_cluster.query.calls import answer, with_remarks

        await self.session.ready()
        report_progress = checked_progress(on_progress)
        asked = answer(
            self.session,
            query,
            parameters,
            timeout,
            report_progress,
            lambda r: r.read_all(),
            types,
            as_stored=as_stored,
        )
        return with_remarks(*await asked)

    @copies_args(columns=as_copy, types=as_copy)
    async def to_arrow(
        self,
        topic: str,
        columns: Sequence[str] | None = None,
        *,
        start: Since = "earliest",
        types: Mapping[str, str] | None = None,
        as_stored: bool = False,
        on_progress: OnProgress | None = None,
        timeout: Timeout = None,
    ) -> Any:
        """The stored messages as a `pyarrow.Table`, for pandas and Polars, with the columns that
        the topic has in `sql`, and its `types`, `as_stored` and remarks. Other arguments are those
        of `find`.

        It needs the extra `sql`. Raises `TopicNotFound`, `RequestTimeout`.
        """
        from aegis_cluster.query.calls import table_of

        await self.session.ready()
        return await table_of(
            self.session,
            topic,
            columns,
            start,
            timeout,
            checked_progress(on_progress),
            types,
            as_stored=as_stored,
        )


def typed_reader(
    session: Session, kind: Any, event_filter: EventFilter | None = None
) -> TypedDecoder | None:
    """For the argument `type`, which may be None. Raises `Misuse`."""
    if kind is None:
        return None
    from aegis_cluster.client.read.typed import TypedDecoder  # few programs need these
    from aegis_cluster.schemas.for_models import ModelDecoder
    from aegis_cluster.wire.models.reading import model_of

    return TypedDecoder(model_of(kind), ModelDecoder(session), event_filter)


def checked_progress(on_progress: OnProgress | None) -> OnProgress | None:
    if on_progress is not None and not callable(on_progress):
        raise Misuse(f"on_progress is {on_progress!r}; give a function of two numbers.")
    return on_progress


def topic_names(topics: str | Sequence[str]) -> list[str]:
    """The names and patterns without duplicates. Raises `Misuse`."""
    hint = "give a topic's name or a list of names"
    asked = [topics] if isinstance(topics, str) else arguments.iterable(topics, "topics", hint)
    names = list(dict.fromkeys(arguments.name(topic) for topic in asked))
    if not names:
        raise Misuse("A subscription needs at least one topic or pattern.")
    return names
