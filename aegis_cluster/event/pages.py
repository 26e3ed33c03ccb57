"""Pages of streams and batches of partitions, from the frames in a leader's reply."""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Sequence
from operator import itemgetter
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.basics.concurrency.tasks import DeadlineTimer
from aegis_cluster.client.read.checkpoint import BatchSpan
from aegis_cluster.client.read.fetched_frames import is_hidden
from aegis_cluster.errors import (
    OutcomeUnknown,
)
from aegis_cluster.limits import MIB
from aegis_cluster.wire import fingerprint
from aegis_cluster.wire.batch import decode_columns
from aegis_cluster.wire.frame import (
    FrameHeader,
    FrameKind,
    frame_annotation,
    frame_payload,
    iter_frames,
)
from aegis_cluster.wire.layout import batch_header

if TYPE_CHECKING:
    from aegis_cluster.wire.messages.events import StreamRead
    from aegis_cluster.wire.messages.records import FetchResult
    from aegis_cluster.wire.records import Record, RecordColumns

KEPT_BYTES: Final = 1 * MIB
KEPT_S: Final = 5.0


class StreamPage(NamedTuple):
    """Some events of a stream, each with its version, in the requested order.

    following: the version from which to read the rest; None: there is no more.
    batches: those that were read.
    """

    # The leader's reply. Versions from `before` to `last` are visible, and `spans` locate them.
    head: StreamRead
    records: list[tuple[int, Record]]
    following: int | None
    batches: Sequence[BatchSpan] = ()


class Decoded(NamedTuple):
    """The records of some frames.

    scavenged: offsets whose events were removed when their frame was rewritten.
    """

    records: dict[int, Record]
    scavenged: set[int]
    batches: list[BatchSpan]


class FrameDecoder:
    """Keeps the records of the latest frames, since the next load of a stream gets most of them
    again, and so do the loads of the streams that share them."""

    def __init__(self) -> None:
        self._kept: dict[bytes, Decoded] = {}
        self._size = 0
        self._loop = asyncio.get_running_loop()
        self._alarm = DeadlineTimer(self._loop, self._forget)

    def _forget(self, _: float = 0) -> None:
        self._kept = {}
        self._size = 0

    def decode(self, frames: bytes) -> Decoded:
        whole = Decoded({}, set(), [])
        for position, header in iter_frames(frames):
            if header.kind is FrameKind.DATA:
                frame = frames[position : position + header.size]
                if (decoded := self._kept.get(frame)) is None:
                    decoded = self._kept[frame] = _decoded(frame, header)
                    self._size += len(frame)
                whole.records.update(decoded.records)
                whole.scavenged.update(decoded.scavenged)
                whole.batches.extend(decoded.batches)
        whole.batches.sort()
        if self._size > KEPT_BYTES:
            self._forget()
        self._alarm.fire_by(self._loop.time() + KEPT_S)
        return whole


def _decoded(frame: bytes, header: FrameHeader) -> Decoded:
    payload = frame_payload(frame, header)
    columns = decode_columns(payload)
    columns.fingerprint = fingerprint.of_frame(header)
    records = dict(zip(columns.offsets, columns.records(), strict=True))
    scavenged: set[int] = set()
    if header.is_rewritten:
        batch = batch_header(payload)
        scavenged.update(range(batch.base_offset, batch.base_offset + batch.last_offset_delta + 1))
    return Decoded(records, scavenged - records.keys(), [BatchSpan.of(columns)] if records else [])


def page_from(
    head: StreamRead, decoded: Decoded, start: int | None, limit: int | None, *, backwards: bool
) -> StreamPage:
    """The requested versions of a stream, from frames that may also contain other events."""
    following = head.following
    by_offset, scavenged, batches = decoded
    records = []
    for span in head.spans:
        first = span.first
        offset = span.offset
        for number in range(span.count):
            record = by_offset.get(offset + number)
            if record is not None:
                records.append((first + number, record))
            elif offset + number not in scavenged:  # skipping it would hide a lost event
                raise OutcomeUnknown("A stream's frames lack one of its events.", offset=offset)
    if backwards:
        records.sort(reverse=True, key=itemgetter(0))
        high = head.last if start is None else start
        records = [numbered for numbered in records if head.before <= numbered[0] <= high]
    else:
        low = max(head.before, start or 0)
        records = [numbered for numbered in records if numbered[0] >= low]
        if limit and following is None and not head.deleted and low + limit <= head.last:
            following = low + limit  # some of the requested events may be too old or deleted
    if limit is not None and len(records) >= limit:
        records = records[:limit]
        following = None
    return StreamPage(head, records, following, batches)


def batches_from(
    frames: bytes, offset: int, result: FetchResult
) -> tuple[list[RecordColumns], int]:
    """The visible batches in these frames from an offset on, and the offset after the frames."""
    batches = []
    start = offset
    for position, header in iter_frames(frames):
        if header.kind is not FrameKind.DATA:
            continue
        payload = frame_payload(frames, header, position)
        described = batch_header(payload)
        # The reply lists aborted transactions only up to the offset `aborted_to`.
        if result.aborted_to is not None and described.base_offset >= result.aborted_to:
            break
        offset = max(offset, described.base_offset + described.last_offset_delta + 1)
        # Transaction markers and aborted batches are hidden.
        if is_hidden(described, result.aborted):
            continue
        batch = decode_columns(payload)
        batch.annotation = bytes(frame_annotation(frames, header, position))
        batch.base_offset = described.base_offset
        batch.appended_ms = header.time_ms
        batch.fingerprint = fingerprint.of_frame(header) | fingerprint.COMMITTED
        if len(batch) and batch.last_offset >= start:
            batches.append(batch.after(bisect_left(batch.offsets, start)))
    return batches, offset
