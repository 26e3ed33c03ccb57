"""The interface between a connector and a database, which supplies ordered changes and snapshots.

A source returns changes in batches, whose positions only rise. The rows of a snapshot are sent in
*chunks* between the changes. Each chunk is read at a known position, and sent after the changes up
to that position. So no row is missing, and none is older than a change before it. The batch of a
chunk has a *mark*: opaque resume state, which the change feed stores in the same frame.
The marks of all partitions show a source where to continue an interrupted snapshot.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

import msgspec

from aegis_cluster.basics import arguments
from aegis_cluster.errors import Misuse, SourceError

if TYPE_CHECKING:
    from logging import Logger

    from aegis_cluster.cdc.consistency import ConsistentPoint
    from aegis_cluster.cdc.envelope import Change
    from aegis_cluster.cdc.names import Tables
    from aegis_cluster.cdc.progress import SnapshotProgress

NEW_FEED_ADVICE: Final = "Give the source another name, so that it begins a new feed."
RESNAPSHOT_ADVICE: Final = "To read all rows again, start the source with on_lost_slot='snapshot'."
CHUNK_BYTES: Final = 1 << 20
"""The approximate size of a chunk in bytes, so that it fits into one frame of a partition."""
CHUNK_ROWS_MAX: Final = 2_000
"""The most rows of a chunk. In a frame, short rows are much larger than in the database."""


def table_names(tables: str | Sequence[str]) -> list[str]:
    """Return the names and patterns without duplicates. Raises `Misuse` for anything else, and if
    there are none."""
    hint = "give a table's name or a list of names"
    asked = [tables] if isinstance(tables, str) else arguments.iterable(tables, "tables", hint)
    names = list(dict.fromkeys(arguments.name(table, "table") for table in asked))
    if not names:
        raise Misuse("No table was given. Name at least one table or pattern.")
    return names


def replace_warnings(warnings: dict[str, str], now: Mapping[str, str], log: Logger) -> None:
    """Make a source's lasting warnings equal to the current ones, and log those that are new."""
    for key, warning in now.items():
        if warnings.get(key) != warning:
            log.warning("%s", warning)
    for key in warnings.keys() - now.keys():
        del warnings[key]
    warnings.update(now)


class Installation(NamedTuple):
    """The objects that a capture has created in a database.

    database: its name for people.
    objects: the kind and the name of each.
    feed: the identity of the feed that they belong to; empty if the database does not say.
    obstacle: why they cannot be removed now.
    kept: a sentence about an object that stays.
    """

    database: str
    objects: Sequence[tuple[str, str]] = ()
    feed: str = ""
    obstacle: str = ""
    kept: str = ""


class PartitionResumeState(NamedTuple):
    """The last position and mark of one partition of the feed."""

    position: tuple[int, int]
    mark: bytes
    is_restored: bool = False
    """Whether it is still as a backup had it. The database may have got the confirmation since that
    the feed has more."""
    may_have_lost: bool = True
    """False if it has had one leader since it last moved."""
    is_inherited: bool = False
    """Whether a connector of a release up to 0.3 may have run since it last moved."""


class BatchBoundary(NamedTuple):
    """A point between two batches, at which a source has returned all changes up to a `log_end`.

    A `log_end` is the position at which the database's change log ended at some moment.

    position: the first of the positions that it has set aside for rows that are sent again.
    given: describes the transactions that it has returned, for its probe
        (`verify.probe.SourceInspector.sees`).
    passes: for tables whose rows change without the log, when it last began to read them.
    """

    position: tuple[int, int]
    given: str = ""
    passes: Mapping[str, float] = {}


def marks_of[T](
    points: Sequence[PartitionResumeState], decoder: msgspec.msgpack.Decoder[T]
) -> dict[int, T]:
    """Return the marks of those partitions that have one. Raises `SourceError` if they are not in
    the decoder's form."""
    try:
        return {n: decoder.decode(point.mark) for n, point in enumerate(points) if point.mark}
    except msgspec.ValidationError:
        raise other_database() from None


def other_database() -> SourceError:
    """Return the error for a feed that has the changes of another kind of database."""
    return SourceError(f"The feed was filled from another kind of database. {NEW_FEED_ADVICE}")


def not_captured(database: str, table: str, hint: str) -> SourceError:
    """Return the error for a table of which a snapshot was requested."""
    return SourceError(f"{database} has no table {table!r} that is captured; {hint}")


@dataclass(frozen=True, slots=True)
class SourceBatch:
    """Changes in order of their positions.

    mark: stored by every partition that gets changes of this batch.
    only: the partitions that still lack these changes; None: any may lack them.
    token: the argument for `confirm`.
    more: whether the source had further changes at the time of reading.
    position: every partition stores this position and the mark, even without changes.
    checkpoint: a request to learn when the feed has caught up, which this batch answers.
    tail: like `mark`, but a later one replaces it, and it is stored only if all changes of the
        batch are.
    consistency: its last transaction boundary with the tables that are incomplete there, which the
    connector adds.
    """

    changes: Sequence[Change] = ()
    mark: bytes | None = None
    only: frozenset[int] | None = None
    token: Any = None
    position: tuple[int, int] | None = None
    more: bool = True
    checkpoint: Any = None
    tail: bytes | None = None
    consistency: ConsistentPoint | None = None

    @property
    def is_plain(self) -> bool:
        """Whether the batch consists of changes alone, so that it may be merged with others."""
        return (self.mark, self.only, self.position, self.checkpoint) == (None,) * 4


class Source(Protocol):
    """A database to capture. During a `read`, only `confirm` and `snapshot` may be called."""

    on_tables: Callable[[Tables], None]
    """A function that the source calls, from any thread, each time it has read the list of tables
    and before it returns their rows. An exception stops the connector."""

    @property
    def name(self) -> str:
        """The name of the feed's topic."""

    async def open(self, feed: str, points: Sequence[PartitionResumeState], rows_max: int) -> None:
        """Connect, prepare the database, and continue after the last change in the feed.

        feed: a name for the feed that is unique among clusters.
        points: the last position and mark of each partition.
        rows_max: the most rows of one batch.

        Raises `SourceError`, `SourceUnavailable`.
        """

    async def read(self) -> SourceBatch:
        """Return the next changes, or none after a short time. Raises the errors of `open`."""

    async def confirm(self, token: Any) -> None:
        """Confirm to the source that the batch with this token and all earlier ones are committed
        to the feed."""

    async def snapshot(self, table: str) -> None:
        """Request a new snapshot of a table, while changes continue. Returns once the request is
        durable. Raises `SourceError` for a table that is not captured."""

    def progress(self) -> SnapshotProgress | None:
        """Return the progress of the current snapshot, or None if there is none."""

    async def close(self) -> None:
        """Disconnect from the database."""
