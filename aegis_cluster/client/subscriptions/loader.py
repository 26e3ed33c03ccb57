"""Reads the records that the coordinator has locked for a consumer, and decodes them as messages.

Records that the program must not get are settled here: expired and cancelled tasks, records that
cannot be decoded, and records that retention or compaction has removed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from itertools import repeat
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.client.message import now_ms
from aegis_cluster.client.subscriptions.holdings import (
    LockedMessages,
    MessageLock,
    ReceivedBatch,
)
from aegis_cluster.client.subscriptions.overdue import renew_names
from aegis_cluster.client.subscriptions.record_reader import RecordReader, number_of
from aegis_cluster.client.subscriptions.replay import meant_for
from aegis_cluster.client.subscriptions.settling import (
    EXPIRE,
    FATAL_ERRORS,
    RELEASE,
    REPLACED,
    SETTLE_TIMEOUT_S,
    SettleDecision,
)
from aegis_cluster.client.subscriptions.task_runs import TaskRun
from aegis_cluster.errors import AegisError, CorruptRecord
from aegis_cluster.limits import SUBSCRIPTION_REASON_CHARS_MAX
from aegis_cluster.wire.partitioner import key_hash
from aegis_cluster.wire.task_header import key_digest

if TYPE_CHECKING:
    from aegis_cluster.client.read.typed import TypedDecoder
    from aegis_cluster.client.subscriptions.calls import ConsumerKey, SubscriptionCalls
    from aegis_cluster.client.subscriptions.notices import ConsumerWarnings
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.messages.subscriptions import DeliveredRun, OpenReply
    from aegis_cluster.wire.records import Record

PUT_OFF_MS: Final = 2_000
"""A message that cannot be read now is delivered again after this time."""
TRY_S: Final = 0.25
"""The timeout for a partition that could not be read before."""
LONG_TRY_EVERY: Final = 8
"""One in so many of these attempts gets the usual time, because the network may be slow."""

Screen = Callable[[Any, bool], str]
"""A function that says why the program cannot take a message, or returns "". If the flag is false,
it may leave costly checks to the handler."""


class PendingLetter(NamedTuple):
    """A message to write to the dead letter topic.

    record: None if it no longer exists.
    error, trace: why its last attempt has failed, as far as that is known.
    """

    lock: MessageLock
    record: Record | None
    error: str = ""
    trace: str = ""


class MessageLoader:
    """Loads the messages of one consumer, and adds them to those that wait for its program.

    `make` builds a message, `virtual_time_ms` applies a test's clock, `settle_soon` queues an
    acknowledgement or release, and `lose` handles messages that retention has removed.
    """

    def __init__(
        self,
        calls: SubscriptionCalls,
        opened: OpenReply,
        key: ConsumerKey,
        reader: RecordReader,
        held: LockedMessages,
        notices: ConsumerWarnings,
        *,
        make: Callable[[int, MessageLock, Record], Any],
        typed: TypedDecoder | None,
        virtual_time_ms: Callable[[int], int],
        find_cancelled: Callable[[LogId, Sequence[Record]], Awaitable[set[int] | None]] | None,
        settle_soon: Callable[[SettleDecision, Sequence[MessageLock]], None],
        lose: Callable[[Sequence[MessageLock]], None],
        decline: Callable[[MessageLock, str], None],
    ) -> None:
        self._calls = calls
        self._opened = opened
        self._key = key
        self.reader = reader
        self._held = held
        self._notices = notices
        self._settle_soon = settle_soon
        self._lose = lose
        self._decline = decline
        self.screen: Screen | None = None
        self._loop = asyncio.get_running_loop()
        self._find_cancelled = find_cancelled
        """A function that returns the offsets to leave out, while another queue keeps the states of
        the tasks."""
        self.observes_tasks = False
        """Whether it has met tasks that another queue runs."""
        self._time_at = virtual_time_ms
        self._make = make
        self._typed = typed
        self._unreadable: dict[LogId, tuple[float, int]] = {}
        """Partitions that could not be read: the time of the next attempt, and how many failed."""
        self.extended_at = 0.0
        """When the locks of unread messages were last extended."""
        self.on_undecodable: Callable[[str, BaseException], None] = lambda *_: None

    async def load(self, run: DeliveredRun, since: float, *, has_tasks: bool) -> None:
        """Read the messages of a run, so that they wait for the program."""
        now = self._loop.time()
        partition = self.partition_of(run.log)
        again_at, failures = self._unreadable.get(run.log, (now, 0))
        if now < again_at:
            self._put_off(run)
            return
        deadline = now + TRY_S if failures % LONG_TRY_EVERY else self._held.late_at(since)
        try:
            records = await self.reader.read(run.log, run.first, run.end, deadline)
            if self._typed is not None:
                await self._typed.prepare(self._calls.topic, records, deadline)
            if has_tasks:
                # Keep the IDs of tasks known that the queue has held beyond the topic's retention.
                await renew_names(self._calls, self._key, run.log, records, deadline)
            cancelled = None
            if self._find_cancelled is not None and not has_tasks:
                cancelled = await self._find_cancelled(run.log, records)
                self.observes_tasks |= cancelled is not None
        except FATAL_ERRORS:
            raise
        except AegisError as error:
            self._notices.failed(error)
            self._unreadable[run.log] = self._loop.time() + PUT_OFF_MS / 1000, failures + 1
            self._put_off(run)
            return
        self._unreadable.pop(run.log, None)
        # Leave out dead letters that were replayed for other subscriptions.
        records = meant_for(self._calls, records)
        usable = self._without_keys(run, records) if run.lacks_keys else records
        if cancelled:
            skipped = locks_of(
                run, (record.offset for record in usable if record.offset in cancelled)
            )
            self._held.settled(skipped, self._loop.time())
            self._settle_soon(EXPIRE, skipped)
            usable = [record for record in usable if record.offset not in cancelled]
        locks = locks_of(run, (record.offset for record in usable))
        try:
            messages = list(map(self._make, repeat(partition), locks, usable))
        except CorruptRecord:
            locks, messages = self._decodable(partition, locks, usable)
        if run.tries:
            for message in messages:
                message.tries = run.tries
        if has_tasks:
            locks, messages = self._with_tasks(run, records, locks, messages)
        if self.screen is not None:
            locks, messages = self._screened(self.screen, messages)
        announced = 0 if run.unseen else len(locks)
        since = max(since, self.extended_at)
        self._held.add(
            ReceivedBatch(since, locks, messages, run.alone, announced, suspect=run.suspect)
        )
        if len(records) != run.end - run.first:
            there = {record.offset for record in records}
            start = self.reader.start_of(run.log)
            gone = [lock for lock in locks_of(run) if lock.offset not in there]
            self._lose([lock for lock in gone if lock.offset < start])
            # Compaction has replaced the others by later records, which are delivered. Or they
            # are replays of other subscriptions.
            self._settle_soon(REPLACED, [lock for lock in gone if lock.offset >= start])

    def has_expired(self, task: TaskRun) -> bool:
        expires_ms = task.header.terms.expires_ms
        return expires_ms is not None and expires_ms <= self._time_at(now_ms())

    def _with_tasks(
        self,
        run: DeliveredRun,
        records: Sequence[Record],
        locks: Sequence[MessageLock],
        messages: Sequence[Any],
    ) -> tuple[list[MessageLock], list[Any]]:
        """Let messages know their tasks. Returns those that have not expired, with their locks."""
        topic = self._calls.cluster.metadata.topic(self._calls.topic)
        by_offset = {record.offset: record for record in records}
        kept = []
        left = []
        expired = []
        for lock, message in zip(locks, messages, strict=True):
            message.task = task = TaskRun.of(topic, lock.log, by_offset[lock.offset])
            if task is not None and run.replayed:
                task.header = task.header.without_expiry()
            if task is not None and self.has_expired(task):
                expired.append(lock)
            else:
                kept.append(lock)
                left.append(message)
        self._held.settled(expired, self._loop.time())  # so that more are fetched at once
        self._settle_soon(EXPIRE, expired)
        return kept, left

    def _screened(
        self, screen: Screen, messages: Sequence[Any]
    ) -> tuple[list[MessageLock], list[Any]]:
        rules = self._opened.rules
        # A message that reaches its handler uses up a start.
        is_thorough = bool(rules.rate_limit or rules.rate_limit_per_key)
        taken = []
        for message in messages:
            if why := screen(message, is_thorough):
                self._decline(message.lock, why)
            else:
                taken.append(message)
        return [message.lock for message in taken], taken

    def _without_keys(self, run: DeliveredRun, records: Sequence[Record]) -> list[Record]:
        """Return the records without a key, and give the others back with theirs. The coordinator
        then delivers those within the limits and the order of their keys."""
        for record in records:
            if (key := record.key) is not None:
                naming = RELEASE._replace(key=key_hash(key), digest=key_digest(key))
                self._settle_soon(naming, locks_of(run, [record.offset]))
        return [record for record in records if record.key is None]

    def _decodable(
        self, partition: int, locks: Sequence[MessageLock], records: Sequence[Record]
    ) -> tuple[list[MessageLock], list[Any]]:
        """The messages that can be decoded, with their locks. The others get no further try, since
        it would end the same."""
        good = []
        messages = []
        for lock, record in zip(locks, records, strict=True):
            try:
                messages.append(self._make(partition, lock, record))
                good.append(lock)
            except CorruptRecord as error:
                self._notices.undecodable(partition, lock.offset, error)
                self.on_undecodable(f"{self._calls.topic}/{partition}@{lock.offset}", error)
                reason = f"CorruptRecord: {error}"[:SUBSCRIPTION_REASON_CHARS_MAX]
                self._settle_soon(SettleDecision("nack", reason=reason, is_final=True), [lock])
        return good, messages

    def _put_off(self, run: DeliveredRun) -> None:
        """Give messages back for a later delivery, so that a partition without a leader does not
        delay the others."""
        self._settle_soon(SettleDecision("release", PUT_OFF_MS), locks_of(run))

    def partition_of(self, log: LogId) -> int:
        """The partition of a log; -1 if the topic no longer has it."""
        info = self._calls.cluster.metadata.topics.get(self._calls.topic)
        partition = None if info is None else number_of(info, log)
        return -1 if partition is None else partition

    async def load_dead_letters(self, letters: Sequence[PendingLetter]) -> list[PendingLetter]:
        """Return the letters with their records, and release those that cannot be read now."""
        deadline = self._loop.time() + SETTLE_TIMEOUT_S
        dead_letters = []
        for letter in letters:
            lock = letter.lock
            try:
                records = await self.reader.read(lock.log, lock.offset, lock.offset + 1, deadline)
            except FATAL_ERRORS:
                raise
            except AegisError as error:
                self._notices.failed(error)
                self._settle_soon(RELEASE, [lock])
                continue
            dead_letters.append(letter._replace(record=records[0] if records else None))
        return dead_letters


def locks_of(run: DeliveredRun, offsets: Iterable[int] | None = None) -> list[MessageLock]:
    """The locks of a run's messages.

    offsets: only of these; None: of all.
    """
    offsets = range(run.first, run.end) if offsets is None else offsets
    return [MessageLock(run.log, offset, run.count, run.deliveries) for offset in offsets]
