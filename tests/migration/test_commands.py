"""The commands, with confluent-kafka, from one broker's Kafka listener into a directory."""

import json

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from tests.cluster_directory import Directory
from tests.migration import traffic

pytestmark = pytest.mark.processes


def test_a_group_with_a_backlog_moves(kafka_module, tmp_path):
    at = {"bootstrap.servers": kafka_module.bootstrap_servers}
    traffic.create(at, {"orders": {}, "transactional": {}, "unwanted": {}}, replicas=1)
    traffic.transact(at, "transactional")
    producer = Producer(at)
    for number in range(100):
        producer.produce("orders", str(number), partition=0)
    assert producer.flush(60) == 0
    consumer = Consumer(at | {"group.id": "billing"})
    consumer.commit(offsets=[TopicPartition("orders", 0, 60)], asynchronous=False)
    consumer.close()
    here = Directory(tmp_path / "new", 0)
    here.run("topic", "create", "own", "--bootstrap", "./data")

    def run(command, *options):
        return here.run("kafka", command, *options, "--bootstrap", "./data")

    source = ("--from", at["bootstrap.servers"])
    assert "All replicas need about" in run("import", *source, "--dry-run")
    assert "Copied 106 records of 3 topics" in run("import", *source)
    assert "Removed the import" in run("import-remove", "--topics", "unwanted", "--yes")
    producer.produce("orders", "100", partition=0)
    assert producer.flush(60) == 0
    lags = {row["topic"]: row["lag"] for row in json.loads(run("import-status", "--json"))}
    assert lags == {"orders": 1, "transactional": 0}
    done = run("cutover", *source, "--topics", "orders,trans*", "--quiet-time", "100ms")
    assert "Open to writers: orders and transactional." in done
    reading = ("--to-end", "--format", "json", "--bootstrap", "./data")
    rest = here.run("consume", "orders", "--group", "billing", *reading).splitlines()
    assert [json.loads(line)["offset"] for line in rest] == list(range(60, 101))
    copied = here.consume("transactional", "--bootstrap", "./data")
    assert {(m["partition"], m["offset"]) for m in copied} == traffic.contents(at, "transactional")[
        1
    ].keys()
