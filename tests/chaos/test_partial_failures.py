"""Clients go on while a machine fails by halves, and the run that shows it can fail."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest

from aegis_cluster.broker.environment import Environment
from aegis_cluster.broker.maintenance.liveness import Liveness
from aegis_cluster.broker.network import links
from aegis_cluster.client.connection.watchdog import Watchdog
from aegis_cluster.client.publish import sender
from aegis_cluster.limits import LINK_TIMEOUT_MS_DEFAULT
from aegis_cluster.testing import simulated
from chaos.partial_failures import FAULT_S, FAULTS, OVERLOADS, Clients, Run
from tests.planted import assert_found, fails, find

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
    ],
    ids=lambda mistake: mistake.__name__,
)
def test_some_seed_finds_the_planted_mistake(mistake):
    find(mistake, lambda seed: bool(Run(seed).play()), seeds=60)


@pytest.mark.release
@pytest.mark.mistakes
def test_an_episode_of_loss_finds_a_lossy_node_that_keeps_leading():
    """Few seeds draw this fault by themselves."""
    find(a_node_that_loses_packets_keeps_leading, lambda seed: Run(seed, ("loss",)).play())


@pytest.mark.release
@pytest.mark.mistakes
def test_steady_transactions_find_calls_that_need_a_direct_link():
    """A relayed call goes on once the link counts as lost. Without a relay, it waits until the
    stalled logs elect other leaders, which is often still within the limit of an episode."""

    async def transact(world):
        clients = Clients(world.bootstrap)
        async with AsyncExitStack() as stack:
            await clients.open(stack)
            for cut in ([], [(1, 2), (2, 1)], [(1, 3), (3, 1)], [(2, 3), (3, 2)]):
                world.network.mend()
                world.network.block(cut)
                until = world.now + FAULT_S
                while world.now < until:
                    async with asyncio.timeout(1.5 * LINK_TIMEOUT_MS_DEFAULT / 1_000):
                        await clients.steps["a transaction with its reader"]()
                    await asyncio.sleep(0.2)

    def run(seed):
        with simulated(seed, nodes=3) as world:
            world.run(transact(world))

    assert_found(calls_need_a_direct_link, fails(run, TimeoutError), seeds=range(5))
