"""Messages that are published in the transaction of an append.

The rule it protects: they are stored if and only if the events are, and once, because a repeated
append is recognised before they are sent.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

from aegis_cluster.basics import arguments
from aegis_cluster.client.message import now_ms, to_row
from aegis_cluster.client.publish import delayed
from aegis_cluster.client.publish.accumulator import Accumulator
from aegis_cluster.client.publish.producer import ProducerConfig
from aegis_cluster.errors import RequestTimeout, TransactionAborted
from aegis_cluster.ids import TopicPartition

if TYPE_CHECKING:
    from datetime import datetime

    from aegis_cluster.basics.quantities import Seconds
    from aegis_cluster.client.publish.batches import InTransaction
    from aegis_cluster.client.session import Session
    from aegis_cluster.wire.batch import Row
    from aegis_cluster.wire.types import Key


@dataclass(frozen=True, slots=True)
class Outgoing:
    """A message for `publish=` of an append, with the arguments of `engine.publish`."""

    topic: str
    message: Any
    _: KW_ONLY
    key: Key = None
    headers: Mapping[str, str | bytes] | None = None
    delay: Seconds | None = None
    at: datetime | None = None


class Encoded(NamedTuple):
    topic: str
    row: Row
    when: delayed.DeliveryTime | None


def encoded(messages: Outgoing | Iterable[Outgoing]) -> list[Encoded]:
    """Encode the messages of one append. Raises `Misuse`, `UnsupportedPayload`."""
    listed = []
    for outgoing in messages if isinstance(messages, Iterable) else [messages]:
        arguments.instance(outgoing, Outgoing, "publish", 'give [Outgoing("topic", message), …]')
        is_now = outgoing.delay is None and outgoing.at is None
        when = None if is_now else delayed.DeliveryTime.of(outgoing.delay, outgoing.at)
        # A delayed message is `TIMESTAMP_AT_DELIVERY`, and gets its timestamp when it arrives in
        # its topic.
        time_ms = now_ms() if is_now else delayed.TIMESTAMP_AT_DELIVERY
        row = to_row(outgoing.message, time_ms, outgoing.key, outgoing.headers)
        listed.append(Encoded(arguments.name(outgoing.topic), row, when))
    return listed


class Outbox:
    """The messages of one transaction."""

    def __init__(self, session: Session, messages: Sequence[Encoded], txn: InTransaction) -> None:
        self._session = session
        self._messages = messages
        options = ProducerConfig(acks="quorum").options(session.settings)
        self._accumulator = Accumulator(session.cluster, options, txn=txn)

    def partitions(self) -> set[TopicPartition]:
        """Where the messages go, as far as it is known; these join together with the events."""
        known = self._session.cluster.metadata.topics
        partition_of = self._accumulator.partition_of
        return {
            TopicPartition(topic, partition_of(known[topic], row[1]))
            for topic, row, when in self._messages
            if when is None and topic in known
        }

    async def send(self, deadline: float) -> None:
        """Return when all are stored in the transaction. Raises the errors of `publish`."""
        session = self._session
        accumulator = self._accumulator
        try:
            await accumulator.sender.start(deadline)
            for topic, row, when in self._messages:
                if when is None:
                    await accumulator.send(topic, row, deadline)
                else:
                    await delayed.send(session, accumulator, topic, row, when, deadline)
            accumulator.close_batches()
            while waiting := accumulator.waiters():
                # Throttling by a quota extends the deadline.
                left_s = max(deadline, session.cluster.delays.until) - session.cluster.now()
                if left_s <= 0:
                    raise RequestTimeout("Its messages were not stored in time.")
                await asyncio.wait(waiting, timeout=left_s)
            if accumulator.buffer.failure is not None:
                raise accumulator.buffer.failure
        finally:
            await accumulator.close(TransactionAborted("The append was abandoned."))
