"""`explain` names the member that others wait for, and `topic alter` the readers."""

import asyncio
from contextlib import AsyncExitStack
from functools import partial

import pytest

from aegis_cluster import Background
from aegis_cluster.client.admin.status import status_json, take_status_snapshot
from aegis_cluster.monitoring.explain import gather
from aegis_cluster.monitoring.growth_effects import effects_of_growth
from aegis_cluster.stream import Count, StreamProcessor
from tests.growth.rig import TOPIC, drain, in_cluster, read_all, round_of

pytestmark = pytest.mark.simulation


async def status_of(engine):
    snapshot = await take_status_snapshot(engine.cluster, engine.deadline(None))
    return status_json(engine.cluster, snapshot)


def test_explain_names_only_the_member_that_holds_the_others_back():
    async def work(world, engine):
        async with AsyncExitStack() as stack:
            _, quick = [
                await stack.enter_async_context(
                    engine.subscribe(TOPIC, group="g", start="earliest", member_id=name)
                )
                for name in ("stalled", "quick")
            ]
            await engine.publish_many(TOPIC, round_of(0))
            await engine.alter_topic(TOPIC, partitions=4)
            await engine.publish_many(TOPIC, round_of(1))
            await drain(quick, 10)
            return await gather.group(engine, partial(status_of, engine), "g", 1)

    findings = [finding for finding in in_cluster(work).findings if finding.blocks]
    assert [finding.code for finding in findings] == ["before_boundary", "not_committing"]
    assert {finding.who for finding in findings} == {("stalled",)}


def test_the_effects_of_a_growth_name_each_group_and_queue():
    async def work(world, engine):
        await read_all(engine, group="billing")
        await engine.persistent_subscription(TOPIC, "mails").create()
        await engine.persistent_subscription(TOPIC, "ledger", ordered=True).create()
        await engine.create_topic("counted")
        processor = StreamProcessor(engine, "counter")
        processor.source(TOPIC).aggregate(Count(), name="counts").sink("counted")
        async with Background(engine, processor):
            await asyncio.sleep(1)
            return await effects_of_growth(engine, TOPIC, 3)

    assert in_cluster(work) == [
        "Processor counter finishes the earlier records, moves the state of counts, and goes on.",
        "Group billing finishes the present messages in all partitions before it reads newer ones.",
        "Queue ledger keeps the order of each key.",
        "Queue mails is not affected.",
    ]
