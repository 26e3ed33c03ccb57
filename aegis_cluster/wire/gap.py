"""The gap: one frame in the place of a run of frames removed by compaction.

The idea: a gap has the index, term, time and chain (the hash over all frames so far) of the last
frame of its run. So the next frame follows it as it followed that one, and everybody who walks a
log steps over the run at once. Its payload says where the run begins. Layout, little endian:

    bytes  0..7   chain before
    bytes  8..15  chain         as in the header, where no checksum covers it
    bytes 16..23  first index
    bytes 24..31  offset        the next offset before the run
    bytes 32..39  end offset    the next offset after it

The rules it protects: a gap stands only for committed frames. Replicas compact at different times,
so a gap that is received may begin before the end of the receiver's log; it is then shortened.
Clients never see one.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from aegis_cluster.errors import CorruptRecord
from aegis_cluster.ids import LogId, LogIndex, RecordOffset
from aegis_cluster.wire.crc import crc32c
from aegis_cluster.wire.frame import (
    CHAIN_BYTES,
    DATA,
    FRAME_HEADER_BYTES,
    FrameHeader,
    FrameKind,
    check_frame,
    encode_frame,
    iter_frames,
)
from aegis_cluster.wire.layout import (
    BATCH_HEADER_BYTES,
    BATCH_LENGTH_END,
    BATCH_STRUCT,
    BATCH_UNCOVERED_BYTES,
    MAGIC,
    Bytes,
)

_PAYLOAD: Final = struct.Struct("<8s8sQqq")
_GAP: Final = FrameKind.GAP
_KIND_AT: Final = 9
_BATCH_OFFSETS_MAX: Final = 2**31 - 1


class Gap(NamedTuple):
    """The fields that a gap has beside its header."""

    first: LogIndex
    chain_before: bytes
    offset: RecordOffset
    end_offset: RecordOffset


def encode_gap(log_id: LogId, gap: Gap, last: FrameHeader) -> bytes:
    """Build a gap.

    last: the header of the last frame that it stands for.
    """
    payload = _PAYLOAD.pack(gap.chain_before, last.chain, gap.first, gap.offset, gap.end_offset)
    frame = encode_frame(
        log_id=log_id,
        index=last.index,
        term=last.term,
        kind=FrameKind.GAP,
        time_ms=last.time_ms,
        previous_chain=gap.chain_before,
        payload=payload,
    )
    return b"".join((frame[: FRAME_HEADER_BYTES - CHAIN_BYTES], last.chain, payload))


def decode_gap(buffer: Bytes, header: FrameHeader, position: int = 0) -> Gap:
    """Read the payload of a gap. Raises `CorruptRecord`."""
    try:
        before, _, first, offset, end = _PAYLOAD.unpack_from(buffer, position + FRAME_HEADER_BYTES)
    except struct.error:
        raise CorruptRecord("the log ends inside a gap", position=position) from None
    if not (0 < first <= header.index and 0 <= offset <= end):
        raise CorruptRecord("impossible gap", index=header.index, first=first, offset=offset)
    return Gap(LogIndex(first), before, RecordOffset(offset), RecordOffset(end))


def first_index(buffer: Bytes, header: FrameHeader, position: int = 0) -> LogIndex:
    """Return the first index that a frame of any kind stands for."""
    if header.kind is _GAP:
        return decode_gap(buffer, header, position).first
    return header.index


def gap_after(
    log_id: LogId,
    frame: bytes,
    header: FrameHeader,
    *,
    index: LogIndex,
    chain: bytes,
    offset: RecordOffset,
) -> bytes:
    """Return a gap without its part up to a frame. Replicas compact on their own, so the gap of one
    may begin before the end of frames from another.

    index, chain, offset: the log after that frame.
    """
    gap = decode_gap(frame, header)
    if not gap.first <= index < header.index:
        return frame
    return encode_gap(log_id, Gap(LogIndex(index + 1), chain, offset, gap.end_offset), header)


def check_received(
    log_id: LogId, buffer: Bytes, position: int, index: int, chain: bytes | None
) -> FrameHeader:
    """Verify a frame that another replica has sent for `index`. Raises `CorruptRecord`.

    chain: that of the frame before, if it is known.
    """
    if position + _KIND_AT < len(buffer) and buffer[position + _KIND_AT] == _GAP:
        header = check_frame(log_id, buffer, position, previous_chain=None)
        if first_index(buffer, header, position) < index <= header.index:
            return header
    header = check_frame(log_id, buffer, position, previous_chain=chain)
    if (header.index if header.kind is DATA else first_index(buffer, header, position)) != index:
        raise CorruptRecord(f"frame {header.index} was sent as {index}")
    return header


def without_gaps(log_id: LogId, frames: bytes) -> bytes:
    """Return frames for a client, with a batch without records in the place of each gap.

    Clients of every release step over such a batch to the offset after it.
    """
    view = memoryview(frames)
    parts: list[Bytes] = []
    for position, header in iter_frames(frames):
        if header.kind is not FrameKind.GAP:
            parts.append(view[position : position + header.size])
            continue
        gap = decode_gap(frames, header, position)
        if gap.offset < gap.end_offset:
            parts.append(_as_batch(log_id, gap, header))
    return b"".join(parts)


def _as_batch(log_id: LogId, gap: Gap, header: FrameHeader) -> bytes:
    count = min(gap.end_offset - gap.offset, _BATCH_OFFSETS_MAX)
    head = (gap.end_offset - count, BATCH_HEADER_BYTES - BATCH_LENGTH_END, header.term, MAGIC)
    covered = (0, count - 1, -1, -1, -1, -1, -1, 0)
    crc = crc32c(BATCH_STRUCT.pack(*head, 0, *covered)[BATCH_UNCOVERED_BYTES:])
    return encode_frame(
        log_id=log_id,
        index=header.index,
        term=header.term,
        kind=FrameKind.DATA,
        time_ms=header.time_ms,
        previous_chain=gap.chain_before,
        payload=BATCH_STRUCT.pack(*head, crc, *covered),
    )
