"""Each ready-made set is enough for the real thing, with nothing else and without any refusal."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing
from datetime import timedelta

import pytest

from aegis_cluster.cdc import CDCEngine, DebeziumConfig, OutboxConfig, SQLiteSource
from aegis_cluster.cdc.control_topic import separate
from aegis_cluster.cli.app import app
from aegis_cluster.errors import Forbidden
from aegis_cluster.ids import CDC_TOPIC
from aegis_cluster.security.acl import sets
from aegis_cluster.security.acl.authorizer import AccessResult
from aegis_cluster.stream import Count, StreamProcessor
from aegis_cluster.testing.knobs import patched
from tests.security.acl.cluster import allow, keyed

pytestmark = [pytest.mark.simulation, pytest.mark.usefixtures("quiet")]


def run_with(needs, work, topics=(), check=None, feed=None):
    with keyed() as cluster:
        cluster.topics(*topics, partitions=2)
        cluster.enforce([rule for need in needs for rule in allow("ann", *need)])
        if feed is not None:
            cluster.run("admin", lambda engine: separate(engine, feed))
        acts = []
        for shard in cluster.shards:
            shard.env.authorizer.listeners.append(acts.append)
        task = cluster.start("ann", work)
        if check is not None:
            cluster.run("admin", check)
        cluster.finish(task)
        assert [act for act in acts if act.outcome is not AccessResult.DONE] == []
        with pytest.raises(Forbidden, match="aegis acl add --user ann --allow create --topic x"):
            cluster.run("ann", lambda engine: engine.create_topic("x"))


async def first_of(engine, topic):
    while topic not in await engine.list_topics():  # noqa: ASYNC110 - another process creates it
        await asyncio.sleep(0.2)
    async with engine.subscribe(topic, start="earliest") as messages:
        return await anext(messages)


def test_a_producer():
    async def work(engine):
        await engine.create_topic("orders")
        await engine.publish("orders", 1)
        async with engine.producer(transactional_id="shop-1") as out, out.transaction() as tx:
            await tx.send("orders", 2)

    run_with(sets.producer(["orders"], ["shop-*"]), work)


def test_a_consumer_in_a_group_and_of_a_queue():
    async def work(engine):
        async with engine.subscribe("orders", group="billing", start="earliest") as messages:
            await anext(messages)
            await messages.commit()
        rules = {"max_deliveries": 1, "dead_letter": "orders.dead"}
        async with engine.persistent_subscription("orders", "workers", **rules) as jobs:
            await (await anext(jobs)).nack()
            assert (await first_of(engine, "orders.dead")).payload == "poison"

    needs = sets.consumer(["orders"], ["billing"], ["workers"], ["orders.dead"])
    run_with(needs, work, ["orders"], lambda engine: engine.publish("orders", "poison"))


@pytest.mark.parametrize("name", ["jobs", "j" * 120], ids=["short", "long"])
def test_a_replay_of_letters_whose_messages_are_gone(name):
    async def work(engine):
        await engine.create_topic(name, retention="5s")
        await engine.publish(name, "poison")
        rules = {"max_deliveries": 1, "dead_letter": "dead"}
        async with engine.persistent_subscription(name, name, **rules) as jobs:
            await (await anext(jobs)).nack()
            await first_of(engine, "dead")
            while not (await engine.offsets(name))[0].log_start:  # noqa: ASYNC110 - no event
                await asyncio.sleep(1)
            assert await jobs.replay_dead_letters() == 1
            assert (await anext(jobs)).payload == "poison"

    run_with([*sets.consumer([name], (), [name], ["dead"]), *sets.producer([name])], work)


def test_a_processor_with_state_a_repartition_and_dead_letters(tmp_path):
    async def work(engine):
        processor = StreamProcessor(engine, "count", state_dir=tmp_path, on_error="dead_letter")
        by_room = processor.source("in").key_by(lambda reading: reading["room"])
        by_room.window(timedelta(seconds=1), grace=0).aggregate({"n": Count()}, name="totals").sink(
            "out"
        )
        async with await processor.start() as running:
            assert (await first_of(engine, "count.dead")).payload == {}
            while not await running.query("hall"):  # noqa: ASYNC110 - state has no event
                await asyncio.sleep(0.2)
            await asyncio.sleep(10)

    async def feed(engine):
        await engine.publish("in", {})
        for number in range(20):
            await engine.publish("in", {"room": "hall"}, key=str(number))
            await asyncio.sleep(0.3)
        await first_of(engine, "out")

    run_with(sets.processor("count", ["in"], ["out"]), work, ["in", "out"], feed)


def test_a_processor_whose_source_grows(tmp_path):
    keys = [f"room-{number}" for number in range(8)]

    async def work(engine):
        processor = StreamProcessor(engine, "count", state_dir=tmp_path)
        processor.source("in").aggregate(Count(), name="totals").sink("out")
        async with await processor.start() as running:
            while await running.range() != {"totals": dict.fromkeys(keys, 2)}:  # noqa: ASYNC110
                await asyncio.sleep(0.2)
        assert (await engine.describe_topic("count.in.changelog")).partitions == 5

    async def feed(engine):
        await engine.publish_many("in", [0] * len(keys), keys)
        await first_of(engine, "out")
        await engine.alter_topic("in", partitions=5)
        await engine.publish_many("in", [0] * len(keys), keys)

    run_with(sets.processor("count", ["in"], ["out"]), work, ["in", "out"], feed)


def test_a_connector_with_an_outbox_and_debeziums_format(tmp_path):
    with closing(sqlite3.connect(tmp_path / "shop.db")) as shop:
        shop.executescript(
            "CREATE TABLE outbox (id PRIMARY KEY, aggregatetype, aggregateid, type, payload);"
            "INSERT INTO outbox VALUES (1, 'shop.order', '7', 'Placed', '{}')"
        )

    async def work(engine):
        async with (
            CDCEngine(engine, SQLiteSource(tmp_path / "shop.db")) as cdc,
            cdc.outbox(OutboxConfig()) as router,
            cdc.debezium(DebeziumConfig()) as publisher,
        ):
            while not (router.published and publisher.published):  # noqa: ASYNC110 - only counts
                await asyncio.sleep(0.2)
            await cdc.snapshot("outbox")
            assert cdc.state.role == "running"

    run_with(sets.connector("shop", ["shop.*"]), work, feed="shop")


def test_a_reader_who_may_request_snapshots_cannot_erase_the_feed(tmp_path):
    with closing(sqlite3.connect(tmp_path / "shop.db")) as shop:
        shop.execute("CREATE TABLE users (id PRIMARY KEY)")

    async def capture(engine):
        async with CDCEngine(engine, SQLiteSource(tmp_path / "shop.db")):
            pass

    with keyed() as cluster:
        cluster.run("admin", capture)
        cluster.enforce(
            [*allow("ann", "read", "topic", "shop"), *allow("ann", "all", "topic", CDC_TOPIC)]
        )

        def as_ann(work):
            return cluster.finish(cluster.world.program("ann").start(work))

        def erase():
            words = ["cdc", "erase", "--yes", "--no-wait", "--bootstrap", cluster.world.bootstrap]
            with patched([(asyncio, "run", as_ann)]):
                app.main(words, "aegis", standalone_mode=False)

        def commands():
            stored = cluster.run("admin", lambda engine: engine.history(CDC_TOPIC, 100))
            return [it.payload["command"] for it in stored if it.key.startswith("command/")]

        with pytest.raises(Forbidden, match="--user ann --allow write --topic shop"):
            erase()
        assert commands() == []
        cluster.change(allow("ann", "write", "topic", "shop"))
        erase()
        assert commands() == ["erase"]
