"""The committed offsets of one group, which stay packed as bytes until they are needed.

The idea: if there are many groups, most are idle. Their offsets stay as they were read from a
snapshot, and are copied unchanged to the next one. So a restart with a million offsets takes no
longer than reading them, and a snapshot only costs what has changed since the last one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

import msgpack

from aegis_cluster.broker.groups.commands import (
    NO_OFFSET_METADATA,
    OffsetMetadata,
    shared_partition,
)
from aegis_cluster.ids import LogId, RecordOffset, TopicPartition

FIELDS: Final = 7
"""The integers in a packed position. Two are indexes into the lists of topics and sessions."""
_LOG_FIELD: Final = 3


class CommittedOffset(NamedTuple):
    """A group's committed offset in one partition.

    log: the partition's Raft log, which differs if the topic is deleted and created again.
    session, number: the random id of the member's process, and the sequence number of its commit.
    """

    offset: RecordOffset
    log: LogId
    time_ms: int
    session: str
    number: int
    note: OffsetMetadata = (
        NO_OFFSET_METADATA  # the leader epoch and metadata that a Kafka client commits
    )


Rows = dict[TopicPartition, CommittedOffset]


class Positions:
    """The committed offsets of one group."""

    __slots__ = ("_changes", "_packed", "_rows")

    def __init__(self, packed: bytes | None = None) -> None:
        self._packed = packed
        self._rows: Rows | None = {} if packed is None else None
        self._changes = 0

    @property
    def rows(self) -> Mapping[TopicPartition, CommittedOffset]:
        """The offsets by partition, for reading only."""
        if self._rows is None:
            assert self._packed is not None
            self._rows = unpack(self._packed)
        return self._rows

    def logs(self) -> set[LogId]:
        """Return the logs that have an offset. Packed offsets stay packed."""
        if self._rows is not None:
            return {position.log for position in self._rows.values()}
        return set(msgpack.unpackb(self._packed)[2][_LOG_FIELD::FIELDS])

    def to_change(self) -> Rows:
        """Return the offsets for a change, which must be made at once."""
        rows = self.rows
        self._packed = None
        self._changes += 1
        assert isinstance(rows, dict)
        return rows

    def capture(self) -> Callable[[], bytes]:
        """Return a function that packs the offsets as they are now."""
        if self._packed is not None:
            packed = self._packed
            return lambda: packed
        rows = dict(self.rows)
        changes = self._changes

        def later() -> bytes:
            packed = pack(rows)
            if changes == self._changes:
                self._packed = packed
            return packed

        return later


def pack(rows: Mapping[TopicPartition, CommittedOffset]) -> bytes:
    """Pack as [topics, sessions, the fields of all positions], ordered by partition. If there are
    notes, a list of [topic, partition, leader epoch, text] follows."""
    topics: dict[str, int] = {}
    sessions: dict[str, int] = {}
    flat: list[int] = []
    notes: list[tuple[str, int, int, str]] = []
    for (topic, partition), (offset, log, time_ms, session, number, note) in sorted(rows.items()):
        at = topics.setdefault(topic, len(topics)), sessions.setdefault(session, len(sessions))
        flat += (at[0], partition, offset, log, time_ms, at[1], number)
        if note != NO_OFFSET_METADATA:
            notes.append((topic, partition, *note))
    return bytes(msgpack.packb([list(topics), list(sessions), flat, *([notes] if notes else [])]))


def unpack(packed: bytes) -> Rows:
    """Unpack the result of `pack`."""
    topics, sessions, flat, *later = msgpack.unpackb(packed)
    fields: Any = zip(*[iter(flat)] * FIELDS, strict=True)
    rows = {
        shared_partition(topics[topic], partition): CommittedOffset(
            offset, log, time_ms, sessions[session], number
        )
        for topic, partition, offset, log, time_ms, session, number in fields
    }
    if later:
        for topic, partition, *note in later[0]:
            key = shared_partition(topic, partition)
            rows[key] = rows[key]._replace(note=OffsetMetadata(*note))
    return rows
