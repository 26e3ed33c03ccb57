"""Reads the changes of selected tables from a change feed.

A named subscription is a consumer group of the feed's topic, so it continues where it stopped.
Changes are selected in the subscriber's process.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, Self

from aegis_cluster.basics.concurrency.failure import raise_unreported
from aegis_cluster.cdc.edits.subscriptions import SubscriptionPlanner
from aegis_cluster.cdc.envelope import change_from
from aegis_cluster.cdc.events import Operation, before_and_after
from aegis_cluster.cdc.names import is_table
from aegis_cluster.cdc.selection import CDCConfig
from aegis_cluster.cdc.table_settings import check_reader
from aegis_cluster.cdc.whole_tables import WholeTables
from aegis_cluster.client.connection.acl_advice import with_acl_hint
from aegis_cluster.client.connection.dry_run import end_dry_run_at
from aegis_cluster.client.delivery import AsyncItemIterator, DeliveryTracker
from aegis_cluster.client.message import Offset
from aegis_cluster.client.read.subscribe_config import AckMode, SubscribeConfig
from aegis_cluster.errors import AegisError, ConfigError, Misuse, TopicNotFound
from aegis_cluster.host import python_internals
from aegis_cluster.wire.copies import copy_value
from aegis_cluster.wire.messages.reports import READER, ConsumerIdentity, Report

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Timeout
    from aegis_cluster.cdc.events import ChangeEvent, ChangeSource
    from aegis_cluster.client.message import ReceivedMessage
    from aegis_cluster.client.plans import Planner
    from aegis_cluster.client.read.subscriber import Subscriber
    from aegis_cluster.engine import StreamingEngine

__all__ = ["CDCConfig", "ChangeSubscription", "ChangeTransaction"]

POLL_RECORDS: Final = 500
POLL_INTERVAL_S: Final = 1.0
"""The interval in seconds at which a waiting subscription checks whether the connector has
failed."""


@dataclass(frozen=True, slots=True)
class ChangeTransaction:
    """The changes of one transaction, or the rows of a snapshot's chunk."""

    changes: Sequence[ChangeEvent]
    _messages: Sequence[ReceivedMessage] = field(default=(), repr=False, compare=False)

    @property
    def transaction_id(self) -> str | None:
        """The source's transaction id, or None if it has none."""
        return self.changes[0].transaction_id

    def __iter__(self) -> Iterator[ChangeEvent]:
        return iter(self.changes)

    def __len__(self) -> int:
        return len(self.changes)

    async def ack(self) -> None:
        """Acknowledge all changes, so that a named subscription does not return them again."""
        for message in self._messages:
            await message.ack()


class ChangeSubscription:
    """Iterates over the changes of some tables, in order within each partition.

    It is an async context manager and an async iterator. It starts when it is entered, or with the
    first change that is requested.

    tables: names or patterns, with or without the schema.
    failure: returns the error that stopped the connector, or None.
    tables_now: returns the database's tables with their columns, to check names.
    check_tables: warns of tables that are not captured, and returns whether it could look.
    on_raised: called before that error is raised.
    """

    def __init__(
        self,
        engine: StreamingEngine,
        feed: str,
        tables: Sequence[str],
        config: CDCConfig,
        failure: Callable[[], BaseException | None],
        timeout: Timeout,
        *,
        tables_now: Callable[[], Awaitable[Mapping[ChangeSource, Sequence[str]]]] | None = None,
        check_tables: Callable[[], Awaitable[bool]] | None = None,
        on_raised: Callable[[], None] = lambda: None,
    ) -> None:
        self._engine = engine
        self._feed = feed
        self._tables = tables
        self._config = config
        self._failure = failure
        self._on_raised = on_raised
        self._tables_now = tables_now
        self._check_tables = check_tables
        if tuple(tables) == ("*",) and not config.masks and not config.columns:
            self._tables_now = None
        self._ack_mode = config.ack_mode or AckMode.AUTO
        reading = SubscribeConfig(
            group_id=config.name,
            start=config.start,
            ack_mode=self._ack_mode if config.name is not None else None,
        )
        self._fetched: deque[ReceivedMessage] = deque()
        self._changes: list[ChangeEvent] = []
        """The changes of an unfinished transaction."""
        self._messages: list[ReceivedMessage] = []
        """The records read for that transaction, which are acknowledged together."""
        self._has_transactions = False
        # Polled changes count as handled at the next poll, so a named subscription polls one at a
        # time.
        self._ahead = POLL_RECORDS if config.name is None else 1
        self._subscriber: Subscriber = engine.subscribe(feed, reading, timeout=timeout)
        self._planner = None if config.name is None else SubscriptionPlanner(feed, tables, config)
        self._has_joined = False
        self._reporting = contextlib.ExitStack()
        self.delivery: DeliveryTracker[Any] = self._subscriber.consumer.delivery
        """The records of the change or transaction that was returned last. The subscriber does not
        acknowledge them while they are unfinished. It is for this package."""

    async def __aenter__(self) -> Self:
        await self._check_names()
        await self._join()
        await self._subscriber.__aenter__()
        return self

    def _planners(self) -> Sequence[Planner]:
        """Return what `aegis plan` asks about a named subscription."""
        return [] if self._planner is None else [self._planner]

    async def _join(self) -> None:
        """Join the group of a named subscription. Raises `ConfigError` if it has another
        selection."""
        if self._has_joined or self._subscriber.is_closed:
            return
        if self._planner is None:
            await self._begin_anew()
            subject = ConsumerIdentity(READER, self._feed, "")
            reporter = self._engine.session.reporter
            self._reporting.enter_context(reporter.running(subject, self._as_report))
            self._has_joined = True
            return
        end_dry_run_at(self)
        engine = self._engine
        group = [self._config.name]
        async with with_acl_hint(engine.cluster, "consumer", topic=[self._feed], group=group):
            await self._planner.before_joining(engine, self._begin_anew)
        self._subscriber.consumer.member_prefix = self._planner.label.prefix
        self._subscriber.consumer.commit_note = self._planner.note
        try:
            await self._subscriber.consumer.start()
            await self._planner.after_joining(engine)
        except ConfigError:
            await self.close()
            raise
        self._has_joined = True

    def _as_report(self) -> Report:
        """Tell an erasure how far it has read, as a group does by its offsets."""
        return Report(offsets=tuple(sorted(self._subscriber.positions.items())))

    async def _begin_anew(self) -> None:
        """Ask for the rows that have expired, if it is to get all."""
        config = self._config
        has_snapshots = config.snapshot and Operation.INSERT in (config.operations or Operation)
        if has_snapshots and config.start == Offset.EARLIEST:
            with contextlib.suppress(TopicNotFound):  # the subscriber waits for it, or says so
                await WholeTables(self._engine, self._feed, self._tables).request()

    def _seen(self, change: ChangeEvent) -> ChangeEvent | None:
        """Return a change with the filters and masks applied, or None if it is left out."""
        if self._planner is not None and self._planner.was_delivered(change):
            return None
        return self._config.seen(change) if is_table(change.source, self._tables) else None

    async def __aexit__(self, kind: object = None, *_: object) -> None:
        await self.close()
        # Raise a background failure that the caller has not seen.
        raise_unreported(kind, self._subscriber.consumer.failure)

    async def close(self) -> None:
        """Stop reading. A waiting iteration ends."""
        self._fetched.clear()
        self._reporting.close()
        await self._subscriber.close()

    def __aiter__(self) -> AsyncIterator[ChangeEvent]:
        return AsyncItemIterator(self.delivery, self.__anext__, python_internals.calling_frame())

    async def __anext__(self) -> ChangeEvent:
        """Return the next change. Raises the errors of a topic's subscriber and, after the last
        change, the error that stopped the connector."""
        await self._take_back()
        while await self._fetch():
            message = self._fetched.popleft()
            try:
                change = await self._wanted(message)
            except BaseException:
                self.delivery.hand_over((message,))
                self.delivery.fail()
                raise
            if change is not None:
                self.delivery.hand_over((message,))
                return change
        raise StopAsyncIteration

    async def _check_names(self) -> None:
        if self._check_tables is not None and await self._check_tables():
            self._check_tables = None

    async def _take_back(self) -> None:
        """Return the last change or transaction again if the work on it was interrupted."""
        if self.delivery.is_interrupted:
            await asyncio.sleep(0)  # raises a cancellation that is still pending
        if not self._subscriber.is_closed:
            again: Sequence[Any] = self._subscriber.consumer.buffer.to_repeat()
            self._fetched.extendleft(reversed(again))

    async def _fetch(self) -> bool:
        """Wait until `_fetched` has a message. Returns False if the subscription is closed."""
        if self._tables_now is not None:
            await self._check_names()
            there: Mapping[ChangeSource, Sequence[str]] = {}
            # Names are checked only if a connector has reported the tables.
            with contextlib.suppress(AegisError):
                there = await self._tables_now()
            check_reader(self._tables, self._config, there)
            self._tables_now = None
        await self._join()
        while not self._fetched:
            if self._subscriber.is_closed:
                return False
            failure = self._failure()
            self._fetched.extend(await self._subscriber.poll(self._ahead, timeout=POLL_INTERVAL_S))
            self.delivery.clear()  # the program has none of them yet
            if failure is not None and not self._fetched:
                self._on_raised()
                raise failure
        return True

    def transactions(self) -> AsyncIterator[ChangeTransaction]:
        """Iterate over the source's transactions in commit order, each with its selected changes.
        Transactions without a selected change are skipped.

        SQLite's triggers cannot distinguish transactions, so several of them may be returned as
        one. Each transaction is held in memory as a whole. Raises `Misuse` for a feed of several
        partitions, which do not keep the source's order, and for a named subscription without
        `AckMode.MANUAL`.
        """
        return AsyncItemIterator(self.delivery, self._next_transaction, None)

    async def _next_transaction(self) -> ChangeTransaction:
        """Return the next transaction. After a cancellation, the next call continues the same one.
        Raises `StopAsyncIteration` if the subscription is closed."""
        await self._check_transactions()
        await self._take_back()
        changes = self._changes
        messages = self._messages
        while await self._fetch():
            change = _change_in(self._fetched[0])
            if change is None:
                messages.append(self._fetched.popleft())
                continue
            if changes and change.transaction_id != changes[-1].transaction_id:
                return self._taken()  # its last change, which marks the end, was filtered out
            seen = self._seen(change)
            messages.append(self._fetched.popleft())
            if seen is not None:
                changes.append(seen)
            if change.is_last and changes:
                return self._taken()
            if change.is_last:
                await ChangeTransaction((), tuple(messages)).ack()  # the caller never sees it
                messages.clear()
        raise StopAsyncIteration

    def _taken(self) -> ChangeTransaction:
        transaction = ChangeTransaction(tuple(self._changes), tuple(self._messages))
        self.delivery.hand_over(tuple(self._messages))
        self._changes.clear()
        self._messages.clear()
        return transaction

    async def _check_transactions(self) -> None:
        if self._has_transactions:
            return
        if self._config.name is not None and self._ack_mode is not AckMode.MANUAL:
            raise Misuse(
                "Cannot read the transactions of a named subscription that acknowledges by itself."
                " Give ack_mode=AckMode.MANUAL, and call each transaction's ack()."
            )
        if len(await self._engine.offsets(self._feed)) > 1:
            raise Misuse(
                f"Cannot read transactions from {self._feed}, which has several partitions. Use a"
                " feed with one partition."
            )
        self._has_transactions = True

    async def _wanted(self, message: ReceivedMessage) -> ChangeEvent | None:
        change = _change_in(message)
        seen = None if change is None else self._seen(change)
        if seen is None and self._ack_mode is AckMode.MANUAL:
            await message.ack()  # the caller never sees it
        return seen


def _change_in(message: ReceivedMessage) -> ChangeEvent | None:
    """A program may change the arrays in a row, and then get the same message again."""
    change = change_from(message)
    for row in () if change is None else before_and_after(change):
        if isinstance(row, dict):
            row.update(copy_value(row))
    return change
