"""Topics whose names begin with `__` are like all others, except for the cluster's own ones."""

from __future__ import annotations

from contextlib import closing

import pytest
from confluent_kafka import Consumer, Producer

from aegis_cluster.errors import InvalidTopic
from aegis_cluster.ids import INTERNAL_TOPICS, METADATA_TOPIC
from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages.topics import DeleteTopicsRequest
from tests.kafka.requests import batch, create, fetch, fetched, metadata, produce, produced
from tests.kafka.wire import Wire, await_coordinators

pytestmark = [pytest.mark.processes, pytest.mark.slow]

NAME = "__debezium-heartbeat.shop"


def test_both_kinds_of_clients_write_it_and_read_it_in_groups(kafka_module):
    engine, address = kafka_module.engine, kafka_module.bootstrap_servers
    await_coordinators(address)
    producer = Producer({**kafka_module.producer_config, "transactional.id": "beats"})
    producer.init_transactions(60)
    producer.begin_transaction()
    producer.produce(NAME, b"theirs", b"key")
    producer.commit_transaction(60)
    assert NAME in engine.list_topics()
    engine.create_topic(NAME, exist_ok=True)
    engine.publish(NAME, b"ours", key="key")

    for protocol in ("classic", "consumer"):
        settings = {"group.id": protocol, "group.protocol": protocol}
        settings |= {"bootstrap.servers": address, "auto.offset.reset": "earliest"}
        with closing(Consumer(settings)) as consumer:
            consumer.subscribe([NAME])
            assert [message.value() for message in consumer.consume(2, 60)] == [b"theirs", b"ours"]
            assert not any(partition.error for partition in consumer.commit(asynchronous=False))
    for name, group in ((NAME, "native"), ("__deb*", None)):
        with engine.subscribe(name, group=group, start="earliest") as subscriber:
            assert [message.payload for message in subscriber.poll(1, timeout=60)] == [b"theirs"]
    with Wire(address) as wire:
        assert not wire.ask(metadata(NAME)).topics[0].is_internal
        assert wire.ask(DeleteTopicsRequest([], [NAME]), 1).responses[0].error_code == 0
    with pytest.raises(InvalidTopic, match="reserved"):
        engine.create_topic(NAME)


@pytest.mark.parametrize("name", [METADATA_TOPIC, *INTERNAL_TOPICS, "__transaction_state"])
def test_the_clusters_own_topics_stay_closed(kafka_module, name):
    await_coordinators(kafka_module.bootstrap_servers)
    with Wire(kafka_module.bootstrap_servers) as wire:
        assert {
            wire.ask(create(name)).topics[0].error_code,
            wire.ask(metadata(name, creates=True)).topics[0].error_code,
        } == {ErrorCode.INVALID_TOPIC_EXCEPTION}
        assert {
            produced(wire.ask(produce(name, batch(b"1")))).error_code,
            fetched(wire.ask(fetch(name, 0)))[0].error_code,
            wire.ask(DeleteTopicsRequest([], [name]), 1).responses[0].error_code,
        } == {ErrorCode.UNKNOWN_TOPIC_OR_PARTITION}
    assert name not in kafka_module.engine.list_topics()
