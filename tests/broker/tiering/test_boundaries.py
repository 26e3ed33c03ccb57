"""Objects and blocks end at every position, and requests outlast the jobs that make them."""

import asyncio
from contextlib import suppress

import pytest

from aegis_cluster import Offset
from aegis_cluster.broker.tiering import planning
from aegis_cluster.client.connection.leaders import ask_partition
from aegis_cluster.storage.objects import log_objects
from aegis_cluster.testing.simulator.scheduler import SECOND
from aegis_cluster.wire.messages.records import DeleteRecords
from chaos.restore.shop import records
from chaos.tiering import Aborts
from tests.broker.tiering.tiered_cluster import PADDING, TOPIC

pytestmark = pytest.mark.usefixtures("quiet")


async def write_overlapping_transactions(engine):
    """Two producers commit and abort in turn, around each other and around plain records."""

    async def transact(producer, payload, aborts, meanwhile):
        with suppress(Aborts):
            async with producer.transaction() as transaction:
                await (await transaction.send(TOPIC, [*payload, PADDING]))
                await meanwhile
                if aborts:
                    raise Aborts
        await asyncio.sleep(0.05)  # for its marker

    a, b = (engine.producer(transactional_id=name) for name in "ab")
    async with a, b:
        for number, (outer_aborts, inner_aborts) in enumerate([(0, 1), (1, 0), (1, 1), (0, 0)]):
            plain = engine.publish(TOPIC, [number, "plain", PADDING])
            inner = transact(b, (number, "inner"), inner_aborts, plain)
            await transact(a, (number, "outer"), outer_aborts, inner)
    await engine.publish(TOPIC, "last")


def rows(messages):
    return [(message.offset, message.payload) for message in messages]


@pytest.mark.parametrize(
    ("object_bytes", "block_bytes"),
    [
        (400, 1),
        *(pytest.param(*sizes, marks=pytest.mark.release) for sizes in [(700, 1), (1_500, 900)]),
    ],
)
def test_each_offset_is_read_and_deleted_as_in_a_local_topic(
    cluster, monkeypatch, object_bytes, block_bytes
):
    async def read_from(offset):
        read = []
        async with cluster.inner.subscribe(TOPIC, start=Offset.at(offset)) as reader:
            while not read or read[-1].payload != "last":
                read += await reader.poll(timeout=1)
        return rows(read)

    monkeypatch.setattr(planning, "OBJECT_BYTES", object_bytes)
    monkeypatch.setattr(log_objects, "BLOCK_BYTES", block_bytes)
    cluster.engine.create_topic(TOPIC, replication_factor=1)
    cluster.call(write_overlapping_transactions, cluster.inner)
    local = rows(cluster.call(records, cluster.inner, TOPIC))
    assert len(local) == 9
    cluster.engine.alter_topic(TOPIC, local_retention="1s")
    cluster.wait_until_remote()
    client = cluster.inner.cluster
    info = cluster.call(lambda: client.topic(TOPIC, client.deadline_in(5)))
    leader = cluster.leader()
    for start in range(leader.high_watermark):
        wanted = [row for row in local if row[0] >= start]
        assert cluster.call(read_from, start) == wanted
        request = DeleteRecords(leader.log_id, start)
        cluster.call(
            ask_partition, client, info, 0, request, cluster.call(client.deadline_in, 5), try_s=5
        )
        cluster.wait_until(
            lambda start=start: leader.state.remote.objects[0].end.offset > start, "objects expire"
        )
        cluster.wait_until_tidy()
        assert rows(cluster.call(records, cluster.inner, TOPIC)) == wanted


@pytest.mark.parametrize(
    "nth", [0, *(pytest.param(n, marks=pytest.mark.release) for n in range(1, 8))]
)
def test_a_request_that_hangs_while_topics_change_deletes_nothing_needed(cluster, nth):
    """Each request draws two delays: before it takes effect, and before its reply."""
    cluster.fill(10)
    cluster.engine.create_topic("passing", local_retention="1s")
    cluster.publish(range(5), "passing")
    cluster.wait_until_remote("passing")
    cluster.engine.delete_topic("passing")
    delays = [2_000] * nth + [20 * SECOND] * 3
    cluster.store.delay_us = lambda: delays.pop(0) if delays else 2_000
    cluster.wait_until(lambda: not delays, "requests hang")
    cluster.engine.create_topic("passing", local_retention="1s")
    cluster.publish(range(20), "passing")
    cluster.node_of(cluster.leader()).step_aside()
    cluster.publish(range(10, 30))
    cluster.sleep(45)
    cluster.wait_until_remote()
    cluster.wait_until_remote("passing")
    assert cluster.numbers() == list(range(30))
    assert cluster.numbers("passing") == list(range(20))
    assert len({name.split("/")[1] for name in cluster.store.files}) == 2
