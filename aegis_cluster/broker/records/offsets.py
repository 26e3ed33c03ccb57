"""Answers requests for offsets: the start and end of partitions, and the offset for a time.

A client can also check whether its checkpoint belongs to this log's history. It then gets the
timeline, which has the first offset and the times of each recent term, and a fingerprint of the
frame before that offset.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import asdict

from aegis_cluster.broker.network.exchange import ResultCollector
from aegis_cluster.broker.replica.timeline import batch_before, first_batch, is_aborted
from aegis_cluster.errors import AegisError, Corruption, NotLeader
from aegis_cluster.ids import RecordOffset
from aegis_cluster.limits import LOOK_UPS_PER_TURN
from aegis_cluster.wire import fingerprint
from aegis_cluster.wire.layout import CONTROL_BIT
from aegis_cluster.wire.messages.base import Results
from aegis_cluster.wire.messages.records import (
    FoundEnds,
    FoundHistory,
    FoundOffsets,
    FoundTerms,
    ListOffsets,
)

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.broker.tiering.reads import RemoteReads
    from aegis_cluster.wire.markers import Aborted


class Offsets:
    """Answers offset requests. Times are looked up in later turns, to keep heartbeats on time."""

    def __init__(self, env: Environment, remote: RemoteReads) -> None:
        self._env = env
        self._remote = remote
        self.look_ups: deque[Callable[[], None]] = deque()
        env.registry.register(handlers={ListOffsets: self.handle})

    def turn(self) -> None:
        """Look up some of the requested times."""
        for _ in range(min(len(self.look_ups), LOOK_UPS_PER_TURN)):
            self.look_ups.popleft()()

    def handle(self, exchange: Exchange, request: ListOffsets) -> None:
        """Answer once each partition has confirmed its leadership (read index)."""
        log_ids = request.logs
        call = ResultCollector(
            len(log_ids), lambda results: exchange.reply(Results(results=results))
        )
        if not log_ids:
            exchange.reply(Results(results=[]))
        for slot, log_id in enumerate(log_ids):
            try:
                partition = self._env.replica(log_id)
                answer = partial(self._answer, call, slot, partition, request)
                partition.after_read_index(answer, partial(call.refuse, slot))
            except AegisError as error:
                call.refuse(slot, error)

    def _answer(
        self, call: ResultCollector, slot: int, partition: Partition, request: ListOffsets
    ) -> None:
        find: Callable[[], FoundOffsets]
        if isinstance(request.before, int):
            find = partial(_history, self._remote, partition, request.before)
        elif isinstance(request.time_ms, int):
            find = partial(_at_time, self._remote, partition, request.time_ms)
        else:
            call.settle(slot, _ends(partition))
            return
        look_up = partial(self._look_up, call, slot, partition, find)
        refuse = partial(call.refuse, slot)
        self.look_ups.append(partial(self._remote.when_loaded, partition, look_up, refuse))

    def _look_up(
        self,
        call: ResultCollector,
        slot: int,
        partition: Partition,
        find: Callable[[], FoundOffsets],
    ) -> None:
        """Read on the shard's own thread, because the index leads to one short part of a file."""
        if (
            not self._env.has(partition)
            or not partition.integrity.is_usable
            or partition.log.is_being_replaced
        ):
            call.refuse(slot, NotLeader("This shard no longer has a replica of the partition."))
            return
        try:
            call.settle(slot, find())
        except Corruption as error:
            is_remote = "object" in error.details
            call.refuse(slot, error if is_remote else partition.integrity.unreadable(error))


def _at_time(remote: RemoteReads, partition: Partition, time_ms: int) -> FoundOffsets:
    """Uncommitted records are left out, because they may still vanish."""
    offset = remote.offset_of_time(partition, time_ms)
    if offset is None:
        offset = partition.log.offset_of_time(time_ms)
    is_committed = offset is not None and offset < partition.high_watermark
    return FoundOffsets(**asdict(_ends(partition)), at_time=offset if is_committed else None)


def _history(remote: RemoteReads, partition: Partition, offset: int) -> FoundTerms:
    terms = FoundTerms(
        **asdict(_ends(partition)),
        removed_end=partition.removed_end,
        terms=tuple(partition.applier.timeline.spans),
    )
    found = None
    aborted: Sequence[Aborted] = partition.state.producers.aborted_ranges
    if partition.log_start_offset < offset < partition.local_start_offset:
        old = remote.read(partition, RecordOffset(offset - 1), 1)
        found = first_batch(old.frames.data)
        aborted = old.aborted
    elif offset <= partition.high_watermark:
        found = batch_before(partition.log, offset)
    if found is None:
        return terms
    header, batch = found
    was_aborted = is_aborted(batch, aborted)
    is_unread = was_aborted or batch.attributes & CONTROL_BIT
    return FoundHistory(
        **asdict(terms),
        fingerprint=fingerprint.of_frame(header),
        is_aborted=was_aborted,
        unread_end=batch.base_offset + batch.last_offset_delta + 1 if is_unread else 0,
        age_ms=max(0, partition.time.now() - header.time_ms),
    )


def _ends(partition: Partition) -> FoundEnds:
    return FoundEnds(
        code=0,
        log_start=partition.log_start_offset,
        high_watermark=partition.high_watermark,
        last_stable_offset=partition.readable_end(committed=True),
    )
