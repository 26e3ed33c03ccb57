"""The simulator finds every mistake that is planted in the broker, the log or Raft.

If no seed finds a mistake, the simulator does not check that part of the system.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import pytest

from aegis_cluster.cluster.controller import assign_replicas
from aegis_cluster.testing.plan import Plan
from aegis_cluster.testing.report import Report, Verdict
from aegis_cluster.testing.simulation import Simulation, run_seed
from aegis_cluster.testing.simulator.scheduler import SECOND
from chaos.scenarios import (
    BAD_DISK,
    CLOCKS,
    FAILED_SYNC,
    FALLING_LEADERS,
    FULL_TABLES,
    LEASE,
    MEMBERS,
    MOVES,
    OLD_LEADER,
    PASSING,
    PAUSE_KILL,
    POWER,
    QUIET,
    RETENTION,
    SCAVENGING,
    TORN,
    WIPED,
    scenario,
)
from tests.chaos import mistakes as planted
from tests.planted import assert_found, find, shared

if TYPE_CHECKING:
    from tests.planted import Mistake

    Faults = dict[str, int] | None

pytestmark = [pytest.mark.mistakes, pytest.mark.usefixtures("quiet")]

SEEDS_MAX: Final = 200
"""The number of seeds to try, from 0, if the known seed does not find the mistake."""

MISTAKES: Final[list[tuple[Mistake, Faults]]] = [
    # None: the seed chooses the faults.
    (planted.vote_is_not_persisted, None),
    (planted.term_is_not_persisted, None),
    (planted.leader_counts_itself_before_its_fsync, POWER),
    (planted.follower_acknowledges_before_its_fsync, PAUSE_KILL),
    (planted.promises_leave_before_the_round, POWER),
    (planted.sync_does_nothing, PAUSE_KILL),
    (planted.failed_fsync_is_retried, FAILED_SYNC),
    (planted.votes_twice, None),
    (planted.votes_for_any_log, FALLING_LEADERS),
    (planted.truncates_on_a_stale_append, OLD_LEADER),
    (planted.acknowledges_its_whole_log, OLD_LEADER),
    (planted.skips_the_consistency_check, OLD_LEADER),
    (planted.believes_the_leaders_commit_index, OLD_LEADER),
    (planted.stale_read_from_an_old_leader, OLD_LEADER),
    (planted.reads_before_its_noop, OLD_LEADER),
    (planted.quiet_log_never_wakes, QUIET),
    (planted.lost_appends_are_never_sent_again, None),
    (planted.old_frames_are_restamped_by_a_new_leader, None),
    (planted.producer_table_is_left_out_of_snapshots, None),
    (planted.repeat_is_acknowledged_before_its_commit, OLD_LEADER),
    (planted.repeats_are_not_recognised, OLD_LEADER),
    (planted.unknown_is_reported_as_refused, OLD_LEADER),
    (planted.acknowledged_before_the_commit, OLD_LEADER),
    (planted.readers_see_what_is_not_committed, None),
    (planted.failed_recovery_leaves_a_marker, FAILED_SYNC),
    (planted.older_terms_are_committed_by_counting, OLD_LEADER),
    (planted.pre_votes_raise_terms, OLD_LEADER),
    (planted.members_change_before_the_noop, MOVES),
    (planted.a_cut_log_keeps_its_members, MEMBERS),
    (planted.a_restart_goes_by_the_first_members, MEMBERS),
    (planted.a_whole_append_is_acknowledged_when_a_part_came, OLD_LEADER),
    (planted.a_wiped_node_votes_under_its_old_name, WIPED),
    (planted.a_torn_tail_is_accepted, TORN),
    (planted.damage_is_cut_as_a_torn_tail, BAD_DISK),
    (planted.a_log_that_lost_its_end_begins_after_its_snapshot, BAD_DISK),
    (planted.a_follower_moves_its_log_start, None),
    (planted.records_go_before_their_time, RETENTION),
    (planted.a_jump_of_the_clock_counts_as_time, CLOCKS),
    (planted.a_clock_that_was_ahead_stands_still, CLOCKS),
    (planted.a_new_leader_ignores_its_predecessors_clock, OLD_LEADER),
    (planted.the_oldest_event_that_is_shown_goes_too, SCAVENGING),
    (planted.emptied_frames_are_not_folded, SCAVENGING),
    (planted.deleted_replicas_stay, PASSING),
    (planted.moves_are_not_noted, MOVES),
    (planted.dropped_changes_count_as_none, WIPED),
    (planted.numbers_of_deleted_partitions_are_given_out_again, PASSING),
    (planted.snapshots_do_not_tell_who_was_used_last, FULL_TABLES),
    (planted.old_epochs_are_let_in, LEASE),
    (planted.client_gives_a_second_sequence, OLD_LEADER),
    (planted.client_calls_unanswered_refused, OLD_LEADER),
]


@shared
def run(seed: int, faults: Faults) -> Report:
    nodes = 4 if faults is MOVES else 3
    return run_seed(seed, None if faults is None else scenario(seed, faults, nodes=nodes))


def is_found(report: Report) -> bool:
    """Whether a promise, an invariant or progress is broken. Any other error fails the test, since
    the mistake itself may have raised it."""
    if report.verdict is Verdict.CRASH:
        assert "InvariantBroken" in report.problems[0], report.problems
    return report.verdict is not Verdict.OK


@pytest.mark.sampled_mistakes("faults")
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("mistake", "faults"), MISTAKES, ids=[mistake.__name__ for mistake, _ in MISTAKES]
)
def test_some_seed_finds_the_planted_mistake(mistake: Mistake, faults: Faults) -> None:
    find(mistake, lambda seed: is_found(run(seed, faults)), SEEDS_MAX)


class Shrinking(Simulation):
    """A partition is to keep only its leader and a node whose disk is lost. Random faults come to
    that in one seed of a hundred."""

    def begin_load(self) -> None:
        super().begin_load()
        assert self._wait(20 * SECOND, self.operations.is_whole)
        leader = self.operations.leader(self.topic.log_ids[0]).replica.me.node
        controller = self.operations.controller()
        needed = (leader, controller.env.context.me.node)
        lost = next(node for node in self.nodes if node.number not in needed)
        lost.restart_after_us = lambda: 2 * SECOND
        lost.wipe()
        wanted = {"topic": self.topic.name, "partition": 0, "nodes": [leader, lost.number]}
        controller.controller.submit(
            lambda table: assign_replicas(table, **wanted), lambda *_: None
        )


def test_a_living_voter_that_is_removed_beside_a_dead_one_is_found() -> None:
    def problems() -> list[str]:
        report = Shrinking(0, Plan(safety_us=3 * SECOND)).run()
        assert report.verdict in (Verdict.OK, Verdict.LIVENESS), report.problems
        return report.problems

    assert_found(planted.living_voters_are_removed_beside_dead_ones, problems)
