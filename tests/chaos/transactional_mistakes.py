"""Mistakes to plant in transactions, groups and compaction, one at a time.

As in `mistakes`, each function patches methods during one test, and the simulator must find it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from aegis_cluster.broker.groups import decisions as group_coordinator
from aegis_cluster.broker.maintenance.compaction import Compaction
from aegis_cluster.broker.records.fetch import Fetches
from aegis_cluster.broker.replica import producer_state
from aegis_cluster.broker.replica.partition import Partition
from aegis_cluster.broker.replica.producers import ProducerTable
from aegis_cluster.broker.replica.state import PartitionState
from aegis_cluster.broker.transactions.coordinator import TransactionCoordinator
from aegis_cluster.broker.transactions.markers import MarkerToSend
from aegis_cluster.storage.compaction import segments
from aegis_cluster.testing.knobs import patched
from aegis_cluster.wire.frame import FrameKind, frame_payload, rewrite_frame
from aegis_cluster.wire.layout import batch_header
from aegis_cluster.wire.rewrite import with_records

if TYPE_CHECKING:
    import pytest

    from aegis_cluster.ids import LogIndex


def offset_commits_are_not_fenced(patch: pytest.MonkeyPatch) -> None:
    """A member that its group has removed can still commit positions."""
    patch.setattr(group_coordinator, "check_commit", lambda *_: None)


def markers_leave_before_the_decision_is_durable(patch: pytest.MonkeyPatch) -> None:
    """If the coordinator dies at that moment, its successor aborts what was already committed."""
    right = TransactionCoordinator._after_commit

    def after_commit(self: TransactionCoordinator, index: LogIndex, name: str) -> None:
        transaction = self.state_machine.get(name)
        assert transaction is not None
        marker = transaction.marker(self.term % 2**31)
        self._sender.send(
            [MarkerToSend(part, marker, lambda _: None) for part in transaction.participants]
        )
        right(self, index, name)

    patch.setattr(TransactionCoordinator, "_after_commit", after_commit)


def fetches_that_waited_ignore_the_last_stable_offset(patch: pytest.MonkeyPatch) -> None:
    """A fetch that waited for data returns records up to the high watermark."""
    right = Fetches.turn

    def turn(self: Fetches) -> None:
        for call in self.woken.values():
            call.committed = False
        right(self)

    patch.setattr(Fetches, "turn", turn)


def sequences_are_lost_with_the_leader(patch: pytest.MonkeyPatch) -> None:
    """A new leader stores the repeat of an old batch a second time (Redpanda #3039)."""
    right_role, right_decide = Partition._note_role, ProducerTable.decide

    def note_role(self: Partition) -> None:
        right_role(self)
        if self.leads:
            self.state.producers.known_from = self.log.last_index  # type: ignore[attr-defined]

    def decide(self: ProducerTable, *batch: Any) -> Any:
        found = right_decide(self, *batch)
        is_older = found.known is not None and found.known.index <= getattr(self, "known_from", 0)
        return producer_state.APPEND if is_older else found

    patch.setattr(Partition, "_note_role", note_role)
    patch.setattr(ProducerTable, "decide", decide)


def compaction_drops_markers(patch: pytest.MonkeyPatch) -> None:
    """A replica that rebuilds its state from the log finds finished transactions open. It only
    applies compacted frames again if compaction does not wait for a snapshot either."""
    right_begin = Compaction._begin
    right_left, right_end = segments._Rewriting._left_of, PartitionState._end_transaction

    def left_of(self: Any, header: Any, frame: Any, *, may_go: bool) -> Any:
        if header.kind is FrameKind.DATA:
            payload = frame_payload(frame, header)
            batch = batch_header(payload)
            if batch.is_control and batch.count:
                emptied = with_records(bytes(payload), [])
                assert emptied is not None
                return rewrite_frame(self._job.log_id, bytes(frame), emptied), 1
        return right_left(self, header, frame, may_go=may_go)

    def end_transaction(self: PartitionState, header: Any, batch: Any, payload: Any) -> Any:
        if batch.count:
            return right_end(self, header, batch, payload)
        return None

    def begin(self: Compaction, partition: Partition, settings: Any) -> bool:
        with patched([(partition.snapshot, "index", partition.applied)]):
            return right_begin(self, partition, settings)

    patch.setattr(Compaction, "_begin", begin)
    patch.setattr(Compaction, "_shrinking", lambda *_: None)
    patch.setattr(segments._Rewriting, "_left_of", left_of)
    patch.setattr(PartitionState, "_end_transaction", end_transaction)
