"""Throw-away groups hide no other one, and cost nothing while nobody asks."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.broker.groups import requests
from aegis_cluster.broker.groups.expiry import Expiry
from aegis_cluster.broker.groups.reports import Reports
from aegis_cluster.broker.groups.table import GroupTable
from aegis_cluster.client.admin.status import take_status_snapshot
from aegis_cluster.client.connection.cluster import ClusterClient
from aegis_cluster.client.connection.coordinators import ask_coordinator, commit_positions
from aegis_cluster.client.read import many_groups
from aegis_cluster.errors import Misuse
from aegis_cluster.ids import TopicPartition
from aegis_cluster.monitoring import groups, lookup
from aegis_cluster.monitoring.states import summary_of
from aegis_cluster.testing import simulated
from aegis_cluster.testing.simulator.scheduler import SECOND
from aegis_cluster.wire.messages.groups import DescribeGroups
from aegis_cluster.wire.messages.reports import ConsumerIdentity, SendReport

pytestmark = pytest.mark.usefixtures("quiet")

NAMES = ["shipping", *(f"cache-{number}" for number in range(80))]


@pytest.fixture
def world():
    with simulated(1, nodes=1) as world:
        (node,) = world.nodes
        node.group_retention_ms = 7 * 86_400_000
        node.kill()
        node.start()
        run(world, leave_groups)
        yield world


def run(world, work):
    async def main():
        async with StreamingEngine.connect(world.bootstrap) as engine:
            return await work(engine)

    return world.run(main())


async def leave_groups(engine):
    await engine.create_topic("orders", partitions=1)
    await engine.publish_many("orders", range(100))
    cluster = engine.cluster
    for offset, name in enumerate(NAMES):
        positions = {TopicPartition("orders", 0): offset}
        logs = cluster.metadata.logs_of(positions)
        await commit_positions(cluster, name, positions, logs, engine.deadline(None))


def spy(patch, owner, name, key=lambda *_: "calls"):
    calls = Counter()
    right = getattr(owner, name)

    def counted(*arguments, **options):
        calls[key(*arguments)] += 1
        return right(*arguments, **options)

    patch.setattr(owner, name, counted)
    return calls


@pytest.mark.parametrize("replies", ["whole", "short"])
def test_the_bulk_says_what_single_requests_say(world, monkeypatch, replies):
    async def work(engine):
        single = [await engine.group(name).describe() for name in sorted(NAMES)]
        asked = spy(monkeypatch, ClusterClient, "ask", lambda _, __, request, *___: type(request))
        assert await many_groups.describe_all(engine.session, 5) == single
        assert (asked[DescribeGroups] == 8) == (replies == "whole")
        missing = await many_groups.describe_groups(engine.session, ["nobody"], 5)
        assert missing.found == {"nobody": None}

    if replies == "short":
        monkeypatch.setattr(requests, "DESCRIBED_ROWS", 3)
    run(world, work)


def test_a_named_group_is_answered_without_asking_for_the_others(world, monkeypatch):
    described = spy(monkeypatch, requests.GroupRequests, "_describe", lambda *call: call[2].group)
    said = run(world, lambda engine: lookup.explain(engine, "shipping", None, 0))
    assert said["consumer"]["lag"] == 100
    assert "group_retention" in str(said["findings"])
    assert set(described) == {"shipping"}
    with pytest.raises(Misuse, match="There are: group cache-0"):
        run(world, lambda engine: lookup.explain(engine, "shiping", None, 0))


def test_a_spent_budget_blames_no_coordinator_and_later_lists_catch_up(world, monkeypatch):
    async def slowly(cluster, request, deadline):
        reply = await ask_coordinator(cluster, request, deadline)
        await asyncio.sleep(1.5)
        return reply

    async def work(engine):
        collector = groups.GroupCollector(engine.session)
        snapshot = await take_status_snapshot(engine.cluster, engine.deadline(None))
        first = (await collector.groups_at(snapshot)).by_name
        assert {group.lag.missing for group in first.values()} == {"", groups.NOT_ASKED}
        for _ in range(4):
            last = (await collector.groups_at(snapshot)).by_name
        assert [last[name].lag.total for name in NAMES] == list(range(100, 19, -1))
        listed = (await lookup.take(engine)).observed
        assert sorted(summary_of(observed).lag for observed in listed) == list(range(20, 101))

    monkeypatch.setattr(many_groups, "GROUPS_DESCRIBED_MAX", 2)
    monkeypatch.setattr(many_groups, "ask_coordinator", slowly)
    run(world, work)


def test_timers_look_at_no_unused_group_until_it_expires(world, monkeypatch):
    async def report(engine):
        for name in NAMES:
            request = SendReport(ConsumerIdentity("group", "", name), None, None, ("orders",))
            await ask_coordinator(engine.cluster, request, engine.deadline(None))

    def pass_hours(hours):
        for _ in range(3):
            world.scheduler.skip(hours * 1_200 * SECOND)
            run(world, lambda _: asyncio.sleep(0.5))

    run(world, report)
    pass_hours(6)
    looks = [
        spy(monkeypatch, Expiry, "_expire_if_unused"),
        spy(monkeypatch, GroupTable, "logs_of"),
        spy(monkeypatch, Reports, "to_store"),
    ]
    pass_hours(6 * 24)
    assert not any(looks)
    assert len(run(world, lambda engine: engine.list_groups())) == len(NAMES)
    pass_hours(24)
    assert run(world, lambda engine: engine.list_groups()) == []
