"""A leader encodes its frames here, and a follower checks them.

The idea: the Raft core knows only an entry's index, term, kind and size. What was proposed or
received waits here under index and term, until the core says that the entry is to be appended.

The rule it protects: each frame continues the chain of checksums of the frame before it.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from msgspec.structs import replace

from aegis_cluster.basics.values import Value
from aegis_cluster.errors import (
    Corruption,
    CorruptRecord,
    InvariantBroken,
    OffsetOutOfRange,
    invariant,
)
from aegis_cluster.ids import LogIndex, RecordOffset, Term
from aegis_cluster.raft.codec import membership_from_fields, membership_to_fields
from aegis_cluster.raft.messages import AppendRequest, Entry
from aegis_cluster.wire.frame import (
    DATA,
    Framed,
    FrameKind,
    decode_header,
    encode_data_frame,
    encode_frame,
    frame_payload,
)
from aegis_cluster.wire.gap import check_received
from aegis_cluster.wire.protocol import WireBuffer, decode_fields, encode_fields

if TYPE_CHECKING:
    from aegis_cluster.broker.replica.log_time import LogClock
    from aegis_cluster.raft.voters import Membership
    from aegis_cluster.storage.log.partition_log import PartitionLog


class AppendPosition(Value):
    """The position and time that an appended batch will have once its index is committed."""

    index: LogIndex
    base_offset: RecordOffset
    time_ms: int


class _PendingBatch(Value):
    stamp: AppendPosition
    data: bytes
    annotation: bytes


class AnnotatedPayload(Value):
    """The content of a frame without a batch. An annotation is metadata for state machines."""

    payload: bytes
    annotation: bytes


class PendingFrames:
    """The frames that are about to be appended to one log."""

    def __init__(self, log: PartitionLog, time: LogClock) -> None:
        self._log = log
        self._time = time
        self.proposed: dict[tuple[LogIndex, Term], _PendingBatch | AnnotatedPayload | bytes] = {}
        """The content of our own entries: a batch, or another payload."""
        self.received: dict[int, Framed] = {}
        """The frames of the request that is being handled, by index."""
        self.chain = log.last_chain
        self._chain_is_unproved = False
        self._next_offset = log.end_offset

    def begin_term(self) -> None:
        """Drop what an earlier term has proposed, and number records from the log's end."""
        self.proposed.clear()
        self._next_offset = self._log.end_offset

    def follow_log(self, *, was_cut: bool) -> None:
        """Continue at the log's end, after it was truncated or replaced."""
        self.chain = self._log.last_chain
        self._chain_is_unproved = was_cut
        self._next_offset = self._log.end_offset

    def propose_batch(
        self, entry: Entry, batch: bytes, offsets: int, annotation: bytes
    ) -> AppendPosition:
        """Give a batch its time, and the next `offsets` offsets."""
        stamp = AppendPosition(entry.index, self._next_offset, self._time.now())
        self.proposed[entry.index, entry.term] = _PendingBatch(stamp, batch, annotation)
        self._next_offset = RecordOffset(stamp.base_offset + offsets)
        return stamp

    def with_entries(self, message: AppendRequest, frames: WireBuffer) -> AppendRequest:
        """Check and keep the frames of a request, and add their entries for the core. Raises
        `CorruptRecord`."""
        # The chain is only known if our log ends with the frame before these. If it has another
        # frame at that index, the core refuses the request, and the log is corrected.
        log = self._log
        entries = []
        reached = message.prev_index
        position = 0
        chain = (
            self.chain if reached == log.end.index and message.prev_term == log.end.term else None
        )
        while position < len(frames):
            header = check_received(log.log_id, frames, position, reached + 1, chain)
            index = header.index
            end = position + header.size
            framed = self.received[index] = Framed(header, bytes(frames[position:end]))
            members = None if header.kind is DATA else _membership_in(framed)
            entries.append(
                Entry(index, header.term, header.kind, header.size, members, index - reached - 1)
            )
            chain = header.chain
            reached = index
            position = end
        return replace(message, last_index=reached, entries=tuple(entries))

    def are_whole(self, message: AppendRequest, frames: WireBuffer) -> bool:
        """Whether frames that do not continue this log's chain are right in themselves."""
        try:
            self.with_entries(replace(message, prev_term=Term(-1)), frames)
        except CorruptRecord:
            return False
        return True

    def fork_at_most(self, last: LogIndex) -> LogIndex | None:
        """Return the index of a received frame, up to `last`, if the log has another one there in
        the same term. Compaction keeps a frame's chain, and damage to a chain keeps its CRC."""
        if next(iter(self.received), last + 1) > last:
            return None
        index = LogIndex(max(index for index in self.received if index <= last))
        theirs = self.received[index].header
        with suppress(Corruption, OffsetOutOfRange):
            stored_header = decode_header(self._log.read(index, index, 1).data)
            is_alike = (stored_header.index, stored_header.term) == (theirs.index, theirs.term)
            if is_alike and stored_header.chain != theirs.chain and stored_header.crc != theirs.crc:
                return index
        return None

    def take(self, entries: tuple[Entry, ...], own_term: Term) -> list[Framed]:
        """Return the frames of the next entries: the received ones, or new ones."""
        frames = []
        for entry in entries:
            framed = self.received.get(entry.index)
            if framed is None or framed.header.term != entry.term:
                if entry.term != own_term:
                    raise InvariantBroken("only frames of our own term are made")
                framed = self._make(entry, self.proposed.pop((entry.index, entry.term), None))
            elif self._chain_is_unproved:
                self._prove_chain(framed.data)
            self.chain = framed.header.chain
            frames.append(framed)
        return frames

    def _prove_chain(self, frame: bytes) -> None:
        """Check that the first new frame after a truncation continues the log's chain."""
        self._chain_is_unproved = False
        try:
            check_received(self._log.log_id, frame, 0, self._log.last_index + 1, self.chain)
        except CorruptRecord as error:
            raise InvariantBroken("a leader's log left the chain of ours", why=str(error)) from None

    def _make(
        self, entry: Entry, proposal: _PendingBatch | AnnotatedPayload | bytes | None
    ) -> Framed:
        if isinstance(proposal, _PendingBatch):
            stamp = proposal.stamp
            return encode_data_frame(
                self._log.log_id, entry.index, entry.term, stamp.time_ms, self.chain,
                proposal.data, stamp.base_offset, proposal.annotation,
            )  # fmt: skip
        kind = FrameKind(entry.kind)
        is_known = kind in (FrameKind.NOOP, FrameKind.MEMBERSHIP) or proposal is not None
        invariant(is_known, "a proposal was lost", kind=kind)
        content = (
            proposal
            if isinstance(proposal, AnnotatedPayload)
            else AnnotatedPayload(proposal or b"", b"")
        )
        time_ms = self._time.now()
        payload = content.payload
        if kind is FrameKind.NOOP:
            # A no-op sets the log's clock, which dates the frames.
            time_ms, payload = self._time.set(entry.index)
        if entry.membership is not None:
            payload = encode_fields(membership_to_fields(entry.membership))
        frame = encode_frame(
            log_id=self._log.log_id,
            index=entry.index,
            term=entry.term,
            kind=kind,
            time_ms=time_ms,
            previous_chain=self.chain,
            payload=payload,
            annotation=content.annotation,
        )
        return Framed(decode_header(frame), frame)


def _membership_in(framed: Framed) -> Membership | None:
    if framed.header.kind is not FrameKind.MEMBERSHIP:
        return None
    return membership_from_fields(decode_fields(frame_payload(framed.data, framed.header)))
