"""The workloads of Kafka's clients and of schemas find mistakes planted in the gateways."""

from __future__ import annotations

import pytest

from aegis_cluster.testing.plan import Plan
from aegis_cluster.testing.report import Verdict
from aegis_cluster.testing.simulator.network import NetworkFaults
from aegis_cluster.testing.simulator.scheduler import MS, SECOND
from chaos.gateways.simulation import GatewaySimulation
from tests.planted import find, shared
from tests.testing import gateway_mistakes as planted

pytestmark = [pytest.mark.usefixtures("quiet"), pytest.mark.mistakes, pytest.mark.timeout(300)]

MISTAKES = {
    "kafka_records": [
        planted.a_fetch_leaves_out_a_batch_in_the_middle,
        planted.a_record_of_exactly_the_time_is_not_found,
    ],
    "kafka_tables": [planted.a_compacted_topic_takes_records_without_keys],
    "kafka_groups": [
        planted.a_commit_is_not_stored,
        planted.a_committed_offset_is_one_too_far,
        planted.a_heartbeat_does_not_keep_a_member,
    ],
    "kafka_transactions": [
        planted.a_fetch_names_no_aborted_transactions,
        planted.a_fetch_goes_beyond_its_list_of_aborted_transactions,
        planted.readers_of_committed_records_get_open_ones,
        planted.the_commit_of_a_fenced_producer_is_answered_as_done,
        planted.an_abort_commits,
        planted.offsets_are_committed_outside_their_transaction,
    ],
    "kafka_requests": [
        planted.a_first_batch_has_to_fit_the_limit,
        planted.a_fetch_has_no_limit_over_all_partitions,
        planted.a_fetch_goes_on_behind_a_batch_that_does_not_fit,
        planted.the_stable_end_is_the_high_watermark,
        planted.a_refused_write_is_acknowledged,
        planted.a_write_loses_its_producer,
        planted.a_write_overtakes_those_that_wait,
        planted.a_batch_overtakes_the_first_of_its_producer,
        planted.other_records_count_as_a_repeat,
        planted.a_member_of_an_old_generation_counts,
        planted.a_rebalance_does_not_wait_for_the_members,
        planted.a_changed_member_is_not_stored,
        planted.a_partition_is_given_before_it_is_given_up,
        planted.an_earlier_epoch_counts_for_partitions_that_were_given_up,
        planted.an_aborted_commit_is_answered_as_done,
        planted.offsets_are_taken_for_a_group_that_never_joined_the_transaction,
        planted.a_group_never_joins_the_transaction,
        planted.pending_offsets_are_not_waited_for,
        planted.a_replaced_producer_takes_its_id_back,
        planted.a_late_end_counts_for_the_next_transaction,
        planted.an_abort_of_nothing_lets_a_late_write_in,
        planted.a_takeover_is_taken_for_the_result_of_an_end,
    ],
    "schemas": [
        planted.a_door_decides_before_it_is_the_owner,
        planted.a_door_answers_from_what_it_has_read_before,
        planted.the_highest_id_is_forgotten_with_its_schema,
        planted.the_number_of_a_deleted_version_is_given_again,
        planted.a_schema_gets_an_id_for_each_subject,
        planted.a_schema_is_compared_with_the_oldest_version,
        planted.a_version_in_use_is_deleted,
    ],
}
CASES = [(mistake, name) for name, mistakes in MISTAKES.items() for mistake in mistakes]


@shared
def run(seed, name):
    """The workload has troubles of its own, so it needs little else. Races need several nodes."""
    nodes = 3 if name == "schemas" else 1
    plan = Plan(nodes=nodes, producers=1, readers=0, write_every_us=SECOND, workloads=(name,))
    return GatewaySimulation(seed, plan).run()


@shared
def run_pipelines(seed):
    """Faults after which the cluster soon serves again, on a network that keeps requests in flight
    for a while."""
    plan = Plan(producers=1, readers=0, write_every_us=SECOND, workloads=("kafka_pipelining",))
    plan.nodes, plan.safety_us = 1 if seed % 2 else 3, 8 * SECOND
    plan.faults = {"pause_shard": 2, "kill_shard": 3, "hung_sync": 1, "disk_full": 2, "reset": 1}
    plan.fault_every_us, plan.network = 700 * MS, NetworkFaults(10 * MS, 20 * MS)
    return GatewaySimulation(seed, plan).run()


OF_PIPELINES = [
    planted.a_batch_behind_a_failed_one_is_told_of_a_gap,
    planted.a_batch_that_meets_no_link_does_not_hold_back_the_next,
    planted.a_plain_batch_overtakes_a_failed_one,
    planted.writes_go_on_behind_one_that_has_ended_its_connection,
]


@pytest.mark.sampled_mistakes
@pytest.mark.parametrize("mistake", OF_PIPELINES, ids=lambda mistake: mistake.__name__)
def test_pipelining_producers_find_the_planted_mistake_under_random_faults(mistake):
    find(mistake, lambda seed: run_pipelines(seed).verdict is Verdict.SAFETY)


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(8))
def test_pipelining_producers_find_nothing_without_a_mistake(seed):
    assert run_pipelines(seed).problems == []


@pytest.mark.release
@pytest.mark.parametrize("name", MISTAKES)
def test_these_runs_find_nothing_without_a_mistake(name):
    assert run(0, name).problems == []


@pytest.mark.sampled_mistakes
@pytest.mark.parametrize(("mistake", "name"), CASES, ids=[mistake.__name__ for mistake, _ in CASES])
def test_some_seed_finds_the_planted_mistake(mistake, name):
    def is_found(seed):
        report = run(seed, name)
        assert not [problem for problem in report.problems if problem.startswith("the gateway at")]
        return report.verdict not in (Verdict.OK, Verdict.CRASH)

    find(mistake, is_found, seeds=30)
