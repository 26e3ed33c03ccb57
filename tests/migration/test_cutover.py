"""A cutover opens topics only if both sides agree, and groups continue where they were."""

import asyncio

import pytest

from aegis_cluster import Background
from aegis_cluster.backup.create import create_backup
from aegis_cluster.backup.reader import Backup
from aegis_cluster.backup.restore.logs import SavedCluster
from aegis_cluster.backup.restore.topic import TopicRestore
from aegis_cluster.basics.concurrency.tasks import background_tasks
from aegis_cluster.client.message import now_ms
from aegis_cluster.errors import AegisError, InvalidTopic, SourceError
from aegis_cluster.migration.cutover import Cutover
from aegis_cluster.stream import Count, StreamProcessor
from aegis_cluster.testing.simulator.memory_archive import MemoryArchive
from chaos.restore.shop import records
from tests.migration.rig import moving

DAY_MS = 86_400_000
COMPACT = {"cleanup.policy": "compact"}


async def read_by(engine, group):
    async with engine.subscribe("orders", group=group) as subscriber:
        read = []
        while polled := await subscriber.poll(timeout=5):
            read += polled
    return [message.offset for message in read]


@pytest.mark.parametrize(
    ("committed", "rest"), [(8, [8, 9, 15, 19]), (12, [15, 19]), (17, [19]), (19, [19])]
)
@moving
async def test_a_group_continues_at_its_offset_even_in_a_gap(move, committed, rest):
    log = move.kafka.log("orders")
    log.skip(5)
    move.write(1)
    log.skip(3)
    move.commit(committed)
    assert (await move.cut_over()).groups == ["billing"]
    await move.engine.publish("orders", "new")
    assert await read_by(move.engine, "billing") == rest


@moving
async def test_writers_are_refused_until_the_cutover(move):
    await move.copy()
    with pytest.raises(InvalidTopic, match="until `aegis kafka cutover`"):
        await move.engine.publish("orders", 1)
    with pytest.raises(InvalidTopic, match="until `aegis kafka cutover`"):
        await move.engine.publish("orders", 1, delay="1s")
    async with move.engine.producer(transactional_id="early") as producer:
        with pytest.raises(AegisError, match="until `aegis kafka cutover`"):
            async with producer.transaction() as transaction:
                await transaction.send("orders", 1)
    await asyncio.sleep(5)
    move.write(2)
    await move.cut_over()
    assert await move.offsets() == list(range(12))


def writes(move):
    move.write(1)


def holds_a_transaction(move):
    move.kafka.log("orders").open_offsets = 2


def has_a_member(move):
    move.commit(1, members=[("shop@10.0.0.1", {"orders"})])


def commits(move):
    move.commit(now_ms())


@pytest.mark.parametrize(
    ("activity", "sentence"),
    [
        (writes, "orders is still written"),
        (holds_a_transaction, "transaction is open in orders/0"),
        (has_a_member, "Group billing still reads orders: it has 1 member"),
        (commits, "Group billing still reads orders: it commits offsets"),
    ],
)
@moving
async def test_nothing_is_opened_while_the_source(move, activity, sentence):
    async def keep_active():
        while True:
            activity(move)
            await asyncio.sleep(0.3)

    await move.copy()
    async with background_tasks(keep_active()):
        with pytest.raises(SourceError, match=sentence):
            await move.cut_over()
    assert move.engine.cluster.metadata.topic("orders").settings.is_importing


@moving
async def test_topics_move_one_after_another_with_their_group(move):
    move.kafka.create("refunds", 1)
    move.commit(0, "support", "refunds", members=[("desk@10.0.0.2", {"refunds"})])
    assert (await move.cut_over(topics=("orders",))).opened == ["orders"]
    move.kafka.known_groups.clear()
    move.write(2)
    result = await move.cut_over()
    assert (result.opened, result.open_already) == (["refunds"], ["orders"])
    assert "Kafka's orders has got 2 offsets since its cutover" in result.remarks[0]


@moving
async def test_a_repeated_cutover_leaves_groups_where_they_are(move):
    move.commit(8)
    await move.cut_over()
    assert await read_by(move.engine, "billing") == [8, 9]
    assert (await move.cut_over()).opened == []
    assert await read_by(move.engine, "billing") == []


@moving
async def test_an_interrupted_cutover_takes_the_newer_offsets(move, monkeypatch):
    move.commit(3)
    with monkeypatch.context() as patch:
        patch.setattr(Cutover, "_open", None)
        with pytest.raises(TypeError):
            await move.cut_over()
    move.commit(8)
    await move.cut_over()
    assert await read_by(move.engine, "billing") == [8, 9]


@moving
async def test_offsets_that_a_group_has_here_are_not_overwritten(move):
    await move.copy()
    async with move.engine.subscribe("orders", group="billing", start="earliest") as subscriber:
        await subscriber.poll(timeout=5)
        await subscriber.commit()
    move.commit(3)
    with pytest.raises(SourceError, match="Group billing is at offset 10 of orders/0 here"):
        await move.cut_over()


@moving
async def test_a_difference_long_before_the_end_is_found(move):
    move.write(500)
    await move.copy()
    del move.kafka.log("orders").records[3]
    with pytest.raises(SourceError, match="Kafka lacks the record at offset 3"):
        await move.cut_over()


@pytest.mark.parametrize("keeps_tombstones", [True, False])
@moving
async def test_compaction_is_no_difference_unless_a_tombstone_was_missed(move, keeps_tombstones):
    move.kafka.create("orders", 1, COMPACT)
    log = move.kafka.log("orders")
    for key in (b"stays", b"goes", b"stays"):
        log.append(key, b"1", now_ms())
    await move.copy()
    log.append(b"goes", None, now_ms())
    log.append(b"stays", b"2", now_ms())
    log.compact(keeps_tombstones=keeps_tombstones)
    if keeps_tombstones:
        assert (await move.cut_over()).opened == ["orders"]
    else:
        with pytest.raises(SourceError, match="key at offset 1 was deleted in Kafka"):
            await move.cut_over()


@pytest.mark.parametrize(("committed", "start"), [(None, 6), (4, 4)])
@moving
async def test_old_records_expire_by_their_timestamps_unless_a_group_needs_them(
    move, committed, start
):
    move.kafka.create("orders", 1, {"retention.ms": str(7 * DAY_MS)})
    move.write(6, time_ms=now_ms() - 8 * DAY_MS)
    await move.copy()
    move.write(4)
    await move.copy()
    await asyncio.sleep(120)
    assert await move.start_of() == 0
    if committed:
        move.commit(committed)
    await move.cut_over()
    await asyncio.sleep(120)
    assert await move.start_of() == start


@moving
async def test_records_without_timestamps_stay_for_a_period(move):
    move.kafka.create("orders", 1)
    for time_ms in (5, -1, 5):
        move.write(2, time_ms=time_ms)
        await move.copy()
    await move.cut_over()
    await asyncio.sleep(120)
    assert await move.offsets() == [2, 3, 4, 5]


@moving
async def test_a_backup_and_a_processor_step_over_the_gaps(move):
    engine = move.engine
    move.kafka.log("orders").skip(2**32)
    move.write(3)
    move.kafka.log("orders").skip(1)
    await move.cut_over()
    archive = MemoryArchive()
    await create_backup(engine.cluster, archive, timeout_s=10)
    restore = TopicRestore(SavedCluster(Backup(archive)), "orders", "again", lambda *_: None)
    await restore.run(engine.cluster, 10)
    assert await move.offsets("again") == await move.offsets()
    await engine.create_topic("counts")
    processor = StreamProcessor(engine, "counter")
    processor.source("orders").aggregate(Count()).sink("counts")
    async with Background(engine, processor):
        await asyncio.sleep(30)
    assert (await records(engine, "counts"))[-1].payload == 13


@moving
async def test_a_copy_that_would_keep_less_than_kafka_stays_closed(move):
    move.kafka.create("plans", 1, {"retention.ms": "-1"})
    move.write(3, "plans", time_ms=now_ms() - 30 * DAY_MS)
    await move.copy()
    await move.engine.alter_topic("plans", retention="7d")
    with pytest.raises(SourceError, match="plans would remove records that Kafka keeps"):
        await move.cut_over()
    await move.engine.alter_topic("plans", retention="unlimited")
    assert (await move.cut_over()).opened == ["orders", "plans"]
