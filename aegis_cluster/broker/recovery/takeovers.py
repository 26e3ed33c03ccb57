"""Carries out an operator's recoveries from a lost majority, on the replicas of this shard.

The chosen replica takes its log over as the only voter, and the others adopt its term, which is a
leap (far) above all earlier ones. Both follow from the metadata alone, so they go on after any
crash, and reach a node that comes back much later.

A tiered partition first takes back what remote storage has beyond its replica, so it waits while
the store has an outage.

The rule it protects: an offset that a reader is known to have passed is never given to another
record. The new leader skips such offsets with batches that have no records.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.recovery.inventory import is_incomplete, is_intact
from aegis_cluster.broker.replica.snapshots import SnapshotBody
from aegis_cluster.broker.tiering.history import SEARCHING, read_history
from aegis_cluster.errors import AegisError
from aegis_cluster.ids import is_leap
from aegis_cluster.limits import RECOVERY_SKIP_MAX
from aegis_cluster.storage.objects.log_objects import folder_of
from aegis_cluster.wire.markers import encode_marker
from aegis_cluster.wire.rewrite import without_records

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.metadata.known import Metadata
    from aegis_cluster.broker.reconcile.snapshot_transfer import SnapshotCopies
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.broker.tiering.history import History
    from aegis_cluster.broker.tiering.store import RemoteStore
    from aegis_cluster.cluster.metadata import Recovery
    from aegis_cluster.ids import LogId
    from aegis_cluster.storage.types import LogPoint
    from aegis_cluster.wire.markers import Marker

EVERY_MS: Final = 500
SEARCHES_MAX: Final = 4
"""Each holds the last objects of its log in memory."""
OFFSETS_PER_BATCH: Final = 1 << 30

log = logging.getLogger(__name__)


class Takeovers:
    """Follows the recoveries in the metadata."""

    def __init__(
        self, env: Environment, metadata: Metadata, copies: SnapshotCopies, store: RemoteStore
    ) -> None:
        self._store = store
        self._searching: set[LogId] = set()
        self._histories: dict[Recovery, History | None] = {}
        """What remote storage has of the logs whose takeover is due."""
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
        current = set(env.metadata.recoveries.values()) if self._histories else ()
        self._histories = {key: it for key, it in self._histories.items() if key in current}
        for log_id, recovery in env.metadata.recoveries.items():
            partition = env.partitions.get(log_id)
            if partition is None:
                continue
            if (topic := env.topic_of(log_id)) is not None and topic.settings.is_importing:
                partition.highest_requested_offset = 0  # these offsets get the same records again
            may_act = may_take_over and self._metadata.is_fresh
            is_due = may_act and self._is_due(partition, recovery)
            if is_due and not self._may_have_history(recovery):
                _take_over(partition, recovery)
            elif partition.replica.term < recovery.term:
                partition.step()  # first the entries that it has proposed in its own term
                partition.replica.fence(recovery.term)
                partition.due()
            elif is_due:
                self._take_over_with_history(partition, recovery)
            elif may_act and _begins_empty(partition, recovery):
                self._copies.start_empty(partition)

    def _may_have_history(self, recovery: Recovery) -> bool:
        topic = self._env.topic_of(recovery.log_id)
        was_tiered = topic is not None and topic.settings.was_tiered
        return was_tiered and bool(recovery.data_loss_ms) and self._store.may_have_objects

    def _take_over_with_history(self, partition: Partition, recovery: Recovery) -> None:
        """Do the next step: search the store, begin again at its end, or take over."""
        if recovery not in self._histories:
            self._search(partition, recovery)
            return
        history = self._histories[recovery]
        own = partition.log.end
        if history is not None and _is_ahead(history.end, own, recovery):
            members = partition.replica.membership
            body = SnapshotBody(history.end.index, history.time_ms, members, rebuilding=False)
            self._copies.start_at(partition, history.end, body, history.state)
        elif not partition.log.is_being_replaced:
            del self._histories[recovery]
            markers = history.markers if history is not None and history.end == own else []
            _take_over(partition, recovery, markers)

    def _search(self, partition: Partition, recovery: Recovery) -> None:
        log_id = partition.log_id

        def found(history: History | AegisError | None) -> None:
            self._searching.remove(log_id)
            if not isinstance(history, AegisError):
                self._histories[recovery] = history

        if log_id not in self._searching and len(self._searching) < SEARCHES_MAX:
            self._searching.add(log_id)
            folder = folder_of(self._env.context.cluster_id, log_id)
            state = self._copies.empty_state(partition)
            search = partial(read_history, folder=folder, log_id=log_id, state=state)
            self._store.request(SEARCHING, search, found)

    def _is_due(self, partition: Partition, recovery: Recovery) -> bool:
        replica = partition.replica
        if recovery.member != replica.me or is_leap(recovery.term, replica.term):
            return False  # the latter: a later recovery, which this table does not have yet
        lacking = recovery.next_offset - partition.log.end_offset
        was_cut_off = partition.integrity.is_alone and 0 < lacking <= RECOVERY_SKIP_MAX
        return (replica.log.last_term < recovery.term or was_cut_off) and is_intact(partition)


def _is_ahead(end: LogPoint, own: LogPoint, recovery: Recovery) -> bool:
    """Compare two ends as an election does. No log may have a later term than its leader."""
    return (end.term, end.index) > (own.term, own.index) and end.term < recovery.term


def _begins_empty(partition: Partition, recovery: Recovery) -> bool:
    """Whether an incomplete replica was chosen. One that has become so after its takeover has
    heard another leader since, and has a later term."""
    replica = partition.replica
    is_chosen = (recovery.member, recovery.term) == (replica.me, replica.term)
    return is_chosen and is_incomplete(partition)


def _take_over(partition: Partition, recovery: Recovery, markers: Sequence[Marker] = ()) -> None:
    end = partition.log.end_offset
    wanted = [
        recovery.next_offset,
        partition.highest_requested_offset if recovery.data_loss_ms else 0,
    ]
    skipped = max((n - end for n in wanted if 0 <= n - end <= RECOVERY_SKIP_MAX), default=0)
    counts = [min(OFFSETS_PER_BATCH, left) for left in range(skipped, 0, -OFFSETS_PER_BATCH)]
    log.warning(
        "%s continues from this replica alone, as an operator has decided. It ends at offset %s,"
        " and its next record gets offset %s.",
        partition.name,
        end,
        end + skipped + len(markers),
    )
    batches = [(without_records(count), count) for count in counts]
    batches += [(encode_marker(marker, partition.time.wall_ms()), 1) for marker in markers]
    partition.take_over(recovery.term, batches)
