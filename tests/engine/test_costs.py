"""Work is shared fairly, and follows what was asked for. All of it is counted, not timed."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import AsyncExitStack
from datetime import UTC, datetime, timedelta

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.bench.stage import key_for
from aegis_cluster.broker.records import offsets
from aegis_cluster.client.read import fetcher
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.storage.log import tail_cache
from aegis_cluster.testing import simulated

FIRST = datetime(2020, 1, 1, tzinfo=UTC)
STEPS = 20


def run(work) -> None:
    async def main():
        async with StreamingEngine.connect(world.bootstrap) as engine:
            await work(engine)

    with simulated(1, nodes=1) as world:
        world.run(main())


async def backfill(engine):
    """Write old records in transactions, whose markers have the present time."""
    await engine.create_topic("t", partitions=1)
    async with engine.producer(transactional_id="copy") as producer:
        for step in range(STEPS):
            async with producer.transaction() as tx:
                await tx.send("t", bytes(70_000), timestamp=FIRST + timedelta(minutes=step))
    await asyncio.sleep(5)


async def leader_finds(engine, time):
    time_ms = int(time.timestamp() * 1_000)
    found = await list_offsets(engine.cluster, "t", engine.deadline(None), time_ms=time_ms)
    return found[0].at_time


def test_the_leader_finds_a_time_behind_markers_and_boundaries():
    async def work(engine):
        await backfill(engine)
        await engine.alter_topic("t", partitions=2)
        for step in range(STEPS):
            assert await leader_finds(engine, FIRST + timedelta(minutes=step)) == 2 * step
        assert await leader_finds(engine, FIRST + timedelta(days=1)) == 2 * STEPS  # the end

    run(work)


def test_an_index_that_has_counted_markers_gives_the_right_message_and_a_short_read(monkeypatch):
    async def work(engine):
        with monkeypatch.context() as earlier_release:
            earlier_release.setattr(tail_cache, "CONTROL_BIT", 0)
            await backfill(engine)
        time = FIRST + timedelta(minutes=STEPS - 1)
        assert await leader_finds(engine, time) < STEPS
        async with engine.subscribe("t", start=time) as subscriber:
            assert (await anext(subscriber)).timestamp == time

    run(work)


@pytest.mark.parametrize("start", ["earliest", FIRST])
def test_a_member_asks_only_for_the_offsets_of_its_partitions(monkeypatch, start):
    async def work(engine):
        await engine.create_topic("t", partitions=24)
        async with AsyncExitStack() as stack:
            members = []
            for count in range(1, 5):
                asked.clear()
                subscribing = engine.subscribe("t", group="g", start=start, ack_mode="manual")
                members.append(await stack.enter_async_context(subscribing))
                await asyncio.sleep(1)
                assert [len(member.assignment) for member in members] == [24 // count] * count
                assert len(asked) <= 24 // count

    asked, ends = [], offsets._ends
    monkeypatch.setattr(offsets, "_ends", lambda partition: asked.append(1) or ends(partition))
    monkeypatch.setattr("aegis_cluster.client.read.member_commits.MemberCommits.send", _nothing)
    run(work)


async def _nothing(*_, **__):
    """Commit no position, so that each member has to find its start."""


def test_partitions_take_turns_if_their_batches_exceed_a_fetch(monkeypatch):
    async def work(engine):
        await engine.create_topic("t", partitions=8)
        for _ in range(12):
            await engine.publish_many("t", [bytes(70_000)] * 8, [key_for(n, 8) for n in range(8)])
        async with engine.subscribe("t", start="earliest") as subscriber:
            counts = Counter([(await anext(subscriber)).partition for _ in range(32)])
        assert len(counts) == 8
        assert max(counts.values()) - min(counts.values()) <= 2

    monkeypatch.setattr(fetcher, "PARTITION_BYTES_MIN", 16_000)
    monkeypatch.setattr(fetcher, "BUFFER_BYTES_MAX", 200_000)
    run(work)
