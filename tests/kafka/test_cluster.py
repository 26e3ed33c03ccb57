"""Kafka's clients use real nodes: while these are killed, with several shards, and in part."""

from __future__ import annotations

import json
import threading
from base64 import b64encode
from collections import defaultdict
from contextlib import closing
from http.client import HTTPConnection

import pytest
from confluent_kafka import Consumer, Producer
from confluent_kafka.admin import AdminClient, NewTopic

from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages.records import FetchRequest
from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.sync import StreamingEngine
from tests.gateway_nodes import GatewayNodes, gateway_nodes
from tests.integration.cluster import RunningCluster
from tests.kafka.requests import (
    batch,
    create,
    fetch,
    fetched,
    metadata,
    produce,
    produced,
    values_in,
)
from tests.kafka.wire import Wire, ask_until

pytestmark = [pytest.mark.processes, pytest.mark.slow]

KAFKA = 'kafka = "{address}"\n'


class Load(threading.Thread):
    """An idempotent producer that writes rising numbers under ten keys."""

    def __init__(self, bootstrap: str) -> None:
        super().__init__(daemon=True)
        settings = {"bootstrap.servers": bootstrap, "enable.idempotence": True, "log_level": 2}
        self._producer = Producer(settings)
        self.errors = []
        self.sent = self.acknowledged = 0
        self._news = threading.Condition()
        self._is_ending = False

    def run(self) -> None:
        while not self._is_ending:
            while len(self._producer) < 200:
                key = b"%d" % (self.sent % 10)
                self._producer.produce("load", b"%d" % self.sent, key, on_delivery=self._advertised)
                self.sent += 1
            self._producer.poll(0.1)
        self._producer.flush(100)

    def _advertised(self, error, _message) -> None:
        with self._news:
            self.errors += [error] if error else []
            self.acknowledged += not error
            self._news.notify()

    def goes_on(self) -> None:
        with self._news:
            wanted = self.acknowledged + 1_000
            assert self._news.wait_for(lambda: self.acknowledged > wanted, 100), self.errors

    def end(self) -> None:
        self._is_ending = True
        self.join()


@pytest.mark.timeout(600)
def test_a_rolling_kill_loses_nothing_repeats_nothing_and_keeps_the_order_of_keys(tmp_path):
    with gateway_nodes(tmp_path, KAFKA, nodes=3) as nodes:
        bootstrap = ",".join(nodes.addresses)
        admin = AdminClient({"bootstrap.servers": bootstrap, "log_level": 2})
        admin.create_topics([NewTopic("load", 6, 3)])["load"].result()
        load = Load(bootstrap)
        load.start()
        try:
            for node in nodes.nodes():
                load.goes_on()
                nodes.run("cluster", "kill", node.name)
                load.goes_on()
                nodes.up()
        finally:
            load.end()
        assert (load.errors, load.acknowledged) == ([], load.sent)

        settings = {"group.id": "check", "auto.offset.reset": "earliest"}
        consumer = Consumer({"bootstrap.servers": bootstrap, **settings})
        consumer.subscribe(["load"])
        found, count = defaultdict(list), 0
        while count < load.sent and (
            messages := consumer.consume(min(1_000, load.sent - count), 60)
        ):
            count += len(messages)
            for message in messages:
                found[int(message.key())].append(int(message.value()))
        consumer.close()
        # librdkafka asks for offsets only once, and leaders are still moving back to their nodes.
        with StreamingEngine.connect(nodes.bootstrap) as engine:
            stored = sum(offsets.high_watermark for offsets in engine.offsets("load").values())
    assert stored == load.sent
    assert found == {key: list(range(key, load.sent, 10)) for key in range(10)}


def leaders_of(wire, topic):
    """Return the address of each partition's leader, once all have one."""
    while True:
        answer = wire.ask(metadata(topic))
        brokers = {broker.node_id: f"{broker.host}:{broker.port}" for broker in answer.brokers}
        leaders = [brokers.get(partition.leader_id) for partition in answer.topics[0].partitions]
        if all(leaders):
            return leaders


def test_leaders_are_reported_truly_and_a_node_without_a_gateway_has_a_stand_in(tmp_path):
    nodes = GatewayNodes(tmp_path, KAFKA, 3)
    nodes.set_shards(2)
    third = tmp_path / "nodes" / "node-3.toml"
    third.write_text(third.read_text().replace(f'kafka = "{nodes.addresses[2]}"', ""))
    try:
        nodes.up()
        with Wire(nodes.addresses[0]) as first, Wire(nodes.addresses[1]) as second:
            wires = dict(zip(nodes.addresses, (first, second), strict=False))
            assert first.ask(create("spread", 12, 1)).topics[0].error_code == 0
            leaders = leaders_of(second, "spread")
            assert leaders == leaders_of(first, "spread")
            described = json.loads(nodes.run("topic", "describe", "spread", "--json"))
            for partition, leader in zip(described["partitions"], leaders, strict=True):
                assert partition["leader"] in (
                    "node-3",
                    f"node-{nodes.addresses.index(leader) + 1}",
                )
                for address, wire in wires.items():
                    code = produced(
                        wire.ask(produce("spread", batch(b"1"), partition["partition"]))
                    )
                    wanted = 0 if address == leader else ErrorCode.NOT_LEADER_OR_FOLLOWER
                    assert code.error_code == wanted

            # One fetch waits at several shards, and ends when any of them has a record.
            led_by_first = [number for number, at in enumerate(leaders) if at == nodes.addresses[0]]
            offsets = dict.fromkeys(led_by_first, 1)
            with Wire(nodes.addresses[0]) as reader:
                for number in led_by_first:
                    request = fetch("spread", *[0] * 12, min_bytes=1, max_wait_ms=30_000)
                    (topic,) = request.topics
                    topic.partitions = [topic.partitions[index] for index in led_by_first]
                    for partition in topic.partitions:
                        partition.fetch_offset = offsets[partition.partition]
                    reader.send(request)
                    first.ask(produce("spread", batch(b"2"), number))
                    found = [
                        values_in(partition.records)
                        for partition in fetched(reader.receive(FetchRequest()))
                    ]
                    assert found == [[b"2"] * (index == number) for index in led_by_first]
                    offsets[number] += 1
    finally:
        nodes.down()


def test_one_command_starts_a_broker_whose_records_survive_a_kill(tmp_path):
    here = RunningCluster(tmp_path, nodes=1)
    address = f"127.0.0.1:{free_base_port() + 199}"
    for command in ("down", "status"):
        assert "aegis kafka up" in here.run("kafka", command, code=2)
    try:
        assert f"bootstrap.servers={address}" in here.run("kafka", "up", "--port", address[10:])
        with Wire(address) as wire:
            ask_until(
                wire, metadata("kept", creates=True), lambda response: response.topics[0].partitions
            )
            assert produced(wire.ask(produce("kept", batch(b"1")))).error_code == 0
        here.run("cluster", "kill", "node-1")
        assert "aegis kafka up" in here.run("kafka", "status", code=1)
        here.run("kafka", "up")
        with Wire(address) as wire:
            answer = ask_until(
                wire, fetch("kept", 0), lambda response: not fetched(response)[0].error_code
            )
            assert values_in(fetched(answer)[0].records) == [b"1"]
    finally:
        here.run("kafka", "down")


@pytest.mark.release
def test_a_running_cluster_gets_keys_and_then_gateways_and_keeps_its_topics(tmp_path):
    here = RunningCluster(tmp_path, nodes=1)
    kafka, http = here.base_port + 199, here.base_port + 198
    try:
        here.up()
        here.run("topic", "create", "kept")
        here.run("cluster", "up", "--secure")
        said = here.run("kafka", "up", "--port", str(kafka), "--http-port", str(http))
        assert f"1 broker runs: bootstrap.servers=127.0.0.1:{kafka}" in said
        login = here.kafka_login()
        admin = AdminClient({"bootstrap.servers": f"127.0.0.1:{kafka}", **login})
        assert admin.list_topics("kept", timeout=60).topics["kept"].partitions
        basic = b64encode(f"{login['sasl.username']}:{login['sasl.password']}".encode()).decode()
        for headers, status in (({}, 401), ({"Authorization": f"Basic {basic}"}, 200)):
            with closing(HTTPConnection("127.0.0.1", http, timeout=30)) as door:
                door.request("GET", "/subjects", headers=headers)
                assert door.getresponse().status == status
    finally:
        here.down()
