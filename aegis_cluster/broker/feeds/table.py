"""The source position of a change feed, which is built up from the feed's own frames.

The idea: a connector copies the changes of a database into a feed. The annotation (metadata) of
each frame says how far into the source it reaches. The leader refuses every frame whose *position*
is not above the current one. So a connector that crashes and repeats what it has already sent
neither loses a change nor writes one twice. A connector starts with a *fence*, a frame without
records that carries its epoch. After that, frames with an older epoch are refused. The leader
decides on the state that includes uncommitted frames, and an answer that depends on these waits for
their commit.

The rule it protects: the positions in one partition of a feed only rise, and only the newest holder
of the fence moves them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgpack
import msgspec

from aegis_cluster.broker.replica.state_machine import SliceLoader, StateMachine
from aegis_cluster.errors import CorruptLog, FeedFenced, StalePosition, invariant
from aegis_cluster.ids import LogIndex
from aegis_cluster.wire.feed_writers import RestoredPosition

if TYPE_CHECKING:
    from aegis_cluster.broker.replica.state_machine import RestorePoint
    from aegis_cluster.ids import ProducerId
    from aegis_cluster.wire.batch import BatchHeader
    from aegis_cluster.wire.frame import FrameHeader

FEED_KEY: Final = "feed"
"""The key of a feed's values in an annotation, which may also hold other values."""


_KEY_BYTES: Final = FEED_KEY.encode()


class FeedPoint(NamedTuple):
    """The position of one partition of a feed.

    epoch, writer: identify the connector that holds the fence. Later holders have a higher epoch,
        and the writer distinguishes two with the same epoch.
    major, minor: the position, compared in this order. The source defines its meaning.
    mark: other data that the source wants to keep, from the newest frame that had some.
    """

    epoch: int = 0
    writer: str = ""
    major: int = 0
    minor: int = 0
    mark: bytes = b""

    @property
    def position(self) -> tuple[int, int]:
        return self.major, self.minor

    def encode(self) -> bytes:
        """Return the value for an annotation or for a frame of kind POSITION."""
        return bytes(msgpack.packb({FEED_KEY: self}))


class FeedTable(StateMachine):
    """The feed position of one partition. A leader also decides on frames, and calls `appended`."""

    def __init__(self) -> None:
        self.committed = FeedPoint()
        self.moved_in = 0
        """The term in which this process has last seen the position move."""
        self._ahead: tuple[FeedPoint, LogIndex] | None = None
        """The newest uncommitted position, with the index of its frame."""

    @property
    def _current(self) -> FeedPoint:
        return self.committed if self._ahead is None else self._ahead[0]

    @property
    def ahead_index(self) -> LogIndex:
        """Answers that depend on a decision may be sent once this index is committed."""
        return LogIndex(0) if self._ahead is None else self._ahead[1]

    def fence(self, epoch: int, writer: str) -> FeedPoint | None:
        """Return the state after this connector has taken the feed over, or None if it has already.

        Raises `FeedFenced`.
        """
        have = self._current
        if (epoch, writer) == (have.epoch, have.writer):
            return None
        if epoch <= have.epoch:
            raise _fenced(have, epoch)
        return have._replace(epoch=epoch, writer=writer)

    def move(
        self, epoch: int, writer: str, position: tuple[int, int], mark: bytes | None
    ) -> FeedPoint:
        """Return the state after a frame that advances the feed to `position`.

        mark: None keeps the old one.

        Raises `FeedFenced`, `StalePosition`.
        """
        have = self._current
        if (epoch, writer) != (have.epoch, have.writer):
            raise _fenced(have, epoch)
        if position <= have.position:
            raise StalePosition(
                f"The feed is at position {have.position} here; {position} is not above it.",
                have=list(have.position),
                got=list(position),
            )
        return FeedPoint(epoch, writer, *position, have.mark if mark is None else mark)

    def appended(self, point: FeedPoint, index: LogIndex) -> None:
        """Record a frame that the leader has appended but that is not committed yet."""
        self._ahead = (point, index)

    # ---- the `StateMachine` protocol

    def apply(self, header: FrameHeader, batch: BatchHeader | None, data: memoryview) -> None:
        """Apply the annotation of a committed frame, if it belongs to a feed."""
        index = header.index
        if _KEY_BYTES not in bytes(data):
            return  # quickly skips the many annotations of event stores
        values = msgpack.unpackb(data).get(FEED_KEY)
        if values is None:
            return
        point = _point_from(values)
        have = self.committed
        rises = point.epoch >= have.epoch and point.position >= have.position
        invariant(rises, "a feed's position fell", at=index, have=have, got=point)
        if point.position > have.position:
            self.moved_in = header.term
        self.committed = point
        if self.ahead_index <= index:
            self._ahead = None

    def leadership_lost(self) -> None:
        self._ahead = None

    def open_transactions(self) -> Iterable[tuple[ProducerId, int]]:
        return ()

    def restored(self, restore: RestorePoint) -> bytes | None:
        """Mark the feed as restored from a backup, so source and target databases may be ahead."""
        point = self.committed
        writer = RestoredPosition(point.position, restore.offset).with_writer("")
        return None if point == FeedPoint() else point._replace(writer=writer).encode()

    def slices(self) -> Iterator[list[Any]]:
        """Yield the committed position for a snapshot, or nothing if there was never a fence."""
        point = self.committed
        chunks = [] if point == FeedPoint() else [list(point)]
        return iter(chunks)

    def loader(self) -> SliceLoader:
        loaded = [FeedPoint()]

        def finish() -> None:
            self.committed = loaded[-1]
            self._ahead = None

        return SliceLoader(lambda chunk: loaded.append(_point_from(chunk)), finish)


def _point_from(values: Any) -> FeedPoint:
    """Decode a position. Raises `CorruptLog` if it is malformed."""
    try:
        return msgspec.convert(values, FeedPoint)
    except msgspec.ValidationError as error:
        raise CorruptLog(f"The position of a feed is malformed: {error}.") from error


def _fenced(have: FeedPoint, epoch: int) -> FeedFenced:
    return FeedFenced(
        f"Another connector holds this feed, with epoch {have.epoch}; one with epoch {epoch} may"
        " not write. Stop, and take it over with a newer epoch if it has to be.",
        have=have.epoch,
        got=epoch,
    )
