"""The notes by which the tasks of a grown source report the progress of their handover.

They are records of the application's offsets topic, committed with the state that they describe.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from aegis_cluster.ids import TopicPartition
from aegis_cluster.stream.common.reading import read_some, stored_offsets

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.stream.runtime.commit_cycle import CommitCycle

_PREFIX: Final = b"handover "
MAIN: Final = -1


class Handover(NamedTuple):
    """The handover at one boundary.

    log: that of the topic's first partition, since a topic may be created again.
    partitions: their number before the boundary.
    fill: the generation of the deployment whose backfill crosses it; otherwise `MAIN`.
    """

    log: int
    partitions: int
    fill: int = MAIN

    def key_of(self, partition: int) -> bytes:
        return _PREFIX + b"%d %d %d %d" % (*self, partition)


class Note(msgspec.Struct, frozen=True, omit_defaults=True):
    """Says that a task has processed all records before a boundary.

    generation: of its deployment.
    next_count: the number of partitions after the boundary.
    stamp: by which joins sort its last records.
    has_keys: whether it has state that belongs to keys.
    keeps_keys: the user has chosen that no state moves.
    has_left: whether it has also sent its exports.
    """

    generation: int
    next_count: int
    watermark: int
    stamp: int
    has_keys: bool = False
    keeps_keys: bool = False
    has_left: bool = False


class HandoverNotes:
    """One worker's copy of the committed notes."""

    def __init__(self, engine: StreamingEngine, offsets_topic: str) -> None:
        self._engine = engine
        self._partition = TopicPartition(offsets_topic, 0)
        self._notes: dict[bytes, Note] = {}
        self._read_to = 0

    async def catch_up(self) -> None:
        """Read the new notes. This waits for open transactions."""
        stored = await stored_offsets(self._engine, self._partition)
        left = range(max(stored.start, self._read_to), stored.stop)
        while left:
            batches, left = await read_some(self._engine, self._partition, left)
            for batch in batches:
                for key, value in zip(batch.keys, batch.values, strict=True):
                    if key and key.startswith(_PREFIX):
                        self._take(key, value)
            self._read_to = left.start

    def _take(self, key: bytes, value: bytes | None) -> None:
        self._notes.pop(key, None)
        with suppress(msgspec.DecodeError, UnicodeError):  # a tombstone, or of another program
            self._notes[key] = msgspec.json.decode(value or b"", type=Note)

    def of(self, handover: Handover) -> dict[int, Note]:
        """Return the last note of each task that has one, by partition."""
        found = ((n, self._notes.get(handover.key_of(n))) for n in range(handover.partitions))
        return {partition: note for partition, note in found if note is not None}

    def send(self, cycle: CommitCycle, handover: Handover, partition: int, note: Note) -> None:
        cycle.note(self._partition, handover.key_of(partition), msgspec.json.encode(note))
