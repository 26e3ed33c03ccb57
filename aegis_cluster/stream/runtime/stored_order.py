"""Puts the records of a repartition topic back into the order in which their sources were stored.

The idea: tasks read their sources at any speed, so a record may reach a join before a row that was
stored long before it. So on the way to a join with a table, each record carries a *stamp*: the time
at which the cluster stored its source. The stamps of one writer (an upstream task) never fall, and
a writer without records sends its stamp alone. The reader holds a record until every writer is past
it.

The rules it protects: the order depends only on the stamps and on the order of each writer, never
on arrival. In the same millisecond rows come first, unless one writer has sent them later.

Held records are in a `DueTimeIndex`, a priority queue in the task's state.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.client.read.stored_order import TimestampMerge
from aegis_cluster.stream.stores.due_times import DueTimeIndex
from aegis_cluster.stream.stores.state import NEVER, TIME_BYTES, prefix_of, sortable_bytes, time_of
from aegis_cluster.wire.values import pack, unpack

if TYPE_CHECKING:
    from aegis_cluster.stream.stores.state import TaskState

_NUMBER: Final = 0xFFFE
"""Takes the place of a step's number in keys, so that it stays when the topology changes."""
JOIN_BUFFER_KEY: Final = prefix_of(_NUMBER, b"t")


class RecordRun(NamedTuple):
    """Encoded records with one stamp and rising offsets, which are processed as one batch."""

    stamp: int
    offsets: list[int]
    values: list[bytes]


def is_stamped(key: object) -> bool:
    """Whether the timestamp of a record with this key is a stamp; the key then names its writer.
    Other keys are packed values: at most one byte, or not ASCII."""
    return isinstance(key, str) and len(key) > 1 and key.isascii()


def holds_records(ranks: bytes) -> bool:
    """Whether records wait for a writer, by a task's value for `JOIN_BUFFER_KEY`."""
    newest, by_writer = unpack(ranks)
    return bool(newest and newest >= min(by_writer.values(), default=0))


class HeldRuns:
    """The records that wait until they are due, as a part of a task's state.

    A *rank* is twice a stamp, and one more for a record that looks a row up.
    """

    def __init__(self, state: TaskState, writers: Iterable[str]) -> None:
        self._state = state
        self._records = DueTimeIndex(state, _NUMBER, b"h")
        self._newest, saved = unpack(state.get(JOIN_BUFFER_KEY) or pack([0, {}]))
        self._ranks: dict[str, int] = {writer: saved.get(writer, 0) for writer in writers}
        """For each writer, the earliest rank that it may still send."""
        self._topics = {writer.rpartition("/")[0] for writer in self._ranks}
        # This worker may not know yet that a source has grown.
        self._ranks |= {
            w: rank for w, rank in saved.items() if w.rpartition("/")[0] in self._topics
        }
        self._merge = TimestampMerge(self._records, self._ranks)
        self.taken: dict[int, tuple[bytes, int]] = {}
        """The records of the last `take`, with their stamps, by offset."""

    @staticmethod
    def is_in(state: TaskState) -> bool:
        """Whether a task has ever held records."""
        return state.get(JOIN_BUFFER_KEY) is not None

    def note(self, writer: str, stamp: int, *, is_lookup: bool = False) -> int:
        """Note that a writer has come to a stamp, and return its rank."""
        rank = 2 * stamp + is_lookup
        # New partitions are waited for, but not the tasks of an earlier topology.
        if writer in self._ranks or writer.rpartition("/")[0] in self._topics:
            return self._merge.reach(writer, rank)
        return rank

    @property
    def writers(self) -> Iterable[str]:
        return self._ranks.keys()

    def forget(self, writer: str) -> None:
        """Wait no longer for a writer."""
        self._ranks.pop(writer, None)

    def add(self, writer: str, stamp: int, offset: int, value: bytes, *, is_lookup: bool) -> None:
        """Hold an encoded record."""
        rank = self.note(writer, stamp, is_lookup=is_lookup)
        self._records.put(rank, writer.encode() + b"\0" + sortable_bytes(offset), value)
        self._newest = max(self._newest, rank)

    def take(self, limit: int | None) -> list[RecordRun]:
        """Remove about `limit` records whose rank has come, and return them in order. None: all
        records, without waiting for any writer."""
        runs: list[RecordRun] = []
        self.taken = {}
        for records in self._merge.take(NEVER if limit is None else None):
            for rank, name, value in records:
                offset = time_of(name[-TIME_BYTES:])
                if not runs or runs[-1].stamp != rank // 2 or runs[-1].offsets[-1] > offset:
                    runs.append(RecordRun(rank // 2, [], []))
                runs[-1].offsets.append(offset)
                runs[-1].values.append(value)
                self.taken[offset] = value, rank // 2
            if limit is not None and len(self.taken) >= limit:
                break
        return runs

    @property
    def has_due(self) -> bool:
        """Whether a record is due."""
        return self._records.next_due < self._merge.slowest

    @property
    def stamp(self) -> int:
        """The earliest stamp that `take` may still return."""
        return min(self._merge.slowest, self._records.next_due) // 2

    @property
    def wanted(self) -> int:
        """The stamp that all writers have to reach to free every record; 0 if none is held."""
        return 0 if self._records.next_due == NEVER else self._newest // 2 + 1

    @property
    def slowest_writer(self) -> tuple[str, int] | None:
        """The slowest writer and its rank, if records wait for it."""
        if not self.wanted or self.has_due:
            return None
        return min(self._ranks.items(), key=lambda item: item[1])

    def flush(self) -> None:
        """Write all changes to the store."""
        self._records.flush()
        if self._newest or any(self._ranks.values()):
            self._state.put(JOIN_BUFFER_KEY, pack([self._newest, self._ranks]))
