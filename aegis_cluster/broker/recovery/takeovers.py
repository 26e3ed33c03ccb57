"""Carries out an operator's recoveries from a lost majority, on the replicas of this shard.

The chosen replica takes its log over as the only voter, and the others adopt its term, which is a
leap (far) above all earlier ones. Both follow from the metadata alone, so they go on after any
crash, and reach a node that comes back much later.

The rule it protects: an offset that a reader is known to have passed is never given to another
record. The new leader skips such offsets with batches that have no records.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.recovery.inventory import is_incomplete, is_intact
from aegis_cluster.ids import is_leap
from aegis_cluster.limits import RECOVERY_SKIP_MAX
from aegis_cluster.wire.batch import batch_header, encode_batch, with_header
from aegis_cluster.wire.rewrite import with_records

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.metadata.known import Metadata
    from aegis_cluster.broker.reconcile.snapshot_transfer import SnapshotCopies
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.cluster.metadata import Recovery

EVERY_MS: Final = 500
OFFSETS_PER_BATCH: Final = 1 << 30

log = logging.getLogger(__name__)


class Takeovers:
    """Follows the recoveries in the metadata."""

    def __init__(self, env: Environment, metadata: Metadata, copies: SnapshotCopies) -> None:
        self._copies = copies
        self._env = env
        self._metadata = metadata
        self._seen = 0
        env.registry.register(jobs=[(EVERY_MS, self.advance)], on_metadata=self._metadata_changed)

    def _metadata_changed(self) -> None:
        """Fence at once, but leave the takeover to `advance`: a replica may be in a step now."""
        recoveries = self._env.metadata.recoveries
        if len(recoveries) != self._seen:
            self._seen = len(recoveries)
            self.advance(may_take_over=False)

    def advance(self, *, may_take_over: bool = True) -> None:
        env = self._env
        for log_id, recovery in env.metadata.recoveries.items():
            partition = env.partitions.get(log_id)
            if partition is None:
                continue
            if may_take_over and self._metadata.is_fresh and self._is_due(partition, recovery):
                _take_over(partition, recovery)
            elif partition.replica.term < recovery.term:
                partition.step()  # first the entries that it has proposed in its own term
                partition.replica.fence(recovery.term)
                partition.due()
            elif may_take_over and self._metadata.is_fresh and _begins_empty(partition, recovery):
                self._copies.start_empty(partition)

    def _is_due(self, partition: Partition, recovery: Recovery) -> bool:
        replica = partition.replica
        if recovery.member != replica.me or is_leap(recovery.term, replica.term):
            return False  # the latter: a later recovery, which this table does not have yet
        lacking = recovery.next_offset - partition.log.end_offset
        was_cut_off = partition.integrity.is_alone and 0 < lacking <= RECOVERY_SKIP_MAX
        return (replica.log.last_term < recovery.term or was_cut_off) and is_intact(partition)


def _begins_empty(partition: Partition, recovery: Recovery) -> bool:
    """Whether an incomplete replica was chosen. One that has become so after its takeover has
    heard another leader since, and has a later term."""
    replica = partition.replica
    is_chosen = (recovery.member, recovery.term) == (replica.me, replica.term)
    return is_chosen and is_incomplete(partition)


def _take_over(partition: Partition, recovery: Recovery) -> None:
    end = partition.log.end_offset
    wanted = [
        recovery.next_offset,
        partition.highest_requested_offset if recovery.data_loss_ms else 0,
    ]
    skipped = max((n - end for n in wanted if 0 <= n - end <= RECOVERY_SKIP_MAX), default=0)
    counts = [min(OFFSETS_PER_BATCH, left) for left in range(skipped, 0, -OFFSETS_PER_BATCH)]
    log.warning(
        "%s goes on from this replica alone, as an operator has decided. It ends at offset %s, and"
        " its next record gets offset %s.",
        partition.name,
        end,
        end + skipped,
    )
    partition.take_over(recovery.term, [(_without_records(count), count) for count in counts])


def _without_records(offsets: int) -> bytes:
    batch = encode_batch([(0, None, b"", [])])
    wide = with_header(batch, batch_header(batch)._replace(last_offset_delta=offsets - 1))
    emptied = with_records(wide, ())
    assert emptied is not None
    return emptied
