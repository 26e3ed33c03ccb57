"""What a restore changes in the logs: it ends the work of old clients, and begins segments."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from unittest.mock import Mock

import pytest
from aiokafka import AIOKafkaConsumer

from aegis_cluster import StreamingEngine
from aegis_cluster.backup.create import create_backup
from aegis_cluster.backup.reader import Backup
from aegis_cluster.backup.restore import replicas
from aegis_cluster.backup.restore.endings import OpenWorkResolver
from aegis_cluster.backup.restore.logs import SavedCluster
from aegis_cluster.broker.feeds.table import FeedPoint, FeedTable
from aegis_cluster.broker.groups.table import GroupStateMachine
from aegis_cluster.broker.maintenance import compaction
from aegis_cluster.broker.replica.settled import NO_CLEAN_POINT
from aegis_cluster.broker.transactions.markers import MarkerSender
from aegis_cluster.broker.transactions.table import TransactionStateMachine
from aegis_cluster.cluster import controller
from aegis_cluster.event import Event, EventStore
from aegis_cluster.ids import HardState
from aegis_cluster.testing import simulated
from aegis_cluster.testing.simulator.machine import new_disk
from aegis_cluster.testing.simulator.memory_archive import MemoryArchive
from aegis_cluster.wire.feed_writers import RestoredPosition
from aegis_cluster.wire.frame import FrameKind
from aegis_cluster.wire.messages.transactions import Phase
from chaos.restore.run import ask, restore, start_from
from chaos.restore.shop import payloads

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet")]


@pytest.fixture(autouse=True)
def _few_partitions(monkeypatch):
    monkeypatch.setattr(controller, "INTERNAL_PARTITIONS", 1)


def saved_amid(work, seconds=2, **settings):
    """Take a backup while `work(engine, world)` runs on the topic `t`, or has ended."""

    async def program():
        async with StreamingEngine.connect(world.bootstrap) as engine:
            await engine.create_topic("t", **settings)
            await work(engine, world)

    archive = MemoryArchive()
    with simulated(nodes=1) as world:
        task = world.program().start(program())
        world.run(asyncio.sleep(seconds))
        ask(world, lambda engine: create_backup(engine.cluster, archive, timeout_s=9))
        assert not task.done() or task.result() is None
    return SavedCluster(Backup(archive))


def after_restore(saved, work):
    restore(saved, disk := new_disk(), 1)
    with simulated(1, nodes=1) as world:
        start_from(world, disk)
        return ask(world, work)


def replay(saved, topic):
    return saved.replay(saved.table.topics[topic].partitions[0].log_id).run()


@pytest.mark.parametrize("end", ["open", "commits", "aborts"])
def test_a_transaction_without_its_markers_ends_as_it_was_decided(end, monkeypatch):
    async def work(engine, _):
        async with engine.producer(transactional_id="a") as producer:
            with suppress(KeyError):
                async with producer.transaction() as transaction:
                    await (await transaction.send("t", "sent"))
                    await asyncio.sleep({"open": 99, "commits": 0}[end])

    async def go_on(engine):
        async with engine.producer(transactional_id="a") as producer, producer.transaction() as new:
            await new.send("t", "new")
        await asyncio.sleep(0.1)
        return await payloads(engine, "t")

    with monkeypatch.context() as patch:
        patch.setattr(MarkerSender, "send", Mock())
        saved = saved_amid(work)
    assert after_restore(saved, go_on) == ["sent"] * (end == "commits") + ["new"]
    endings, decisions, log = (
        OpenWorkResolver(5),
        replay(saved, "__transactions"),
        replay(saved, "t"),
    )
    [(producer, (epoch, _))] = log.state.producers.open_transactions.items()
    endings.end(decisions), endings.end(log)
    ended = decisions.state.of(TransactionStateMachine).table.transactions["a"]
    assert (ended.phase, ended.identity, ended.tokens) == (Phase.IDLE, (2**32 + 5, 0), ())
    assert endings.aborted == (set() if end == "commits" else {producer})
    assert (len(log.added), log.state.producers.epoch_of(producer)[0]) == (1, epoch + 1)


def test_events_whose_commit_was_decided_are_in_their_streams(monkeypatch):
    async def append(engine, _):
        await EventStore(engine, partitions=2).append_many({n: Event("Paid", {}) for n in "abcd"})

    async def count(engine):
        return [len(await EventStore(engine).load(name)) for name in "abcd"]

    with monkeypatch.context() as patch:
        patch.setattr(MarkerSender, "send", Mock())
        saved = saved_amid(append)
    assert after_restore(saved, count) == [1] * 4


def test_a_held_job_comes_at_once_with_all_its_tries_and_a_delayed_one_waits():
    def queue(engine):
        return engine.persistent_subscription("t", "workers", ack_timeout="1h", max_deliveries=3)

    async def hold(engine, _):
        await engine.publish_many("t", ["held", "delayed"])
        async with queue(engine) as jobs:
            held, delayed = await jobs.poll(2)
            await held.nack(), await delayed.nack("1d")
            await jobs.poll()
            await asyncio.sleep(99)

    async def fail_all(engine):
        tries = []
        async with queue(engine) as jobs:
            while polled := await jobs.poll(timeout=1):
                tries += [(job.payload, job.delivery_count) for job in polled]
                await polled[0].nack()
        return tries

    assert after_restore(saved_amid(hold), fail_all) == [("held", 2), ("held", 3)]


def test_the_checkpoint_has_all_frames_as_committed_in_a_new_term(monkeypatch):
    monkeypatch.setattr(replicas, "write_layout", written := Mock())
    restore(saved := saved_amid(lambda engine, _: engine.publish("t", 1)), new_disk(), 1)
    states = {state.log_id: state for state in written.call_args.args[-1]}
    for log in saved.backup.manifest.logs:
        state = states[log.log_id]
        assert state.commit_index == state.durable.index == log.end.index + 2
        assert state.hard_state == HardState(log.end.term + 1, None)


def test_a_log_keeps_the_earlier_settings_of_its_clock():
    saved = saved_amid(lambda engine, _: engine.publish("t", 1))
    log = replay(saved, "t")
    marks = saved.backup.package(saved.log(log.log_id)).marks
    assert marks
    assert list(map(list, log._time.marks_to(log.end.index))) == list(map(list, marks))


def test_members_of_kafka_do_not_stay_in_their_groups():
    async def member(_, world):
        async with AIOKafkaConsumer("t", group_id="g", bootstrap_servers=world.kafka) as consumer:
            await consumer.getone()

    log = replay(saved_amid(member, 5), "__groups")
    group = log.state.of(GroupStateMachine).table.groups["g"]
    assert group.hosted.members
    OpenWorkResolver(1).end(log)
    assert not group.hosted.members


def test_a_dead_letter_on_its_way_is_stored_once(monkeypatch):
    async def fail(engine, _=None):
        await engine.publish("t", "job")
        async with engine.persistent_subscription("t", "workers", dead_letter="dead") as jobs:
            await (await anext(aiter(jobs))).nack(retry=False)
            await asyncio.sleep(3)
            return len(await jobs.dead_letters())

    with monkeypatch.context() as patch:
        patch.setattr(MarkerSender, "send", Mock())
        log = replay(saved := saved_amid(fail), "__subscriptions")
    assert after_restore(saved, fail) == 2
    (endings := OpenWorkResolver(1)).end(log)  # as if the coordinator had not decided
    assert len(endings.aborted) == 1


def test_a_feed_notes_the_restore_and_compaction_begins_again():
    async def publish(engine, _):
        await engine.publish_many("t", range(3))

    log, point = replay(saved_amid(publish), "t"), FeedPoint(1, "connector", 20, 2, b"mark")
    log.add(FrameKind.POSITION, point.encode())
    log.add(FrameKind.POSITION, NO_CLEAN_POINT._replace(held=2, clean_to=3, expired_to=1).encode())
    OpenWorkResolver(1).end(log)
    writer = RestoredPosition(point.position, 3).with_writer("")
    assert log.state.of(FeedTable).committed == point._replace(writer=writer)
    assert log.state.settled.committed == NO_CLEAN_POINT._replace(held=2)


@pytest.mark.parametrize(
    ("settings", "is_divided"),
    [({"retention": "8s"}, True), ({"cleanup": "compact"}, True), ({"retention": "1h"}, False)],
)
def test_segments_end_where_retention_and_compaction_need_it(settings, is_divided, monkeypatch):
    async def publish(engine, _):
        for number in range(7):
            await engine.publish("t", number, key=str(number))
            await asyncio.sleep(1)

    saved = saved_amid(publish, 7, **settings)
    monkeypatch.setattr(compaction, "SEGMENT_BYTES", 400)
    restore(saved, disk := new_disk(), 1)
    whole = {path: data for path, data in disk.files().items() if "/t-0-" in path}
    segments = {path: data for path, data in whole.items() if path.endswith(".log")}
    assert (len(segments) > 1) == is_divided, list(whole)
    disk.crash(random.Random(0))
    assert segments.items() <= disk.files().items()
