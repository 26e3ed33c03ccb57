"""Kafka's clients and configs on tiered topics."""

import pytest
from aiokafka import AIOKafkaConsumer, TopicPartition

from aegis_cluster.kafka.admin.topic_settings import DEFAULTS, changes_for, configs_of
from aegis_cluster.kafka.records.offsets import EARLIEST, EARLIEST_LOCAL, LATEST_TIERED
from aegis_cluster.wire.descriptions import settings_to_fields, settings_with
from tests.broker.tiering.tiered_cluster import TOPIC
from tests.kafka.requests import create, offset_at


def offset_for(cluster, time_ms):
    leader = cluster.leader().replica.me.node
    with cluster.wire(cluster.world.kafka.split(",")[leader - 1]) as wire:
        found = wire.ask(offset_at(TOPIC, time_ms)).topics[0].partitions[0]
    assert found.error_code == 0
    return found.offset


def set_configs(cluster, configs):
    settings = cluster.engine.describe_topic(TOPIC).settings
    changes = changes_for(TOPIC, settings, configs)
    client = cluster.inner.cluster
    cluster.call(
        lambda: client.alter_topic(
            TOPIC, partitions=None, replicas=None, changes=changes, deadline=client.deadline_in(10)
        )
    )


@pytest.mark.parametrize(("isolation", "count"), [("read_committed", 40), ("read_uncommitted", 55)])
def test_a_consumer_reads_across_the_boundary(cluster, isolation, count):
    cluster.fill(10)
    cluster.transact(range(100, 115), aborts=True)
    cluster.transact(range(10, 30), aborts=False)
    cluster.wait_until_remote()
    cluster.engine.alter_topic(TOPIC, local_retention="1h")
    cluster.publish(range(30, 40))

    async def read():
        offsets = []
        options = {"auto_offset_reset": "earliest", "isolation_level": isolation}
        async with AIOKafkaConsumer(TOPIC, bootstrap_servers=cluster.world.kafka, **options) as it:
            while offsets[-1:] != [56]:
                record = await it.getone()
                offsets.append(record.offset)
                if record.offset == 30:
                    time_ms = record.timestamp
            found = await it.offsets_for_times({TopicPartition(TOPIC, 0): time_ms})
        return offsets, found[TopicPartition(TOPIC, 0)]

    offsets, found = cluster.call(read)
    assert len(set(offsets)) == len(offsets) == count
    assert 26 <= found.offset <= 30


def test_its_configs_make_a_tiered_topic_whose_tiers_have_offsets(cluster):
    configs = {"remote.storage.enable": "true", "local.retention.ms": "1000"}
    with cluster.wire(cluster.world.kafka.split(",")[0]) as wire:
        assert wire.ask(create(TOPIC, configs=configs)).topics[0].error_code == 0
    assert [offset_for(cluster, at) for at in (EARLIEST_LOCAL, LATEST_TIERED)] == [0, -1]
    cluster.publish(range(20))
    cluster.wait_until_remote()
    found = [offset_for(cluster, at) for at in (EARLIEST, EARLIEST_LOCAL, LATEST_TIERED)]
    assert found == [0, 20, 19]
    assert configs.items() <= configs_of(cluster.engine.describe_topic(TOPIC).settings, 3).items()


def test_a_local_retention_has_no_effect_and_no_new_format_until_remote_storage_is_on():
    def changed(settings, configs):
        return settings_with(settings, changes_for(TOPIC, settings, configs))

    waiting = changed(DEFAULTS, {"local.retention.bytes": "5000"})
    assert len(settings_to_fields(waiting)) == 8
    assert configs_of(waiting, 1)["local.retention.bytes"] == "5000"
    tiered = changed(waiting, {"remote.storage.enable": "true"})
    assert (tiered.is_tiered, tiered.local_retention_bytes) == (True, 5_000)


def test_copying_can_stop(cluster):
    cluster.fill(10)
    set_configs(cluster, {"remote.log.copy.disable": "true"})
    cluster.sleep(1)
    cluster.publish(range(10, 20))
    cluster.sleep(5)
    assert offset_for(cluster, LATEST_TIERED) == 9
    assert cluster.numbers() == list(range(20))


def test_turning_it_off_can_delete_the_remote_records(cluster):
    cluster.fill(10)
    before = cluster.engine.describe_topic(TOPIC).settings
    set_configs(cluster, {"remote.storage.enable": "false", "remote.log.delete.on.disable": "true"})
    assert cluster.engine.describe_topic(TOPIC).settings.keeps_less_than(before)
    cluster.publish(range(10, 20))
    cluster.wait_until(lambda: not cluster.store.files, "the objects are deleted")
    assert cluster.numbers() == list(range(10, 20))
