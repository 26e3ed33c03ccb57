"""The disk writes and messages that the shell has to carry out after a step.

The shell is the I/O layer that drives the Raft state machine (the core). A round is one batch of
effects, like `Ready` in etcd's Raft.

The idea: the core decides and keeps state. All work on disks and sockets is returned as data.

The rule it protects: a reply is sent only when the state that it depends on is on disk (Raft §5).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from aegis_cluster.basics.values import Value

if TYPE_CHECKING:
    from aegis_cluster.ids import HardState, LogIndex, Member, Term
    from aegis_cluster.raft.messages import Entry, Envelope
    from aegis_cluster.raft.voters import Membership


class SnapshotNeed(NamedTuple):
    """Asks the shell to send a snapshot to `to`, which needs entries that are no longer in the log.

    If the shell gives up, it calls `Replica.snapshot_failed(to)`. Success needs no call, because
    the follower acknowledges the snapshot's index.
    """

    to: Member
    first_index: LogIndex
    """The first index still in the log. The snapshot must reach at least the index before it."""


class SnapshotInstall(NamedTuple):
    """Asks the shell to replace log and state by a snapshot, durably, before `append`."""

    index: LogIndex  # type: ignore[assignment] # hides tuple.index
    index_term: Term
    membership: Membership


class Effects(Value):
    """The work of one round. Several rounds may be in progress; they finish in order."""

    append: tuple[Entry, ...]
    """The entries to write. They may share a sync with `durable`."""
    send: tuple[Envelope, ...]
    """Messages to send at once, before any disk write (thesis §10.2.1)."""
    reply: tuple[Envelope, ...]
    """Messages to send when the disk writes of this round and of all earlier ones are done."""
    commit_index: LogIndex
    """Apply entries up to this index, inclusive. It never falls."""
    last_index: LogIndex
    """The last durable index after this round. A later truncation lowers it."""
    needs_disk: bool
    """Whether the round has disk writes, which `reply` must wait for."""
    durable: HardState | None = None
    """The term and vote to write before any `reply` of this or a later round is sent."""
    install: SnapshotInstall | None = None
    """The snapshot to install, before `truncate_from` and `append`."""
    truncate_from: LogIndex | None = None
    """Entries from this index on are replaced. Remove them from disk before `append`."""
    read_ready: tuple[tuple[int, LogIndex], ...] = ()
    """Reads as (context, index), to be served once that index is applied."""
    read_failed: tuple[int, ...] = ()
    """Reads that this replica cannot answer because it no longer leads."""
    snapshots: tuple[SnapshotNeed, ...] = ()
