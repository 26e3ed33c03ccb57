"""Moves from a real Apache Kafka with SASL and TLS, under load, while processes are killed."""

import asyncio
import json
import os
import signal
import threading
from collections import Counter
from contextlib import ExitStack, closing, contextmanager

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import (
    AclBinding,
    AclOperation,
    AclPermissionType,
    AdminClient,
    NewPartitions,
    ResourcePatternType,
    ResourceType,
)

from aegis_cluster.node.local_cluster.free_ports import free_base_port
from tests.cluster_directory import Directory
from tests.migration import traffic
from tests.waiting import wait_until
from tools.benchmarks import kafka

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]

PROPERTIES = """\
security.protocol=SASL_SSL
sasl.mechanism=PLAIN
sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required \\
  username="admin" password="s3cret";
ssl.truststore.type=PEM
ssl.truststore.location={}
"""


@pytest.fixture
def apache(tmp_path):
    (place := tmp_path / "apache").mkdir()
    running = kafka.running(place, synced=False, encrypted=True, password="s3cret")
    with asyncio.Runner() as runner:
        system = runner.run(running.__aenter__())
        try:
            yield system, runner.run
        finally:
            runner.run(running.__aexit__(None, None, None))


@pytest.fixture
def ours(tmp_path):
    directory = Directory(tmp_path / "ours", free_base_port(4))
    directory.run("cluster", "up", "--secure", "--base-port", str(directory.base_port))
    try:
        up = directory.run("kafka", "up", "--json", "--port", str(directory.base_port + 400))
        directory.at = {"bootstrap.servers": json.loads(up)["bootstrap"], "log_level": 0}
        directory.at |= directory.kafka_login()
        yield directory
    finally:
        directory.run("cluster", "down")


@contextmanager
def repeating(step):
    stop = threading.Event()

    def repeat():
        while not stop.is_set():
            step()

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


class Shop:
    """A producer of numbered orders, and a group that handles them."""

    def __init__(self):
        self.sent = 0
        self.handled = Counter()

    @contextmanager
    def producing(self, at):
        producer = Producer(at | {"enable.idempotence": True})

        def step():
            producer.produce("orders", str(self.sent), str(self.sent % 50))
            self.sent += 1
            producer.poll(0.005)

        with repeating(step):
            yield
        assert producer.flush(100) == 0

    @contextmanager
    def handling(self, at):
        settings = {"group.id": "billing", "auto.offset.reset": "earliest"}
        with closing(Consumer(at | settings)) as consumer:
            consumer.subscribe(["orders"])

            def step():
                if (message := consumer.poll(0.1)) is not None and not message.error():
                    self.handled[int(message.value())] += 1

            with repeating(step):
                yield

    def go_on(self):
        goal = self.sent + 300
        wait_until(lambda: self.sent > goal, "more orders are sent")


def test_an_application_moves_while_processes_are_killed(apache, ours):
    system, run = apache
    theirs = system.at | {"log_level": 0}
    (ours.path / "client.properties").write_text(PROPERTIES.format(theirs["ssl.ca.location"]))
    source = ("--from", theirs["bootstrap.servers"], "--config", "client.properties")
    traffic.fill(theirs)
    admin = AdminClient(theirs)
    acl = (ResourceType.TOPIC, "ord", ResourcePatternType.PREFIXED, "User:ann", "*")
    (created,) = admin.create_acls(
        [AclBinding(*acl, AclOperation.READ, AclPermissionType.ALLOW)]
    ).values()
    created.result()
    shop = Shop()

    def lags():
        rows = json.loads(ours.run("kafka", "import-status", "--json"))
        return {row["topic"]: row["lag"] for row in rows}

    with ExitStack() as stack:

        def follow():
            process = stack.enter_context(ours.start("kafka", "import", *source, "--follow"))
            stack.callback(process.kill)
            return process

        importer = follow()
        wait_until(lambda: lags().keys() == traffic.TOPICS.keys(), "the import has begun")
        traffic.create(theirs, {"orders": {}})
        with shop.producing(theirs):
            wait_until(lambda: "orders" in lags(), "a new topic is followed")
            importer.kill()
            importer = follow()
            shop.go_on()
            for process in ours.processes("node-2"):
                process.kill()
            shop.go_on()
            os.kill(run(system.leader("orders")), signal.SIGKILL)
            shop.go_on()
            run(system.restart())
            ours.run("cluster", "up")
            run(system.leader("orders"))
            admin.create_partitions([NewPartitions("plain", 3)])["plain"].result()
            with shop.handling(theirs):
                wait_until(lambda: len(shop.handled) > 100, "the group has begun")
                refusal = ours.run("kafka", "cutover", *source, code=1)
                assert "Group billing still reads orders" in refusal
                assert "orders is still written" in refusal
                assert "transaction" not in refusal
            shop.go_on()
        assert len(shop.handled) < shop.sent
        (ours.path / "one.txt").write_text("1\n")
        assert "being imported" in ours.run("publish", "orders", "one.txt", code=1)
        assert importer.poll() is None, importer.communicate()
        done = json.loads(ours.run("kafka", "cutover", *source, "--acls", "--quotas", "--json"))
        importer.terminate()
        assert importer.wait(100) == 0, importer.communicate()

    assert done["opened"] == sorted([*traffic.TOPICS, "orders"])
    for topic in done["opened"]:
        (bounds, records), copy = traffic.contents(theirs, topic), traffic.contents(ours.at, topic)
        if topic == "compacted":
            assert traffic.newest_values(copy[1]) == traffic.newest_values(records)
        else:
            assert copy == (bounds, records), topic
    assert "ann" in ours.run("acl", "list")
    with shop.handling(ours.at):
        with shop.producing(ours.at):
            shop.go_on()
        wait_until(lambda: len(shop.handled) == shop.sent, "all orders are handled")
    assert set(shop.handled.values()) == {1}
    again = json.loads(ours.run("kafka", "cutover", *source, "--json"))
    assert (again["opened"], again["open_already"]) == ([], done["opened"])


def test_a_team_moves_with_a_login_that_sees_only_its_own(apache, ours):
    theirs = apache[0].at | {"log_level": 0}
    login = PROPERTIES.format(theirs["ssl.ca.location"]).replace('"admin"', '"shop"')
    (ours.path / "client.properties").write_text(login)
    source = ("--from", theirs["bootstrap.servers"], "--config", "client.properties")
    source += ("--topics", "orders")
    cutover = ("kafka", "cutover", *source, "--quiet-time", "200ms")
    admin = AdminClient(theirs)

    def grant(kind, name, *operations):
        whom = (kind, name, ResourcePatternType.LITERAL, "User:shop", "*")
        acls = [AclBinding(*whom, operation, AclPermissionType.ALLOW) for operation in operations]
        for created in admin.create_acls(acls).values():
            created.result()

    def write(at, keys):
        producer = Producer(at)
        for key in keys:
            producer.produce("orders", b"\0\0\0\0\x29\x02", key)
        assert producer.flush(100) == 0

    def refusal_names(text, command):  # each broker learns of a grant by itself
        wait_until(lambda: text in ours.run(*command, code=1), f"the refusal names {text}")

    traffic.create(theirs, {"orders": {}, "others": {}}, partitions=4)
    traffic.create(theirs, {"_schemas": {"cleanup.policy": "compact"}}, 1)
    keys = [f"item-{number}" for number in range(100)]
    write(theirs, keys)
    for group, topic in (("billing", "orders"), ("strangers", "others")):
        with closing(Consumer(theirs | {"group.id": group})) as consumer:
            consumer.commit(offsets=[TopicPartition(topic, 0, 5)], asynchronous=False)

    grant(ResourceType.TOPIC, "orders", AclOperation.READ, AclOperation.DESCRIBE_CONFIGS)
    refusal_names("lacks Describe on the cluster", ("kafka", "import", *source))
    grant(ResourceType.BROKER, "kafka-cluster", AclOperation.DESCRIBE)
    refusal_names("may not describe billing and strangers", cutover)
    grant(ResourceType.GROUP, "billing", AclOperation.DESCRIBE)
    refusal_names("may not describe strangers", cutover)
    cutover += ("--skip-check", "groups")
    refusal_names("schema ID 41", cutover)
    done = json.loads(ours.run(*cutover, "--skip-check", "schemas", "--json"))
    assert (done["opened"], done["groups"]) == (["orders"], ["billing"])

    lines = (json.dumps({"key": key, "payload": "native"}) for key in keys)
    (ours.path / "new.jsonl").write_text("\n".join(lines))
    ours.run("publish", "orders", "new.jsonl", "--format", "messages")
    write(ours.at, keys)
    write(theirs, keys[:3])
    assert "3 offsets since its cutover" in ours.run(*cutover, code=1)
    ours.run(*cutover, "--late-records", "copy")
    stored = ours.consume("orders")
    assert len(stored) == 303
    assert len({(message["key"], message["partition"]) for message in stored}) == 100
