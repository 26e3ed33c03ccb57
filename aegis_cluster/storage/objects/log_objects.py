"""The objects of a log in remote storage.

    <cluster id>/<log id>/<first offset>-<last index>-<term>-<writer>-<number>

An object has *blocks*, each a run of frames that is read with one request, and then its index. A
*page* has only an index, which lists other objects. An index is a checked file that has the name of
its object. The writer is a random number for one term of one leader, which numbers its objects. So
no name is ever used twice, and a request that completes late harms nothing.
"""

import re
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import msgspec

from aegis_cluster import versions
from aegis_cluster.errors import CorruptLog
from aegis_cluster.ids import LogId, LogIndex, RecordOffset
from aegis_cluster.limits import MIB
from aegis_cluster.storage.files.checked_file import MAGIC, decode_checked, encode_checked
from aegis_cluster.storage.log.partition_log import PartitionLog
from aegis_cluster.storage.log.tail_cache import read_meta
from aegis_cluster.storage.objects.frame_runs import checked_frames
from aegis_cluster.storage.types import NO_TIME, LogPoint, ReadResult
from aegis_cluster.wire.frame import DATA, GAP_BYTES, FrameKind, decode_header, iter_frames
from aegis_cluster.wire.gap import gap_after
from aegis_cluster.wire.markers import Aborted

BLOCK_BYTES = MIB
_KIND: Final = "remote"
_VERSION: Final = versions.REMOTE_OBJECTS.newest
_NAME: Final = re.compile(r".*/\d{20}-(\d+)-(\d+)-([0-9a-f]{16})-\d+(\.\w+\.unfinished)?")


class RemoteObject(NamedTuple):
    """An object, as a log's state or a page lists it.

    level: 0 if it has frames; otherwise one more than that of the objects in this page.
    begin, end: the log before and after its frames, or those of its objects.
    size: of these frames.
    max_time: the largest timestamp of their records.
    appended_ms: the append time of their last batch.
    records_end: the offset after their last record, if only markers or aborted records follow.
    """

    name: str
    level: int
    begin: LogPoint
    end: LogPoint
    size: int
    index_size: int
    max_time: int
    appended_ms: int
    records_end: int

    @property
    def index_position(self) -> int:
        return 0 if self.level else self.size


class Block(NamedTuple):
    """A run of frames within an object."""

    position: int
    size: int
    begin: LogPoint
    end: LogPoint
    max_time: int


class ObjectIndex(NamedTuple):
    """The index of an object.

    aborted: the transactions that have records in its blocks.
    """

    name: str
    blocks: tuple[Block, ...] = ()
    aborted: tuple[Aborted, ...] = ()
    objects: tuple[RemoteObject, ...] = ()

    def encode(self) -> bytes:
        return encode_checked(kind=_KIND, version=_VERSION, body=self)


def decode_index(data: bytes, name: str) -> ObjectIndex:
    """Decode the index of the object with this name. Raises `CorruptLog`."""
    try:
        version, body = decode_checked(data, kind=_KIND)
        index = msgspec.convert(body, ObjectIndex)
    except (CorruptLog, msgspec.ValidationError) as error:
        raise CorruptLog("its index is cut off or has changed") from error
    if version != _VERSION or index.name != name:
        raise CorruptLog("it has the content of another object")
    return index


def index_at_end(tail: bytes, name: str) -> tuple[ObjectIndex, int] | None:
    """Find the index in the last bytes of an object, and return it with its size."""
    position = len(tail)
    while (position := tail.rfind(MAGIC, 0, position)) >= 0:
        with suppress(CorruptLog):  # any bytes may look like its beginning
            return decode_index(tail[position:], name), len(tail) - position
    return None


def page_of(name: str, objects: Sequence[RemoteObject]) -> tuple[RemoteObject, bytes]:
    """Return a page that lists these consecutive objects, and its content."""
    data = ObjectIndex(name, objects=tuple(objects)).encode()
    page = objects[-1]._replace(
        name=name,
        level=objects[0].level + 1,
        begin=objects[0].begin,
        size=sum(each.size for each in objects),
        index_size=len(data),
        max_time=max(each.max_time for each in objects),
        appended_ms=max(each.appended_ms for each in objects),
    )
    return page, data


# ---- names


class Authorship(NamedTuple):
    """The leader that has written an object, and the last frame that this had committed."""

    last_index: int
    term: int
    writer: int


def folder_of(cluster_id: str, log_id: int) -> str:
    return f"{cluster_id}/{log_id}"


def object_name(folder: str, offset: int, author: Authorship, number: int) -> str:
    return f"{folder}/{offset:020}-{author.last_index}-{author.term}-{author.writer:016x}-{number}"


def author_of(name: str) -> Authorship | None:
    """Return None for a file that no node has written."""
    match = _NAME.fullmatch(name)
    return match and Authorship(int(match[1]), int(match[2]), int(match[3], 16))


# ---- frames


@dataclass(slots=True)
class Frames:
    """The frames for one object.

    appended_ms: the append time of the last batch; 0 without one.
    """

    data: bytearray = field(default_factory=bytearray)
    blocks: list[Block] = field(default_factory=list)
    appended_ms: int = 0

    def add(self, before: LogPoint, run: bytes) -> LogPoint:
        """Add a block, and return the log after it."""
        end = before
        max_time = NO_TIME
        for position, header in iter_frames(run):
            meta = read_meta(run, end.offset, position, header)
            end = meta.after
            if meta.time is not None and meta.time > max_time:
                max_time = meta.time
            if header.kind is DATA:
                self.appended_ms = header.time_ms
        self.blocks.append(Block(len(self.data), len(run), before, end, max_time))
        self.data += run
        return end


def finish_object(
    name: str, frames: Frames, aborted: Sequence[Aborted], records_end: int
) -> RemoteObject:
    """Add the index to the frames' data, and describe the object."""
    index = ObjectIndex(name, tuple(frames.blocks), tuple(aborted)).encode()
    frames.data += index
    return describe_object(name, frames, len(index), records_end)


def describe_object(name: str, frames: Frames, index_size: int, records_end: int) -> RemoteObject:
    blocks = frames.blocks
    return RemoteObject(
        name=name,
        level=0,
        begin=blocks[0].begin,
        end=blocks[-1].end,
        size=blocks[-1].position + blocks[-1].size,
        index_size=index_size,
        max_time=max(block.max_time for block in blocks),
        appended_ms=frames.appended_ms,
        records_end=records_end,
    )


def collect_frames(
    log: PartitionLog, begin: LogPoint, last: LogIndex, start: int, bytes_max: int
) -> Frames:
    """Read committed frames, until they have about this size. Any thread may call this.

    start: the blocks that end at this offset or before have expired, and are left out.

    Raises `Corruption`, `OffsetOutOfRange`.
    """
    frames = Frames()
    end = begin
    while end.index < last and len(frames.data) < bytes_max:
        end = frames.add(end, _run_after(log, end, last))
        if start and end.offset <= start:
            frames = Frames()
    return frames


def _run_after(log: PartitionLog, before: LogPoint, last: LogIndex) -> bytes:
    run = log.read(LogIndex(before.index + 1), last, BLOCK_BYTES).data
    header = decode_header(run)
    if header.kind is not FrameKind.GAP:
        return run
    index, _, chain, offset = before
    gap = gap_after(log.log_id, run[:GAP_BYTES], header, index=index, chain=chain, offset=offset)
    return gap + run[GAP_BYTES:]


class BlockFrames:
    """The checked frames of a block. Raises `Corruption`."""

    def __init__(self, log_id: LogId, block: Block, data: bytes) -> None:
        self._data = data
        self._has_gaps = False
        self._positions = array("q", [0])
        self._indexes = array("q")
        self._offsets = array("q", [block.begin.offset])
        self._times = array("q")
        offset = block.begin.offset
        for position, header in checked_frames(log_id, data, block.begin, block.end, "a block"):
            meta = read_meta(data, offset, position, header)
            offset = meta.after.offset
            self._has_gaps |= header.kind is FrameKind.GAP
            self._positions.append(position + header.size)
            self._indexes.append(header.index)
            self._offsets.append(offset)
            self._times.append(NO_TIME if meta.time is None else meta.time)

    @property
    def memory_bytes(self) -> int:
        return len(self._data) + 4 * self._times.itemsize * len(self._times)

    def from_offset(self, offset: int, bytes_max: int) -> tuple[ReadResult, RecordOffset]:
        """Return at least one frame, from that with this offset on, and the offset after them."""
        first = bisect_right(self._offsets, offset) - 1
        end = max(first + 1, bisect_right(self._positions, self._positions[first] + bytes_max) - 1)
        return self._between(first, end), RecordOffset(self._offsets[end])

    def from_index(self, first: LogIndex, last: LogIndex) -> ReadResult:
        """Return at least one frame, and none after `last`."""
        start = bisect_left(self._indexes, first)
        return self._between(start, max(start + 1, bisect_right(self._indexes, last)))

    def _between(self, start: int, end: int) -> ReadResult:
        data = self._data[self._positions[start] : self._positions[end]]
        first = LogIndex(self._indexes[start])
        return ReadResult(data, first, LogIndex(self._indexes[end - 1]), self._has_gaps)

    def offset_of_time(self, time_ms: int, start: int) -> RecordOffset | None:
        """See `PartitionLog.offset_of_time`."""
        for number, time in enumerate(self._times):
            if time >= time_ms and self._offsets[number + 1] > start:
                return RecordOffset(max(self._offsets[number], start))
        return None
