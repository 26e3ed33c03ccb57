"""The commands, with confluent-kafka, from one broker's Kafka listener into a directory."""

import json

import httpx2
import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from aegis_cluster.testing.kafka_broker import kafka_broker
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


def test_sql_reads_a_copy_with_gaps_by_the_schemas_of_an_http_registry(tmp_path):
    with kafka_broker(http=True) as old:

        def call(method, path, body=None):
            answer = httpx2.request(method, old.schema_registry_url + path, json=body, timeout=60)
            answer.raise_for_status()
            return answer.json()

        def register(subject, name, kind, **more):
            schema = {"type": "record", "name": name, "fields": [{"name": "v", "type": kind}]}
            return call(
                "POST", f"/subjects/{subject}/versions", {"schema": json.dumps(schema)} | more
            )

        register("gone", "Gone", "int")
        call("DELETE", "/subjects/gone")
        register("a%2Fb", "Money", "long")
        references = [{"name": "Money", "subject": "a/b", "version": 1}]
        schema = register("sales-value", "Sale", "Money", references=references)["id"]
        at = {"bootstrap.servers": old.bootstrap_servers}
        traffic.create(at, {"sales": {}}, replicas=1)
        producer = Producer(at | {"transactional.id": "shop"})
        producer.init_transactions(60)
        for cents in range(4):
            producer.begin_transaction()
            producer.produce("sales", b"\0" + schema.to_bytes(4) + bytes([2 * cents]), partition=0)
            assert producer.flush(60) == 0
            (producer.commit_transaction if cents % 2 else producer.abort_transaction)(60)
        here = Directory(tmp_path / "new", 0)
        place = ("--bootstrap", "./data")
        here.run("topic", "create", "own", *place)
        source = ("--from", old.bootstrap_servers, "--schema-registry", old.schema_registry_url)
        here.run("kafka", "import", *source, "--topics", "sales", *place)
    found = here.run("sql", 'SELECT "offset", v.v FROM sales ORDER BY 1', *place)
    assert [line.split() for line in found.splitlines()[1:]] == [["2", "1"], ["6", "3"]]
