"""Mistakes to plant in the removal of frames and segments. Each lasts for one test."""

from __future__ import annotations

from aegis_cluster.broker.maintenance.compaction import Compaction
from aegis_cluster.broker.replica.partition import Partition
from aegis_cluster.broker.replica.settled import CleanPoint
from aegis_cluster.storage.compaction.rules import AbortedTransactions
from aegis_cluster.storage.recovery import log as recovery


def gaps_are_accepted_without_their_state(patch):
    patch.setattr(Partition, "_lacks_state_for", lambda *_: False)


def frames_go_before_a_snapshot_has_them(patch):
    def pretend(self):
        self.snapshot.index = self.applied

    patch.setattr(Partition, "want_snapshot", pretend)


def the_rests_of_joined_segments_count_as_segments(patch):
    patch.setattr(recovery, "replaced_segments", lambda *_: set())


def a_member_says_that_it_is_as_far_as_its_leader(patch):
    """Its aborted ranges are then forgotten while it still has their records."""
    patch.setattr(Compaction, "wanted", lambda _, __, offset: offset)


def tombstones_go_at_their_first_pass(patch):
    patch.setattr(
        CleanPoint,
        "with_tombstone_times",
        lambda self, *_: self._replace(expired_to=self.clean_to + 100),
    )


def aborted_records_count_as_the_latest(patch):
    patch.setattr(AbortedTransactions, "is_aborted", lambda *_: False)
