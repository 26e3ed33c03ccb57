"""Atomic appends to streams of several partitions, or with messages, each in its own transaction.

The idea: each partition appends its part if its streams have the expected versions, and *holds*
these streams until the transaction ends, so that the versions are still right at the commit.
Requests go to one partition after the other, in the order of their numbers, so that no two
transactions block each other.

The rule it protects: the outcome is unknown only if the reply to the commit is lost. After any
earlier failure the transaction is aborted, by us or by its timeout, and nothing is appended.
"""

from __future__ import annotations

import asyncio
import os
import socket
import uuid
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.basics.tasks import Tasks
from aegis_cluster.basics.waiting import held
from aegis_cluster.client.publish import transaction_calls
from aegis_cluster.client.publish.batches import InTransaction
from aegis_cluster.errors import (
    AegisError,
    OutcomeUnknown,
    ProducerFenced,
    Refused,
    RequestTimeout,
    StreamHeld,
    TransactionAborted,
    WrongExpectedVersion,
)
from aegis_cluster.ids import TopicPartition
from aegis_cluster.wire.batch import encode_batch
from aegis_cluster.wire.layout import TRANSACTIONAL_BIT

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.event.link import EventLink, Written
    from aegis_cluster.event.outgoing import Outbox
    from aegis_cluster.wire.batch import Row
    from aegis_cluster.wire.messages.transactions import Identity

TIMEOUT_MS: Final = 5_000
"""The transaction timeout, after which the streams of a client that has died are released."""
ABORT_S: Final = 5.0
ABORT_WAIT_S: Final = 0.25
"""Seconds that a call waits for its abort, which then continues in the background."""
WRITERS_MAX: Final = 32
"""The number of transactions that one store runs at a time. Others wait."""


class Part(NamedTuple):
    """The part of an append that belongs to one partition. rows: see `EventLink.append`.
    size: about that of its batch. is_condition: its only record serves to hold streams whose
    versions are a condition."""

    rows: Sequence[Sequence[Any]]
    records: Sequence[Row]
    size: int
    is_condition: bool


@dataclass(slots=True, eq=False)
class _Writer:
    """A transactional id, which is used for one transaction after the other.

    identity: that of the next transaction; None: ask the coordinator. last: the identity of the
    last transaction. aborting: whether the last one may still be open.
    """

    name: str
    identity: Identity | None = None
    last: Identity | None = None
    aborting: bool = False


def _new_writer() -> _Writer:
    return _Writer(f"events-{uuid.uuid4().hex}")


class EventTransactions:
    """Runs the transactions of one topic; belongs to one event loop."""

    def __init__(self, cluster: ClusterClient, topic: str, link: EventLink) -> None:
        self._cluster = cluster
        self._topic = topic
        self._link = link
        self._idle: list[_Writer] = []
        self._free_writers = asyncio.Semaphore(WRITERS_MAX)
        self._aborts = Tasks()
        self._sticky: dict[str, int] = {}

    async def append(
        self, parts: Mapping[int, Part], deadline: float, outbox: Outbox | None = None
    ) -> dict[int, Written]:
        """Store all parts and messages, or none. Returns versions and offsets by partition.

        Raises the errors of an append to one partition (`WrongExpectedVersion`, `StreamDeleted`, …)
        and `RequestTimeout`, after which nothing is appended; and `OutcomeUnknown`.
        """
        late = RequestTimeout(
            f"{WRITERS_MAX} other appends with a transaction were under way until the"
            " deadline; nothing is appended."
        )
        async with held(self._free_writers, deadline, late):
            while True:
                writer = self._idle.pop() if self._idle else _new_writer()
                try:
                    return await self._append_as(writer, parts, outbox, deadline)
                except (ProducerFenced, TransactionAborted) as error:
                    # The transaction has exceeded its timeout, so it is certainly aborted.
                    writer.identity = None
                    if isinstance(error, ProducerFenced):
                        # No other client uses this name. So an earlier request was executed, but
                        # its reply was lost.
                        writer = _new_writer()
                    if self._cluster.now() >= deadline:
                        raise _not_done(error) from error
                finally:
                    if not writer.aborting:
                        self._idle.append(writer)

    async def _append_as(
        self, writer: _Writer, parts: Mapping[int, Part], outbox: Outbox | None, deadline: float
    ) -> dict[int, Written]:
        identity = await self._identity_of(writer, deadline)
        partitions = [TopicPartition(self._topic, partition) for partition in sorted(parts)]

        async def join(added: Sequence[TopicPartition]) -> None:
            await transaction_calls.join(self._cluster, writer.name, identity, added, deadline)

        try:
            await join(partitions)
            written = await self._prepare_all(writer.name, identity, parts, deadline)
            appended = [written[p].known for p, part in parts.items() if not part.is_condition]
            if any(appended):
                await self._give_up(writer, identity)
                if all(appended):
                    return written
                raise _partly_known()
            if outbox:
                await outbox.send(
                    InTransaction(writer.name, *identity, join, self._sticky), deadline
                )
        except (OutcomeUnknown, RequestTimeout, StreamHeld) as error:
            await self._give_up(writer, identity)
            raise _not_done(error) from error
        except BaseException:
            await self._give_up(writer, identity)
            raise
        await self._commit(writer, identity, deadline)
        return written

    async def _identity_of(self, writer: _Writer, deadline: float) -> Identity:
        if writer.identity is None:
            writer.identity = await transaction_calls.begin_producer(
                self._cluster,
                writer.name,
                timeout_ms=TIMEOUT_MS,
                client=f"{socket.gethostname()}:{os.getpid()}"[:255],
                deadline=deadline,
                known=writer.last,
            )
        identity, writer.identity, writer.last = writer.identity, None, writer.identity
        return identity

    async def _prepare_all(
        self, name: str, identity: Identity, parts: Mapping[int, Part], deadline: float
    ) -> dict[int, Written]:
        """Append to one partition after the other. Raises `WrongExpectedVersion`; a failed
        condition is ignored if all events are stored already, because it was true then."""
        written: dict[int, Written] = {}
        refused: WrongExpectedVersion | None = None
        is_new = False
        for partition in sorted(parts):
            part = parts[partition]
            try:
                written[partition] = await self._prepare(name, identity, partition, part, deadline)
                is_new = is_new or not (part.is_condition or written[partition].known)
            except WrongExpectedVersion as error:
                if not part.is_condition:
                    raise
                refused = error
            if refused is not None and is_new:
                raise refused
        return written

    async def _prepare(
        self, name: str, identity: Identity, partition: int, part: Part, deadline: float
    ) -> Written:
        batch = encode_batch(
            part.records,
            producer_id=identity.producer,
            producer_epoch=identity.epoch,
            base_sequence=0,
            attributes=TRANSACTIONAL_BIT,
        )
        return await self._link.append(
            partition, part.rows, batch, len(batch), deadline, transactional_id=name
        )

    async def _commit(self, writer: _Writer, identity: Identity, deadline: float) -> None:
        try:
            ended = await transaction_calls.end(
                self._cluster, writer.name, identity, committed=True, deadline=deadline
            )
        except (OutcomeUnknown, RequestTimeout, ProducerFenced) as error:
            raise OutcomeUnknown(
                f"It is not known whether the append is committed: {error} Append the events again"
                " with the same ids to make sure."
            ) from error
        writer.identity = ended.follower
        if not ended.committed:
            raise TransactionAborted(f"The append was aborted: {ended.reason}.")

    async def _give_up(self, writer: _Writer, identity: Identity) -> None:
        """Abort, so that nobody waits for the timeout. Nothing is appended even if this fails."""
        writer.aborting = True
        abort = self._aborts.start(self._abort(writer, identity))
        await asyncio.wait({abort}, timeout=ABORT_WAIT_S)

    async def _abort(self, writer: _Writer, identity: Identity) -> None:
        deadline = self._cluster.now() + ABORT_S
        try:
            ended = await transaction_calls.end(
                self._cluster, writer.name, identity, committed=False, deadline=deadline
            )
            writer.identity = ended.follower
        except AegisError:
            return
        finally:
            writer.aborting = False


def _not_done(error: AegisError) -> Refused:
    return RequestTimeout(f"The append was given up in time, and nothing is appended: {error}")


def _partly_known() -> WrongExpectedVersion:
    return WrongExpectedVersion(
        "Some of these events are stored already, and others are not; nothing was appended. Give"
        " each event an id of its own."
    )
