"""Stops a change feed for a moment at the commit that a snapshot of its database has.

The feed's downstream copies can then be compared with that snapshot, while the database's writers
go on. The order is: `begin`, take the snapshot, `advance`, read the copies, `end`. A hold whose
owner is gone ends by itself."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from aegis_cluster.basics.concurrency.tasks import background_tasks
from aegis_cluster.cdc.consistency import COMPLETE
from aegis_cluster.cdc.postgres.snapshot import XidSnapshot
from aegis_cluster.cdc.source import SourceBatch
from aegis_cluster.errors import SourceError, SourceUnavailable
from aegis_cluster.host import system

if TYPE_CHECKING:
    from aegis_cluster.cdc.envelope import Change
    from aegis_cluster.cdc.verify.checkpoints import Checkpoints

HOLD_S: Final = 15.0
"""The longest time for which a feed is held."""


class SnapshotPosition(NamedTuple):
    """The place of a snapshot in its database's log.

    snapshot: PostgreSQL's `pg_current_snapshot()`.
    file, offset: the place in MySQL's log; for SQLite, `offset` is the last id of its log.
    """

    snapshot: str = ""
    file: int = 0
    offset: int = 0


class HoldReport(NamedTuple):
    """How a hold went.

    is_exact: the feed had just the snapshot's transactions, from `advance` to `end`.
    is_quiet: nothing else was committed to its tables until `end`.
    """

    is_exact: bool
    is_quiet: bool


@dataclass
class _FeedHold:
    name: str
    until: float
    cutoff: SnapshotPosition | None = None
    is_ended: bool = False
    is_exact: bool = True
    is_quiet: bool = True
    news: asyncio.Event = field(default_factory=asyncio.Event)
    reached: asyncio.Event = field(default_factory=asyncio.Event)


class _TransactionTag(msgspec.Struct):
    id: str | None = msgspec.field(name="txId", default=None)


class _OfTransaction(msgspec.Struct):
    source: _TransactionTag


class Holds:
    """The connector's side. It has one hold at a time; a later one waits for its turn."""

    def __init__(self, source: Any, checkpoints: Checkpoints) -> None:
        self._source = source
        self._checkpoints = checkpoints
        self._hold: _FeedHold | None = None
        self._free = asyncio.Event()
        self._sent: Sequence[Change] = ()

    async def begin(self, name: str) -> None:
        """Send nothing from now on."""
        while (hold := self._hold) and hold.name != name and system.monotonic() < hold.until:
            self._free.clear()
            await _wait(self._free, hold.until)
        self._hold = _FeedHold(name, system.monotonic() + HOLD_S)

    async def advance(self, name: str, cutoff: SnapshotPosition) -> None:
        """Send all that a snapshot has, and nothing else. Raises `SourceError` if the hold is
        over."""
        hold = self._named(name)
        hold.cutoff = cutoff
        # The log has a commit a moment before snapshots see it.
        hold.is_exact &= not (cutoff.snapshot and any(self._are_later(self._sent, cutoff)))
        hold.news.set()
        # Without a later commit, only a checkpoint shows that nothing else is to come.
        async with background_tasks(self._reach(hold)):
            await _wait(hold.reached, hold.until)

    async def _reach(self, hold: _FeedHold) -> None:
        with suppress(SourceUnavailable):  # `interrupt` ends the hold
            await self._checkpoints.reach()
            hold.reached.set()

    async def end(self, name: str) -> HoldReport:
        """Let the feed go on. Raises `SourceUnavailable`."""
        hold = self._hold
        if hold is None or hold.name != name:
            return HoldReport(is_exact=False, is_quiet=False)
        hold.is_exact &= hold.reached.is_set() and system.monotonic() < hold.until
        hold.is_ended = True
        hold.news.set()
        try:
            await self._checkpoints.reach()  # all of the snapshot's commits have passed by then
        finally:
            if self._hold is hold:
                self._hold = None
                self._free.set()
        return HoldReport(hold.is_exact, hold.is_quiet)

    def _named(self, name: str) -> _FeedHold:
        if self._hold is None or self._hold.name != name:
            raise SourceError("The connector has started again.")
        return self._hold

    # ---- for the connector

    def interrupt(self) -> None:
        """Note that the connector has stopped sending. Another one may send changes meanwhile."""
        if self._hold is not None:
            self._hold.is_exact = False
            self._hold.is_ended = True
            self._hold.reached.set()

    async def passing(
        self, batch: SourceBatch, send: Callable[[SourceBatch], Awaitable[None]]
    ) -> SourceBatch:
        """Wait while the feed is held. Returns what is left to send of a batch.

        send: sends the part before a cutoff.
        """
        while (hold := self._hold) and not hold.is_ended:
            if system.monotonic() >= hold.until:
                self._hold = None
            elif hold.cutoff is None or hold.reached.is_set():
                hold.news.clear()
                await _wait(hold.news, hold.until)
            elif (count := self._earlier(batch, hold)) is None:
                break
            else:
                if count:
                    await send(SourceBatch(batch.changes[:count], consistency=COMPLETE))
                    batch = replace(batch, changes=batch.changes[count:])
                hold.reached.set()
        if hold and hold.cutoff and hold.reached.is_set() and batch.changes:
            hold.is_quiet = False
            hold.is_exact &= all(self._are_later(batch.changes, hold.cutoff))
        self._sent = batch.changes or self._sent
        return batch

    def _earlier(self, batch: SourceBatch, hold: _FeedHold) -> int | None:
        """Return how many changes of a batch the snapshot has; None if it may have further ones."""
        assert hold.cutoff is not None
        later = self._are_later(batch.changes, hold.cutoff)
        if True not in later:
            return None
        # A batch can be split only if it has nothing but changes, and no table's snapshot is
        # unfinished.
        is_whole = batch.is_plain and not (batch.consistency and batch.consistency.incomplete)
        hold.is_exact &= is_whole
        return later.index(True) if is_whole else 0

    def _are_later(self, changes: Sequence[Change], cutoff: SnapshotPosition) -> list[bool]:
        """Return for each change whether a snapshot lacks it."""
        if not cutoff.snapshot:
            last = self._source.last_position(cutoff.file, cutoff.offset)
            return [change.position[0] > last for change in changes]
        seen = XidSnapshot.parse(cutoff.snapshot)
        by_commit = {change.position[0]: change for change in reversed(changes)}
        is_later = {}
        for commit, change in by_commit.items():
            value = msgspec.json.decode(change.record_value("", 0), type=_OfTransaction)
            is_later[commit] = value.source.id is not None and not seen.sees(int(value.source.id))
        return [is_later[change.position[0]] for change in changes]


async def _wait(event: asyncio.Event, until: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(until - system.monotonic()):
            await event.wait()
