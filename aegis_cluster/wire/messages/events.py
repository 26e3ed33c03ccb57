"""Requests about streams of events.

Events travel after a message's fields as raw parts: record batches in a request, frames in a reply.
A *stamp* is a hybrid logical timestamp that orders appends across partitions, and a fingerprint
identifies the last frame that a reader has seen.
"""

from typing import Annotated, Any

from msgspec import Meta

from aegis_cluster.ids import RecordOffset
from aegis_cluster.limits import (
    EVENT_READ_BYTES_MAX,
    REQUEST_PARTS_MAX,
    STREAM_NAME_CHARS_MAX,
    STREAMS_PER_APPEND_MAX,
)
from aegis_cluster.wire.event_frames import EVENT_ID_BYTES, EXISTS, SETTINGS_PREFIX
from aegis_cluster.wire.messages.base import Log, Message, Number, Request, Results, TransactionalId
from aegis_cluster.wire.protocol import NUMBER_MAX, Api

StreamName = Annotated[str, Meta(max_length=STREAM_NAME_CHARS_MAX + len(SETTINGS_PREFIX))]
ReadBytes = Annotated[int, Meta(ge=1, le=EVENT_READ_BYTES_MAX)]

HOLD_MS_MAX = 4_000
READS_MAX = 128
NAMES_MAX = 1_000


class StreamAppend(Message):
    """An append to one stream. Without ids it is only a condition.

    expected: the stream's version before, or one of the values in `event_frames`.
    ids: 16 bytes for each event.
    marks: settings of the stream, if this is its settings stream.
    """

    stream: StreamName
    expected: Annotated[int, Meta(ge=EXISTS)]
    ids: Annotated[bytes, Meta(max_length=EVENT_ID_BYTES * 16_384)]
    marks: dict[str, Any] | None = None

    @property
    def hides_events(self) -> bool:
        """Whether it deletes or limits a stream. A limit of 0 does, and lifting one does not."""
        return any(mark is not None and mark is not False for mark in (self.marks or {}).values())


class Append(Message):
    """All events for one partition. Their records are one batch, in the order of the streams.

    after: the highest stamp that the writer has seen.
    ranks: the position of each stream among all streams of an append.
    reserved: the stamp that this partition has reserved; `after` is then the stamp to use.
    """

    log: Log
    streams: Annotated[tuple[StreamAppend, ...], Meta(max_length=STREAMS_PER_APPEND_MAX)]
    transactional_id: TransactionalId | None = None
    after: Number = 0
    ranks: Annotated[tuple[Number, ...], Meta(max_length=STREAMS_PER_APPEND_MAX)] = ()
    reserved: Number = 0


class Appended(Message):
    """The result of an `Append`.

    offsets, versions: for each stream, the first offset, and the first and last version.
    known: all of these events were stored before.
    stamp: theirs, or a higher one.
    """

    code: Number
    offsets: tuple[Number, ...]
    time_ms: Number
    versions: tuple[tuple[Number, Number], ...]
    known: bool
    stamp: Number = 0


class AppendEvents(Request[Results]):
    """Append events. Each raw part is the batch of one append. The results are `Appended`."""

    api = Api.EVENT_APPEND
    appends: Annotated[tuple[Append, ...], Meta(max_length=REQUEST_PARTS_MAX)]


class Span(Message):
    """Consecutive events of a stream in the log.

    first: version of the first one.
    """

    first: Number
    count: Number
    offset: Number


class StreamRead(Message):
    """Events of a stream. The raw part holds their frames.

    last: newest version, or -1 if there is none.
    before: older versions are hidden.
    deleted: 1 until the next append, 2 for ever.
    following: the version where the rest begins.
    stable: the partition's last stable offset.
    deleted_before: older versions were deleted with the stream.
    time_ms: the leader's time of day; nodes before release 0.4 send none.
    stamp: the partition's highest.
    has_settings: whether it may have settings or snapshots.
    """

    last: Annotated[int, Meta(ge=-1)]
    before: Number
    deleted: Number
    following: Annotated[int, Meta(ge=-1)] | None
    spans: tuple[Span, ...]
    stable: Number
    deleted_before: Number | None = None
    time_ms: Number | None = None
    stamp: Number = 0
    has_settings: bool = True

    @property
    def origin(self) -> int:
        """The first version since the last deletion. Releases up to 0.3 send only what is shown."""
        return self.before if self.deleted_before is None else self.deleted_before


class ReadStream(Request[StreamRead]):
    """Read events of a stream.

    start: the first version; None starts at the newest event if `backwards`, else at the oldest.
    unless_settings: return no events if the stream has settings or snapshots.
    """

    api = Api.EVENT_READ
    log: Log
    stream: StreamName
    start: Number | None
    limit: Number | None
    backwards: bool
    bytes_max: ReadBytes
    unless_settings: bool = False


class PartitionReads(Message):
    """Reads of one partition. Their own `log` and `bytes_max` do not count."""

    log: Log
    reads: Annotated[tuple[ReadStream, ...], Meta(max_length=READS_MAX)]
    bytes_max: ReadBytes


class StreamsRead(Message):
    """A partition's reply.

    results: for each read an error, or 0 and the fields of a `StreamRead`.
    """

    code: Number
    results: list[list[Any]]


class ReadStreams(Request[Results]):
    """Read many streams. Each partition has a `StreamsRead`, and a raw part with the frames."""

    api = Api.EVENT_READ_MANY
    items: Annotated[tuple[PartitionReads, ...], Meta(min_length=1, max_length=REQUEST_PARTS_MAX)]


class PrefixRead(Message):
    """The raw part has the first frames, and `frames` names the others. Together they are all that
    hold the streams before the offset `end`.

    is_last: from there on, scanning the log is cheaper.
    """

    end: Number
    frames: list[Number]
    is_last: bool


class ReadPrefix(Request[PrefixRead]):
    """Read the committed frames with some streams, from an offset on.

    is_name: only the stream of this name.
    frames: the rest of an earlier reply, whose `end` stays.
    """

    api = Api.EVENT_READ_PREFIX
    log: Log
    prefix: StreamName
    is_name: bool
    offset: Annotated[RecordOffset, Meta(ge=0, le=NUMBER_MAX)]
    fingerprint: Number
    bytes_max: ReadBytes
    frames: tuple[Number, ...] = ()


class StreamsListed(Message):
    """A page of streams.

    streams: name, newest version, first visible version.
    following: `after` for the rest.
    """

    streams: list[tuple[str, Number, Number]]
    following: str | None
    stamp: Number


class ListStreams(Request[StreamsListed]):
    """List streams with a prefix, in the order of their names."""

    api = Api.EVENT_LIST
    log: Log
    prefix: StreamName
    after: StreamName
    limit: Annotated[int, Meta(ge=1, le=NAMES_MAX)]


class Seal(Message):
    """Seals a partition.

    stamp: nothing up to it may be appended any more; 0: only ask.
    """

    log: Log
    stamp: Number


class Stamped(Message):
    """A stamp, and the high watermark of its partition."""

    code: Number
    stamp: Number
    end: Number


class AskStamps(Request[Results]):
    """Ask partitions for their highest stamps. The results are `Stamped`."""

    api = Api.EVENT_STAMPS
    items: Annotated[tuple[Seal, ...], Meta(min_length=1, max_length=REQUEST_PARTS_MAX)]


class Reservation(Message):
    """Reserves a stamp.

    after: as in `Append`.
    hold_ms: how long other appends wait for this one at most.
    """

    log: Log
    after: Number
    hold_ms: Annotated[int, Meta(ge=0, le=HOLD_MS_MAX)]


class ReserveStamps(Request[Results]):
    """Reserve stamps for an append to several partitions. The results are `Stamped`."""

    api = Api.EVENT_RESERVE
    items: Annotated[tuple[Reservation, ...], Meta(min_length=1, max_length=REQUEST_PARTS_MAX)]
