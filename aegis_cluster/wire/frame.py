"""The frame: what Raft stores and sends, one per log index.

The idea: a frame contains its log id, index and term, and a checksum that covers them.
Layout, little endian, then the annotation (metadata for the state machine), then the payload:

    bytes  0..3   size             whole frame, this header included
    bytes  4..7   crc              CRC-32C, see `_frame_crc`
    byte   8      version          1
    byte   9      kind             FrameKind
    bytes 10..11  annotation_size
    bytes 12..15  flags            1: rewritten by compaction, see `rewrite_frame`
    bytes 16..23  term
    bytes 24..31  index
    bytes 32..39  time_ms          the leader's clock when it appended
    bytes 40..47  chain            blake2b of the previous chain, this CRC and the batch's CRC

The rules it protects: a frame read from the wrong place, or one from an older state of the disk,
fails the check. Each byte of a batch is checksummed once: the frame's CRC covers the 21 bytes that
the batch's own CRC leaves out. A frame rewritten by compaction keeps its index, its offsets and its
place in the chain.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from enum import IntEnum
from hashlib import blake2b
from typing import TYPE_CHECKING, Final

from aegis_cluster import limits, versions
from aegis_cluster.basics.values import Value
from aegis_cluster.errors import CorruptRecord, InvariantBroken, invariant
from aegis_cluster.wire.crc import crc32c
from aegis_cluster.wire.layout import BATCH_HEADER_BYTES, BATCH_UNCOVERED_BYTES, Bytes

if TYPE_CHECKING:
    from aegis_cluster.ids import LogId, LogIndex, RecordOffset, Term

FRAME_VERSION: Final = versions.FRAMES.newest
FRAME_HEADER_BYTES: Final = 48
CHAIN_BYTES: Final = 8
CHAIN_START: Final = bytes(CHAIN_BYTES)
"""The chain before the first frame of a log."""

_HEADER: Final = struct.Struct("<IIBBHIQQq8s")
_COVERED: Final = struct.Struct("<QIBBHIQQq")
"""The log id, then the header without its CRC and chain."""
_EMPTY_HASH: Final = blake2b(digest_size=CHAIN_BYTES)
_ORIGIN: Final = struct.Struct("<I4s")
"""The CRCs that a frame and its batch had before compaction rewrote them."""
REWRITTEN: Final = 1
"""The flag of a frame whose batch lost records to compaction."""
GAP_BYTES: Final = FRAME_HEADER_BYTES + 40
_NO_BATCH_CRC: Final = bytes(4)
_STAMP: Final = struct.Struct(">q4si5s")
"""The start of a batch: offset, length, epoch, and magic with CRC."""
_LINK: Final = struct.Struct("<8sI4s")
_LENGTH_AND_CRC: Final = struct.Struct(">8xi5xI")
"""The length and checksum of a batch."""
_INDEX: Final = struct.Struct("<24xQ")
_NUMBER_MAX: Final = 2**63 - 1
TERM_MAX: Final = 2**31 - 1
"""The largest term that fits the leader epoch of a batch: 68 years at one election a second."""
SEAL: Final = b"\x81\xa4seal\xc3"
"""The payload of a POSITION frame that changes no state: `{"seal": true}` in MessagePack."""


class FrameKind(IntEnum):
    """The content of a frame. Only DATA takes new offsets."""

    DATA = 1
    NOOP = 2
    MEMBERSHIP = 3
    LOG_START = 4
    POSITION = 5
    """Changes the state without a record: a CDC position, or the progress of compaction."""
    GAP = 6
    """Stands for frames that compaction has removed, and for their offsets; see `gap`."""


DATA: Final = FrameKind.DATA
"""The kind of nearly all frames. A global is quicker to load than a member of an enum."""
_KINDS: Final = {kind.value: kind for kind in FrameKind}


class FrameHeader(Value):
    """The fixed part of a frame."""

    size: int
    """Size of the whole frame in bytes."""
    crc: int
    kind: FrameKind
    annotation_size: int
    term: Term
    index: LogIndex
    time_ms: int
    """The leader's clock at append. It never decreases within a partition."""
    chain: bytes
    flags: int = 0

    @property
    def is_rewritten(self) -> bool:
        """Whether compaction removed records from its batch."""
        return bool(self.flags & REWRITTEN)


class Framed(Value):
    """A frame with its decoded header."""

    header: FrameHeader
    data: bytes


def encode_frame(
    *,
    log_id: LogId,
    index: LogIndex,
    term: Term,
    kind: FrameKind,
    time_ms: int,
    previous_chain: bytes,
    payload: Bytes,
    annotation: bytes = b"",
) -> bytes:
    """Build one frame. The payload of a DATA frame is a batch with its offset and epoch."""
    is_data = kind is DATA
    head = bytes(payload[:BATCH_UNCOVERED_BYTES]) if is_data else bytes(payload)
    _, header = _encode_header(
        log_id, index, term, kind, time_ms, previous_chain, len(payload), annotation, head
    )
    return b"".join((header, annotation, payload))


def encode_data_frame(
    log_id: LogId,
    index: LogIndex,
    term: Term,
    time_ms: int,
    previous_chain: bytes,
    batch: Bytes,
    base_offset: RecordOffset,
    annotation: bytes = b"",
) -> Framed:
    """Set the offset and epoch of a checked client batch and build its frame, with one copy."""
    _, length, _, magic_and_crc = _STAMP.unpack_from(batch)
    head = _STAMP.pack(base_offset, length, term, magic_and_crc)
    header, start = _encode_header(
        log_id, index, term, DATA, time_ms, previous_chain, len(batch), annotation, head
    )
    rest = memoryview(batch)[BATCH_UNCOVERED_BYTES:]
    return Framed(header, b"".join((start, annotation, head, rest)))


def _encode_header(
    log_id: LogId,
    index: LogIndex,
    term: Term,
    kind: FrameKind,
    time_ms: int,
    previous_chain: bytes,
    payload_size: int,
    annotation: bytes,
    head: bytes,
) -> tuple[FrameHeader, bytes]:
    """Build the header.

    head: the part of the payload that the frame's CRC covers.
    """
    annotation_bytes = len(annotation)
    size = FRAME_HEADER_BYTES + annotation_bytes + payload_size
    if not (
        (kind is not DATA or payload_size >= BATCH_HEADER_BYTES)
        and size <= limits.FRAME_BYTES_MAX
        and annotation_bytes <= limits.ANNOTATION_BYTES_MAX
        and len(previous_chain) == CHAIN_BYTES
        and 0 < index <= _NUMBER_MAX
        and 0 <= term <= TERM_MAX
    ):
        raise InvariantBroken(
            "a frame within its limits", size=size, index=index, term=term, kind=kind
        )
    covered = _COVERED.pack(
        log_id, size, FRAME_VERSION, kind, annotation_bytes, 0, term, index, time_ms
    )
    crc = crc32c(covered + annotation + head)
    chain = _link(previous_chain, crc, head[17:21] if kind is DATA else _NO_BATCH_CRC)
    packed = _HEADER.pack(
        size, crc, FRAME_VERSION, kind, annotation_bytes, 0, term, index, time_ms, chain
    )
    return FrameHeader(size, crc, kind, annotation_bytes, term, index, time_ms, chain), packed


def rewrite_frame(log_id: LogId, frame: bytes, batch: bytes) -> bytes:
    """Return the same frame around a batch that has lost records.

    The frame keeps its chain, so comparisons with other replicas still hold. The two checksums from
    which the chain was computed are stored before the annotation. The batch keeps its first and
    last offset.
    """
    header = decode_header(frame)
    invariant(header.kind is DATA, "only batches lose records", index=header.index)
    payload = frame_payload(frame, header)
    if header.is_rewritten:
        origin = frame[FRAME_HEADER_BYTES : FRAME_HEADER_BYTES + _ORIGIN.size]
    else:
        origin = _ORIGIN.pack(header.crc, bytes(payload[17:21]))
    annotation = origin + frame_annotation(frame, header)
    invariant(batch[:8] == payload[:8] and batch[23:27] == payload[23:27], "offsets stay")
    size = FRAME_HEADER_BYTES + len(annotation) + len(batch)
    rewritten = header._replace(size=size, annotation_size=len(annotation), flags=REWRITTEN)
    crc = _frame_crc(log_id, rewritten, annotation + batch[:BATCH_UNCOVERED_BYTES])
    _, _, kind, annotation_size, *unchanged, flags = rewritten
    head = _HEADER.pack(size, crc, FRAME_VERSION, kind, annotation_size, flags, *unchanged)
    return b"".join((head, annotation, batch))


def _link(previous_chain: bytes, crc: int, batch_crc: bytes) -> bytes:
    link = _EMPTY_HASH.copy()
    link.update(_LINK.pack(previous_chain, crc, batch_crc))
    return link.digest()


def decode_header(buffer: Bytes, position: int = 0) -> FrameHeader:
    """Read the header and check the range of its fields, but not the CRC."""
    try:
        size, crc, version, kind_number, annotation_size, flags, term, index, time_ms, chain = (
            _HEADER.unpack_from(buffer, position)
        )
    except struct.error:
        raise CorruptRecord(
            "the log ends inside a frame header", position=position, have=len(buffer) - position
        ) from None
    kind = _KINDS.get(kind_number)
    if version != FRAME_VERSION or kind is None or flags > REWRITTEN:
        raise CorruptRecord(
            "unknown frame version or kind", position=position, version=version, kind=kind_number
        )
    smallest = FRAME_HEADER_BYTES + annotation_size
    if kind is DATA:
        smallest += BATCH_HEADER_BYTES
    elif kind is FrameKind.GAP and (annotation_size or size != GAP_BYTES):
        raise CorruptRecord("impossible size of a gap", position=position, have=size)
    if flags and (kind is not DATA or annotation_size < _ORIGIN.size):
        raise CorruptRecord("no frame that was rewritten", position=position, kind=kind_number)
    if not smallest <= size <= limits.FRAME_BYTES_MAX:
        raise CorruptRecord("impossible frame size", position=position, have=size, least=smallest)
    if not (0 < index <= _NUMBER_MAX and term <= TERM_MAX):
        raise CorruptRecord("impossible index or term", position=position, index=index, term=term)
    return FrameHeader(size, crc, kind, annotation_size, term, index, time_ms, chain, flags)


def framed(frame: Bytes) -> Framed:
    return Framed(decode_header(frame), bytes(frame))


def frame_index(frame: Bytes) -> int:
    """Return the index of a frame that was checked before."""
    index: int = _INDEX.unpack_from(frame)[0]
    return index


def check_frame(
    log_id: LogId, buffer: Bytes, position: int = 0, *, previous_chain: bytes | None
) -> FrameHeader:
    """Verify one whole frame: its CRC for this log, its batch and its place in the chain.

    previous_chain: chain of the frame before; None skips the check of the chain.

    Raises `CorruptRecord`.
    """
    header = decode_header(buffer, position)
    start = position + FRAME_HEADER_BYTES
    end = position + header.size
    payload_start = start + header.annotation_size
    is_data = header.kind is DATA
    if end > len(buffer):
        raise CorruptRecord("the log ends inside a frame", position=position, want=header.size)
    head = bytes(buffer[start : payload_start + BATCH_UNCOVERED_BYTES if is_data else end])
    crc = _frame_crc(log_id, header, head)
    if crc != header.crc:
        raise CorruptRecord(
            "frame checksum", position=position, index=header.index, have=crc, want=header.crc
        )
    if is_data:
        _check_batch(buffer, payload_start, end, header.index)
    elif header.kind is FrameKind.GAP:
        _check_gap(header, previous_chain, head)
        return header
    if previous_chain is not None:
        batch_crc = head[-4:] if is_data else _NO_BATCH_CRC
        if header.flags & REWRITTEN:
            crc, batch_crc = _ORIGIN.unpack_from(head)
        if (chain := _link(previous_chain, crc, batch_crc)) != header.chain:
            raise CorruptRecord(
                "frame does not continue the log", index=header.index, have=header.chain, want=chain
            )
    return header


def _frame_crc(log_id: LogId, header: FrameHeader, annotation_and_head: bytes) -> int:
    covered = _COVERED.pack(
        log_id,
        header.size,
        FRAME_VERSION,
        header.kind,
        header.annotation_size,
        header.flags,
        header.term,
        header.index,
        header.time_ms,
    )
    return crc32c(covered + annotation_and_head)


def _check_batch(buffer: Bytes, start: int, end: int, index: LogIndex) -> None:
    """Check that the batch fills the payload and that its own CRC matches."""
    length, want = _LENGTH_AND_CRC.unpack_from(buffer, start)
    if length + 12 != end - start:
        raise CorruptRecord(
            "batch length is not its frame's", index=index, have=length + 12, want=end - start
        )
    have = crc32c(memoryview(buffer)[start + BATCH_UNCOVERED_BYTES : end])
    if have != want:
        raise CorruptRecord("batch checksum", index=index, have=have, want=want)


def _check_gap(header: FrameHeader, previous_chain: bytes | None, payload: bytes) -> None:
    """Check the chains before and after a gap, with which its payload begins."""
    before = payload[:CHAIN_BYTES]
    after = payload[CHAIN_BYTES : 2 * CHAIN_BYTES]
    if after != header.chain or previous_chain not in (None, before):
        raise CorruptRecord("gap does not continue the log", index=header.index)


def is_seal(frame: Bytes) -> bool:
    """Whether a frame begins a new segment, and a new object in remote storage."""
    header = decode_header(frame)
    return header.kind is FrameKind.POSITION and bytes(frame_payload(frame, header)) == SEAL


def frame_payload(buffer: Bytes, header: FrameHeader, position: int = 0) -> memoryview:
    """Return the payload of the frame; for DATA this is one batch."""
    start = position + FRAME_HEADER_BYTES + header.annotation_size
    return memoryview(buffer)[start : position + header.size]


def frame_annotation(buffer: Bytes, header: FrameHeader, position: int = 0) -> memoryview:
    """Return the annotation, which holds data for the state built from the log, if there is any."""
    start = position + FRAME_HEADER_BYTES
    skipped = _ORIGIN.size if header.flags & REWRITTEN else 0
    return memoryview(buffer)[start + skipped : start + header.annotation_size]


def iter_frames(buffer: Bytes, start: int = 0) -> Iterator[tuple[int, FrameHeader]]:
    """Yield the position and header of each frame in a contiguous run, without checking CRCs.

    start: position of the first frame.
    """
    position = start
    end = len(buffer)
    while position < end:
        header = decode_header(buffer, position)
        if position + header.size > end:
            raise CorruptRecord("the run ends inside a frame", position=position, want=header.size)
        yield position, header
        position += header.size
