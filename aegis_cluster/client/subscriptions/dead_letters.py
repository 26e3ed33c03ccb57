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
from aegis_cluster.errors import AegisError, TopicNotFound
from aegis_cluster.ids import TopicPartition
from aegis_cluster.wire.batch import encode_batch
from aegis_cluster.wire.messages.subscriptions import BuryMessages, Letter
from aegis_cluster.wire.partitioner import partition_for

if TYPE_CHECKING:
    from collections.abc import Sequence

    from aegis_cluster.client.subscriptions.calls import SubscriptionCalls
    from aegis_cluster.client.subscriptions.holdings import Lease
    from aegis_cluster.client.subscriptions.session import Burial, SubscriptionSession
    from aegis_cluster.wire.batch import Row
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.messages.transactions import Identity

BURY_S: Final = 20.0
ABORT_S: Final = 5.0
NAME_CHARS: Final = 100
TOPIC_HEADER: Final = "aegis-dead-letter-topic"
PARTITION_HEADER: Final = "aegis-dead-letter-partition"
OFFSET_HEADER: Final = "aegis-dead-letter-offset"
SUBSCRIPTION_HEADER: Final = "aegis-dead-letter-subscription"
DELIVERIES_HEADER: Final = "aegis-dead-letter-deliveries"
LOST_HEADER: Final = "aegis-dead-letter-lost"
"""Set if the message was deleted before its letter was written. The letter then only has the place
of the message."""


class _Letter(NamedTuple):
    burial: Burial
    row: Row
    partition: int


async def bury(session: SubscriptionSession, burials: Sequence[Burial]) -> None:
    """Write these messages to the dead letter topic, and settle them. After a failure, the
    coordinator chooses a consumer again."""
    deadline = session.calls.cluster.now() + BURY_S
    leases = [one.lease for one in burials]
    try:
        rules = (
            await session.calls.open("look", deadline)
        ).rules  # they may have changed meanwhile
        info = await session.calls.cluster.topic(rules.dead_letter, deadline)
    except TopicNotFound as error:
        session.settle_soon(Decision("park", reason=str(error)), leases)
        return
    except AegisError:
        session.settle_soon(RELEASE, leases)
        return
    letters = _letters(session, burials, info)
    if not letters:
        return
    try:
        await _bury(session, letters, info, deadline)
    except AegisError as error:
        session.settle_soon(RELEASE, [one.burial.lease for one in letters])
        session.notices.waits(f"Its dead letters cannot be written: {error}")
        return
    for lease in _lost(session, letters):
        session.tell_lost([lease])


def _lost(session: SubscriptionSession, letters: Sequence[_Letter]) -> list[Lease]:
    """The messages of these letters that retention has removed."""
    gone = [one.burial.lease for one in letters if one.burial.record is None]
    return [lease for lease in gone if lease.offset < session.reader.start_of(lease.log)]


def _letters(
    session: SubscriptionSession, burials: Sequence[Burial], info: TopicInfo
) -> list[_Letter]:
    """Create the dead letters. Messages that the topic would never accept are parked instead."""
    letters = []
    for burial in burials:
        letter = _letter(session, burial, info)
        reason = _unfit(letter, info)
        if reason:
            session.settle_soon(Decision("park", reason=reason), [burial.lease])
        else:
            letters.append(letter)
    return letters


def _letter(session: SubscriptionSession, burial: Burial, info: TopicInfo) -> _Letter:
    """Create a dead letter: the original message, with its place in additional headers."""
    lease, record = burial
    where: list[tuple[str, bytes | None]] = [
        (TOPIC_HEADER, session.calls.topic.encode()),
        (PARTITION_HEADER, str(session.partition_of(lease.log)).encode()),
        (OFFSET_HEADER, str(lease.offset).encode()),
        (SUBSCRIPTION_HEADER, session.calls.name.encode()),
        (DELIVERIES_HEADER, str(lease.deliveries).encode()),
    ]
    count = len(info.partitions)
    if record is None:
        row: Row = (0, None, None, [*where, (LOST_HEADER, b"1")])
        return _Letter(burial, row, lease.offset % count)
    row = (record.timestamp_ms, record.key, record.value, [*record.headers, *where])
    keyless = lease.offset % count
    return _Letter(burial, row, keyless if record.key is None else partition_for(record.key, count))


def _unfit(letter: _Letter, info: TopicInfo) -> str:
    """The reason why the topic would never accept a letter; "" if there is none."""
    size = len(encode_batch([letter.row]))
    if size > info.settings.max_message_bytes:
        return f"{size} bytes are too large for the dead letter topic {info.name!r}"
    if letter.row[1] is None and info.settings.compacts:
        return f"the dead letter topic {info.name!r} is compacted, and the message has no key"
    return ""


async def _bury(
    session: SubscriptionSession, letters: Sequence[_Letter], info: TopicInfo, deadline: float
) -> None:
    """Write and settle letters in one transaction. After an error it is aborted, at once or by its
    timeout."""
    calls = session.calls
    name = transactional_id(calls, session.opened.token)
    client, timeout_ms = session.client, round(BURY_S * 1000)
    identity = await transaction_calls.begin_producer(
        calls.cluster, name, timeout_ms=timeout_ms, client=client, deadline=deadline
    )
    places = {TopicPartition(info.name, one.partition) for one in letters}
    places.add(await calls.place(deadline))
    await transaction_calls.join(calls.cluster, name, identity, places, deadline)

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
    rows = tuple(Letter(*one.burial.lease[:3]) for one in letters)
    request = BuryMessages(*session.key, *identity, rows, len(_lost(session, letters)))
    mine = (await session.calls.ask(request, deadline)).messages
    found = {(one.log, one.offset) for one in mine}
    return [one for one in letters if one.burial.lease[:2] in found]


async def _write(
    session: SubscriptionSession,
    letters: Sequence[_Letter],
    info: TopicInfo,
    name: str,
    identity: Identity,
    deadline: float,
) -> None:
    async def join(places: list[TopicPartition]) -> None:
        """Do nothing, because all partitions are registered already."""

    within = InTransaction(name, *identity, join, {})
    accumulator = Accumulator(session.calls.cluster, ProducerOptions(), within=within)
    try:
        await accumulator.sender.start(deadline)
        stored = {
            (await accumulator.add(info, one.partition, one.row, deadline))[0]: None
            for one in letters
        }
        accumulator.close_batches()
        await asyncio.gather(*(batch.waiter(0) for batch in stored))
    finally:
        await accumulator.close()
