"""Checkpoints: positions that are kept outside the log, with fingerprints of what was read.

A fingerprint identifies a batch by its append time and hash, so a reader notices if a restore has
given its offsets to other records (another history). The text has the fingerprints, an empty item,
and the offsets: `0:1885…,,0:17,1:0`. Releases up to 0.3 take the last number of each partition, so
they read it as a plain position.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from operator import itemgetter
from typing import TYPE_CHECKING, NamedTuple

from aegis_cluster.errors import Misuse
from aegis_cluster.wire.protocol import NUMBER_MAX

if TYPE_CHECKING:
    from aegis_cluster.wire.records import RecordColumns


class Point(NamedTuple):
    """The next offset of one partition, and the fingerprint of the record before it."""

    offset: int
    fingerprint: int = 0


class BatchSpan(NamedTuple):
    """The offsets of a batch that was read, and its fingerprint."""

    first: int
    end: int
    fingerprint: int

    @classmethod
    def of(cls, batch: RecordColumns) -> BatchSpan:
        return cls(batch.first_offset, batch.last_offset + 1, batch.fingerprint)

    @classmethod
    def before(cls, point: Point) -> BatchSpan:
        return cls(point.offset - 1, *point)


def point_in(spans: Sequence[BatchSpan], offset: int) -> Point:
    """The point after the last record below an offset.

    spans: consecutive batches.
    """
    count = bisect_left(spans, offset, key=itemgetter(0))
    if not count:
        return Point(offset)
    return Point(min(offset, spans[count - 1].end), spans[count - 1].fingerprint)


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """How far a topic was read, and in which history of it. Store `str(checkpoint)` in the same
    transaction as the results; it has up to 50 characters for each partition."""

    points: Mapping[int, Point] = field(default_factory=dict)

    def __post_init__(self) -> None:
        object.__setattr__(self, "points", dict(self.points))

    @classmethod
    def of(cls, given: Checkpoint | str | Mapping[int, int]) -> Checkpoint:
        """A checkpoint from its text, from that of a `Position`, or from offsets by partition.
        Plain offsets do not show another history once it has grown past them. Raises `Misuse`."""
        if isinstance(given, Checkpoint):
            return given
        try:
            prints: Mapping[int, int] = {}
            if isinstance(given, str):
                first, _, second = given.rpartition(",,")
                prints = _numbers(first)
                offsets = _numbers(second)
            else:
                offsets = dict(given.items())
            numbers = (*offsets, *offsets.values(), *prints.values())
            are_numbers = all(type(n) is int and 0 <= n <= NUMBER_MAX for n in numbers)
            if not are_numbers or prints.keys() - offsets.keys():
                raise ValueError(given)
        except ValueError, AttributeError:
            raise Misuse(
                f"{given!r:.80} is not a position or a checkpoint, such as '0:17,1:4'."
            ) from None
        return cls({n: Point(offset, prints.get(n, 0)) for n, offset in offsets.items()})

    @property
    def offsets(self) -> dict[int, int]:
        """The next offset to read, by partition."""
        return {partition: point.offset for partition, point in self.points.items()}

    def only(self, partitions: Iterable[int]) -> Checkpoint:
        """The checkpoint of these partitions alone."""
        return Checkpoint({n: self.points[n] for n in partitions if n in self.points})

    def __str__(self) -> str:
        points = sorted(self.points.items())
        prints = ",".join(f"{n}:{point.fingerprint}" for n, point in points if point.fingerprint)
        offsets = ",".join(f"{n}:{point.offset}" for n, point in points)
        return f"{prints},,{offsets}" if prints else offsets


def _numbers(text: str) -> dict[int, int]:
    pairs = (pair.split(":") for pair in text.split(",") if pair)
    return {int(partition): int(number) for partition, number in pairs}
