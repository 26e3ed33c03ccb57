"""Copies a source's changes into its feed, without loss or duplicates.

The connector fences the feed against older connectors, reads the last position of each partition,
and starts the source before all of them. Changes that a partition already has are skipped. Each
frame carries the position of its last change, so records and position are stored together or not at
all. A batch is confirmed to the source once all partitions have it.

Changes in memory are bounded: one batch is being sent while the next ones are read. A connector
that lost its lease stops. If it has not noticed the loss, the feed refuses its changes.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
import uuid
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.concurrency.backoff import Backoff, Pauses
from aegis_cluster.basics.concurrency.failure import Failure
from aegis_cluster.basics.concurrency.tasks import Tasks, meanwhile
from aegis_cluster.cdc.bad_changes import BadChange, Skips, how_to_skip
from aegis_cluster.cdc.catalog_keeper import CatalogKeeper, as_in_feed
from aegis_cluster.cdc.column_filter import Tracker
from aegis_cluster.cdc.consistency import COMPLETE, mark_consistent
from aegis_cluster.cdc.control_topic import newest, store
from aegis_cluster.cdc.envelope import rows_of
from aegis_cluster.cdc.feed_log import FeedLog
from aegis_cluster.cdc.record_size import fitted
from aegis_cluster.cdc.snapshot_notes import NotedSnapshots
from aegis_cluster.cdc.source import PartitionPoint, SourceBatch
from aegis_cluster.cdc.source_order import BATCH_ENDS, batch_ends
from aegis_cluster.cdc.verify.checkpoints import Checkpoints, feed_ends
from aegis_cluster.cdc.verify.holds import Holds
from aegis_cluster.client.leases import Leases
from aegis_cluster.errors import (
    AegisError,
    FeedFenced,
    LeaseHeld,
    LeaseLost,
    OutcomeUnknown,
)
from aegis_cluster.ids import origin_of
from aegis_cluster.wire.batch import BatchBuilder
from aegis_cluster.wire.feed_writers import inherited_at, is_as_restored
from aegis_cluster.wire.messages.reports import Report, Subject
from aegis_cluster.wire.partitioner import partitions_for

if TYPE_CHECKING:
    from aegis_cluster.cdc.consistency import Consistency
    from aegis_cluster.cdc.envelope import EncodedChange
    from aegis_cluster.cdc.events import ChangeSource
    from aegis_cluster.cdc.names import Tables
    from aegis_cluster.cdc.source import Source
    from aegis_cluster.client.leases import Lease
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.messages.feeds import FeedPosition

FRAME_BYTES: Final = 6 << 20
"""The size at which a partition's part of a batch is split into frames. A snapshot's chunk fits
into one frame with its mark. Otherwise some of its rows would be repeated after a crash."""
ROW_BYTES: Final = 64
"""The approximate size of a record without key and value."""
BATCHES_MAX: Final = 64
"""The most batches that are read ahead, however small they are."""
LEASE_TTL_S: Final = 6.0
LEASE_WAIT_S: Final = 3.0
"""The timeout of one attempt to acquire the lease."""
TEND_S: Final = 10.0
"""The interval between checks of the log that the database keeps for the connector."""
COPIES: Final = "copies"
"""The kind of the message in the control topic that has `Copies.stored`."""
HANGING_S: Final = 30.0
"""Even an idle source gives a batch every moment. Without one for this long, the report says so."""
WARNINGS_SHOWN: Final = 10
RESTARTS: Final = Backoff(0.2, 5.0)

log = logging.getLogger(__name__)


@dataclass(slots=True)
class ConnectorState:
    """The status of a connector.

    role: `"starting"`, `"running"`, `"waiting"` (another process holds the lease) or `"stopped"`.
    is_current: whether it has read all changes so far.
    changes: the number of changes sent since it started.
    last_ms: the source's time of the newest one.
    error: the last failure, after which it retries.
    warning: all problems that last, such as a table that is not captured, or too much log that the
        database keeps for it.
    verified: the result of the last regular verification, with `verdict`, `wrong` (a number of
        rows), `tables`, `reason` and `time_ms`.
    """

    role: str = "starting"
    is_current: bool = False
    changes: int = 0
    last_ms: int = 0
    error: str | None = None
    warning: str | None = None
    verified: dict[str, Any] | None = None


def lease_name(feed: str) -> str:
    return f"cdc/{feed}"


def identity_of(engine: StreamingEngine, feed: str) -> str:
    """Return a name for a feed that is unique among clusters."""
    return f"{origin_of(engine.cluster.metadata.cluster_id)}/{feed}"


class Connector:
    """Runs until it is cancelled, or fails with an error that a retry would not solve.

    skip: ids and patterns of bad changes to skip.
    """

    def __init__(
        self,
        engine: StreamingEngine,
        source: Source,
        info: TopicInfo,
        *,
        buffer_size: int,
        tracker: Tracker | None = None,
        skip: Sequence[str] = (),
    ) -> None:
        self.state = ConnectorState()
        self.subject = Subject("connector", info.name, "")
        self.last_error: AegisError | None = None
        """The one after which it has last retried."""
        self._batch_at = 0.0
        self._warnings: dict[str, str] = {}
        self._skips = Skips(engine, info.name, skip)
        self._feed_key = f"{info.name}/{info.identity}"
        """Differs for a feed that was deleted and created again."""
        self._originals: Mapping[ChangeSource, ChangeSource] = {}
        self._stored_copies: object = None
        self.on_change: Callable[[], None] = lambda: None
        """Called when `state.role` or `state.error` has changed."""
        self.helpers = Failure(f"A helper of feed {info.name}", log, engine.session.failures)
        """The failure of commands, verifications or checks, without which the capture goes on."""
        self.helpers.on_change = lambda failure: self.show("helpers", failure)
        self._engine = engine
        self.source = source
        self._info = info
        self._tracker = tracker or Tracker(info.name, {})
        source.on_tables = self._take_tables
        self.checkpoints = Checkpoints(engine, source, info.name, self._tracker)
        self.holds = Holds(source, self.checkpoints)
        self.snapshots = NotedSnapshots(engine, source, info, self.checkpoints)
        # Up to four batches are in memory: being read, waiting, merged, and being sent.
        self._rows_max = max(1, buffer_size // 4)

    @property
    def tables(self) -> Mapping[ChangeSource, Sequence[str]]:
        """The database's tables with their columns; empty until the source has reported them."""
        return self._tracker.settings.tables

    def _take_tables(self, tables: Tables) -> None:
        """Note what the source reports, in its thread."""
        self._tracker.settings.look(tables)
        catalog = tables.catalog and as_in_feed(tables.catalog, self._tracker.settings)
        if catalog not in (None, self.checkpoints.catalog):
            self.checkpoints.catalog = catalog

    @property
    def warnings(self) -> list[str]:
        """The problems that last."""
        of_source = getattr(self.source, "warnings", {})
        return [*self._warnings.values(), *of_source.copy().values()]

    def as_report(self) -> Report:
        state = self.state
        report = Report(writes=(self._info.name,), source=getattr(self.source, "_place", ""))
        if state.role == "waiting":
            report.state = "standby"
        elif state.role != "running":
            report.state = "waiting" if state.error else "starting"
            report.problem = state.error or ""
        elif (idle_s := self._engine.cluster.now() - self._batch_at) > HANGING_S:
            report.lag_ms = round(1000 * idle_s)
            report.state = "waiting"
            report.problem = "It waits for an answer of its database, or of its feed."
        elif state.is_current:
            report.lag_ms = 0
        elif state.last_ms:
            report.lag_ms = max(1, time.time_ns() // 1_000_000 - state.last_ms)
        return report

    def warn(self, subject: str, warning: str | None) -> None:
        """Set the warning about a subject; None: it has ended."""
        if warning is None:
            self._warnings.pop(subject, None)
        else:
            if subject not in self._warnings:
                log.warning("Feed %s: %s", self._info.name, warning)
            self._warnings[subject] = warning
        self._show_warnings()

    def show(self, subject: str, failure: Failure) -> None:
        """Have a warning while other work on this feed has failed."""
        if failure.reason:
            self._warnings[subject] = failure.reason  # first, since it is logged already
        self.warn(subject, failure.reason or None)

    def _show_warnings(self) -> None:
        warnings = self.warnings
        if len(warnings) > WARNINGS_SHOWN:
            warnings[WARNINGS_SHOWN:] = [f"The log has {len(warnings) - WARNINGS_SHOWN} more."]
        self.state.warning = " ".join(warnings) or None

    async def run(self) -> None:
        """Copy changes until cancelled. Raises errors that a retry would not solve, such as
        `SourceError` and `TopicNotFound`."""
        wishes = self.snapshots.grant_wishes(lambda: self.state.role == "running")
        helpers = self._tend(), wishes, self.snapshots.end_notes()
        async with meanwhile(*helpers, on_failure=self.helpers.report):
            await self._run()

    async def _run(self) -> None:
        pauses = Pauses(RESTARTS)
        while True:
            sent = self.state.changes
            try:
                await self._run_once()
            except LeaseHeld as error:
                holder = error.details.get("holder", "another process")
                self._set_role("waiting", f"{holder} has the lease; taking over when it ends.")
                pauses.reset()  # to take over soon
            except AegisError as error:
                if not error.retriable and not isinstance(error, _TRY_AGAIN):
                    raise
                self._engine.session.reporter.error(self.subject, error)
                self.last_error = error
                self._set_role("starting", str(error))
            if self.state.changes > sent:
                pauses.reset()
            await pauses.wait()

    async def _tend(self) -> None:
        """Limit the log that the database keeps, even while the feed is unavailable."""
        tend = getattr(self.source, "tend", None)
        while tend is not None:
            await asyncio.sleep(TEND_S)
            if self.state.role == "waiting":
                continue  # the holder of the lease does it
            with contextlib.suppress(AegisError):  # the next check retries
                self.warn("log", await tend())

    def _set_role(self, role: str, error: str | None = None) -> None:
        if (role, error) != (self.state.role, self.state.error):
            self.state.role = role
            self.state.error = error
            if error is not None:
                log.info("The connector of feed %s: %s", self._info.name, error)
            self.on_change()

    async def _run_once(self) -> None:
        if self._engine.is_exclusive:
            await self._hold(None)
            return
        leases = Leases(self._engine.cluster)
        name = lease_name(self._info.name)
        lease = await leases.acquire(
            name, ttl=LEASE_TTL_S, holder=f"feed {self._info.name}", timeout=LEASE_WAIT_S
        )
        async with lease, meanwhile(self._hold(lease), lease.lost()) as (working, losing):
            await asyncio.wait({working, losing}, return_when=asyncio.FIRST_COMPLETED)
            if not working.done():
                raise LeaseLost(f"The lease of {name!r} has ended.")
            await working

    async def _hold(self, lease: Lease | None) -> None:
        """Copy changes until an error occurs."""
        feed = FeedLog(self._engine.cluster, self._info)
        # A lease's token may depend on the clock, which can be set back.
        before = await feed.read(self._engine.deadline(None))
        epoch = max(point.epoch for point in before) + 1
        if lease is not None:
            epoch = max(epoch, lease.token)
        fenced = await feed.fence(epoch, uuid.uuid4().hex[:16], self._engine.deadline(None))
        points = list(map(_point_of, fenced))
        identity = identity_of(self._engine, self._info.name)
        await self._load_copies()
        try:
            await self.source.open(identity, points, self._rows_max)
            keeper = CatalogKeeper(self._engine, feed, self.warn)
            await keeper.note(self.checkpoints.catalog)
            self._set_role("running")
            await self._copy(_Sender(self._engine, feed, points, self._skips), keeper, lease)
        finally:
            with contextlib.suppress(AegisError):
                await self.source.close()

    async def _copy(self, sender: _Sender, keeper: CatalogKeeper, lease: Lease | None) -> None:
        """Send each batch while the next ones are read."""
        ahead = _Ahead(self.checkpoints, self._rows_max)
        try:
            while True:
                self._batch_at = self._engine.cluster.now()
                if not keeper.is_settled:
                    self.checkpoints.want()
                batch = self.checkpoints.passing(self._tracker.tracked(await ahead.take()))
                await self._save_copies()
                if lease is not None:
                    lease.check()
                await keeper.note(self.checkpoints.catalog)
                batch = await self.holds.passing(batch, sender.send)
                await sender.send(batch)
                await sender.confirm(self.source, batch)
                await keeper.settle(batch.checkpoint and batch.checkpoint.catalog)
                self._note(batch, is_settled=keeper.is_settled)
                await self.checkpoints.sent(batch)
        finally:
            self.checkpoints.interrupt()
            self.holds.interrupt()
            await ahead.close()

    async def _load_copies(self) -> None:
        settings = self._tracker.settings
        stored = await newest(self._engine, COPIES, self._info.name) if settings.hides else {}
        if message := stored.get(self._feed_key):
            settings.copies.restore(message.payload)
            self._stored_copies = message.payload

    async def _save_copies(self) -> None:
        """Store which tables are copies, and warn of them, if the tables have changed."""
        settings = self._tracker.settings
        originals = settings.copies.originals
        if originals is self._originals or not settings.hides:
            return
        stored = settings.copies.stored()
        if stored is not None and stored != self._stored_copies:
            await store(self._engine, COPIES, self._feed_key, stored)
        for copy in self._originals.keys() - originals.keys():
            self.warn(f"copy {copy}", None)
        for copy, original in originals.items():
            self.warn(
                f"copy {copy}",
                f"Table {copy.full_name} is left out, since it looks like a copy of"
                f" {original.full_name}, which hides columns. To capture it, give it settings of"
                " its own, and request a snapshot.",
            )
        self._originals = originals
        self._stored_copies = stored

    def _note(self, batch: SourceBatch, *, is_settled: bool) -> None:
        if count := self._skips.count:
            self.warn("skips", f"Bad changes were skipped: {count}; `aegis cdc status` lists them.")
        self._show_warnings()
        if batch.changes:
            self.state.changes += len(batch.changes)
            self.state.last_ms = batch.changes[-1].ts_ms
        if self.state.is_current != (is_current := is_settled and not batch.more):
            self.state.is_current = is_current
            self.on_change()


_TRY_AGAIN: Final = (FeedFenced, LeaseLost, OutcomeUnknown)
"""The connector retries after these errors, as after retriable ones."""


class _Ahead:
    """Reads batches while the connector sends, and merges those that are waiting. So a slower feed
    gets larger and fewer frames."""

    def __init__(self, source: Checkpoints, rows_max: int) -> None:
        self.source = source
        self._rows_max = rows_max
        self._batches: deque[SourceBatch] = deque()
        self._rows = 0
        self._news = asyncio.Event()
        self._space_freed = asyncio.Event()
        self._tasks = Tasks()
        self._reading = self._tasks.start_awaited(self._read())

    async def _read(self) -> None:
        try:
            while True:
                batch = await self.source.read()
                self._batches.append(batch)
                self._rows += len(batch.changes)
                self._news.set()
                while self._rows >= self._rows_max or len(self._batches) >= BATCHES_MAX:
                    self._space_freed.clear()
                    await self._space_freed.wait()
        finally:
            self._news.set()

    async def take(self) -> SourceBatch:
        """Return the next batch, merged with those that wait behind it. Raises the errors of
        `Source.read`."""
        while not self._batches:
            if self._reading.done():
                self._reading.result()
            self._news.clear()
            await self._news.wait()
        batch = self._batches.popleft()
        if batch.is_plain:
            batch = self._joined(batch)
        self._rows -= len(batch.changes)
        self._space_freed.set()
        return batch

    def _joined(self, first: SourceBatch) -> SourceBatch:
        more = []
        while self._batches and self._batches[0].is_plain:
            more.append(self._batches.popleft())
        if not more:
            return first
        changes = list(first.changes)
        point = first.consistency
        for batch in more:
            point = batch.consistency or (point and point.followed_by(batch.changes))
            changes += batch.changes
        tokens = [batch.token for batch in (first, *more) if batch.token is not None]
        tails = [batch.tail for batch in (first, *more) if batch.changes]
        token, tail = (values[-1] if values else None for values in (tokens, tails))
        return SourceBatch(changes, token=token, more=more[-1].more, tail=tail, consistency=point)

    async def close(self) -> None:
        """Stop reading."""
        await self._tasks.close()
        if not self._reading.cancelled():
            self._reading.exception()  # sending has failed before this error was due


class _Sender:
    """Sends batches to the partitions of a feed, split into frames."""

    def __init__(
        self,
        engine: StreamingEngine,
        feed: FeedLog,
        points: list[PartitionPoint],
        skips: Skips | None = None,
    ) -> None:
        self._engine = engine
        self._feed = feed
        self._positions = [point.position for point in points]
        self._compression = feed.info.settings.compression
        self._skips = skips or Skips(engine, feed.info.name)
        self._unmarked = set(range(len(points)))
        """The partitions that may not end with a consistent point of all tables."""

    async def send(self, batch: SourceBatch) -> None:
        """Send a batch. Returns once all of it is committed. Raises the error of a bad change that
        is not to be skipped."""
        info = self._feed.info
        now_ms = time.time_ns() // 1_000_000
        changes: list[EncodedChange] = []
        results = fitted(batch.changes, info.name, info.settings.max_message_bytes, now_ms)
        for change in results:
            if not isinstance(change, BadChange):
                changes.append(change)
            elif not await self._passes(change):
                if batch.is_plain:  # rows of a snapshot count only together with their mark
                    await self._send_all(changes, None, None)
                raise change.error(f"{change} {how_to_skip(change)}", skip=change.id)
            elif changes and _ends_transaction(change, batch):
                changes[-1].as_last()
        await self._send_all(changes, batch.only, batch.mark or batch.tail, batch.consistency)
        position = batch.position
        if position is not None:
            numbers = range(len(self._positions))
            await asyncio.gather(*(self._move(number, position, batch.mark) for number in numbers))
        if batch.consistency == COMPLETE and self._unmarked:
            ends = await feed_ends(self._engine, info.name)
            for number in sorted(self._unmarked):
                await self._feed.note_consistent(number, ends[number], self._engine.deadline(None))
            self._unmarked.clear()

    async def confirm(self, source: Source, batch: SourceBatch) -> None:
        """Let the source give up a batch that was sent. It may keep the feed's positions, to notice
        a feed that has gone back."""
        if batch.token is not None:
            if hasattr(source, "feed_positions"):
                source.feed_positions = tuple(self._positions)
            await source.confirm(batch.token)

    async def _passes(self, bad: BadChange) -> bool:
        """Whether the feed goes on without a change."""
        if bad.position <= min(self._positions):
            return True
        if not self._skips.has(bad):
            return await self._skips.was_skipped(bad)
        await self._skips.record(bad)
        return True

    async def _send_all(
        self,
        changes: list[EncodedChange],
        only: frozenset[int] | None,
        mark: bytes | None,
        point: Consistency | None = None,
    ) -> None:
        shares = self._shares(changes, only)
        bytes_max = self._feed.info.settings.max_message_bytes
        for number, share in enumerate(shares):
            if point and mark_consistent(share, point, bytes_max, is_alone=len(shares) == 1):
                self._unmarked.discard(number)
            elif share:
                self._unmarked.add(number)
        ends = batch_ends(shares)
        await asyncio.gather(
            *(self._send(number, share, mark, ends) for number, share in enumerate(shares) if share)
        )

    async def _move(self, number: int, position: tuple[int, int], mark: bytes | None) -> None:
        """Store position and mark in one partition, without a record."""
        await self._feed.append(number, position, None, self._engine.deadline(None), mark=mark)
        self._positions[number] = position

    def _shares(
        self, changes: list[EncodedChange], only: frozenset[int] | None
    ) -> list[list[EncodedChange]]:
        """Return the changes for each partition: those with its keys and those that concern whole
        tables, without the ones that it already has.

        only: see `SourceBatch`.
        """
        count = len(self._positions)
        if count == 1 and only is None:
            have = self._positions[0]
            return [[change for change in changes if change.position > have]]
        shares: list[list[EncodedChange]] = [[] for _ in range(count)]
        homes = partitions_for([change.record_key or b"" for change in changes], count)
        for change, home in zip(changes, homes, strict=True):
            for number in range(count) if change.is_everywhere else (home,):
                lacks = only is None or number in only
                if lacks and change.position > self._positions[number]:
                    shares[number].append(change)
        return shares

    async def _send(
        self, number: int, share: list[EncodedChange], mark: bytes | None, ends: bytes
    ) -> None:
        for data, position, is_last in self._frames(share, ends):
            deadline = self._engine.deadline(None)
            await self._feed.append(
                number, position, data, deadline, mark=mark if is_last else None
            )
            self._positions[number] = position

    def _frames(
        self, share: list[EncodedChange], ends: bytes
    ) -> Iterator[tuple[bytes, tuple[int, int], bool]]:
        """Yield frames, each with the position of its last change and whether it is the last frame.
        A change of more than `FRAME_BYTES` has its own frame.

        ends: see `batch_ends`.
        """
        first = size = 0
        marked: tuple[int, bytes] | None = None
        for index, change in enumerate(share):
            key = change.record_key
            taken = ROW_BYTES + len(change.value)
            if key is not None:
                taken += 2 * len(key) + ROW_BYTES if change.op == "d" else len(key)
            if size and size + taken > FRAME_BYTES:
                yield self._batch(share[first:index], marked), share[index - 1].position, False
                first = index
                size = 0
                marked = None
            if ends and taken + len(ends) <= self._feed.info.settings.max_message_bytes:
                marked = (index - first, ends)
                ends = b""
            size += taken
        yield self._batch(share[first:], marked), share[-1].position, True

    def _batch(self, changes: list[EncodedChange], marked: tuple[int, bytes] | None) -> bytes:
        """Encode changes as one batch.

        marked: the index of the change that carries the batch's ends, and these.
        """
        rows = rows_of(changes)
        if marked is not None:
            at = len(rows_of(changes[: marked[0]]))
            time_ms, key, value, headers = rows[at]
            rows[at] = time_ms, key, value, [*headers, (BATCH_ENDS, marked[1])]
        builder = BatchBuilder(compression=self._compression)
        builder.append_rows(rows)
        return builder.build()


def _point_of(at: FeedPosition) -> PartitionPoint:
    is_inherited = inherited_at(at) == at.position
    return PartitionPoint(at.position, at.mark, is_as_restored(at), at.may_have_lost, is_inherited)


def _ends_transaction(bad: BadChange, batch: SourceBatch) -> bool:
    return any(change.position == bad.position and change.is_last for change in batch.changes)
