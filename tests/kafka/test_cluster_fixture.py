"""The fixture `kafka_cluster`. docs/guides/testing.md has its ordinary use."""

from __future__ import annotations

import subprocess
import sys

import psutil
import pytest
from confluent_kafka import Consumer, Producer

from aegis_cluster.errors import Misuse, TopicNotFound, Unavailable
from aegis_cluster.node.processes import wait_for_end
from tests.waiting import WAIT_MAX_S, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.slow]

KILLED = """
import pathlib, sys
from aegis_cluster.testing.kafka_cluster import kafka_cluster

with kafka_cluster(brokers=1, directory=pathlib.Path(sys.argv[1])) as cluster:
    cluster.brokers[0].pause()
    print("paused", flush=True)
    sys.stdin.read()
"""


@pytest.mark.release
@pytest.mark.kafka_broker_options(topics={"orders": 1})
def test_brokers_come_back_from_the_loss_of_all(kafka_cluster):
    quiet = {"bootstrap.servers": kafka_cluster.bootstrap_servers, "log_level": 0}
    producer = Producer(quiet | {"enable.idempotence": True})
    with pytest.raises(TopicNotFound):
        kafka_cluster.leader("orders", 1)

    first = kafka_cluster.leader("orders")
    first.pause()
    second = kafka_cluster.leader("orders")
    assert second != first
    producer.produce("orders", b"1")
    assert producer.flush(WAIT_MAX_S) == 0

    for broker in kafka_cluster.brokers:
        broker.stop() if broker == second else broker.kill()
    with pytest.raises(Misuse, match="does not run"):
        first.pause()
    first.start()
    with pytest.raises(Unavailable, match="no leader"):
        kafka_cluster.leader("orders")
    second.start()

    consumer = Consumer(quiet | {"group.id": "billing", "auto.offset.reset": "earliest"})
    consumer.subscribe(["orders"])
    assert consumer.poll(WAIT_MAX_S).value() == b"1"
    assert kafka_cluster.group_coordinator("billing") in (first, second)
    consumer.close()


def test_no_process_and_no_file_outlives_a_killed_test(tmp_path):
    command = [sys.executable, "-c", KILLED, str(tmp_path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as test:
        assert test.stdout.readline() == b"paused\n"
        children = psutil.Process(test.pid).children(recursive=True)
        test.kill()
    assert len(children) >= 4
    assert wait_for_end(children, int(WAIT_MAX_S * 1_000)) == []
    wait_until(lambda: not any(tmp_path.iterdir()), "the files are gone")
