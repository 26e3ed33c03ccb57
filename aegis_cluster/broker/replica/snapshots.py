"""The contents of a partition's snapshot, on disk and in a transfer to another replica.

The idea: a snapshot has the start of the log (index, term, next offset, and the chain, its running
hash), the membership, and the state in slices (see `state`). The state may belong to a later index
than that start. The frames in between are then copied into the log like all others, but not applied
again. So a new replica gets all records that are kept, and not only the state.

The rule it protects: a snapshot contains everything that a replica must remember besides its
frames. That includes the producers' last sequence numbers, the membership, the last append time,
and whether the replica is still being rebuilt, so that it does not vote after a restart.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster import versions
from aegis_cluster.broker.replica.timeline import checked_values
from aegis_cluster.errors import CorruptLog, PeerViolation
from aegis_cluster.ids import LogIndex, RecordOffset, Term
from aegis_cluster.raft.codec import membership_from_fields, membership_to_fields
from aegis_cluster.storage.files.checked_file import pack_body, unpack_body
from aegis_cluster.storage.types import LogPoint
from aegis_cluster.wire.frame import CHAIN_BYTES
from aegis_cluster.wire.protocol import decode_fields

if TYPE_CHECKING:
    from aegis_cluster.broker.replica.state import StateLoader
    from aegis_cluster.raft.voters import Membership
    from aegis_cluster.storage.recovery.shard import RecoveredLog
    from aegis_cluster.storage.types import RunRef

BODY_VERSION: Final = versions.SNAPSHOT_BODIES.newest


class SnapshotBody(NamedTuple):
    """The body of a snapshot file. The state is in its slices."""

    state_index: LogIndex
    """The last index that the state includes, which is at or above the snapshot's own index."""
    time_ms: int
    """The append time of the last frame that the state includes."""
    membership: Membership
    """The membership at the snapshot's index."""
    rebuilding: bool
    """Whether this replica has lost acknowledged data and does not have all of it again yet."""
    marks: list[Any] | None = None
    """The adjustments of the clock that gives frames their append times; see `log_time`."""
    timeline: list[Any] | None = None  # the first offsets and the times of recent terms

    def to_values(self) -> list[Any]:
        """Return the values that are stored."""
        members = membership_to_fields(self.membership)
        later = [self.marks or [], *([self.timeline] if self.timeline else [])]
        return [BODY_VERSION, self.state_index, self.time_ms, members, self.rebuilding, *later]


def body_from_values(values: Any) -> SnapshotBody:
    """Decode a body. Raises `CorruptLog` if it is malformed."""
    try:
        version, state_index, time_ms, members, rebuilding, *later = values
        membership = membership_from_fields(members)
        if version != BODY_VERSION:
            raise CorruptLog(
                f"A snapshot has version {version}; this release reads {BODY_VERSION}.",
                have=version,
            )
        marks = later[0] if later else None
        timeline = checked_values(later[1]) if len(later) > 1 else None
    except (TypeError, ValueError, IndexError, PeerViolation) as error:
        raise CorruptLog(f"A snapshot's body is malformed: {error}.") from error
    return SnapshotBody(
        LogIndex(state_index), time_ms, membership, bool(rebuilding), marks, timeline
    )


class SnapshotTransferHeader(NamedTuple):
    """The start of a log, and a description of the state that is sent with it."""

    index: LogIndex  # type: ignore[assignment] # hides tuple.index
    term: Term
    chain: bytes
    next_offset: RecordOffset
    state_index: LogIndex
    time_ms: int
    high_watermark: RecordOffset
    """The sender's high watermark. A reader that has the state continues from there."""
    membership: Membership
    marks: list[Any] | None = None
    """See `SnapshotBody`. Releases that never remove frames send none: their logs have them."""
    timeline: list[Any] | None = None

    @property
    def point(self) -> LogPoint:
        """The position in the log before its first frame."""
        return LogPoint(self.index, self.term, self.chain, self.next_offset)

    def body(self, *, rebuilding: bool) -> SnapshotBody:
        """Return the body that a replica stores."""
        return SnapshotBody(
            self.state_index, self.time_ms, self.membership, rebuilding, self.marks, self.timeline
        )


@dataclass(slots=True)
class ReceivedSnapshot:
    """A complete snapshot of another replica. `loader.finish()` makes it the current state."""

    package: SnapshotTransferHeader
    blocks: list[bytes]
    """The encoded slices for the file."""
    loader: StateLoader
    last_index: LogIndex
    """The last index of the sender's log when the state was captured."""
    runs: tuple[RunRef, ...] = ()
    """The runs (SSTables) that the loader has written, to which the blocks refer."""


def encode_transfer_header(package: SnapshotTransferHeader) -> bytes:
    """Encode the first chunk of a transfer."""
    later = [] if package.marks is None else [package.marks]
    if later and package.timeline:
        later.append(package.timeline)
    return pack_body([*package[:7], membership_to_fields(package.membership), *later])


def decode_transfer_header(data: bytes) -> SnapshotTransferHeader:
    """Decode the first chunk of a transfer. Raises `PeerViolation` if it is malformed."""
    try:
        values = unpack_body(data)
        index, term, chain, offset, state_index, time_ms, high_watermark, members, *later = values
        numbers = (index, term, offset, state_index, time_ms, high_watermark)
        if not all(type(number) is int and number >= 0 for number in numbers):
            raise TypeError("its numbers are none")
        if type(chain) is not bytes or len(chain) != CHAIN_BYTES:
            raise TypeError("a chain value is bytes")
        return SnapshotTransferHeader(
            LogIndex(index),
            Term(term),
            chain,
            RecordOffset(offset),
            LogIndex(state_index),
            time_ms,
            RecordOffset(high_watermark),
            membership_from_fields(members),
            [_mark_from(mark) for mark in later[0]] if later else None,
            checked_values(later[1]) if len(later) > 1 else None,
        )
    except (TypeError, ValueError, OverflowError, CorruptLog) as error:
        raise PeerViolation(f"A snapshot came malformed: {error}.") from error


def _mark_from(values: Any) -> list[Any]:
    at, time_ms, skipped_ms, clocks = values
    known = {str(name): int(ms) for name, ms in dict(clocks).items()}
    return [int(at), int(time_ms), int(skipped_ms), known]


def recovered_membership(
    recovered: RecoveredLog, first: Membership, body: SnapshotBody | None
) -> tuple[Membership, list[tuple[LogIndex, Membership]]]:
    """Return the membership at a replica's start, and the later changes in its log.

    first: the membership before the first frame that the log ever had. With a snapshot, the
        membership at its index is used instead, because everything below is committed and never
        truncated.
    """
    start = recovered.log.begin.index
    if body is not None and recovered.snapshot is not None:
        first = body.membership
        start = recovered.snapshot.at
    changes: list[tuple[LogIndex, Membership]] = []
    for index, payload in recovered.log.memberships:
        membership = membership_from_fields(decode_fields(payload))
        if index > start:
            changes.append((index, membership))
        elif body is None:
            first = membership
    return first, changes
