"""A producer sends messages without waiting for each receipt.

`send` puts a message into a buffer of limited size, and waits only while the buffer is full. This
slows a program down that sends faster than the cluster stores. The program awaits receipts one by
one, or all at once with `flush`.

After an unknown outcome the producer takes a new epoch before it continues (KIP-360). The cluster
then refuses late copies of the message: it is stored before all newer messages, or never.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Literal, Self, TypedDict

from aegis_cluster.basics import arguments
from aegis_cluster.basics.concurrency.tasks import background_tasks
from aegis_cluster.basics.options import (
    BOOLEAN,
    Options,
    duration,
    one_of,
    option,
    plain_value,
    size,
    text,
)
from aegis_cluster.client.fixed_arguments import copies_message
from aegis_cluster.client.message import BatchReceipt, now_ms, to_row
from aegis_cluster.client.outputs import record_output_topic
from aegis_cluster.client.publish.accumulator import Accumulator
from aegis_cluster.client.publish.batches import ProducerOptions
from aegis_cluster.client.publish.losses import LossLog
from aegis_cluster.client.publish.many import PublishManyCall
from aegis_cluster.client.publish.pending import Pending as Pending  # noqa: TC001 - found here too
from aegis_cluster.client.publish.posting import LoopPostMixin
from aegis_cluster.client.session import close_timeout_s, postponing_unsent
from aegis_cluster.errors import ConfigError, Misuse, OutcomeUnknown
from aegis_cluster.limits import (
    BATCH_BYTES_MAX,
    MESSAGE_BYTES_MAX,
    TRANSACTION_TIMEOUT_MS_DEFAULT,
    TRANSACTION_TIMEOUT_MS_MAX,
    TRANSACTION_TIMEOUT_MS_MIN,
    TRANSACTIONAL_ID_CHARS_MAX,
)
from aegis_cluster.wire.compression import CODEC_OF_NAME
from aegis_cluster.wire.protocol import Acks

if TYPE_CHECKING:
    from datetime import datetime

    from aegis_cluster.basics.quantities import Seconds, Size, Timeout
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.message import Message, Receipt
    from aegis_cluster.client.publish.transaction import Transaction, TransactionalProducer
    from aegis_cluster.client.read.subscriber import Subscriber
    from aegis_cluster.client.session import Session
    from aegis_cluster.config import StreamingConfig
    from aegis_cluster.wire.batch import Row
    from aegis_cluster.wire.types import Key


_ACKS: Final = {"quorum": Acks.QUORUM, "leader": Acks.LEADER, "none": Acks.NONE}


@dataclass(frozen=True, slots=True)
class ProducerConfig(Options):
    """The options of a producer; None means the configured default (`[streaming.producer]`).

    acks: the moment at which a message counts as stored; see below.
    linger: the longest time that a message waits for others in its batch, `"5ms"`. It waits only
        while a request to that leader is in flight, or the program keeps posting hundreds of
        messages, so an idle producer sends at once.
    batch_size: the size at which a batch is full, before compression, `"1MB"`.
    buffer_size: the total size of messages that are sent and not acknowledged yet, `"64MB"`.
    compression: `"lz4"`, `"zstd"`, `"none"`, …; None: the compression of the topic.
    idempotent: whether a retry is never stored twice. This needs `acks="quorum"`, where it is the
        default.
    transactional_id: a name for `transaction()` that stays the same after a restart. If two
        producers have the same name, the newer one takes over: the older one gets `ProducerFenced`,
        and its open transaction is aborted. Give each running instance a different name.
    transaction_timeout: the time after which an open transaction is aborted, `"60s"`, from `"1s"`
        to `"15m"`.
    request_timeout: the deadline of every message, `"30s"`. The time in which the application keeps
        the event loop from sending does not count.

    The values of `acks`:

    - `"quorum"`: when it is synced to disk on a majority of the replicas. It is never lost.
    - `"leader"`: when it is synced to the leader's disk. It is lost if that node dies or loses its
      connections before a follower has the message: the next leader does not have it, and the old
      one drops it when it returns.
    - `"none"`: when it has been written to the connection. Only `flush` and `close` wait for
      replies, and receipts have offset -1. The message is lost if the leader rejects it, for
      example because the topic was deleted, or if no leader accepts it by its deadline; `close`
      raises that error. It is lost without any notice if the leader dies before it has
      written and replicated the message.

    With `"leader"` and `"none"` producers are not idempotent: a message whose reply was lost is
    sent again and may be stored twice, and retries may change the order.
    """

    acks: str | None = option(one_of(*_ACKS))
    linger: Seconds | None = option(duration(0, 60_000))
    batch_size: Size | None = option(size(1, BATCH_BYTES_MAX))
    buffer_size: Size | None = option(size(MESSAGE_BYTES_MAX, 2**42))
    compression: str | None = option(one_of(*CODEC_OF_NAME))
    idempotent: bool | None = option(BOOLEAN)
    transactional_id: str | None = option(text(TRANSACTIONAL_ID_CHARS_MAX))
    request_timeout: Seconds | None = option(duration(1, 86_400_000))
    transaction_timeout: Seconds | None = option(
        duration(TRANSACTION_TIMEOUT_MS_MIN, TRANSACTION_TIMEOUT_MS_MAX)
    )

    def options(self, defaults: StreamingConfig) -> ProducerOptions:
        """The options as numbers, in bytes and seconds. Raises `ConfigError` for options that
        exclude each other. It is for this package."""
        configured = defaults.producer
        acks = self.acks or configured.acks
        if self.idempotent and acks != "quorum":
            raise ConfigError(
                f"idempotent = True does not work with acks = {acks!r}. Use acks = 'quorum'.",
                key="idempotent",
            )
        if self.transactional_id is None:
            if self.transaction_timeout is not None:
                raise ConfigError(
                    "transaction_timeout only applies with a transactional_id; set that too.",
                    key="transaction_timeout",
                )
        elif acks != "quorum" or self.idempotent is False:
            raise ConfigError(
                f"transactional_id = {self.transactional_id!r} needs acks = 'quorum', and does not"
                " work with idempotent = False.",
                key="transactional_id",
            )
        return ProducerOptions(
            batch_bytes=plain_value(self, "batch_size", configured.batch_bytes),
            buffer_bytes=plain_value(self, "buffer_size", configured.buffer_bytes),
            linger_s=plain_value(self, "linger", configured.linger_ms) / 1000,
            compression=self.compression,
            idempotent=self.idempotent is not False and acks == "quorum",
            acks=_ACKS[acks],
        )

    def transaction_timeout_ms(self) -> int:
        """The transaction timeout in milliseconds. It is for this package."""
        return int(plain_value(self, "transaction_timeout", TRANSACTION_TIMEOUT_MS_DEFAULT))

    def timeout_s(self, default: float) -> float:
        """The request timeout in seconds. It is for this package."""
        timeout_ms = plain_value(self, "request_timeout")
        return default if timeout_ms is None else float(timeout_ms / 1000)


class ProducerKeywords(TypedDict, total=False):
    """Keywords of `engine.producer`; each as in `ProducerConfig`."""

    acks: Literal["quorum", "leader", "none"] | None
    linger: Seconds | None
    batch_size: Size | None
    buffer_size: Size | None
    compression: Literal["none", "gzip", "snappy", "lz4", "zstd"] | None
    idempotent: bool | None
    transactional_id: str | None
    request_timeout: Seconds | None
    transaction_timeout: Seconds | None


class Producer(LoopPostMixin):
    """Sends messages without waiting for each receipt; made by `engine.producer(...)`. An async
    context manager for one event loop.

    Leaving the block waits until all messages are stored, and raises the first failure. After a
    cancellation or Ctrl-C it waits for 2 seconds at most.
    """

    def __init__(
        self,
        engine: Session,
        options: ProducerOptions,
        request_timeout: float,
        transactional: TransactionalProducer | None = None,
    ) -> None:
        self._transactional = transactional
        self._session = engine
        engine.producers.add(self)
        engine.has_transactions |= transactional is not None
        self._options = options
        self._request_timeout = arguments.seconds(request_timeout)
        self._accumulator: Accumulator | None = None
        self._losses: LossLog | None = None
        self._closed = False
        self._is_awaited = False
        """Whether each caller waits for its message."""

    def __repr__(self) -> str:
        return f"<Producer{', closed' if self._closed else ''}>"

    async def __aenter__(self) -> Self:
        """Connect. Raises `Unavailable`. With a transactional id, the producer becomes its owner,
        and aborts the open transaction of the last owner. This raises `RequestTimeout` or
        `OutcomeUnknown`."""
        await self._session.ready()
        deadline = self._deadline(None)
        if self._transactional is not None:
            await self._transactional.ready(deadline)
        else:
            await self._accumulator_now().sender.start(deadline)
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        try:
            if kind is None:
                await self.flush()
        except BaseException as failure:
            kind = type(failure)
            raise
        finally:
            with postponing_unsent(kind is not None):
                await self.close(timeout=close_timeout_s(kind))
            self._session.unsent.pop(self, None)  # the block's exception stands for it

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
        """Send one message, with the arguments of `engine.publish`. Waits only while the buffer is
        full, and once to find the topic.

        timeout: seconds in which the message must be stored. By default it has `request_timeout`,
            which begins anew while earlier messages are being stored.

        Raises `TopicNotFound`, `MessageTooLarge`, `UnsupportedPayload`, and `RequestTimeout` if the
        buffer stays full.
        """
        if delay is not None or at is not None:
            record_output_topic(topic)
            if not self._options.idempotent:
                raise Misuse("delay= and at= need a producer that is idempotent, as by default.")
            from aegis_cluster.client.publish import delayed

            when = delayed.DeliveryTime.of(delay, at)
            row = to_row(message, delayed.TIMESTAMP_AT_DELIVERY, key, headers, timestamp)
            batches = self._accumulator_now()
            deadline = self._deadline(timeout)
            return await delayed.send(self._session, batches, topic, row, when, deadline)
        record_output_topic(topic)
        if timeout is None:
            pending = self._send_queued(topic, message, key, headers, timestamp)
            if pending is not None:
                return pending
        wait_s = self._request_timeout if timeout is None else arguments.seconds(timeout)
        deadline = self._session.cluster.deadline_in(wait_s)  # refuses another event loop
        accumulator = self._accumulator or self._accumulator_now()
        row = to_row(message, now_ms(), key, headers, timestamp)
        pending = await accumulator.send(topic, row, deadline, timeout is not None)
        if timeout is None:
            self._note_direct_send(topic)
        return pending

    async def _send_row(self, topic: str, row: Row, deadline: float) -> Pending:
        """Send an encoded message. Raises `TopicNotFound`."""
        record_output_topic(topic)
        return await self._accumulator_now().send(topic, row, deadline)

    def transaction(self, *subscribers: Subscriber) -> Transaction:
        """A block in which `tx.send` and `tx.send_offsets` take effect together, or not at all.

        subscribers: the subscribers whose messages the transaction handles. They deliver these
            messages again after an abort. `send_offsets` names them, too, but an abort may come
            before it.

        Raises `Misuse` without a `transactional_id`.
        """
        if self._transactional is None:
            raise Misuse(
                "Transactions need a transactional_id: engine.producer(transactional_id=…)."
            )
        if self._closed:
            raise Misuse("This producer is closed; make another one with engine.producer().")
        return self._transactional.transaction(subscribers)

    async def flush(self, *, timeout: Timeout = None) -> None:
        """Wait until every message is stored or has failed.

        timeout: default: until the deadline of every message.

        Raises the first failure since the last flush, even if its `Pending` was awaited, and
        `OutcomeUnknown` at the timeout. The other messages are still sent then.
        """
        timeout = None if timeout is None else max(0.0, arguments.seconds(timeout))
        accumulator = self._accumulator
        if accumulator is None:
            return
        begun = self._cluster.now()
        left = timeout
        accumulator.close_batches()
        if accumulator.posts.batched is not None:  # a topic must be found first
            await asyncio.wait([accumulator.posts.batched], timeout=timeout)
            accumulator.close_batches()
            if timeout is not None:
                left = max(0.0, begun + timeout - self._cluster.now())
        # With `acks="none"` a batch has its outcome when it is sent, and its reply comes later.
        replies = [accumulator.emptied()] if self._options.acks is Acks.NONE else []
        async with background_tasks(*replies) as answered:
            waiting = accumulator.waiters().union(answered)
            if waiting and (late := (await asyncio.wait(waiting, timeout=left))[1]):
                raise OutcomeUnknown(f"{len(late)} batches are still under way after {timeout} s.")
        failure = accumulator.buffer.failure
        accumulator.buffer.failure = None
        if failure is not None:
            assert self._losses is not None
            self._losses.warn()
            self._losses.take_unseen()
            raise failure

    async def close(self, *, timeout: Timeout = None) -> None:
        """Accept no more messages, and wait until every message is stored or has failed.

        timeout: the time after which messages in flight fail; default: the producer's
            `request_timeout`.

        Raises the first failure that neither a `Pending` nor `flush` has raised.
        """
        wait_s = self._request_timeout if timeout is None else arguments.seconds(timeout)
        await self._close(wait_s, outwaits_quota=timeout is None)
        self._session.raise_unsent([self])

    async def _close(self, wait_s: float, *, outwaits_quota: bool) -> None:
        until = asyncio.get_running_loop().time() + max(0.0, wait_s)
        self._closed = True
        try:
            if self._transactional is not None:
                await self._transactional.close()
            if self._accumulator is not None:
                await self._accumulator.finish(until, outwaits_quota=outwaits_quota)
        finally:
            self._session.producers.discard(self)
            if self._accumulator is not None and self._losses is not None:
                try:
                    await self._accumulator.close()
                finally:
                    self._close_losses(self._losses)

    def _close_losses(self, losses: LossLog) -> None:
        losses.close()
        if (error := losses.take_unseen()) is not None:
            self._session.unsent.setdefault(self, error)

    def _abandon(self) -> None:
        """Log the number of unsent messages, because the event loop has ended."""
        if self._losses is not None and not self._closed:
            self._losses.abandon("The event loop has ended, and the producer was not closed.")
            self._close_losses(self._losses)
        self._closed = True

    # ---- for the engine

    def _is_sending(self) -> bool:
        return self._accumulator is not None and self._accumulator.buffer.used > 0

    def _for_engine(self) -> Self:
        """Make this new producer the one of `engine.publish`, whose callers wait."""
        self._is_awaited = True
        return self

    async def _publish(self, topic: str, message: Message, deadline: float) -> Receipt:
        """Send one message and wait for its receipt."""
        left = deadline - asyncio.get_running_loop().time()
        return await (await self.send(topic, message, timeout=max(0.0, left)))

    async def _publish_many(
        self,
        topic: str,
        messages: Iterable[Any],
        keys: Iterable[Any] | None,
        deadline: float,
        is_fixed: bool = True,
    ) -> list[BatchReceipt]:
        """Send all messages and wait for their receipts. Raises `PartlyPublished`."""
        accumulator = self._accumulator_now()
        info = await accumulator.sender.find_topic(topic, deadline)
        record_output_topic(topic)
        publication = PublishManyCall(accumulator, info, deadline, is_fixed=is_fixed)
        await publication.add(messages, keys)
        return await publication.outcomes.receipts()

    @property
    def buffered_bytes(self) -> int:
        """The size in bytes of the messages that are sent and not acknowledged yet."""
        if self._transactional is not None:
            return self._transactional.buffered_bytes
        return self._accumulator.buffered_bytes if self._accumulator else 0

    @property
    def _cluster(self) -> ClusterClient:
        return self._session.cluster

    def _deadline(self, timeout: Timeout) -> float:
        return self._session.deadline(timeout, self._request_timeout)

    def _accumulator_now(self) -> Accumulator:
        if self._closed:
            raise Misuse("This producer is closed; make another one with engine.producer().")
        if self._transactional is not None:
            raise Misuse(
                "Cannot send outside a transaction, since this producer has a transactional_id."
                " Send within producer.transaction()."
            )
        if self._accumulator is None:
            self._accumulator = Accumulator(self._cluster, self._options)
            self._losses = LossLog(self._accumulator, is_awaited=self._is_awaited)
        return self._accumulator


async def close_dropped(producer: Producer) -> None:
    """Close a producer that the program has dropped. The engine's `close` raises its failure."""
    with postponing_unsent():
        await producer.close()
