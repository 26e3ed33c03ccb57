"""Defines how snapshots are read in chunks between the stream's transactions.

This is the method of DBLog and Debezium: a chunk is read while the stream continues. Then a message
is written into the server's log, and the chunk is sent when the stream reaches that message. Rows
of the chunk that were changed in the meantime are left out, since the stream has newer ones. So a
snapshot needs no long lock or transaction and little memory, can stop after any chunk, and can be
made of any table at any time.

A chunk is read under one snapshot of PostgreSQL's, which shows whether it sees a transaction, so no
clocks are compared. If it does not see a transaction that the feed has, the chunk is read again.
That happens with transactions that wait for a standby.

A table without a key is read as a whole under one snapshot, and later changes that the snapshot saw
are skipped.

Progress is stored as a mark, in the same frame of the change feed as the rows.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from aegis_cluster.cdc.names import quoted
from aegis_cluster.cdc.source import NEW_FEED_ADVICE, marks_of
from aegis_cluster.errors import SourceError
from aegis_cluster.limits import FEED_MARK_BYTES_MAX

if TYPE_CHECKING:
    from aegis_cluster.cdc.postgres.connection import RunQuery
    from aegis_cluster.cdc.postgres.rows import TableRows
    from aegis_cluster.cdc.source import PartitionResumeState

ANNOUNCED: Final = "announced"
"""The slot is about to be created, and nothing was read."""
READING: Final = "reading"
"""The first snapshot is being made, one table after the other, by name."""
DONE: Final = "done"
QUEUED_MAX: Final = 50
"""The most tables that wait for snapshots, so that the mark fits into a frame."""
_XID: Final = 1 << 32
_AHEAD_MAX: Final = 1 << 20


class XidSnapshot(NamedTuple):
    """The transactions that a snapshot of PostgreSQL's sees (`pg_current_snapshot`)."""

    xmin: int
    xmax: int
    running: frozenset[int]

    @classmethod
    def parse(cls, text: str) -> XidSnapshot:
        xmin, xmax, running = text.split(":")
        numbers = frozenset(int(xid) for xid in running.split(",") if xid)
        return cls(int(xmin), int(xmax), numbers)

    def sees(self, xid: int) -> bool:
        """Whether the snapshot sees a committed transaction.

        xid: the low 32 bits of a recent id.
        """
        full = self.full(xid)
        return full < self.xmin or (full < self.xmax and full not in self.running)

    def full(self, xid: int) -> int:
        """Return all 64 bits of a transaction's id, which is the nearest one with these low
        bits."""
        near = self.xmax - self.xmax % _XID + xid
        if near > self.xmax + _XID // 2:
            return near - _XID
        return near + _XID if near < self.xmax - _XID // 2 else near

    def misses(self, given: Iterable[int]) -> bool:
        """Whether the snapshot does not see one of these committed transactions."""
        running = {xid % _XID for xid in self.running}
        xmax = self.xmax
        # The newest ones are not listed as running. An id far ahead is an old one that has wrapped.
        return any(xid in running or (xid - xmax) % _XID < _AHEAD_MAX for xid in given)


def unseen(ask: RunQuery, transactions: Iterable[int]) -> str:
    """Return those of some committed transactions that readers do not see yet, as a text."""
    seen = XidSnapshot.parse(ask("SELECT pg_current_snapshot()::text")[0][0])
    return " ".join(str(xid) for xid in transactions if not seen.sees(xid))


class Window:
    """Notes changes of a table between the reading of a chunk and its place in the stream."""

    def __init__(self, oid: int, seen: XidSnapshot, *, keyless: bool) -> None:
        self.oid = oid
        self.is_void = False
        """Whether the table was emptied after the chunk was read."""
        self.is_torn = False
        """Whether the stream did not send a changed row completely. Then the chunk has to be read
        again: its row is too old, and the stream's row lacks values."""
        self._seen = seen
        self._keyless = keyless
        self.newer: set[bytes | None] = set()
        """The keys of the rows that are newer in the stream than in the chunk."""

    def passes(self, key: bytes | None, xid: int, *, is_whole: bool) -> bool:
        """Note a change. Returns whether to keep it in the stream."""
        if self._seen.sees(xid):
            return not self._keyless
        if not self._keyless:
            self.newer.add(key)
            self.is_torn = self.is_torn or not is_whole
        return True

    def is_truncated(self, xid: int) -> bool:
        """Note that the table was emptied. Returns whether to keep this change in the stream."""
        if self._seen.sees(xid):
            return not self._keyless
        self.is_void = True
        self.newer.clear()
        return True

    def is_newer(self, key: bytes | None) -> bool:
        """Whether the stream has a newer row with this key than the chunk."""
        return key in self.newer


@dataclass(slots=True)
class RequestedTable:
    """A table that waits for its snapshot.

    step: `EMPTY`, `READ` or `FORGET`.
    number: the mark that records this in the feed, which has to be stored before the next step.
    """

    schema: str
    table: str
    step: int = 1
    number: int = 0

    @property
    def name(self) -> tuple[str, str]:
        return self.schema, self.table


EMPTY: Final = 0
"""The step that truncates the table in the feed, before it is read."""
READ: Final = 1
FORGET: Final = 2
"""The only step for a dropped table, which truncates it in the feed."""


LastChunk = tuple[str, str, list[str] | None, list[str]]
"""Schema, table, the key before the chunk's first row, and the key of its last row."""
_MARK: Final = msgspec.msgpack.Decoder(
    tuple[str, str, int, tuple[str, str] | None, list[tuple[str, str, int]], LastChunk | None]
)


@dataclass(slots=True)
class SnapshotProgress:
    """The progress of snapshots, which the feed's marks store.

    server: the server's system identifier, to recognise another server.
    number: a sequence number, which is raised to an LSN before the slot is confirmed up to there.
    reached: the last table that the first snapshot has finished.
    asked: the tables that wait.
    chunk: the last chunk in the feed.
    """

    server: str
    stage: str = ANNOUNCED
    number: int = 0
    reached: tuple[str, str] | None = None
    asked: list[RequestedTable] = field(default_factory=list)
    chunk: LastChunk | None = None

    def mark(self) -> bytes:
        """Return the next mark. Raises `SourceError` if it would not fit into a frame."""
        self.number += 1
        asked = [[entry.schema, entry.table, entry.step] for entry in self.asked]
        values = [self.stage, self.server, self.number, self.reached, asked, self.chunk]
        data = msgspec.msgpack.encode(values)
        if len(data) > FEED_MARK_BYTES_MAX and self.chunk is not None:
            values[-1] = None  # after a crash this table is read from its beginning
            data = msgspec.msgpack.encode(values)
        if len(data) > FEED_MARK_BYTES_MAX:
            raise SourceError("Too many tables wait for their snapshots; ask for fewer at a time.")
        return data

    @classmethod
    def stored(
        cls, points: Sequence[PartitionResumeState], server: str
    ) -> tuple[SnapshotProgress | None, frozenset[int]]:
        """Return the progress in the newest mark, or None if there is no mark, and the partitions
        that lack its chunk."""
        marks = marks_of(points, _MARK)
        if not marks:
            return None, frozenset()
        newest = max(marks.values(), key=lambda values: values[2])
        stage, of, number, reached, asked, chunk = newest
        if of != server:
            raise SourceError(f"The feed was filled from another server ({of}). {NEW_FEED_ADVICE}")
        waiting = [RequestedTable(*entry) for entry in asked]
        progress = cls(server, stage, number, reached, waiting, chunk)
        if any(mark[0] == ANNOUNCED for mark in marks.values()):  # it has not heard of the slot
            return cls(server, number=number), frozenset()
        has = {n for n, mark in marks.items() if (mark[0], mark[3:]) == (stage, newest[3:])}
        lacking = frozenset(range(len(points))) - has
        return progress, frozenset() if chunk is None else lacking


def behind(points: Sequence[PartitionResumeState], lsn: int) -> list[PartitionResumeState]:
    """Return the partitions whose last change and last mark are both below a slot's LSN."""
    numbers = {n: mark[2] for n, mark in marks_of(points, _MARK).items()}
    # Inherited: a release up to 0.3 may have moved the slot, without a mark.
    return [
        point
        for n, point in enumerate(points)
        if lsn > max(numbers.get(n, 0), point.position[0]) and not point.is_inherited
    ]


@dataclass(slots=True)
class SnapshotTable:
    """A table that is being read.

    rows: writes its changes.
    estimate: the number of its rows by the server's statistics; -1: unknown.
    after: the key of the last row that was read.
    key: the key's columns with the names of their types, in the order of the key; empty if there is
        no key.
    columns: see `SystemCatalog.columns`.
    done: the number of rows that were read.
    """

    oid: int
    schema: str
    table: str
    rows: TableRows
    estimate: int
    after: list[str] | None = None
    key: tuple[tuple[str, str], ...] = ()
    columns: tuple[tuple[str, int, int], ...] = ()
    done: int = 0

    @property
    def name(self) -> tuple[str, str]:
        """The table's schema and name."""
        return self.schema, self.table

    @property
    def quoted(self) -> str:
        """The table's name in SQL."""
        return f"{quoted(self.schema)}.{quoted(self.table)}"


@dataclass(slots=True)
class PendingRows:
    """Rows that wait until the stream reaches their place. Without a target it is only a place.

    before: the key of the row before the first one.
    end: the key of the last one.
    only: the partitions that lack the rows; None: any may.
    token: the message that marks the chunk's place in the stream.
    """

    target: SnapshotTable | None
    window: Window | None
    lines: list[bytes] = field(default_factory=list)
    before: list[str] | None = None
    end: list[str] | None = None
    is_last: bool = True
    only: frozenset[int] | None = None
    token: bytes = field(default_factory=lambda: uuid.uuid4().hex.encode())
