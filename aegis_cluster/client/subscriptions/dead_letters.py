"""Writes dead letters, in one transaction with the acknowledgement of their messages.

The idea: the coordinator chooses a consumer to write dead letters. This consumer takes over the
subscription's transactional id, which aborts an open transaction of an earlier consumer. It adds
the acknowledgement of the messages to the transaction, writes the letters, and commits. So either a
message stays in the subscription, or its letter is stored, but never both or neither.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.client.publish import transaction_calls
from aegis_cluster.client.publish.accumulator import Accumulator
from aegis_cluster.client.publish.batches import InTransaction, ProducerOptions
from aegis_cluster.client.subscriptions.settling import RELEASE, Decision
from aegis_cluster.errors import AegisError, Forbidden, TopicNotFound
from aegis_cluster.ids import TopicPartition
from aegis_cluster.limits import SUBSCRIPTION_REASON_CHARS_MAX
from aegis_cluster.wire.batch import encode_batch
from aegis_cluster.wire.messages.subscriptions import Letter, SettleDeadLetters
from aegis_cluster.wire.partitioner import partition_for
from aegis_cluster.wire.payload import true_headers

if TYPE_CHECKING:
    from collections.abc import Sequence

    from aegis_cluster.client.subscriptions.calls import SubscriptionCalls
    from aegis_cluster.client.subscriptions.holdings import MessageLock
    from aegis_cluster.client.subscriptions.session import DeadLetter, SubscriptionSession
    from aegis_cluster.wire.batch import Row
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.messages.transactions import Identity

WRITE_S: Final = 20.0
ABORT_S: Final = 5.0
NAME_CHARS: Final = 100
TOPIC_HEADER: Final = "aegis-dead-letter-topic"
PARTITION_HEADER: Final = "aegis-dead-letter-partition"
OFFSET_HEADER: Final = "aegis-dead-letter-offset"
SUBSCRIPTION_HEADER: Final = "aegis-dead-letter-subscription"
DELIVERIES_HEADER: Final = "aegis-dead-letter-deliveries"
ERROR_HEADER: Final = "aegis-dead-letter-error"
TRACE_HEADER: Final = "aegis-dead-letter-traceback"
LOST_HEADER: Final = "aegis-dead-letter-lost"
"""Set if the message was deleted before its letter was written. The letter then only says where
the message was."""


class _Letter(NamedTuple):
    original: DeadLetter
    row: Row
    partition: int


async def write_dead_letters(
    session: SubscriptionSession, dead_letters: Sequence[DeadLetter]
) -> None:
    """Write these messages to the dead letter topic, and settle them. After a failure, the
    coordinator chooses a consumer again."""
    deadline = session.calls.cluster.now() + WRITE_S
    locks = [original.lock for original in dead_letters]
    try:
        rules = (
            await session.calls.open("look", deadline)
        ).rules  # they may have changed meanwhile
        info = await session.calls.cluster.topic(rules.dead_letter, deadline)
    except (TopicNotFound, Forbidden) as error:
        session.settle_soon(Decision("park", reason=str(error)), locks)
        return
    except AegisError:
        session.settle_soon(RELEASE, locks)
        return
    letters = _letters(session, dead_letters, info)
    if not letters:
        return
    try:
        await _transact(session, letters, info, deadline)
    except AegisError as error:
        session.settle_soon(RELEASE, [letter.original.lock for letter in letters])
        session.notices.waits(f"Its dead letters cannot be written: {error}")
        return
    for lock in _lost(session, letters):
        session.tell_lost([lock])


def _lost(session: SubscriptionSession, letters: Sequence[_Letter]) -> list[MessageLock]:
    """The messages of these letters that retention has removed."""
    gone = [letter.original.lock for letter in letters if letter.original.record is None]
    return [lock for lock in gone if lock.offset < session.reader.start_of(lock.log)]


def _letters(
    session: SubscriptionSession, dead_letters: Sequence[DeadLetter], info: TopicInfo
) -> list[_Letter]:
    """Create the dead letters. Messages that the topic would never accept are parked instead."""
    letters = []
    for original in dead_letters:
        letter = _letter(session, original, info)
        if original.trace and _unfit(letter, info):
            letter = _letter(session, original._replace(trace=""), info)
        reason = _unfit(letter, info)
        if reason:
            reason = "; ".join(filter(None, (reason, original.error)))
            parked = Decision("park", reason=reason[:SUBSCRIPTION_REASON_CHARS_MAX])
            session.settle_soon(parked, [original.lock])
        else:
            letters.append(letter)
    return letters


def _letter(session: SubscriptionSession, original: DeadLetter, info: TopicInfo) -> _Letter:
    """Create a dead letter: the original message, with its position in additional headers."""
    lock, record, error, trace = original
    where: list[tuple[str, bytes | None]] = [
        (TOPIC_HEADER, session.calls.topic.encode()),
        (PARTITION_HEADER, str(session.partition_of(lock.log)).encode()),
        (OFFSET_HEADER, str(lock.offset).encode()),
        (SUBSCRIPTION_HEADER, session.calls.name.encode()),
        (DELIVERIES_HEADER, str(lock.deliveries).encode()),
    ]
    why = (ERROR_HEADER, error), (TRACE_HEADER, trace)
    where += [(name, text.encode()) for name, text in why if text]
    count = len(info.partitions)
    if record is None:
        row: Row = (0, None, None, [*where, (LOST_HEADER, b"1")])
        return _Letter(original, row, lock.offset % count)
    # A letter may die again, and the error of its first death is not that of this one.
    own = [header for header in record.headers if header[0] not in (ERROR_HEADER, TRACE_HEADER)]
    own = true_headers(record.value, own)  # the letter of a damaged message can be read
    row = (record.timestamp_ms, record.key, record.value, [*own, *where])
    keyless = lock.offset % count
    return _Letter(
        original, row, keyless if record.key is None else partition_for(record.key, count)
    )


def _unfit(letter: _Letter, info: TopicInfo) -> str:
    """The reason why the topic would never accept a letter; "" if there is none."""
    size = len(encode_batch([letter.row]))
    if size > info.settings.max_message_bytes:
        return f"{size} bytes are too large for the dead letter topic {info.name!r}"
    if letter.row[1] is None and info.settings.compacts:
        return f"the dead letter topic {info.name!r} is compacted, and the message has no key"
    return ""


async def _transact(
    session: SubscriptionSession, letters: Sequence[_Letter], info: TopicInfo, deadline: float
) -> None:
    """Write and settle letters in one transaction. After an error it is aborted, at once or by its
    timeout."""
    calls = session.calls
    name = transactional_id(calls, session.opened.token)
    client, timeout_ms = session.client, round(WRITE_S * 1000)
    identity = await transaction_calls.begin_producer(
        calls.cluster, name, timeout_ms=timeout_ms, client=client, deadline=deadline
    )
    partitions = {TopicPartition(info.name, letter.partition) for letter in letters}
    partitions.add(await calls.home(deadline))
    await transaction_calls.join(calls.cluster, name, identity, partitions, deadline)

    async def end(until: float, *, committed: bool) -> None:
        await transaction_calls.end(
            calls.cluster, name, identity, committed=committed, deadline=until
        )

    try:
        mine = await _settle_within(session, letters, identity, deadline)
        await _write(session, mine, info, name, identity, deadline)
    except AegisError:
        with suppress(AegisError):  # otherwise the next consumer or the timeout ends it
            await end(calls.cluster.now() + ABORT_S, committed=False)
        raise
    await end(deadline, committed=bool(mine))


def transactional_id(calls: SubscriptionCalls, token: str) -> str:
    """The transactional id for the dead letters of a subscription."""
    return f"dead-letters/{calls.topic[:NAME_CHARS]}/{calls.name[:NAME_CHARS]}/{token}"


async def _settle_within(
    session: SubscriptionSession,
    letters: Sequence[_Letter],
    identity: Identity,
    deadline: float,
) -> list[_Letter]:
    """Add the acknowledgement of the messages to the transaction. Returns the letters whose
    messages this consumer may still settle."""
    rows = tuple(Letter(*letter.original.lock[:3]) for letter in letters)
    request = SettleDeadLetters(*session.key, *identity, rows, len(_lost(session, letters)))
    mine = (await session.calls.ask(request, deadline)).messages
    granted = {(message.log, message.offset) for message in mine}
    return [letter for letter in letters if letter.original.lock[:2] in granted]


async def _write(
    session: SubscriptionSession,
    letters: Sequence[_Letter],
    info: TopicInfo,
    name: str,
    identity: Identity,
    deadline: float,
) -> None:
    async def join(partitions: list[TopicPartition]) -> None:
        """Do nothing, because all partitions are registered already."""

    within = InTransaction(name, *identity, join, {})
    accumulator = Accumulator(session.calls.cluster, ProducerOptions(), within=within)
    try:
        await accumulator.sender.start(deadline)
        stored = {
            (await accumulator.add(info, letter.partition, letter.row, deadline))[0]: None
            for letter in letters
        }
        accumulator.close_batches()
        await asyncio.gather(*(batch.waiter(0) for batch in stored))
    finally:
        await accumulator.close()
