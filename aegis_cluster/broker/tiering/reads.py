"""Reads the part of a log that is in remote storage.

A search descends from the log's list through at most two pages and an object's index to one block.
Once a reader passes from one block to the next, further ones are read ahead.

The methods that read raise `Loading` instead of waiting, `NotReady` while the store fails, and
`CorruptLog` with the name of an object that is damaged or missing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.broker.tiering.cache import Load, Loading, RemoteCache
from aegis_cluster.broker.tiering.store import read_index, read_range, resume_at
from aegis_cluster.errors import (
    AegisError,
    Corruption,
    CorruptLog,
    NotLeader,
    NotReady,
    StorageFailed,
)
from aegis_cluster.storage.objects import log_objects
from aegis_cluster.storage.objects.log_objects import Block, BlockFrames, RemoteObject

if TYPE_CHECKING:
    from aegis_cluster.archives.archive import Archive
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.broker.tiering.store import RemoteStore
    from aegis_cluster.ids import LogId, LogIndex, RecordOffset
    from aegis_cluster.storage.objects.log_objects import ObjectIndex
    from aegis_cluster.storage.types import ReadResult
    from aegis_cluster.wire.markers import Aborted

    Wanted = Callable[[RemoteObject | Block], bool]

REMOTE_WAIT_MS: Final = 3_000
"""A request waits at most so long for the store. The load goes on, and serves its retry."""
EVERY_MS: Final = 300
BLOCKS_AHEAD: Final = (0, 1, 4, 16)
"""By the number of blocks that a reader has read in a row."""
STREAKS_MAX: Final = 4_096
INDEX_EXPANSION: Final = 8
"""About how much larger an index is in memory."""
_PROBING: Final = "find the objects that its leaders have written"


class RemoteRead(NamedTuple):
    """Frames, the offset after them, and at least the aborted transactions among them."""

    frames: ReadResult
    end: RecordOffset
    aborted: Sequence[Aborted]


class _Place(NamedTuple):
    stored: RemoteObject
    contents: ObjectIndex
    block: Block


class _Retry(NamedTuple):
    partition: Partition
    attempt: Callable[[], None]
    refuse: Callable[[AegisError], None]
    deadline_ms: int


class RemoteReads:
    """The reads of one shard."""

    def __init__(self, env: Environment, store: RemoteStore) -> None:
        self.on_loaded: Callable[[LogId], None] = lambda _: None
        self._env = env
        self._store = store
        self.cache = RemoteCache(env, store, self._wake)
        self._retries: dict[LogId, list[_Retry]] = {}
        self._streaks: dict[tuple[LogId, LogIndex], int] = {}
        """For the frame before a block, how many blocks a reader has read in a row up to there."""
        self._readable: dict[LogId, int] = {}
        """For each log, the last writer of which this node has read an object."""
        self._probing: set[LogId] = set()
        env.registry.register(jobs=[(EVERY_MS, self._tick)])

    def read(self, partition: Partition, offset: RecordOffset, bytes_max: int) -> RemoteRead:
        """Return at least one frame, from that with this offset on."""
        place = self._first(partition, lambda part: part.end.offset > offset)
        if place is None or place.block.begin.offset > offset:
            raise _unlisted(partition, f"offset {offset}", place)
        frames, end = self._frames_of(partition, place).from_offset(offset, bytes_max)
        if end == place.block.end.offset:
            self.cache.finished_with(_block_load(partition, place))
        return RemoteRead(frames, end, place.contents.aborted)

    def frames(self, partition: Partition, first: LogIndex, last: LogIndex) -> bytes:
        """Return at least one frame of a range, for a backup."""
        place = self._first(partition, lambda part: part.end.index >= first)
        if place is None or place.block.begin.index >= first:
            raise _unlisted(partition, f"frame {first}", place)
        frames = self._frames_of(partition, place).from_index(first, last)
        self.cache.finished_with(_block_load(partition, place))
        return frames.data

    def offset_of_time(self, partition: Partition, time_ms: int) -> RecordOffset | None:
        """Search the records that are not local; see `PartitionLog.offset_of_time`."""
        start = partition.log_start_offset
        local_start = partition.log.log_start_offset

        def is_wanted(part: RemoteObject | Block) -> bool:
            is_remote = part.end.offset > start and part.begin.offset < local_start
            return is_remote and part.max_time >= time_ms

        for place in self._places(partition, partition.state.remote.objects, is_wanted):
            frames: BlockFrames = self._get(partition, _block_load(partition, place))
            if (offset := frames.offset_of_time(time_ms, start)) is not None:
                return offset
        return None

    # ---- finding blocks

    def _first(self, partition: Partition, is_wanted: Wanted) -> _Place | None:
        return next(self._places(partition, partition.state.remote.objects, is_wanted), None)

    def _places(
        self, partition: Partition, objects: Sequence[RemoteObject], is_wanted: Wanted
    ) -> Iterator[_Place]:
        """Yield the wanted blocks in order."""
        for stored in filter(is_wanted, objects):
            index = self._get(partition, _index_load(stored))
            yield from self._places(partition, index.objects, is_wanted)
            yield from (_Place(stored, index, block) for block in filter(is_wanted, index.blocks))

    def _get(self, partition: Partition, load: Load) -> Any:
        try:
            return self.cache.get(partition, load)
        except Corruption as error:
            self._store.note_failure(f"read {partition.name}", error)
            raise

    def _frames_of(self, partition: Partition, place: _Place) -> BlockFrames:
        log_id = partition.log_id
        streak = self._streaks.get((log_id, place.block.begin.index), 0)
        try:
            frames: BlockFrames = self._get(partition, _block_load(partition, place))
        finally:
            self._read_ahead(partition, place.block, BLOCKS_AHEAD[streak])
        self._streaks[log_id, place.block.end.index] = min(streak + 1, len(BLOCKS_AHEAD) - 1)
        if len(self._streaks) > STREAKS_MAX:
            del self._streaks[next(iter(self._streaks))]
        return frames

    def _read_ahead(self, partition: Partition, block: Block, count: int) -> None:
        local_start = partition.local_start_offset

        def is_later(part: RemoteObject | Block) -> bool:
            return part.end.index > block.end.index and part.begin.offset < local_start

        def request(objects: Sequence[RemoteObject]) -> Iterator[int]:
            """Request indexes and blocks in order, and yield how many blocks each stands for.
            An index that has not arrived does not delay the next, or small objects would be slow.
            """
            for stored in filter(is_later, objects):
                index = self.cache.read_ahead(partition, _index_load(stored))
                if index is None:
                    yield 1 + stored.size // log_objects.BLOCK_BYTES
                    continue
                yield from request(index.objects)
                for later in filter(is_later, index.blocks):
                    place = _Place(stored, index, later)
                    self.cache.read_ahead(partition, _block_load(partition, place))
                    yield 1

        requests = request(partition.state.remote.objects)
        while count > 0:
            count -= next(requests, count)

    # ---- waiting

    def when_loaded(
        self,
        partition: Partition,
        attempt: Callable[[], None],
        refuse: Callable[[AegisError], None],
    ) -> None:
        """Call `attempt` until it no longer raises `Loading`. `refuse` gets any other error."""
        self._try(_Retry(partition, attempt, refuse, self._env.now_ms + REMOTE_WAIT_MS))

    def timeout_error(self) -> NotReady:
        return NotReady(
            f"These records are in {self._store}, which has not answered yet.", remote_storage=True
        )

    def _try(self, retry: _Retry) -> None:
        try:
            retry.attempt()
        except Loading:
            self._retries.setdefault(retry.partition.log_id, []).append(retry)
        except (NotReady, NotLeader, Corruption) as error:
            retry.refuse(error)

    def _wake(self, log_id: LogId) -> None:
        for retry in self._retries.pop(log_id, ()):
            if self._env.has(retry.partition) and retry.partition.is_ready_leader:
                self._try(retry)
            else:
                retry.refuse(retry.partition.not_leader())
        self.on_loaded(log_id)

    def _tick(self) -> None:
        self.cache.tick()
        now_ms = self._env.now_ms
        for log_id, retries in list(self._retries.items()):
            self._retries[log_id] = [retry for retry in retries if retry.deadline_ms > now_ms]
            if not self._retries[log_id]:
                del self._retries[log_id]
            for retry in retries:
                if retry.deadline_ms <= now_ms:
                    retry.refuse(self.timeout_error())

    # ---- before a replica deletes

    def is_readable(self, partition: Partition) -> bool:
        """Whether this node has read an object of the log's last writer, and find out if not.
        Nodes that were given different stores must not take each other's uploads for done."""
        remote = partition.state.remote
        log_id = partition.log_id
        if not remote.objects:
            return True
        writer = remote.writers[-1].number
        newest = remote.objects[-1]

        def probed(result: ObjectIndex | AegisError) -> None:
            self._probing.remove(log_id)
            if not isinstance(result, AegisError):
                known = self._readable.items()
                self._readable = {log: it for log, it in known if log in self._env.partitions}
                self._readable[log_id] = writer

        def probe(archive: Archive) -> ObjectIndex:
            try:
                return read_index(newest, archive)
            except Corruption as error:
                advice = "It keeps their records until all nodes have the same store."
                reason = f"{newest.name}: {error.message}"
                raise StorageFailed(reason, advice=advice) from error

        if self._readable.get(log_id) != writer and log_id not in self._probing:
            self._probing.add(log_id)
            self._store.request(_PROBING, probe, probed)
        return self._readable.get(log_id) == writer


def _index_load(stored: RemoteObject) -> Load:
    size = INDEX_EXPANSION * stored.index_size
    return Load(stored, stored.index_position, size, lambda it: (read_index(stored, it), size))


def _block_load(partition: Partition, place: _Place) -> Load:
    read = partial(_read_block, partition.log_id, place.stored.name, place.block)
    return Load(place.stored, place.block.position, place.block.size, read)


def _read_block(
    log_id: LogId, name: str, block: Block, archive: Archive
) -> tuple[BlockFrames, int]:
    data = read_range(archive, name, block.position, block.size)
    try:
        frames = BlockFrames(log_id, block, data)
    except Corruption as error:
        raise CorruptLog(f"it has changed at or after byte {block.position:,}") from error
    return frames, frames.memory_bytes


def _unlisted(partition: Partition, what: str, following: _Place | None) -> CorruptLog:
    point = partition.log.begin if following is None else following.block.begin
    return CorruptLog(
        f"No object in remote storage has {what} of {partition.name}, because a recovery from a"
        " lost majority has not found it. Restore the topic from a backup, or let readers continue"
        f" at offset {point.offset}.",
        object="",
        resume_at=resume_at(point),
    )
