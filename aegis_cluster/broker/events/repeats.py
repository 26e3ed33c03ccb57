"""Checks that an append whose IDs are known has the data of the stored events.

Repeats are rare, so the stored events are read in a helper thread. Their times and metadata do not
count, since a program may set them anew for each attempt.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from aegis_cluster.errors import AegisError, InvalidBatch
from aegis_cluster.wire.batch import decode_batch
from aegis_cluster.wire.event_frames import CHECKSUM_HEADER, SUBJECT_HEADER, TYPE_HEADER
from aegis_cluster.wire.frame import FrameKind, decode_header, frame_payload
from aegis_cluster.wire.payload import decode_payload

if TYPE_CHECKING:
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.ids import RecordOffset
    from aegis_cluster.storage.types import ReadResult
    from aegis_cluster.wire.records import Record


class StoredEvent(NamedTuple):
    """The event with this number in the append that begins at an offset."""

    stream: str
    version: int
    append_offset: RecordOffset
    number: int


class Repeat:
    """A batch, and the stored event for each of its records. Raises `Corruption`."""

    def __init__(self, partition: Partition, stored: Sequence[StoredEvent], batch: bytes) -> None:
        self._partition = partition
        self._stored = stored
        self._batch = batch
        starts = {event.append_offset for event in stored}
        self._frames = set(map(partition.log.index_of_offset, starts))
        self._other: StoredEvent | None = None

    def confirm(self, then: Callable[[], None], otherwise: Callable[[AegisError], None]) -> None:
        """Call `then` if the events are the same, and else `otherwise`. Where retention or
        scavenging has removed them, the IDs alone decide."""

        def answer(_: ReadResult | None) -> None:
            if self._other is None:
                then()
            else:
                otherwise(_reused(self._other))

        self._partition.integrity.read_in_thread(self._compare, answer)

    def _compare(self) -> ReadResult:
        results = [self._partition.log.read(index, index, 1) for index in self._frames]
        kept = {record.offset: record for result in results for record in _records(result)}
        for event, sent in zip(self._stored, decode_batch(self._batch), strict=True):
            record = kept.get(event.append_offset + event.number)
            if record is not None and not _is_same(sent, record):
                self._other = event
        return results[0]


def _records(result: ReadResult) -> list[Record]:
    frame = decode_header(result.data)
    is_data = frame.kind is FrameKind.DATA
    return decode_batch(bytes(frame_payload(result.data, frame))) if is_data else []


def _is_same(sent: Record, kept: Record) -> bool:
    ours = dict(sent.headers)
    theirs = dict(kept.headers)
    if any(ours.get(name) != theirs.get(name) for name in (TYPE_HEADER, SUBJECT_HEADER)):
        return False
    if SUBJECT_HEADER in ours:  # each encryption differs, and release 0.7 wrote no checksum
        checksums = ours.get(CHECKSUM_HEADER), theirs.get(CHECKSUM_HEADER)
        return None in checksums or checksums[0] == checksums[1]
    if sent.value == kept.value:
        return True
    try:  # the fields may be in another order
        data = decode_payload(sent.value, sent.headers)
        return bool(data == decode_payload(kept.value, kept.headers))
    except AegisError:
        return False


def _reused(event: StoredEvent) -> InvalidBatch:
    return InvalidBatch(
        f"Nothing was appended: version {event.version} of {event.stream!r} has the ID of one of"
        " these events, but other data. Make a new Event, with a new ID, for each thing that"
        " happens.",
        stream=event.stream,
    )
