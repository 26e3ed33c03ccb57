"""Clients go on while a machine fails by halves, and the run that shows it can fail."""

from __future__ import annotations

import pytest

from aegis_cluster.broker.environment import Environment
from aegis_cluster.broker.maintenance.liveness import Liveness
from aegis_cluster.broker.network import links
from aegis_cluster.client.connection.watchdog import Watchdog
from aegis_cluster.client.publish import sender
from chaos.partial_failures import FAULTS, OVERLOADS, Run
from tests.planted import find

pytestmark = pytest.mark.usefixtures("quiet")


@pytest.mark.simulation
def test_clients_go_on_with_the_healthy_majority():
    assert Run(1, ("starved", "hung loop", "blocked connections", "bridge")).play() == []


@pytest.mark.simulation
@pytest.mark.parametrize("episode", [*reversed(OVERLOADS), *FAULTS])
def test_every_kind_of_episode(episode):
    assert Run(2, (episode,)).play() == []


def an_open_connection_proves_that_a_shard_works(patch):
    patch.setattr(Liveness, "_give_up_link", lambda *_: None)
    patch.setattr(Liveness, "_miss", lambda *_: None)


def only_our_own_links_show_life(patch):
    patch.setattr(Liveness, "_miss", lambda *_: None)


def a_client_waits_while_pings_are_answered(patch):
    patch.setattr(Watchdog, "watch", lambda *_: None)
    patch.setattr(sender, "ATTEMPT_S", 3_600)


def timers_ignore_overload(patch):
    patch.setattr(Liveness, "needs_longer_timeouts", False)


def heartbeats_wait_behind_data(patch):
    patch.setattr(links, "_clear_way", lambda link: link)


def a_node_that_loses_packets_keeps_leading(patch):
    patch.setattr(Liveness, "is_lossy_here", False)


def calls_need_a_direct_link(patch):
    patch.setattr(Environment, "_relay_to", lambda *_: None)


@pytest.mark.sampled_mistakes
@pytest.mark.mistakes
@pytest.mark.timeout(1_200)
@pytest.mark.parametrize(
    "mistake",
    [
        an_open_connection_proves_that_a_shard_works,
        only_our_own_links_show_life,
        a_client_waits_while_pings_are_answered,
        timers_ignore_overload,
        heartbeats_wait_behind_data,
        calls_need_a_direct_link,
        a_node_that_loses_packets_keeps_leading,
    ],
    ids=lambda mistake: mistake.__name__,
)
def test_some_seed_finds_the_planted_mistake(mistake):
    find(mistake, lambda seed: bool(Run(seed).play()), seeds=60)
