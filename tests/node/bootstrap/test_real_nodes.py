"""The manual's way with real processes: one command and one secret on all machines."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import urllib.error
import urllib.request
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages.cluster import MetadataRequest
from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.node.local_cluster.node_files import PORTS_PER_NODE
from aegis_cluster.security.secret import new_secret
from aegis_cluster.sync import StreamingEngine
from tests.kafka.requests import metadata
from tests.kafka.wire import Wire
from tests.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

REFUSED = ErrorCode.TOPIC_AUTHORIZATION_FAILED
ISSUE = "keys issue billing --producer --viewer --topic t"
AEGIS = str(Path(sys.executable).with_name("aegis"))


class Machines:
    """Machine N is the address 127.0.0.N. The first three are the peers."""

    def __init__(self, home):
        self.home, self.port, self.secret = home, free_base_port(1) + PORTS_PER_NODE, new_secret()
        self.peers = ",".join(f"127.0.0.{number}:{self.port}" for number in (1, 2, 3))
        self.bootstrap = self.peers.replace(str(self.port), str(self.port + 1))
        self.running = {}

    def environment(self, **settings):
        named = {f"AEGIS_{name.upper()}": str(value) for name, value in settings.items()}
        return os.environ | {"AEGIS_PEERS": self.peers, "AEGIS_SECRET": self.secret} | named

    def start(self, *numbers, **settings):
        for number in numbers:
            host = f"127.0.0.{number}"
            node_settings = {
                "host": host,
                "base_port": self.port,
                "name": f"n{number}",
                "insecure": "true",
            }
            node_settings |= {
                "http_metrics": f"{host}:{self.port + 9}",
                "kafka": f"{host}:{self.port + 8}",
            }
            with (self.home / f"{number}.log").open("a") as log:
                self.running[number] = subprocess.Popen(
                    [AEGIS, "node", "run", "--data", self.home / str(number)],
                    env=self.environment(**node_settings | settings),
                    stdout=log,
                    stderr=log,
                )

    def stop(self, *numbers, wipe=False):
        for number in numbers:
            self.running[number].terminate()
        for number in numbers:
            self.running.pop(number).wait()
            if wipe:
                shutil.rmtree(self.home / str(number))

    def run(self, words, *, works=True, lines="", **settings):
        env = self.environment(**settings)
        command = [AEGIS, *words.split()]
        done = subprocess.run(command, env=env, input=lines, capture_output=True, text=True)
        assert (done.returncode == 0) == works, done.stdout + done.stderr
        return done.stdout if works else done.stdout + done.stderr

    def probe(self, number, route="ready"):
        try:
            with urllib.request.urlopen(
                f"http://127.0.0.{number}:{self.port + 9}/{route}"
            ) as response:
                return response.status
        except urllib.error.HTTPError as error:
            error.close()
            return error.code
        except OSError:
            return None

    def answers(self, code, *numbers):
        for number in numbers:
            wait_until(
                partial(lambda node: self.probe(node) == code, number), f"{code} at {number}"
            )

    def ready(self):
        return json.loads(self.run("cluster status --ready --wait 3m --json"))

    def create_cluster(self):
        self.start(3, 1, 2)
        self.run("cluster init --timeout 3m")
        self.run("topic create t --partitions 1")
        self.run("publish t", lines='"first"')

    def read(self, **settings):
        return self.run("consume t --from earliest --to-end", **settings)


@pytest.fixture
def machines(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    all_machines = Machines(tmp_path)
    yield all_machines
    all_machines.stop(*all_machines.running)


def test_empty_nodes_wait_for_init_and_the_first_may_lose_its_disk(machines):
    machines.start(3, 2)
    machines.answers(503, 3, 2)
    assert machines.probe(2, "health") == 200
    assert "All peers must run" in machines.run("cluster init --timeout 2s", works=False)
    machines.start(1)
    first = json.loads(machines.run("cluster init --timeout 3m --json"))
    machines.run("topic create t --partitions 1")
    machines.run("publish t", lines='"first"')
    credential = machines.run(ISSUE).strip()
    machines.ready()
    machines.run("acl add --user ANONYMOUS --viewer --topic t")

    def brokers():  # a gateway closes the connection until it has learned of the grant
        with suppress(ConnectionError), Wire(f"127.0.0.2:{machines.port + 8}") as wire:
            return len(wire.ask(MetadataRequest(None)).brokers)

    wait_until(lambda: brokers() == 3, "Kafka's clients see all brokers")
    machines.stop(1, wipe=True)
    machines.start(1)
    again = json.loads(machines.run("cluster init --timeout 3m --json"))
    assert again["cluster_id"] == first["cluster_id"]
    machines.answers(200, 1)
    assert "first" in machines.read(secret="", credential=credential)
    machines.run("topic list --timeout 5s", works=False, secret=new_secret())


@pytest.mark.release
def test_an_application_writes_through_a_rotation(machines, monkeypatch):
    machines.create_cluster()
    machines.run(f"{ISSUE} --out billing.credential")
    monkeypatch.setenv("AEGIS_CREDENTIAL_FILE", "billing.credential")
    with StreamingEngine.connect(machines.bootstrap, request_timeout=100) as engine:
        monkeypatch.delenv("AEGIS_CREDENTIAL_FILE")
        old, new = machines.secret, machines.run("keys secret --rotate").strip()
        for secret, of_administrator in ((f"{old},{new}", old), (f"{new},{old}", old), (new, new)):
            machines.secret = of_administrator
            for number in (1, 2, 3):
                machines.stop(number)
                machines.start(number, secret=secret)
                machines.ready()
                engine.publish("t", number)
        assert len(engine.history("t", 100)) == 10
    machines.run("topic list --timeout 5s", works=False, secret=old)
    machines.run("user remove billing")
    machines.run("topic list --timeout 5s", works=False, credential_file="billing.credential")


@pytest.mark.release
def test_an_old_copy_and_a_new_machine_join_by_themselves(machines):
    machines.create_cluster()
    machines.stop(2)
    shutil.copytree("2", "copy")
    machines.start(2)
    machines.ready()
    machines.run("publish t", lines='"second"')
    machines.stop(2, wipe=True)
    os.rename("copy", "2")
    machines.start(2, 4)
    wait_until(lambda: "has gone back in time" in Path("2.log").read_text(), "the report")
    machines.answers(200, 2, 4)
    machines.run("node decommission n1 --wait")
    assert len(machines.ready()["nodes"]) == 3
    assert "second" in machines.read()


@pytest.mark.release
def test_two_empty_disks_do_not_outvote_the_third(machines):
    machines.create_cluster()
    machines.ready()
    machines.stop(1, 2, wipe=True)
    machines.stop(3)
    machines.start(1, 2)
    machines.answers(503, 1, 2)
    machines.run("cluster init --timeout 3s", works=False)
    machines.start(3)
    machines.answers(503, 3)
    assert "does not serve yet" in machines.run("cluster init --timeout 5s", works=False)
    machines.run("cluster recover --yes")
    machines.answers(200, 1, 2)
    machines.ready()
    assert "first" in machines.read()


@pytest.mark.release
def test_status_recover_and_credentials_know_nodes_that_wait(machines):
    machines.create_cluster()
    credential = {"secret": "", "credential": machines.run(ISSUE).strip()}
    machines.ready()
    machines.stop(2, 3, wipe=True)
    machines.start(2, 3)
    machines.answers(503, 2, 3)
    status = machines.run("cluster status")
    assert "n2 and n3 wait with an empty disk" in status
    assert "network cut" not in status
    empty = f"--bootstrap 127.0.0.2:{machines.port + 1} --timeout 3s"
    refusal = machines.run(f"topic list {empty}", works=False, **credential)
    assert "cannot check credentials yet" in refusal
    machines.run("cluster recover --yes")
    machines.answers(200, 2, 3)
    assert "first" in machines.read(**credential)


@pytest.mark.release
def test_a_refused_namesake_and_a_copy_never_replace_their_original(machines):
    machines.create_cluster()
    machines.stop(1)
    shutil.copytree("1", "5", ignore=shutil.ignore_patterns("home"))  # as on another machine
    machines.start(1)
    machines.ready()
    for restart in (False, True):
        if restart:
            machines.stop(1, 4)
        before = Path("4.log").read_text().count("another node n1") if restart else 0
        machines.start(4, 5, name="n1")
        assert machines.running.pop(5).wait() == 2
        wait_until(
            lambda before=before: Path("4.log").read_text().count("another node n1") > before,
            "the refusal",
        )
    assert "is a copy of n1" in Path("5.log").read_text()
    machines.start(1)
    machines.stop(4)
    machines.start(4)
    machines.answers(200, 1, 4)
    assert [node["name"] for node in machines.ready()["nodes"]] == ["n1", "n2", "n3", "n4"]


@pytest.mark.release
def test_acls_hold_for_credentials_and_for_gateways(machines):
    machines.create_cluster()
    credential = {"secret": "", "credential": machines.run("keys issue billing").strip()}
    machines.run("acl add --user ANONYMOUS --allow read --topic other")
    assert "billing" in machines.run("publish t", lines="2", works=False, **credential)

    def code():  # a gateway closes the connection until it has learned of the first grant
        with suppress(ConnectionError), Wire(f"127.0.0.2:{machines.port + 8}") as wire:
            return wire.ask(metadata("t")).topics[0].error_code

    wait_until(lambda: code() == REFUSED, "the gateway hides the topic")
    machines.run("acl add --user ANONYMOUS --allow read --topic t")
    wait_until(lambda: code() == ErrorCode.NONE, "the gateway shows the topic")
    machines.run("acl add --user billing --producer --topic t")
    machines.run("publish t", lines="2", **credential)


@pytest.mark.release
def test_an_initial_member_that_never_started_is_decommissioned(machines):
    peers = machines.peers.split(",")
    for number in (1, 2, 3):
        Path(f"{number}.toml").write_text(
            f'[node]\nname = "n{number}"\nhost = "127.0.0.{number}"\nbase_port = {machines.port}\n'
            f'data = "{number}"\npeers = {peers}\n'
        )
    machines.run("node format --config 1.toml --config 2.toml --config 3.toml")
    machines.start(1, 2, 4)
    machines.answers(200, 4)
    assert "n3" in machines.run("cluster status --ready", works=False)
    machines.run("node decommission n3 --wait")
    assert [node["name"] for node in machines.ready()["nodes"]] == ["n1", "n2", "n4"]


@pytest.mark.release
def test_the_manuals_restore_names_the_credentials_that_it_brings_back(machines):
    machines.create_cluster()
    credential = {"secret": "", "credential": machines.run(ISSUE).strip()}
    for line in ("keys issue former", "user remove former", "backup create backups"):
        machines.run(line)
    machines.stop(1, 2, 3, wipe=True)
    restore = "backup restore backups --nodes 3 --without-keys --into restored --json"
    assert json.loads(machines.run(restore))["credentials"] == ["billing"]
    for number in (1, 2, 3):
        os.rename(f"restored/data/node-{number}", str(number))
    machines.start(1, 2, 3)
    machines.ready()
    assert "first" in machines.read(**credential)


def test_a_backup_is_restored_into_waiting_nodes(machines):
    machines.create_cluster()
    credential = {"secret": "", "credential": machines.run(ISSUE).strip()}
    machines.run("backup create backups")
    second = {"host": "127.0.0.2", "base_port": machines.port, "name": "n2", "data": "2"}
    restore = partial(machines.run, "backup restore backups --waiting-node --json", **second)
    assert "n2 has a cluster" in restore(works=False)
    machines.stop(3)
    machines.stop(1, 2, wipe=True)
    machines.start(1, 2)
    machines.answers(503, 1, 2)
    assert "All peers must be waiting" in restore(works=False)
    machines.start(3)
    wait_until(lambda: "aegis cluster recover" in restore(works=False), "the refusal", 120)
    machines.stop(3, wipe=True)
    machines.start(3)
    machines.answers(503, 3)
    assert "--waiting-node" in machines.run("backup restore backups --into 2", works=False)

    os.mkdir("2/unfinished-restore")
    assert "being restored into n2" in machines.run("cluster init", works=False)
    restored = json.loads(restore())
    assert (restored["credentials"], restored["replicas_changed"]) == (["billing"], {})

    def has_replicas():
        described = json.loads(machines.run("topic describe t --json"))
        return len(described["partitions"][0]["replicas"]) == 3

    machines.answers(200, 1, 2, 3)
    wait_until(has_replicas, "the replicas", 120)
    machines.ready()
    with urllib.request.urlopen(f"http://127.0.0.1:{machines.port + 9}/metrics/node") as page:
        assert b'aegis_gateway_table_entries{gateway="kafka",table="groups"} 0.0' in page.read()
    machines.stop(2, wipe=True)
    assert "first" in machines.read(**credential)
