"""Tickets: descriptions of the disk work for a round (group commit), checkpoint or snapshot.

The idea: a ticket has every file handle that its sync needs, so the sync can run in a worker thread
while the loop continues to write. A round covers all rounds since the last one whose sync has
begun, so one fdatasync serves them all.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from aegis_cluster.basics.values import Value

if TYPE_CHECKING:
    from aegis_cluster.ids import LogId, LogIndex
    from aegis_cluster.storage.files.disk import File
    from aegis_cluster.storage.files.manifest import ManifestEntry
    from aegis_cluster.storage.log.segment import Segment
    from aegis_cluster.storage.types import Snapshot


class GroupCommit(Value):
    """The work that one `GroupCommitter.begin` wrote and one `sync` makes durable."""

    number: int
    files: dict[int, File]
    ends: dict[LogId, LogIndex]
    """The last index that becomes durable, for each log. A later truncation lowers it."""
    directories: set[str]
    hard_states: set[LogId]
    """Logs whose term and vote become durable."""
    direct: set[LogId]
    """Logs whose segments are synced instead of the journal."""
    journal_round: int = 0
    """The number in the journal; 0 if this round was not written there."""
    covers: int = 0
    """The number of rounds right before this one that the same sync makes durable."""
    started: bool = False
    """Set by the syncing thread before its first fdatasync, which may not cover later writes."""
    synced: bool = False

    def cover(self, earlier: Sequence[GroupCommit]) -> None:
        """Also sync the files of the round before and of all that it covers, unless its sync has
        begun."""
        if earlier and not earlier[-1].started:
            before = earlier[-1]
            self.covers = before.covers + 1
            self.files.update(before.files)
            self.directories |= before.directories


@dataclass(slots=True, eq=False)
class JournalCheckpoint:
    """The work that one `Checkpoints.begin` collected."""

    sequence: int
    round: int
    """The last journal round that it covers."""
    slot: File
    removed: list[ManifestEntry]
    """Removed logs whose files are to be deleted."""
    data: bytes = b""
    """The bytes to write to `slot`, which is one of the two alternating checkpoint files."""
    is_whole: bool = True
    """Whether to write the pages that the slot seems to have already, too."""
    files: list[File] = field(default_factory=list)
    directories: set[str] = field(default_factory=set)
    to_delete: list[Segment] = field(default_factory=list)
    """Segments to delete once the slot is durable."""
    synced: bool = False


@dataclass(frozen=True, slots=True)
class PendingSnapshot:
    """A snapshot that a worker thread writes to a temporary file, which is then put in place."""

    log_id: LogId
    directory: str
    aside: str
    """The name of the temporary file."""
    snapshot: Snapshot
    """The snapshot without its bulk data, which is passed separately."""
    install_count: int
    """The number of replacements of the log before. A snapshot of an older log is useless."""
