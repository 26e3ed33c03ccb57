"""Each kind of consumer is stopped, broken and starved, in simulated time."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster.monitoring import lookup
from aegis_cluster.monitoring.consumer_collector import collector_of
from aegis_cluster.monitoring.states import STUCK_S, summary_of
from aegis_cluster.testing import simulated
from tests.monitoring.shop import NAMES, SECRET, MonitoredConsumers
from tests.places import SimulatedCluster

pytestmark = [pytest.mark.simulation, pytest.mark.usefixtures("quiet"), pytest.mark.timeout(300)]


async def look(engine):
    """As a command sees them: without any earlier look."""
    async with collector_of(engine.session) as collector:
        found = await collector.take()
    assert found.unknown is None
    return {
        summary.kind: summary
        for summary in map(summary_of, found.observed)
        if summary.name == NAMES.get(summary.kind)
    }


def states(consumers):
    return {kind: summary.state for kind, summary in consumers.items()}


@pytest.mark.parametrize("kinds", [tuple(NAMES), *((kind,) for kind in NAMES)], ids="+".join)
def test_consumers_are_stopped_broken_and_starved(kinds, tmp_path, monkeypatch):
    def only(state, **others):
        return {kind: others.get(kind, state) if kind in kinds else "running" for kind in NAMES}

    async def run(engine):
        async with MonitoredConsumers(engine, tmp_path, monkeypatch) as shop:
            await asyncio.sleep(4)
            well = await look(engine)
            assert states(well) == only("running")
            assert {
                (summary.lag, summary.lag_seconds, summary.needs_attention)
                for summary in well.values()
            } == {(0, 0, False)}
            assert well["outbox"].writes == ["invoices"]

            await shop.stop(*kinds)
            await shop.feed()
            await asyncio.sleep(5)
            stopped = await look(engine)
            assert states(stopped) == only("stopped")
            for kind in kinds:
                assert stopped[kind].needs_attention
                assert 3.5 < stopped[kind].lag_seconds < 7
                assert kind == "connector" or 1 <= stopped[kind].lag <= 6

            shop.start(*kinds)
            await asyncio.sleep(4)
            shop.modes = dict.fromkeys(kinds, "starve")
            await shop.feed()
            await shop.feed()
            await asyncio.sleep(STUCK_S + 15)
            assert states(await look(engine)) == only("stuck")

            shop.modes = dict.fromkeys(kinds, "break")
            await asyncio.sleep(7)
            broken = await look(engine)
            assert states(broken) == only("failed", queue="running")
            for kind in kinds:
                explained = await lookup.explain(engine, NAMES[kind], kind, 0)
                assert f"{kind} is broken" in str(explained["findings"])
                assert SECRET not in str(explained)
                assert broken[kind].needs_attention

    with simulated(nodes=1) as world:
        world.run(_with_engine(SimulatedCluster(world), run))


async def _with_engine(place, run):
    async with place.new_engine() as engine:
        await run(engine)
