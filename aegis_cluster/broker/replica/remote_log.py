"""The part of a partition's log that is in remote storage, as its leaders have recorded it.

An object counts only once a committed frame lists it. Such a frame replaces some objects of the
list by others: an upload adds one at the end, retention removes some at the beginning, and a page
takes the place of the objects that it lists, or the reverse. So the list stays short.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgpack
import msgspec

from aegis_cluster.broker.replica.state_machine import SliceLoader
from aegis_cluster.ids import RecordOffset
from aegis_cluster.storage.objects.log_objects import RemoteObject

if TYPE_CHECKING:
    from aegis_cluster.broker.replica.state_machine import RestorePoint
    from aegis_cluster.ids import ProducerId
    from aegis_cluster.wire.batch import BatchHeader
    from aegis_cluster.wire.frame import FrameHeader
    from aegis_cluster.wire.markers import Marker

REMOTE: Final = "remote"
"""The key in the payload of a POSITION frame, and the name in a snapshot."""
WRITERS_MAX: Final = 256


class Writer(NamedTuple):
    """A leader that may have written objects, and the frame in which it has announced that."""

    number: int
    term: int
    since: int


class RemoteChange(NamedTuple):
    """The content of a frame.

    cluster_id: of its leader. Empty: a restore has made all records local.
    start, local_start: see `RemoteLog`.
    position, removed, added: `removed` objects from this position on are replaced.
    writer: the number of a new `Writer`, or 0.
    """

    cluster_id: str = ""
    start: int = 0
    local_start: int = 0
    position: int = 0
    removed: int = 0
    added: tuple[RemoteObject, ...] = ()
    writer: int = 0

    def encode(self) -> bytes:
        return bytes(msgpack.packb({REMOTE: self}))


_Slice = tuple[str, int, int, int, tuple[RemoteObject, ...], tuple[Writer, ...]]
_EMPTY: Final[_Slice] = ("", 0, 0, 0, (), ())


class RemoteLog:
    """See `StateMachine`.

    cluster_id, index: of the last change.
    start: the first offset of the log.
    local_start: records below it are read from the objects, and replicas delete them.
    objects: oldest first.
    writers: the most recent ones, oldest first.
    """

    __slots__ = ("cluster_id", "index", "local_start", "objects", "start", "writers")

    def __init__(self) -> None:
        self._load(_EMPTY)

    def _load(self, values: _Slice) -> None:
        self.cluster_id: str = values[0]
        self.index: int = values[1]
        self.start = RecordOffset(values[2])
        self.local_start = RecordOffset(values[3])
        self.objects: tuple[RemoteObject, ...] = values[4]
        self.writers: tuple[Writer, ...] = values[5]

    @property
    def size(self) -> int:
        return sum(stored.size for stored in self.objects)

    def ending_at(self, offset: int) -> RemoteObject | None:
        number = bisect_left(self.objects, offset, key=lambda stored: stored.end.offset)
        found = self.objects[number] if number < len(self.objects) else None
        return found if found is not None and found.end.offset == offset else None

    def apply(self, header: FrameHeader, batch: BatchHeader | None, data: memoryview) -> None:
        values = msgpack.unpackb(data).get(REMOTE) if batch is None else None
        if values is None:
            return
        change = msgspec.convert(values, RemoteChange)
        if not change.cluster_id:
            self._load(_EMPTY)
            return
        self.cluster_id = change.cluster_id
        self.index = header.index
        self.start = RecordOffset(max(self.start, change.start))
        self.local_start = RecordOffset(max(self.local_start, change.local_start))
        following = self.objects[change.position + change.removed :]
        self.objects = (*self.objects[: change.position], *change.added, *following)
        if change.writer:
            writer = Writer(change.writer, header.term, header.index)
            self.writers = (*self.writers, writer)[-WRITERS_MAX:]

    def adopt(self, cluster_id: str, objects: Sequence[RemoteObject], writer: Writer) -> None:
        """Replace the list by one that was found in the store, with no record left local."""
        end = objects[-1].end
        start = max(self.start, objects[0].begin.offset)
        self._load((cluster_id, end.index, start, end.offset, tuple(objects), (writer,)))

    def apply_log_start(self, start: RecordOffset) -> None:
        """Keep the start, because its frame may leave the replicas before the records do."""
        if self.cluster_id:
            self.start = max(self.start, start)

    def transaction_ended(self, header: FrameHeader, marker: Marker) -> None:
        return

    def leadership_lost(self) -> None:
        return

    def open_transactions(self) -> Iterable[tuple[ProducerId, int]]:
        return ()

    def restored(self, restore: RestorePoint) -> bytes | None:
        """Leave the objects to the original cluster. A backup has their frames."""
        return RemoteChange().encode() if self.cluster_id else None

    def slices(self) -> Iterator[list[Any]]:
        values = [self.cluster_id, self.index, self.start, self.local_start]
        return iter([[*values, self.objects, self.writers]] if self.cluster_id else [])

    def loader(self) -> SliceLoader:
        loaded = [_EMPTY]
        return SliceLoader(
            lambda chunk: loaded.append(msgspec.convert(chunk, _Slice)),
            lambda: self._load(loaded[-1]),
        )
