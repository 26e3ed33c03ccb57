"""Ends what the clients of the old cluster had begun, because none of them goes on in the new one.

The idea: a transaction is committed if its coordinator had decided so, and aborted otherwise. Each
log gets its markers here, and not from the coordinator, whose log was cut at another moment and may
not know that this one takes part.

The rule it protects: nothing in the new cluster waits for a client of the old one."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.events.table import EventStateMachine
from aegis_cluster.broker.replica.state_machine import RestorePoint
from aegis_cluster.broker.transactions.table import TransactionStateMachine
from aegis_cluster.ids import (
    ProducerId,
    is_internal_topic,
)
from aegis_cluster.wire.event_frames import encode_committed
from aegis_cluster.wire.frame import FrameKind
from aegis_cluster.wire.markers import Marker, encode_marker

if TYPE_CHECKING:
    from aegis_cluster.backup.restore.replay import Replay

IDS_SKIPPED: Final = 2**32
"""The old cluster went on granting producer ids, and Kafka clients may come with one of those."""


class OpenWorkResolver:
    """Ends the open work in the logs of a backup. Pass those of `__transactions` first."""

    def __init__(self, next_producer_id: ProducerId) -> None:
        self.next_producer_id = ProducerId(next_producer_id + IDS_SKIPPED)
        self.aborted: set[ProducerId] = set()
        """The producers whose open transaction had written something."""
        self._commits: defaultdict[int, list[Marker]] = defaultdict(list)

    def end(self, log: Replay) -> None:
        """End all that is open in a log whose saved frames are applied."""
        if isinstance(log.state.state_machine, TransactionStateMachine):
            for log_id, marker in log.state.state_machine.commits():
                self._commits[log_id].append(marker)
        for marker in self._commits.pop(log.log_id, ()):
            if log.state.producers.decide_marker(marker) is None:
                _add_marker(log, marker)
        for producer, epoch in sorted(set(_open_transactions(log))):
            known, _ = log.state.producers.epoch_of(producer)
            _add_marker(log, Marker(producer, max(known, epoch) + 1, False, 0))
            self.aborted.add(producer)
        for state_machine in log.state.state_machines.values():
            if payload := state_machine.restored(
                RestorePoint(log.end.offset, log.time_ms, self._new_id)
            ):
                log.add(FrameKind.POSITION, payload)

    def _new_id(self) -> ProducerId:
        self.next_producer_id = ProducerId(self.next_producer_id + 1)
        return ProducerId(self.next_producer_id - 1)


def _open_transactions(log: Replay) -> Iterator[tuple[ProducerId, int]]:
    """Yield the producers and epochs that have records, offsets or dead letters pending here."""
    for producer, (epoch, _) in log.state.producers.open_transactions.items():
        yield producer, epoch
    for state_machine in log.state.state_machines.values():
        yield from state_machine.open_transactions()


def _add_marker(log: Replay, marker: Marker) -> None:
    annotation = b""
    if marker.committed and not is_internal_topic(log.name.topic):
        prepared = log.state.of(EventStateMachine).prepared_by(ProducerId(marker.producer_id))
        annotation = b"" if prepared is None else encode_committed(prepared.index)
    log.add_batch(encode_marker(marker, log.time_ms), annotation)
