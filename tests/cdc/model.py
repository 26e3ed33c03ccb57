"""A feed in memory follows the leader's rules, a connector works on it step by step, and a replay
shows what a reader gets.

The leader's own `FeedTable` accepts or refuses appends, and the connector's sender is the real one.
A crash may happen between any two frames; the source is then opened again with what the feed has.
"""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from aegis_cluster.broker.feeds.table import FeedTable
from aegis_cluster.cdc.bad_changes import BadChange, SkipPolicy
from aegis_cluster.cdc.envelope import change_from
from aegis_cluster.cdc.events import Delete, Insert, Truncate, Update
from aegis_cluster.cdc.feed_sender import FeedSender
from aegis_cluster.cdc.mirror.mirror import Mirror, SQLiteTarget, _complete
from aegis_cluster.cdc.mirror.offsets import checkpoint_in
from aegis_cluster.cdc.source import PartitionResumeState, SourceBatch
from aegis_cluster.client.message import from_record
from aegis_cluster.ids import LogId
from aegis_cluster.wire.batch import decode_batch
from aegis_cluster.wire.descriptions import PartitionInfo, TopicInfo, TopicSettings
from tests.waiting import WAIT_MAX_S, wait_until

if TYPE_CHECKING:
    import random
    from collections.abc import Callable, Mapping
    from pathlib import Path

    from aegis_cluster.cdc import CDCEngine
    from aegis_cluster.cdc.events import ChangeEvent
    from aegis_cluster.cdc.source import Source
    from aegis_cluster.client.message import ReceivedMessage

HOLDER = (1, "writer")
HEADER: Any = SimpleNamespace(index=1, term=1)
SETTINGS = TopicSettings(kind="cdc", max_message_bytes=8 << 20)


class Crash(Exception):
    """The connector crashes here."""


class MemoryFeed:
    """Partitions are lists of records; `crash` is called before every frame."""

    def __init__(self, partitions: int, crash: Callable[[], bool]) -> None:
        placed = tuple(PartitionInfo(n, LogId(n + 1), ()) for n in range(partitions))
        self.info = TopicInfo("shop", SETTINGS, placed)
        self.tables = [FeedTable() for _ in placed]
        self.records: list[list[ReceivedMessage]] = [[] for _ in placed]
        self._crash = crash
        for table in self.tables:
            begin = table.fence(*HOLDER)
            assert begin is not None
            table.apply(HEADER, None, memoryview(begin.encode()))

    @property
    def points(self) -> list[PartitionResumeState]:
        return [PartitionResumeState(t.committed.position, t.committed.mark) for t in self.tables]

    async def append(
        self,
        partition: int,
        position: tuple[int, int],
        batch: bytes | None,
        deadline: float,
        *,
        mark: bytes | None = None,
    ) -> None:
        if self._crash():
            raise Crash
        table = self.tables[partition]
        table.apply(HEADER, None, memoryview(table.move(*HOLDER, position, mark).encode()))
        if batch is not None:
            stored = self.records[partition]
            for record in decode_batch(batch):
                stored.append(from_record("shop", partition, record._replace(offset=len(stored))))

    def deadline(self, _: None) -> float:
        return 0.0

    def changes(self) -> list[ChangeEvent]:
        """Return the changes of all partitions, each partition in its order."""
        found = [change_from(record) for records in self.records for record in records]
        return [change for change in found if change is not None]


class MemorySkips(SkipPolicy):
    """The records of skipped changes are in a list."""

    def __init__(self, ids: list[str], records: list[BadChange]) -> None:
        super().__init__(None, "shop", ids)
        self._records = records

    async def was_skipped(self, bad: BadChange) -> bool:
        return bad in self._records

    async def record(self, bad: BadChange) -> None:
        self._records.append(bad)


class Runner:
    """Has one source and its feed; `step` does one round of a connector's loop."""

    def __init__(
        self, make: Callable[[], Source], partitions: int, rng: random.Random, *, crashes: float
    ) -> None:
        self.feed = MemoryFeed(partitions, lambda: rng.random() < self.crashes)
        self.crashes = crashes
        self._make = make
        self._source: Source | None = None
        self._sender: Any = None
        self._rng = rng
        self.skip: list[str] = []
        self.skipped: list[BadChange] = []

    @property
    def source(self) -> Source | None:
        """The source is None after a crash."""
        return self._source

    async def step(self) -> SourceBatch:
        """Read, send and confirm a batch; after a crash the next step opens the source again."""
        try:
            return await self._step()
        except Crash:
            await self.die()
            return SourceBatch()

    async def _step(self) -> SourceBatch:
        if self._source is None:
            self._source = self._make()
            rows = self._rng.choice((1, 3, 50))
            await self._source.open("cluster/shop", self.feed.points, rows)
            skips = MemorySkips(self.skip, self.skipped)
            self._sender = FeedSender(self.feed, self.feed, self.feed.points, skips)  # type: ignore[arg-type]
        batch = await self._source.read()
        await self._sender.send(batch)
        if self._rng.random() < self.crashes:
            raise Crash
        await self._sender.confirm(self._source, batch)
        return batch

    async def die(self) -> None:
        """Close the source without a last confirmation, as a crash does."""
        source, self._source = self._source, None
        if source is not None:
            await source.close()

    async def drain(self) -> None:
        """Continue without crashes until there is nothing more."""
        self.crashes = 0.0
        async with asyncio.timeout(WAIT_MAX_S):
            while (await self.step()).more:
                pass


class Copier:
    """Mirrors a runner's feed step by step; each transaction takes some of the new
    records."""

    def __init__(self, feed: MemoryFeed, path: Path, rng: random.Random) -> None:
        self._feed, self._path, self._rng = feed, path, rng
        self._mirror: Any = None
        self._target: Any = None

    def step(self, records_max: int = 30) -> None:
        """Apply some records; after a crash, start at the target's own position."""
        if self._mirror is None:
            self._target = SQLiteTarget(self._path)
            self._mirror = Mirror(None, "shop", self._target, ["*"])  # type: ignore[arg-type]
            self._mirror._next = checkpoint_in(self._mirror._opened(), "*").offsets
        found: list[ReceivedMessage] = []
        for partition, records in enumerate(self._feed.records):
            begin = self._mirror._next.get(partition, 0)
            found += records[begin : begin + self._rng.randint(0, records_max)]
        if count := _complete(found):
            self._mirror._apply(found[:count])

    def die(self) -> None:
        """Crash between two transactions."""
        if self._mirror is not None:
            self._target.close()
            self._mirror = None

    def drain(self) -> None:
        """Continue until there is nothing more."""
        ends = {n: len(records) for n, records in enumerate(self._feed.records) if records}
        while self._mirror is None or self._mirror._next != ends:
            self.step()
        self.die()


async def sent(cdc: CDCEngine, count: int) -> None:
    """Wait until this engine's connector has sent this number of changes to the feed."""

    def is_done() -> bool:
        return cdc.state is not None and cdc.state.changes >= count

    await asyncio.to_thread(wait_until, is_done, f"the connector sends {count} changes")


def exactly(row: Mapping[str, Any]) -> dict[str, tuple[type, Any]]:
    """Return the values with their types, so that 1, 1.0 and True differ."""
    return {name: (type(value), value) for name, value in row.items()}


def replayed_tables(changes: list[ChangeEvent]) -> dict[str, list[dict[str, tuple[type, Any]]]]:
    """Replay the changes and return the rows by table; fail if a change is there twice."""
    tables: dict[tuple[str, int], dict[str, dict[str, Any]]] = {}
    seen: set[Any] = set()
    for change in changes:
        place = (change.partition, change.position, change.source.table)
        assert place not in seen, f"this change is there twice: {change}"
        seen.add(place)
        rows = tables.setdefault((change.source.table, change.partition), {})
        key = repr(sorted(exactly(change.key or {}).items()))
        match change:
            case Insert() | Update():
                rows[key] = exactly(change.new_row)
            case Delete():
                rows.pop(key, None)
            case Truncate():  # a truncate empties only its own partition
                rows.clear()
    found: dict[str, list[dict[str, tuple[type, Any]]]] = {}
    for (table, _), rows in sorted(tables.items()):
        found.setdefault(table, []).extend(rows.values())
    return {table: sorted(rows, key=repr) for table, rows in found.items() if rows}
