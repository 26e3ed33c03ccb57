"""Lets the tombstones of keys that a growth has moved expire, after their older values have gone.

A leader whose pass has found such tombstones appends a note with their keys to each old partition,
whose compaction then removes those keys' records before the boundary. Once all replicas have done
so, the leader releases the tombstones by a note in its own log, and their retention begins.

Nothing else is stored. A new leader finds the same tombstones, and begins again.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.transactions.leaders import LeaderCache
from aegis_cluster.errors import AegisError
from aegis_cluster.ids import RecordOffset
from aegis_cluster.wire.batch import batch_header
from aegis_cluster.wire.messages.base import read
from aegis_cluster.wire.messages.peers import DropKeys, KeysDropped
from aegis_cluster.wire.moved_keys import KeyNote
from aegis_cluster.wire.rewrite import without_records

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.maintenance.compaction import Compaction
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.cluster.metadata import Recovery
    from aegis_cluster.ids import LogId, LogIndex
    from aegis_cluster.wire.moved_keys import MovedTombstones
    from aegis_cluster.wire.protocol import Reply

EVERY_MS: Final = 5_000
CALL_MS: Final = 3_000


@dataclass(slots=True, eq=False)
class _Round:
    """The work for some tombstones of one partition.

    unnoted: the old partitions that lack their note, each with its boundary.
    unsettled: the others that may still have values, each with the offset after its note.
    recoveries: of the old partitions. A later one may have lost a note.
    """

    partition: Partition
    tombstones: MovedTombstones
    unnoted: dict[LogId, int]
    recoveries: dict[LogId, Recovery | None]
    unsettled: dict[LogId, int] = field(default_factory=dict)
    is_asking: bool = False
    is_released: bool = False
    is_committed: bool = False


class MovedTombstoneExpiry:
    """Runs the rounds of the partitions that this shard leads, and answers for the old ones."""

    def __init__(self, env: Environment, compaction: Compaction) -> None:
        self._env = env
        self._compaction = compaction
        self._leaders = LeaderCache(env)
        self._rounds: dict[LogId, _Round] = {}
        env.registry.register(
            peer_handlers={DropKeys: self._drop},
            jobs=[(EVERY_MS, self._tick)],
            overdue=self._catch_up,
        )

    def _drop(self, exchange: Exchange, request: DropKeys) -> None:
        partition = self._env.leader(request.log)

        def answer() -> None:
            exchange.reply(KeysDropped(partition.high_watermark, partition.settled.clean_to))

        if request.keys:
            index = _append(partition, KeyNote(request.below, request.keys))
            partition.on_commit(index, answer, exchange.refuse)
        else:
            answer()

    def _tick(self) -> None:
        earlier = self._rounds
        self._rounds = {}
        for partition, tombstones in self._compaction.moved_tombstones():
            current = earlier.get(partition.log_id)
            if current is None or self._is_over(current, tombstones):
                current = self._begin(partition, tombstones)
            if current is not None:
                self._rounds[partition.log_id] = current
                self._advance(current)

    def _catch_up(self) -> bool:
        """Finish the rounds at a stop, because the next run would begin them again. Returns whether
        any is left."""
        self._tick()
        for current in self._rounds.values():
            for log_id, end in current.unsettled.items():
                if partition := self._env.partitions.get(log_id):
                    self._compaction.add_overdue(partition, RecordOffset(end))
        return not all(current.is_committed for current in self._rounds.values())

    def _is_over(self, current: _Round, found: MovedTombstones) -> bool:
        has_more = current.is_released and found.end > current.tombstones.end
        return has_more or not self._is_valid(current)

    def _is_valid(self, current: _Round) -> bool:
        known = self._env.metadata.recoveries
        is_same = all(known.get(log_id) == then for log_id, then in current.recoveries.items())
        return is_same and self._env.has(current.partition)

    def _begin(self, partition: Partition, tombstones: MovedTombstones) -> _Round | None:
        topic = self._env.topic_of(partition.log_id)
        if topic is None:
            return None
        logs = (placed.log_id for placed in topic.partitions)
        old = {log_id: end for log_id, end in zip(logs, tombstones.boundary, strict=False) if end}
        recoveries = {log_id: self._env.metadata.recoveries.get(log_id) for log_id in old}
        old.pop(partition.log_id, None)  # its own pass has removed those values
        return _Round(partition, tombstones, old, recoveries)

    def _advance(self, current: _Round) -> None:
        """Ask one old partition after the other, and release the tombstones after the last."""
        if current.is_asking or current.is_released or not self._is_valid(current):
            return
        log_id = next(iter(current.unnoted or current.unsettled), None)
        if log_id is None:
            self._release(current)
        elif key := self._leaders.of(log_id):
            keys = current.tombstones.keys if current.unnoted else ()
            request = DropKeys(log_id, current.unnoted.get(log_id, 0), keys)
            current.is_asking = True
            self._env.call(key, request, partial(self._answered, current, log_id), wait_ms=CALL_MS)

    def _answered(self, current: _Round, log_id: LogId, reply: Reply | AegisError) -> None:
        current.is_asking = False
        try:
            if isinstance(reply, AegisError):
                raise reply
            answer = read(KeysDropped, reply.fields)
        except AegisError as error:
            self._leaders.failed(log_id, error)
            return
        if current.unnoted.pop(log_id, None) is not None:
            current.unsettled[log_id] = answer.end
        elif answer.clean_to >= current.unsettled[log_id]:
            del current.unsettled[log_id]
        else:
            return
        self._advance(current)

    def _release(self, current: _Round) -> None:
        def failed(_: AegisError) -> None:
            current.is_released = False

        def committed() -> None:
            current.is_committed = True

        try:
            index = _append(current.partition, KeyNote(current.tombstones.end))
        except AegisError:
            return  # the next tick tries again
        current.is_released = True
        current.partition.on_commit(index, committed, failed)


def _append(partition: Partition, note: KeyNote) -> LogIndex:
    batch = without_records(1)
    return partition.append(batch, batch_header(batch), note.encode()).index
