"""Nodes come, move and go in the simulator, which finds the mistakes that are planted there."""

import pytest

from aegis_cluster.testing.report import Verdict
from chaos import growth
from chaos.growth import run_seed
from tests.chaos import growth_mistakes as planted
from tests.planted import find

pytestmark = [pytest.mark.usefixtures("quiet"), pytest.mark.timeout(600)]

MISTAKES = [
    (planted.the_metadata_stays_on_three_nodes, ("grow",), "do not get five members"),
    (planted.own_topics_keep_their_replicas, ("grow",), "do not get five members"),
    (planted.a_repeated_command_gets_another_id, ("grow",), "gets the next id"),
    (planted.the_first_address_of_a_node_counts_for_ever, ("move",), "are not reached"),
    (planted.idle_clients_do_not_ask_for_the_nodes, ("grow", "shrink"), "an idle client"),
]


@pytest.mark.sampled_mistakes
@pytest.mark.mistakes
@pytest.mark.parametrize(
    ("mistake", "steps", "says"), MISTAKES, ids=lambda value: getattr(value, "__name__", "")
)
def test_some_seed_finds_the_planted_mistake(mistake, steps, says, monkeypatch):
    monkeypatch.setattr(growth, "STEP_US", growth.STEP_US // 3)
    find(mistake, lambda seed: any(says in problem for problem in run_seed(seed, steps).problems))


@pytest.mark.release
@pytest.mark.simulation
def test_three_nodes_become_five_and_three_others():
    report = run_seed(0)
    assert report.verdict is Verdict.OK, report.problems


@pytest.mark.release
@pytest.mark.simulation
def test_five_initial_members_bear_the_loss_of_two():
    report = run_seed(1, ("lose_two",), initial_members=5)
    assert report.verdict is Verdict.OK, report.problems


@pytest.mark.slow
def test_a_node_comes_back_at_a_new_address_with_its_data_or_without():
    report = run_seed(0, ("move", "replace"))
    assert report.verdict is Verdict.OK, report.problems
