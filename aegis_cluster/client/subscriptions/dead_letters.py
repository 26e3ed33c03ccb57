"""Writes dead letters, in one transaction with the acknowledgement of their messages.

The idea: the coordinator chooses a consumer to write dead letters. This consumer takes over the
subscription's transactional id, which aborts an open transaction of an earlier consumer. It adds
the acknowledgement of the messages to the transaction, writes the letters, and commits. So either a
message stays in the subscription, or its letter is stored, but never both or neither.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple

from aegis_cluster.client.publish.partitioners import with_partitioner
from aegis_cluster.client.subscriptions import letter_headers
from aegis_cluster.client.subscriptions.overdue import report_names
from aegis_cluster.client.subscriptions.settling import RELEASE, SettleDecision
from aegis_cluster.client.subscriptions.settling_transaction import WRITE_S, transact
from aegis_cluster.client.subscriptions.task_runs import TaskRun
from aegis_cluster.errors import AegisError, Forbidden, InvalidTopic, TopicNotFound
from aegis_cluster.limits import SUBSCRIPTION_REASON_CHARS_MAX
from aegis_cluster.wire.batch import encode_batch
from aegis_cluster.wire.messages.subscriptions import NO_RESULT, DeadLetterEntry, SettleDeadLetters
from aegis_cluster.wire.payload import TASK_HEADER, without_wrong_headers

if TYPE_CHECKING:
    from aegis_cluster.client.subscriptions.holdings import MessageLock
    from aegis_cluster.client.subscriptions.loader import PendingLetter
    from aegis_cluster.client.subscriptions.session import SubscriptionSession
    from aegis_cluster.wire.batch import Row
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.messages.transactions import ProducerIdAndEpoch


class _Letter(NamedTuple):
    original: PendingLetter
    row: Row
    partition: int


async def write_dead_letters(
    session: SubscriptionSession, dead_letters: Sequence[PendingLetter]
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
        if any(it.record is not None and it.record.key is not None for it in dead_letters):
            info = await with_partitioner(session.calls.cluster, info, deadline)
    except (TopicNotFound, Forbidden, InvalidTopic) as error:
        for original in dead_letters:
            _park(session, original, str(error))
        return
    except AegisError:
        session.settle_soon(RELEASE, locks)
        return
    letters = _letters(session, dead_letters, info)
    if not letters:
        return
    partitions = {letter.partition for letter in letters}
    settle = partial(_settle_within, session, letters, deadline)
    try:
        if session.has_tasks:
            await _keep_names(session, dead_letters, deadline)
        await transact(session.calls, session.opened.token, info, partitions, settle, deadline)
    except AegisError as error:
        session.settle_soon(RELEASE, [letter.original.lock for letter in letters])
        session.notices.waits(f"Its dead letters cannot be written: {error}")
        return
    for lock in _lost(session, letters):
        session.report_lost([lock])
    for original, _, _ in letters:
        if original.error == NO_RESULT:  # so no worker has logged it
            partition = session.loader.partition_of(original.lock.log)
            session.notices.abandoned(partition, original.lock.offset, info.name)


async def _keep_names(
    session: SubscriptionSession, dead_letters: Sequence[PendingLetter], deadline: float
) -> None:
    """Let the IDs of failed tasks stay known, although retention may remove their messages."""
    in_order = sorted(dead_letters, key=attrgetter("lock"))
    for log, of_log in groupby(in_order, key=attrgetter("lock.log")):
        records = [letter.record for letter in of_log if letter.record is not None]
        await report_names(session.calls, session.key, log, records, deadline)


def _park(session: SubscriptionSession, original: PendingLetter, why: str) -> None:
    """Park a message whose letter cannot be written, with its error after that reason."""
    reason = "; ".join(filter(None, (why, original.error)))[:SUBSCRIPTION_REASON_CHARS_MAX]
    session.settle_soon(SettleDecision("park", reason=reason), [original.lock])


def _lost(session: SubscriptionSession, letters: Sequence[_Letter]) -> list[MessageLock]:
    """The messages of these letters that retention has removed."""
    gone = [letter.original.lock for letter in letters if letter.original.record is None]
    return [lock for lock in gone if lock.offset < session.loader.reader.start_of(lock.log)]


def _letters(
    session: SubscriptionSession, dead_letters: Sequence[PendingLetter], info: TopicInfo
) -> list[_Letter]:
    """Create the dead letters. Messages that the topic would never accept are parked instead."""
    letters = []
    for original in dead_letters:
        letter = _letter(session, original, info)
        if original.trace and _why_unwritable(letter, info):
            letter = _letter(session, original._replace(trace=""), info)
        reason = _why_unwritable(letter, info)
        if reason:
            _park(session, original, reason)
        else:
            letters.append(letter)
    return letters


def _letter(session: SubscriptionSession, original: PendingLetter, info: TopicInfo) -> _Letter:
    """Create a dead letter: the original message, with its position in additional headers."""
    lock, record, error, trace = original
    where: list[tuple[str, bytes | None]] = [
        (letter_headers.TOPIC, session.calls.topic.encode()),
        (letter_headers.PARTITION, str(session.loader.partition_of(lock.log)).encode()),
        (letter_headers.OFFSET, str(lock.offset).encode()),
        (letter_headers.SUBSCRIPTION, session.calls.name.encode()),
        (letter_headers.DELIVERIES, str(lock.deliveries).encode()),
        (letter_headers.ORIGIN, f"{session.opened.token} {lock.log}".encode()),
    ]
    why = (letter_headers.ERROR, error), (letter_headers.TRACEBACK, trace)
    where += [(name, text.encode()) for name, text in why if text]
    count = len(info.partitions)
    if record is None:
        row: Row = (0, None, None, [*where, (letter_headers.LOST, b"1")])
        return _Letter(original, row, lock.offset % count)
    topic = session.calls.cluster.metadata.topic(session.calls.topic)
    if (task := TaskRun.of(topic, lock.log, record)) is not None:
        where.append((letter_headers.TASK, task.id.encode()))
        if session.has_tasks:
            header = task.header.without_expiry().encode()
            where.append((letter_headers.TASK_OPTIONS, header.hex().encode()))
    # A dead letter may fail again, and must not keep the error of its first failure. Nor is
    # the letter of a task a task itself.
    added = [
        header
        for header in record.headers
        if header[0] not in (letter_headers.ERROR, letter_headers.TRACEBACK, TASK_HEADER)
    ]
    # The letter of a damaged message can be read.
    added = without_wrong_headers(record.value, added)
    row = (record.timestamp_ms, record.key, record.value, [*added, *where])
    keyless = lock.offset % count
    return _Letter(original, row, keyless if record.key is None else info.partition_for(record.key))


def _why_unwritable(letter: _Letter, info: TopicInfo) -> str:
    """The reason why the topic would never accept a letter; "" if there is none."""
    size = len(encode_batch([letter.row]))
    if size > info.settings.max_message_bytes:
        return f"{size} bytes are too large for the dead letter topic {info.name!r}"
    if letter.row[1] is None and info.settings.compacts:
        return f"the dead letter topic {info.name!r} is compacted, and the message has no key"
    return ""


async def _settle_within(
    session: SubscriptionSession,
    letters: Sequence[_Letter],
    deadline: float,
    identity: ProducerIdAndEpoch,
) -> list[tuple[int, Row]]:
    """Add the acknowledgement of the messages to the transaction. Returns the letters whose
    messages this consumer may still settle."""
    rows = tuple(DeadLetterEntry(*letter.original.lock[:3]) for letter in letters)
    request = SettleDeadLetters(*session.key, *identity, rows, len(_lost(session, letters)))
    allowed = (await session.calls.ask(request, deadline)).messages
    granted = {(message.log, message.offset) for message in allowed}
    return [
        (partition, row) for original, row, partition in letters if original.lock[:2] in granted
    ]
