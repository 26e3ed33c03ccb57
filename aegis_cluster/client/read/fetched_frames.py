"""Turns fetched frames into batches, without the markers and aborted records of transactions."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.limits import KIB
from aegis_cluster.wire import fingerprint
from aegis_cluster.wire.batch import decode_lazily
from aegis_cluster.wire.compression import CODEC_NONE
from aegis_cluster.wire.frame import FrameKind, frame_annotation, frame_payload, iter_frames
from aegis_cluster.wire.layout import CONTROL_BIT, TRANSACTIONAL_BIT, batch_header

if TYPE_CHECKING:
    from aegis_cluster.ids import LogId, TopicPartition
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.layout import BatchHeader, Bytes
    from aegis_cluster.wire.protocol import WireBuffer
    from aegis_cluster.wire.records import RecordColumns

DECODE_BYTES: Final = 512 * KIB
"""The approximate size of the frames, or of their decompressed records, to decode at one time."""


class FetchedBatch(NamedTuple):
    """A batch as it is stored, and the annotation of its frame."""

    batch: Bytes
    annotation: bytes


@dataclass(slots=True, eq=False)
class FetchedFrames:
    """A chunk: the fetched frames of one partition.

    position: the offset after them.
    aborted: ranges of aborted records, each with producer id, first and last offset.
    """

    partition: TopicPartition
    frames: WireBuffer
    position: int
    aborted: Sequence[Sequence[int]] = ()
    decoded: int = 0
    """The bytes of the frames that are decoded already."""


@dataclass(slots=True, eq=False)
class FetchCursor:
    """The positions in one partition: the next offset to fetch, and the next one to deliver.

    skip_before_ms: skip the first records while they are older than this time; None: skip none.
    held: whether fetching is paused.
    newest: the last of its chunks that wait; None: it has none.
    rank: rises whenever it gets records. The lowest is asked for first.
    fingerprint: of the record before `fetch_offset`; None: its history is not checked.
    """

    partition: TopicPartition
    info: TopicInfo
    fetch_offset: int
    read_offset: int
    skip_before_ms: int | None = None
    held: bool = False
    failures: int = 0
    log_start: int = 0
    newest: FetchedFrames | None = None
    fingerprint: int | None = None
    rank: int = 0

    @property
    def log_id(self) -> LogId:
        return self.info.partitions[self.partition.partition].log_id


def is_hidden(batch: BatchHeader, aborted: Sequence[Sequence[int]]) -> bool:
    """Whether a batch is hidden from readers: a marker, or records of an aborted transaction."""
    if not batch.attributes & (CONTROL_BIT | TRANSACTIONAL_BIT):
        return False
    return bool(batch.attributes & CONTROL_BIT) or any(
        producer == batch.producer_id and first <= batch.base_offset <= last
        for producer, first, last in aborted
    )


def stored_batches(chunk: FetchedFrames) -> list[FetchedBatch]:
    """Return the remaining batches of a chunk that readers may see, without decoding them."""
    frames = chunk.frames
    batches = []
    for position, header in iter_frames(frames, chunk.decoded):
        if header.kind is FrameKind.DATA:
            batch = frame_payload(frames, header, position)
            if not is_hidden(batch_header(batch), chunk.aborted):
                batches.append(
                    FetchedBatch(batch, bytes(frame_annotation(frames, header, position)))
                )
    return batches


def decode_some(
    chunk: FetchedFrames, cursor: FetchCursor, batches: list[RecordColumns], committed: int
) -> None:
    """Decode the next frames of the chunk, up to about `DECODE_BYTES`, and add their batches.

    committed: the bit that each fingerprint gets if only committed records are read.
    """
    budget = DECODE_BYTES
    frames = chunk.frames
    for position, header in iter_frames(frames, chunk.decoded):
        if header.kind is FrameKind.DATA:
            payload = frame_payload(frames, header, position)
            described = batch_header(payload)
            budget -= header.size
            if not is_hidden(described, chunk.aborted):
                columns = decode_lazily(payload)
                columns.appended_ms = header.time_ms
                columns.fingerprint = fingerprint.of_frame(header) | committed
                if header.annotation_size:
                    columns.annotation = bytes(frame_annotation(frames, header, position))
                    columns.base_offset = described.base_offset
                batch = _from(columns, cursor)
                if len(batch):
                    batches.append(batch)
                if described.codec != CODEC_NONE:
                    budget -= columns.uncompressed_bytes
        chunk.decoded = position + header.size
        if budget <= 0:
            return


def _from(batch: RecordColumns, cursor: FetchCursor) -> RecordColumns:
    """The records that the cursor has not delivered yet, without those that are too old."""
    if len(batch) and batch.first_offset < cursor.read_offset:
        batch = batch.after(bisect_left(batch.offsets, cursor.read_offset))
    if cursor.skip_before_ms is None:
        return batch
    for number, time_ms in enumerate(batch.timestamps):
        if time_ms >= cursor.skip_before_ms:
            cursor.skip_before_ms = None
            return batch.after(number)
    return batch.after(len(batch))
