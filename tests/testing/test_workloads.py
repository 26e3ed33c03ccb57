"""Real clients keep their promises under faults, and their workloads find planted mistakes."""

from __future__ import annotations

import random
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Final

import pytest

from aegis_cluster.testing.plan import draw_plan
from aegis_cluster.testing.report import Report, Verdict
from chaos.gateways.simulation import THROUGH_GATEWAYS, GatewaySimulation
from chaos.soak import describe
from tests.planted import find, shared
from tests.testing import client_mistakes as planted
from tests.testing import event_mistakes as events
from tests.testing import stream_mistakes as streams

if TYPE_CHECKING:
    from tests.planted import Mistake

ROOT = Path(__file__).parents[2]
WORKLOADS = GatewaySimulation.workload_kinds
SEEDS_MAX = 50
"""The number of seeds to try, from 0, if the known seed does not find the mistake."""

pytestmark = [pytest.mark.usefixtures("quiet"), pytest.mark.timeout(300)]


@shared
def run(seed: int, name: str) -> Report:
    plan = draw_plan(random.Random(seed))
    plan.workloads = (name,)
    return GatewaySimulation(seed, plan).run()


# After some faults, aiokafka drops a connection without closing it.
@pytest.mark.filterwarnings("ignore:unclosed <StreamWriter:ResourceWarning")
@pytest.mark.parametrize("name", sorted(WORKLOADS))
@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param([0], id="one", marks=pytest.mark.simulation),
        pytest.param(range(1, 10), id="more", marks=pytest.mark.release),
    ],
)
def test_promises_are_kept(name: str, seeds) -> None:
    for seed in seeds[:6] if name in THROUGH_GATEWAYS else seeds:
        report = run(seed, name)
        assert report.verdict is Verdict.OK, describe(report)


@pytest.mark.release
@pytest.mark.parametrize("name", sorted(WORKLOADS))
def test_a_seed_gives_the_same_run_in_every_process(name: str) -> None:
    seeds = (1,) if name in THROUGH_GATEWAYS else (0, 1, 4, 6)  # these take longer
    code = (
        "import logging; logging.disable(50)\n"
        "from tests.testing.test_workloads import run\n"
        f"print([run(seed, {name!r}).trace for seed in {seeds}])"
    )
    traces = {
        subprocess.run(
            [sys.executable, "-c", code],
            cwd=ROOT,
            env={"PYTHONHASHSEED": number, "PYTHONPATH": str(ROOT)},
            capture_output=True,
            check=True,
        ).stdout
        for number in ("0", "1")
    }
    assert len(traces) == 1


MISTAKES: Final[list[tuple[Mistake, str]]] = [
    (planted.positions_cover_what_is_in_hand, "jobs"),
    (planted.messages_fetched_ahead_lose_their_tries, "subscription"),
    (planted.the_rest_of_a_batch_keeps_no_lock, "subscription"),
    (planted.an_acknowledgement_returns_before_it_is_durable, "subscription"),
    (planted.a_poll_that_is_given_up_is_forgotten, "subscription"),
    (planted.a_delay_is_sent_in_seconds, "subscription"),
    (planted.what_was_sent_and_not_flushed_is_dropped, "closing"),
    (planted.a_producer_that_is_closed_tells_nobody, "closing"),
    (planted.what_was_posted_too_early_is_dropped, "closing"),
    (planted.a_sent_message_overtakes_posted_ones, "closing"),
    (planted.posted_messages_stay_in_their_queue, "closing"),
    (planted.answers_from_before_a_seek_are_taken, "seeking"),
    (planted.a_seek_keeps_what_waits, "seeking"),
    (planted.a_pause_keeps_what_waits, "seeking"),
    (planted.a_position_is_one_too_far, "seeking"),
    (streams.one_record_dated_ahead_makes_all_others_late, "processors"),
    (streams.a_window_closes_without_its_grace, "processors"),
    (streams.positions_are_committed_before_results, "processors"),
    (streams.a_recovered_position_is_one_too_far, "processors"),
    (streams.a_restore_misses_the_newest_change, "processors"),
    (streams.a_restore_ends_at_the_first_open_transaction, "processors"),
    (streams.what_was_deleted_comes_back, "processors"),
    (streams.a_refused_transaction_stays_in_the_state, "processors"),
    (streams.a_checkpoint_is_one_too_far, "processors"),
    (streams.a_task_goes_on_with_the_state_that_it_left, "processors"),
    (streams.a_join_pairs_in_the_order_of_arrival, "joins"),
    (streams.a_source_passes_a_stamp_before_it_has_read_its_backlog, "joins"),
    (streams.an_idle_source_holds_a_join_up, "joins"),
    (events.a_position_is_committed_before_its_rows, "projections"),
    (events.a_projection_does_not_see_that_another_one_has_moved_it, "projections"),
    (events.an_append_is_tried_again_without_its_ids, "projections"),
    (events.partitions_are_appended_to_one_by_one, "projections"),
    (events.a_subscription_goes_on_one_too_far, "projections"),
    (events.what_came_behind_the_index_is_skipped, "projections"),
    (events.a_change_is_trimmed_before_it_is_in_the_feed, "capture"),
    (events.a_feed_goes_on_one_too_far, "capture"),
    (events.a_feed_is_read_before_its_old_writer_is_fenced, "capture"),
    (events.an_update_is_applied_before_the_insert_it_follows, "capture"),
    (events.a_row_with_another_key_is_an_update, "capture"),
    (events.rows_are_read_while_the_log_has_news, "capture"),
]


@pytest.mark.sampled_mistakes
@pytest.mark.mistakes
@pytest.mark.parametrize(
    ("mistake", "name"), MISTAKES, ids=[mistake.__name__ for mistake, _ in MISTAKES]
)
def test_some_seed_finds_the_planted_mistake(mistake: Mistake, name: str) -> None:
    def is_found(seed: int) -> bool:
        """A crash does not count, because a mistake that no longer fits the code causes one."""
        return run(seed, name).verdict not in (Verdict.OK, Verdict.CRASH)

    find(mistake, is_found, SEEDS_MAX)
