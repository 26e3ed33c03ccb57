"""The rows that describe a partition's event streams."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.wire.event_frames import EVENT_ID_BYTES, StreamEvents

if TYPE_CHECKING:
    from aegis_cluster.ids import LogIndex, RecordOffset


class StreamState(NamedTuple):
    """The end of a stream.

    version: the version of the last event.
    index: the frame that holds it.
    """

    version: int
    index: LogIndex  # type: ignore[assignment]  # hides tuple.index


class StreamSettings(NamedTuple):
    """The settings of one stream.

    before: events below this version are hidden.
    deleted: the stream is hidden until the next append.
    tombstone: the stream accepts no more appends.
    """

    before: int = 0
    deleted: bool = False
    tombstone: bool = False
    max_count: int | None = None
    max_age_ms: int | None = None

    def first_shown(self, last: int) -> int:
        """Return the lowest visible version while `last` is the newest, without regard to age."""
        if self.max_count is None:
            return self.before
        return max(self.before, last + 1 - self.max_count)

    def hidden_below(self, last: int) -> int:
        """Return the version below which all events are hidden; in a deleted stream, all are."""
        return last + 1 if self.deleted or self.tombstone else self.first_shown(last)


DEFAULT_STREAM_SETTINGS: Final = StreamSettings()


class RemovableEvents(NamedTuple):
    """The events of one stream that compaction may remove; `storage/compaction/rules.py` reads
    these rows.

    below: the first version that is shown.
    """

    below: int
    max_age_ms: int | None


NOTHING_HIDDEN: Final = RemovableEvents(0, None)


class AppendedEvents(NamedTuple):
    """Events of one stream that were appended together, kept to recognise a retry.

    offset: the offset of the first one.
    """

    stream: str
    first: int
    ids: bytes
    index: LogIndex  # type: ignore[assignment]  # hides tuple.index
    offset: RecordOffset
    time_ms: int

    @property
    def last(self) -> int:
        return self.first + len(self.ids) // EVENT_ID_BYTES - 1


class PreparedAppends(NamedTuple):
    """The events that one transaction has appended here, in one frame. Streams without event ids
    only have their expected version checked."""

    streams: tuple[StreamEvents, ...]
    index: LogIndex  # type: ignore[assignment]  # hides tuple.index
    offset: RecordOffset
    time_ms: int
