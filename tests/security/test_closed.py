"""Every way to create, extend, copy or restore a cluster with keys gives a closed cluster."""

from __future__ import annotations

import json
import shutil
import subprocess
from contextlib import ExitStack

import pytest

from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.node.local_cluster.kafka_probe import brokers_at, is_served
from aegis_cluster.node_config import load_node_config
from aegis_cluster.sync import StreamingEngine
from tests.cluster_directory import Directory
from tests.security.listeners import READS, SALARY, TOPIC, Secured, http, kafka
from tests.waiting import WAIT_MAX_S, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(600)]

NODE = """\
[node]
name = "node-{number}"
base_port = {port}
data = "data-{number}"
peers = ["127.0.0.1:{first}"]
secret_file = "secret"
kafka = "127.0.0.1:{kafka}"
http = "127.0.0.1:{http}"
http_metrics = "127.0.0.1:{metrics}"
http_ui = true
"""


class Site:
    """A directory for one cluster, which is stopped at the end of the block."""

    def __init__(self, path) -> None:
        self.directory = Directory(path, free_base_port())
        self.path = path
        self.base = self.directory.base_port
        self._stack = ExitStack()

    def __enter__(self):
        return self

    def __exit__(self, *_) -> None:
        self._stack.close()
        if any(self.path.glob("nodes/*.toml")):
            self.run("cluster down")

    def run(self, line: str, code: int = 0) -> str:
        return self.directory.run(*line.split(), code=code)

    def up(self, options: str = "") -> Secured:
        """Start the local cluster, and add whichever listeners it lacks."""
        self.run(f"cluster up --base-port {self.base} {options}")
        if self.directory.nodes()[0].config.kafka is None:
            self.run(f"kafka up --port {self.base + 50} --ui --http-port {self.base + 60}")
        return self.cluster()

    def cluster(self) -> Secured:
        return Secured(self.directory, [node.config for node in self.directory.nodes()])

    def start_with_secret(self, number: int = 1, settings: str = "") -> Secured:
        """Run a node as in a production cluster, without any setting about logins."""
        if not (self.path / "secret").exists():
            self.run("keys secret --out secret")
        port = self.base + 100 * number
        ports = {"kafka": port + 50, "http": port + 51, "metrics": port + 52}
        file = self.path / f"node-{number}.toml"
        file.write_text(
            NODE.format(number=number, port=port, first=self.base + 100, **ports) + settings
        )
        process = self.directory.start(
            "node", "run", "--config", file.name, stdin=subprocess.DEVNULL
        )
        self._stack.enter_context(process)
        self._stack.callback(process.terminate)
        options = "--secret-file", "secret", "--bootstrap", f"127.0.0.1:{self.base + 101}"
        return Secured(self.directory, [load_node_config(file)], options)


@pytest.fixture(scope="module")
def originals(tmp_path_factory):
    """A stopped cluster with key pairs, and a backup of it and of a cluster with a secret.

    Both have given rights to clients without a login, which no restore takes over.
    """
    folder = tmp_path_factory.mktemp("originals")
    with Site(folder / "keys") as site:
        cluster = site.up("--nodes 1 --secure")
        cluster.fill()
        cluster.aegis("acl add --user ANONYMOUS --admin")
        cluster.aegis(f"backup create {folder}/of-keys")
        cluster.aegis("acl remove --user ANONYMOUS --all")
    with Site(folder / "secret") as site:
        cluster = site.start_with_secret()
        cluster.aegis("cluster init")
        cluster.fill()
        cluster.aegis("acl add --user ANONYMOUS --admin")
        cluster.aegis(f"backup create {folder}/of-secret")
    return folder


def created_and_extended(site, _):
    site.run(
        f"cluster up --nodes 1 --secure --base-port {site.base} --ui --http-port {site.base + 60}"
    )
    site.run(f"kafka up --port {site.base + 50}")
    site.cluster().fill()
    site.run("node add --wait")
    return site.cluster()


def secured_later(site, _):
    site.up("--nodes 1").fill()
    return site.up("--secure")


def made_from_an_application(site, _):
    with StreamingEngine.open(site.path / "app") as engine:
        engine.create_topic(TOPIC)
        engine.publish(TOPIC, SALARY)
    return site.up("--nodes 1 --from app --secure")


def founded_with_a_secret_and_joined(site, _):
    cluster = site.start_with_secret()
    cluster.aegis("cluster init")
    cluster.fill()
    cluster.nodes += site.start_with_secret(2).nodes
    wait_until(lambda: len(json.loads(cluster.aegis("node list --json"))) == 2, "it joins")
    return cluster


def copied(site, originals):
    shutil.copytree(originals / "keys", site.path, dirs_exist_ok=True)
    (site.path / "data/node-1").chmod(0o755)
    return site.up()


def copied_without_its_settings(site, originals):
    shutil.copytree(originals / "keys/data", site.path / "data")
    return site.up("--nodes 1")


def restored(site, originals):
    site.run(f"backup restore {originals}/of-keys --base-port {site.base}")
    return site.up()


def restored_from_a_secret(site, originals):
    site.run(f"backup restore {originals}/of-secret --base-port {site.base}")
    return site.up()


def restored_for_an_application_and_served(site, originals):
    site.run(f"backup restore {originals}/of-secret --embedded --into app")
    return site.up("--nodes 1 --from app")


def restored_into_a_waiting_node(site, originals):
    cluster = site.start_with_secret()
    wait_until((site.path / "data-1/candidate").exists, "it waits")
    site.run(f"backup restore {originals}/of-keys --waiting-node --config node-1.toml")
    cluster.aegis("cluster status --wait 2m")
    return cluster


WAYS = (
    created_and_extended,
    secured_later,
    made_from_an_application,
    founded_with_a_secret_and_joined,
    copied,
    copied_without_its_settings,
    restored,
    restored_from_a_secret,
    restored_for_an_application_and_served,
    restored_into_a_waiting_node,
)


IN_CI = (created_and_extended, founded_with_a_secret_and_joined, copied, restored)


@pytest.mark.parametrize(
    "way",
    [pytest.param(way, marks=() if way in IN_CI else pytest.mark.release) for way in WAYS],
    ids=lambda way: way.__name__,
)
def test_nobody_without_a_login_or_rights_reads_or_changes_anything(way, originals, tmp_path):
    with Site(tmp_path) as site:
        cluster = way(site, originals)
        for node in cluster.nodes:
            wait_until(
                lambda node=node: is_served(node.kafka, 1) and is_served(node.http, 1), "it serves"
            )
        cluster.assert_closed()


def test_the_data_of_a_cluster_with_keys_is_not_served_without_keys(originals, tmp_path):
    site = Site(tmp_path)
    shutil.copytree(originals / "keys/data/node-1", tmp_path / "data")
    peers = f"127.0.0.1:{site.base + 100}"
    assert "this node has none" in site.run(f"node run --peers {peers} --data data", code=2)
    (tmp_path / "node.toml").write_text(f'[node]\ndata = "empty"\npeers = ["{peers}"]\n')
    line = f"backup restore {originals}/of-keys --waiting-node --config node.toml"
    assert "--without-keys" in site.run(line, code=2)


def test_one_setting_opens_the_listeners_that_it_names(tmp_path):
    with Site(tmp_path) as site:
        cluster = site.start_with_secret(settings='without_login = ["kafka", "http_metrics"]\n')
        cluster.aegis("cluster init")
        cluster.fill()
        (node,) = cluster.nodes
        assert brokers_at(node.kafka, WAIT_MAX_S) == 1
        assert TOPIC in kafka(node.kafka).list_topics(timeout=WAIT_MAX_S).topics
        wait_until(lambda: TOPIC in http(node.http_metrics, "/metrics")[1], "all metrics")
        assert http(node.http, READS[-1])[0] == 401
    with Site(tmp_path) as site:
        cluster = site.start_with_secret(settings='without_login = "http"\n')
        cluster.aegis("cluster status --wait 2m")
        (node,) = cluster.nodes
        assert SALARY in http(node.http, READS[-1])[1]
        with pytest.raises(ConnectionError):
            brokers_at(node.kafka, WAIT_MAX_S)
