"""A cluster of release 0.7 with keys is upgraded while its clients work, and is closed then."""

from __future__ import annotations

import json
import subprocess
import sys
import threading
from functools import partial

import pytest
from confluent_kafka import Producer

from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.node.local_cluster.kafka_probe import brokers_at
from chaos.rolling.programs import released
from tests.cluster_directory import Directory
from tests.security.listeners import READS, TOPIC, Secured, http
from tests.waiting import WAIT_MAX_S, wait_until

pytestmark = [pytest.mark.release, pytest.mark.slow, pytest.mark.timeout(900)]

PRODUCER = """
import itertools, time
from aegis_cluster.sync import StreamingEngine

with StreamingEngine.connect("{bootstrap}") as engine:
    for number in itertools.count():
        engine.publish("orders", number)
        print(number, flush=True)
        time.sleep(0.1)
"""
WORKER = """
from aegis_cluster.sync import StreamingEngine

with StreamingEngine.connect("{bootstrap}") as engine:
    with engine.persistent_subscription("orders", "packers") as queue:
        for task in queue:
            task.ack()
            print(task.payload, flush=True)
"""


class Anonymous(threading.Thread):
    """A monitor at each node's HTTP and a producer of Kafka, which have no login."""

    def __init__(self, nodes) -> None:
        super().__init__()
        self._nodes = nodes
        self.stop = threading.Event()
        self.rounds = 0
        self.refusals = []

    def run(self) -> None:
        producer = Producer({"bootstrap.servers": ",".join(str(n.kafka) for n in self._nodes)})
        while not self.stop.wait(0.3):
            producer.produce("clicks", b"1", on_delivery=self._delivered)
            producer.flush(WAIT_MAX_S)
            for node in self._nodes:
                try:
                    status, text = http(node.http, "/metrics")
                except OSError:  # it restarts
                    continue
                if status in (401, 403) or ("kafka_brokers" in text and "orders" not in text):
                    self.refusals.append(text)
            self.rounds += 1

    def _delivered(self, error, _) -> None:
        if error is not None:
            self.refusals.append(str(error))


def test_no_client_is_refused_and_new_users_have_no_rights(tmp_path):
    old = released("0.7.0")
    base = free_base_port()
    directory = Directory(tmp_path, base)
    old.aegis(tmp_path, *f"cluster up --secure --base-port {base}".split())
    programs = {}
    try:
        old.aegis(tmp_path, *f"kafka up --port {base + 50} --http-port {base + 60}".split())
        cluster = Secured(directory, [node.config for node in directory.nodes()])
        for topic in ("orders", "clicks"):
            old.aegis(tmp_path, "topic", "create", topic)
        cluster.fill()
        old.aegis(tmp_path, "backup", "create", "before")
        bootstrap = ",".join(node.endpoint for node in cluster.nodes)
        for user, code in (("shop", PRODUCER), ("packers", WORKER)):
            credential = old.aegis(tmp_path, "keys", "issue", user).strip()
            with (tmp_path / user).open("w") as output:
                programs[user] = subprocess.Popen(
                    [sys.executable, "-P", "-c", code.format(bootstrap=bootstrap)],
                    cwd=tmp_path / "nodes",
                    env=old.environment | {"AEGIS_CREDENTIAL": credential},
                    stdout=output,
                )
        anonymous = Anonymous(cluster.nodes)
        anonymous.start()

        def progress():
            assert [program.poll() for program in programs.values()] == [None, None]
            counts = [(tmp_path / user).read_text().count("\n") for user in programs]
            return [*counts, anonymous.rounds]

        def has_passed(before):
            return all(now > then + 1 for now, then in zip(progress(), before, strict=True))

        try:
            restarts = [f"cluster restart {node.name}" for node in cluster.nodes]
            # The last restart is that of a gateway which has only known the closed cluster.
            for line in ("acl list", *restarts, "cluster finalize", restarts[0]):
                cluster.aegis(line)
                wait_until(partial(has_passed, progress()), f"all clients work after {line}")
        finally:
            anonymous.stop.set()
            anonymous.join()
        assert anonymous.refusals == []
        for user in ("shop", "packers", "client", "ANONYMOUS"):
            assert json.loads(cluster.aegis(f"user show {user} --json"))["presets"] == ["--admin"]

        # What is added now asks for a login, although other clients still need none.
        cluster.aegis("cluster up --ui")
        first = cluster.nodes[0]
        assert http(first.http, READS[-1])[0] == 401
        assert brokers_at(first.kafka, WAIT_MAX_S) == 3
        for program in programs.values():
            program.kill()
        cluster.aegis("acl remove --user ANONYMOUS --all")
        for topic in ("orders", "clicks"):
            cluster.aegis(f"topic delete {topic} --yes")
        cluster.assert_closed()
    finally:
        for program in programs.values():
            program.kill()
            program.wait()
        directory.run("cluster", "down")

    copy = Directory(tmp_path / "restored", base)
    copy.run("backup", "restore", "../before", "--nodes", "1", "--base-port", str(base))
    try:
        copy.run(*f"kafka up --port {base + 50} --ui --http-port {base + 60}".split())
        restored = Secured(copy, [node.config for node in copy.nodes()])
        for topic in {*json.loads(restored.aegis("topic list --json"))} - {
            TOPIC,
            "__audit",
            "_schemas",
        }:
            restored.aegis(f"topic delete {topic} --yes")
        restored.assert_closed()
    finally:
        copy.run("cluster", "down")
