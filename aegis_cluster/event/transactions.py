"""Atomic appends to streams of several partitions, or with messages, in transactions.

The idea: each partition appends its part if its streams have the expected versions, and *holds*
these streams until the transaction ends, so that the versions are still right at the commit.
An append to several partitions first reserves its place in the global order, a logical timestamp
(*stamp*). Leaders decide in that order, so no two such transactions wait for each other.

The rule it protects: the outcome is unknown only if the reply to the commit is lost. After any
earlier failure the transaction is aborted, by us or by its timeout, and nothing is appended.
"""

from __future__ import annotations

import asyncio
import os
import socket
import uuid
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.backoff import Backoff
from aegis_cluster.basics.concurrency.tasks import Tasks, map_concurrently
from aegis_cluster.client.connection.retries import RETRY_BACKOFF
from aegis_cluster.client.publish import transaction_calls
from aegis_cluster.client.publish.batches import InTransaction
from aegis_cluster.errors import (
    AegisError,
    Forbidden,
    OutcomeUnknown,
    ProducerFenced,
    Refused,
    RequestTimeout,
    StreamDeleted,
    StreamHeld,
    TransactionAborted,
    WrongExpectedVersion,
)
from aegis_cluster.event.link import CONFLICTING_STREAMS, AppendTransaction
from aegis_cluster.event.outgoing import Outbox
from aegis_cluster.ids import TopicPartition
from aegis_cluster.wire.messages.events import HOLD_MS_MAX

if TYPE_CHECKING:
    from aegis_cluster.client.session import Session
    from aegis_cluster.event.append_group import AppendGroup
    from aegis_cluster.event.link import EventStoreClient
    from aegis_cluster.wire.messages.events import Appended
    from aegis_cluster.wire.messages.transactions import ProducerIdAndEpoch

TIMEOUT_MS: Final = 5_000
"""The transaction timeout, after which the streams of a client that has died are released."""
HOLD: Final = Backoff(0.5, HOLD_MS_MAX / 1000, factor=2, jitter=0)
"""How long a reservation may hold up a partition, by the attempts that were too slow."""
ABORT_S: Final = 5.0
ABORT_WAIT_S: Final = 0.25
"""Seconds that a call waits for its abort, which then continues in the background."""
RELEASE_S: Final = 1.0
"""Seconds that a closing client spends on releasing its ids. Those that are left expire."""
WRITERS_MAX: Final = 32
"""The number of transactions that one store runs at a time. Others wait."""


@dataclass(slots=True, eq=False)
class _TransactionalWriter:
    """A transactional id, which is used for one transaction after the other.

    identity: that of the next transaction; None: ask the coordinator.
    last: the identity of the last transaction.
    aborting: whether the last one may still be open.
    """

    name: str
    identity: ProducerIdAndEpoch | None = None
    last: ProducerIdAndEpoch | None = None
    aborting: bool = False


def _new_writer() -> _TransactionalWriter:
    return _TransactionalWriter(f"events-{uuid.uuid4().hex}")


class EventTransactions:
    """Runs the transactions of one topic; belongs to one event loop."""

    def __init__(self, session: Session, link: EventStoreClient) -> None:
        self._session = session
        self._cluster = session.cluster
        self._link = link
        self._idle: list[_TransactionalWriter] = []
        self._free_writers = asyncio.Semaphore(WRITERS_MAX)
        self._aborts = Tasks()
        # By topic, the next partition for messages without a key.
        self._sticky: dict[str, int] = {}

    async def append(self, group: AppendGroup, deadline: float) -> dict[int, Appended]:
        """Store all parts and messages, or none. Returns versions and offsets by partition.

        Raises the errors of an append to one partition (`WrongExpectedVersion`, `StreamDeleted`, …)
        and `RequestTimeout`, after which nothing is appended; and `OutcomeUnknown`.
        """
        late = RequestTimeout(
            f"{WRITERS_MAX} other appends with a transaction were under way until the"
            " deadline; nothing is appended."
        )
        too_slow = 0
        # Throttling by a quota extends the deadline.
        until = self._cluster.delays.moving(deadline)
        async with self._cluster.delays.held(self._free_writers, deadline, late):
            while True:
                writer = self._take_writer()
                hold_ms = int(1000 * HOLD.pause_s(too_slow))
                try:
                    return await self._append_as(writer, group, hold_ms, until())
                except StreamHeld as error:
                    # Only an append that is sent alone waits.
                    if not group.calls[0].is_alone:
                        raise
                    await self._wait_for_streams(group, error, until())
                except (ProducerFenced, TransactionAborted) as error:
                    # The transaction or its reservation has timed out, so it is certainly aborted.
                    writer.identity = None
                    too_slow += 1
                    if isinstance(error, ProducerFenced):
                        # No other client uses this name. So an earlier request was executed, but
                        # its reply was lost.
                        writer = _new_writer()
                    if self._cluster.now() >= until():
                        raise _not_done(error) from error
                finally:
                    self._idle.append(writer)

    async def close(self) -> None:
        """Release the transactional ids, which no other client will ever use."""
        deadline = self._cluster.now() + RELEASE_S
        writers = self._idle
        self._idle = []

        async def release(writer: _TransactionalWriter) -> None:
            if writer.identity is not None:
                await transaction_calls.release(
                    self._cluster, writer.name, writer.identity, deadline
                )

        with suppress(AegisError, TimeoutError):
            async with asyncio.timeout(RELEASE_S):  # a quota would move the deadline
                await map_concurrently(release, writers)

    def _take_writer(self) -> _TransactionalWriter:
        """Return the writer that was used last and whose transaction has ended, or a new one."""
        for writer in reversed(self._idle):
            if not writer.aborting:
                self._idle.remove(writer)
                return writer
        return _new_writer()

    async def _wait_for_streams(
        self, group: AppendGroup, held: StreamHeld, deadline: float
    ) -> None:
        """Wait for another transaction without holding anything. Raises `RequestTimeout`."""
        try:
            for write in group.calls[0].writes:
                if (name := write.append.stream) == held.details.get("stream"):
                    await self._link.read(write.partition, name, None, 0, deadline)
        except Forbidden:  # this user may only write
            await asyncio.sleep(RETRY_BACKOFF.pause_s(3))
        except StreamHeld as error:
            raise _not_done(error) from error

    async def _append_as(
        self, writer: _TransactionalWriter, group: AppendGroup, hold_ms: int, deadline: float
    ) -> dict[int, Appended]:
        identity = await self._identity_of(writer, deadline)
        joined: set[TopicPartition] = set()

        async def join(partitions: Iterable[TopicPartition]) -> None:
            if added := set(partitions) - joined:
                await transaction_calls.join(self._cluster, writer.name, identity, added, deadline)
                joined.update(added)

        messages = [message for call in group.calls for message in call.messages]
        txn = InTransaction(writer.name, *identity, join, self._sticky)
        outbox = Outbox(self._session, messages, txn)
        try:
            store_partitions = {
                TopicPartition(self._link.topic, partition) for partition in group.parts
            }
            await join(store_partitions | outbox.partitions())
            reserved = await self._reserve(group, hold_ms, deadline)
            written = await self._prepare(
                group, AppendTransaction(writer.name, identity, reserved), deadline
            )
            if _is_repeated(group, written):
                await self._give_up(writer, identity)
                return written
            if messages:
                await outbox.send(deadline)
        except (OutcomeUnknown, RequestTimeout) as error:
            await self._give_up(writer, identity)
            raise _not_done(error) from error
        except BaseException:
            await self._give_up(writer, identity)
            raise
        await self._commit(writer, identity, deadline)
        return written

    async def _identity_of(
        self, writer: _TransactionalWriter, deadline: float
    ) -> ProducerIdAndEpoch:
        if writer.identity is None:
            writer.identity = await transaction_calls.begin_producer(
                self._cluster,
                writer.name,
                timeout_ms=TIMEOUT_MS,
                client=f"{socket.gethostname()}:{os.getpid()}"[:255],
                deadline=deadline,
                known=writer.last,
            )
        identity = writer.identity
        writer.last = writer.identity
        writer.identity = None
        return identity

    async def _reserve(self, group: AppendGroup, hold_ms: int, deadline: float) -> dict[int, int]:
        """Appends that merely share a transaction need no common stamp."""
        parts = list(group.parts) if group.spans_partitions else []
        stamps = await map_concurrently(
            lambda p: self._link.reserve(p, hold_ms, deadline), parts, len(parts)
        )
        return dict(zip(parts, stamps, strict=True))

    async def _prepare(
        self, group: AppendGroup, txn: AppendTransaction, deadline: float
    ) -> dict[int, Appended]:
        """Append to all partitions. A failed condition is ignored if all events are stored already,
        because it was true then."""
        written: dict[int, Appended] = {}
        errors: list[AegisError] = []

        async def prepare(partition: int) -> None:
            try:
                written[partition] = await self._link.append(group, partition, deadline, txn)
            except (WrongExpectedVersion, StreamHeld, StreamDeleted) as error:
                errors.append(error)

        await map_concurrently(prepare, sorted(group.parts), len(group.parts))
        if _is_repeated(group, written):
            return written
        if errors:
            errors.sort(key=lambda error: isinstance(error, StreamHeld))
            named = [error.details.pop(CONFLICTING_STREAMS, ()) for error in errors]
            errors[0].details[CONFLICTING_STREAMS] = set().union(*named)
            raise errors[0]
        if any(answer.known and not group.parts[p].is_condition for p, answer in written.items()):
            raise _partly_known()
        return written

    async def _commit(
        self, writer: _TransactionalWriter, identity: ProducerIdAndEpoch, deadline: float
    ) -> None:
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

    async def _give_up(self, writer: _TransactionalWriter, identity: ProducerIdAndEpoch) -> None:
        """Abort, so that nobody waits for the timeout. Nothing is appended even if this fails."""
        writer.aborting = True
        abort = self._aborts.start(self._abort(writer, identity))
        await asyncio.wait({abort}, timeout=ABORT_WAIT_S)

    async def _abort(self, writer: _TransactionalWriter, identity: ProducerIdAndEpoch) -> None:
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


def _is_repeated(group: AppendGroup, written: dict[int, Appended]) -> bool:
    """Whether all events were stored before."""
    with_events = [p for p, part in group.parts.items() if not part.is_condition]
    return bool(written) and all(p in written and written[p].known for p in with_events)


def _not_done(error: AegisError) -> Refused:
    return RequestTimeout(f"The append was abandoned in time, and nothing is appended: {error}")


def _partly_known() -> WrongExpectedVersion:
    return WrongExpectedVersion(
        "Some of these events are stored already, and others are not; nothing was appended. Give"
        " each event an id of its own."
    )
