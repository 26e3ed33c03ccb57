"""Defines the positions of a MySQL feed, and the progress that its marks store.

A server's log is a sequence of numbered files. A change feed's position consists of two numbers:

    first    (base + the file's number) * 2**32 + the offset where the transaction's GTID ends
    second   (the event's number in the transaction, from 1) * 2**32 + the row's number in the event

Rows that a snapshot reads between two transactions have the place where the next one begins, and a
second number below 2**32. `base` keeps positions rising when the files' numbers begin again, on
another server or after `RESET MASTER`.

The newest mark stores the place from which the log is read again after a crash. The feed has all
changes before the mark. Each partition's position determines which later changes it has.

Releases 0.1.0 and 0.2.0 read marks with a fixed number of values. So `Notes` are stored among the
tables that wait for snapshots, as a name that no table can have, which they pass over.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

import msgspec

from aegis_cluster.cdc.mysql.gtids import UNKNOWN_GTID_SET
from aegis_cluster.cdc.source import marks_of, other_database
from aegis_cluster.errors import SourceError
from aegis_cluster.limits import FEED_MARK_BYTES_MAX

if TYPE_CHECKING:
    from aegis_cluster.cdc.source import PartitionResumeState

STEP: Final = 1 << 32
GTIDS_MAX: Final = 1_000
"""The longest text of GTIDs that is kept if a mark is too large. Without GTIDs the feed cannot
continue on another server."""
NAMES_MAX: Final = 6_000
"""The most characters of `Notes.tables`, which each frame carries."""
FORM: Final = "mysql 1"
"""The first value of each mark. A mark of another kind of source has another one."""
ALL_TABLES: Final = ""
_NOTES: Final = "\0"


class SentChunk(NamedTuple):
    """The last rows of a table that were sent while it is being read.

    key: the key's columns.
    before, end: the key before these rows and their last key, in SQL.
    """

    table: str
    key: list[str]
    before: list[str] | None
    end: list[str]


class LogPosition(NamedTuple):
    """A place in the server's log.

    file: the file's number.
    """

    file: int
    offset: int


def file_number(name: str) -> int:
    """Return the number at the end of a log file's name."""
    return int(name.rpartition(".")[2])


class Tail(NamedTuple):
    """The changes that a partition has, unless its position is above `position`.

    gtids: whole transactions.
    gtid, changes: one more, and how many of its first changes were sent.
    """

    gtids: str
    position: tuple[int, int]
    gtid: str = ""
    changes: int = 0


class Notes(msgspec.Struct, omit_defaults=True):
    """The fields that a mark has since release 3."""

    catalogue: int = 0
    """A digest of the captured tables' definitions; 0: unknown."""
    cascades: bool = False
    """Whether there may be foreign keys that change rows."""
    has_written: bool = False
    """Whether rows were changed that may have had such keys, unseen in the catalog."""
    merges: bool = False
    """Whether there may be MERGE tables."""
    tables: list[str] | None = None
    """The tables of which the feed may have rows; None: unknown, or too many for a mark."""
    skipped: list[str] = []
    """Wanted tables that cannot be captured."""
    is_partial: bool = False
    """Whether the user may read only some of the tables."""
    stale: list[str] = []
    """Tables that differ from the feed, or `ALL_TABLES`."""
    databases: list[str] = []
    """The captured databases, if names of tables have one."""
    replicated: str = ""
    """A text that changes when the server applies replicated changes without logging them."""
    read: LogPosition | None = None
    """How far the log was read, if a prepared transaction holds the mark back."""
    tail: Tail | None = None


_MARK: Final = msgspec.msgpack.Decoder(
    tuple[
        Literal["mysql 1"], int, str, LogPosition, int, str, tuple[int, int], str | None, list[str],
        list[str] | None, SentChunk | None,
    ]
)  # fmt: skip


@dataclass(slots=True)
class CaptureProgress:
    """The content of a mark.

    identity: identifies the server's log.
    at: the place from which to read it again.
    gtids: the transactions before that; empty: the server has no GTIDs.
    position: the highest position in the feed at the mark.
    number: the mark's number.
    reading: the last table that the first snapshot has finished, in order of their names; None: the
        snapshot is complete.
    asked: tables that wait for snapshots.
    chunk: the last rows of the table that is being read.
    wanted: the captured tables; None: all.
    is_old: whether the mark has no notes.
    """

    identity: str
    at: LogPosition
    base: int = 0
    gtids: str = ""
    position: tuple[int, int] = (0, 0)
    number: int = 0
    reading: str | None = ""
    asked: list[str] = field(default_factory=list)
    chunk: SentChunk | None = None
    wanted: Sequence[str] | None = None
    notes: Notes = field(default_factory=Notes)
    is_old: bool = False

    def first(self, position: LogPosition) -> int:
        """Return the first number of a position."""
        return (self.base + position.file) * STEP + position.offset

    def with_tail(self, tail: Tail) -> bytes:
        """Return the mark for a partition that has later changes."""
        notes = msgspec.structs.replace(self.notes, tail=tail)
        return replace(self, notes=notes).mark()

    def stored_values(self) -> list[object]:
        asked = [*self.asked, _NOTES + msgspec.json.encode(self.notes).decode()]
        return [
            FORM, self.number, self.identity, self.at, self.base, self.gtids, self.position,
            self.reading, asked, self.wanted, self.chunk,
        ]  # fmt: skip

    def mark(self) -> bytes:
        """Return the mark. Raises `SourceError` if it would not fit into a frame."""
        values = self.stored_values()
        data = msgspec.msgpack.encode(values)
        if len(data) > FEED_MARK_BYTES_MAX and self.notes.tables:
            return replace(self, notes=msgspec.structs.replace(self.notes, tables=None)).mark()
        if len(data) > FEED_MARK_BYTES_MAX and len(self.gtids) > GTIDS_MAX:
            notes = msgspec.structs.replace(self.notes, tail=None)
            values = replace(self, gtids=UNKNOWN_GTID_SET, notes=notes).stored_values()
            data = msgspec.msgpack.encode(values)
        if len(data) > FEED_MARK_BYTES_MAX and self.chunk is not None:
            # After a crash this table is read from its beginning.
            data = msgspec.msgpack.encode([*values[:-1], None])
        if len(data) > FEED_MARK_BYTES_MAX:
            raise SourceError("Too many tables are captured or wait for snapshots; name fewer.")
        return data

    @classmethod
    def stored(
        cls, points: Sequence[PartitionResumeState]
    ) -> tuple[CaptureProgress | None, frozenset[int]]:
        """Return the progress in the newest mark, or None if there is no mark, and the partitions
        that lack its chunk."""
        marks = marks_of(points, _MARK)
        if not marks and any(any(point.position) for point in points):
            raise other_database()
        if not marks:
            return None, frozenset()
        newest = max(marks.values(), key=lambda values: values[1])
        _, number, identity, at, base, gtids, position, reading, asked, wanted, chunk = newest
        progress = cls(identity, at, base, gtids, position, number, reading, asked, chunk, wanted)
        notes = [name[1:] for name in asked if name.startswith(_NOTES)]
        progress.asked = [name for name in asked if not name.startswith(_NOTES)]
        progress.is_old = not notes
        if notes:
            progress.notes = msgspec.json.decode(notes[0], type=Notes)
        have = {n for n, values in marks.items() if values[1] == number}
        return progress, frozenset() if chunk is None else frozenset(range(len(points))) - have
