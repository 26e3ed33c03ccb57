"""Delivers markers from the coordinator to the logs that take part in a transaction.

The sender calls the leader of each log over the links between shards. If a call fails or reaches a
replica that does not lead, the coordinator sends the marker again. The receiving leader appends the
marker unless it is already there, and answers once it is committed. Both steps can be repeated
safely.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.broker.events.table import EventStateMachine
from aegis_cluster.broker.network.exchange import ResultCollector
from aegis_cluster.broker.transactions.leaders import LeaderCache
from aegis_cluster.errors import AegisError
from aegis_cluster.ids import LogId, LogIndex, ProducerId
from aegis_cluster.limits import MARKERS_PER_CALL_MAX
from aegis_cluster.wire.batch import batch_header
from aegis_cluster.wire.event_frames import encode_committed
from aegis_cluster.wire.markers import Marker, encode_marker
from aegis_cluster.wire.messages import base
from aegis_cluster.wire.messages.base import Results
from aegis_cluster.wire.messages.transactions import MarkerToWrite, WriteMarkers, Written

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.network.transport import PeerKey
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.broker.transactions.commands import Participant
    from aegis_cluster.wire.protocol import Reply

WRITE_TIMEOUT_MS: Final = 2_000


class MarkerToSend(NamedTuple):
    """One marker for one log. `done` is called with whether the marker is committed there."""

    participant: Participant
    marker: Marker
    done: Callable[[bool], None]


class MarkerSender:
    """Sends the markers of one shard's coordinators."""

    def __init__(self, env: Environment) -> None:
        self._env = env
        self._leaders = LeaderCache(env)

    def send(self, markers: Iterable[MarkerToSend]) -> None:
        """Try to deliver each marker once."""
        by_shard: defaultdict[PeerKey, list[MarkerToSend]] = defaultdict(list)
        for marker in markers:
            key = self._leaders.of(marker.participant.log)
            if key is None:
                marker.done(self._is_gone(marker.participant))
            else:
                by_shard[key].append(marker)
        for key, its_markers in by_shard.items():
            for start in range(0, len(its_markers), MARKERS_PER_CALL_MAX):
                self._call(key, its_markers[start : start + MARKERS_PER_CALL_MAX])

    def _is_gone(self, participant: Participant) -> bool:
        """Whether the log's topic was deleted, and its open transactions with it.

        A log that this node does not know yet may be new, because its metadata may lag.
        """
        table = self._env.metadata
        return participant.log < table.next_log_id and table.partition_of(participant.log) is None

    def _call(self, key: PeerKey, markers: list[MarkerToSend]) -> None:
        rows = (MarkerToWrite(sent.participant.log, *sent.marker) for sent in markers)
        request = WriteMarkers(tuple(rows))

        def done(reply: Reply | AegisError) -> None:
            for slot, sent in enumerate(markers):
                sent.done(self._take(sent.participant.log, slot, reply))

        self._env.call(key, request, done, wait_ms=WRITE_TIMEOUT_MS)

    def _take(self, log: LogId, slot: int, reply: Reply | AegisError) -> bool:
        """Whether the reply confirms that this marker is in the log."""
        try:
            if isinstance(reply, AegisError):
                raise reply
            results = base.read(base.Results, reply.fields).results
            base.read_result(Written, results[slot] if slot < len(results) else None)
        except AegisError as error:
            self._leaders.failed(log, error)
            return False
        return True


# ---- at the leader of the log


def write_markers(env: Environment, exchange: Exchange, request: WriteMarkers) -> None:
    """Append markers to logs that this shard leads. Each result follows its commit."""
    call = ResultCollector(
        len(request.markers), lambda results: exchange.reply(Results(results=results))
    )
    for slot, row in enumerate(request.markers):
        term = row.coordinator_term % 2**31
        marker = Marker(row.producer, row.epoch, row.committed, term, row.serial)
        try:
            _write(env.leader(row.log), marker, call, slot)
        except AegisError as error:
            call.refuse(slot, error)


def _write(partition: Partition, marker: Marker, call: ResultCollector, slot: int) -> None:
    index = append_marker(partition, marker)
    partition.on_commit(index, partial(call.settle, slot, [0]), partial(call.refuse, slot))


def append_marker(partition: Partition, marker: Marker) -> LogIndex:
    """Append a marker unless it is there. Returns the index to wait for. Raises `Refused`."""
    index = partition.state.producers.decide_marker(marker)
    if index is None:
        batch = encode_marker(marker, partition.time.now())
        annotation = _annotation_of(partition, marker)
        index = partition.append(batch, batch_header(batch), annotation).index
    return index


def _annotation_of(partition: Partition, marker: Marker) -> bytes:
    """Return the marker's metadata in an event store: the index of the events that it commits."""
    if partition.is_internal or not marker.committed:
        return b""
    prepared = partition.state.of(EventStateMachine).prepared_by(ProducerId(marker.producer_id))
    return b"" if prepared is None else encode_committed(prepared.index)
