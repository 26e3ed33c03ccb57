"""docker-compose.cluster.yml, without docker: what its containers are told."""

from __future__ import annotations

import json
import os
import re
import subprocess
import tomllib
from pathlib import Path

import pytest
import yaml

from aegis_cluster.client.connection.cluster import addresses_of
from aegis_cluster.client.connection.metadata import TcpRoutes
from aegis_cluster.node.directory.adding import described
from aegis_cluster.node_config import own_node_config
from tests import needs

ROOT = Path(__file__).resolve().parents[2]
COMPOSE = ROOT / "docker-compose.cluster.yml"
DOCKERFILE = ROOT / "nodes" / "Dockerfile"
NODES = ("node-1", "node-2", "node-3")


def test_the_nodes_run_one_command_and_share_no_volume() -> None:
    services = yaml.safe_load(COMPOSE.read_text(encoding="utf-8"))["services"]
    assert set(services) == {*NODES, "client"}
    for name in NODES:
        service = services[name]
        assert (service["command"], service["hostname"]) == (["node", "run"], name)
        assert service["healthcheck"]["test"] == ["CMD", "aegis", "node", "health"]
        writable = [volume for volume in service["volumes"] if volume != "backups:/backups:ro"]
        assert [volume.split(":")[0] for volume in writable] == [name]
        assert {port.split(":")[0] for port in service["ports"]} == {"127.0.0.1"}
        assert service["image"] == services["client"]["image"]
    (build,) = (service["build"] for service in services.values() if "build" in service)
    assert 'ENTRYPOINT ["aegis"]' in (ROOT / build["dockerfile"]).read_text(encoding="utf-8")


def test_the_client_works_on_a_volume_that_its_user_may_write() -> None:
    client = yaml.safe_load(COMPOSE.read_text(encoding="utf-8"))["services"]["client"]
    assert client["volumes"] == [f"backups:{client['working_dir']}"]
    assert re.search(f"install -d .*-o aegis .*{client['working_dir']}", DOCKERFILE.read_text())


@needs.needs_compose
@pytest.mark.parametrize("option", ["", "false", "no", "0", "yes", "true", "1"])
def test_docker_compose_publishes_what_clients_need(option: str, monkeypatch) -> None:
    has_kafka = option in ("yes", "true", "1")
    manual = (ROOT / "docs/operations/deployment.md").read_text()
    routes = TcpRoutes(addresses_of(re.search(r"AEGIS_BOOTSTRAP=(node-1@\S+)", manual)[1]))
    command = [needs.COMPOSE, "--file", str(COMPOSE), "config", "--format", "json"]
    environment = os.environ | {"AEGIS_KAFKA": option, "AEGIS_SECRET": "s" * 16}
    done = subprocess.run(command, capture_output=True, text=True, env=environment, check=False)
    assert done.returncode == 0, done.stderr
    for name in NODES:
        service = json.loads(done.stdout)["services"][name]
        for variable, value in (service["environment"] | {"AEGIS_HOST": name}).items():
            monkeypatch.setenv(variable, value)
        config = own_node_config(None)
        assert (config.name, config.log_to_stderr) == (name, True)
        assert (config.kafka is not None, config.insecure) == (has_kafka, has_kafka)
        published = {p["target"]: f"{p['host_ip']}:{p.get('published')}" for p in service["ports"]}
        node = described(config)
        assert routes.control(node) == f"tcp://{published[config.base_port + 1]}"
        assert routes.data(node, 0) == f"tcp://{published[config.base_port + 2]}"
        mapped = [(19092, published[19092])] if has_kafka else []
        assert [
            (listener.address.port, str(listener.advertised)) for listener in config.kafka_listeners
        ] == mapped


def test_the_image_and_the_release_wheels_have_the_compiled_build() -> None:
    assert "\nARG AEGIS_COMPILE=1\n" in DOCKERFILE.read_text()
    tools = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["tool"]
    assert tools["cibuildwheel"]["environment"]["AEGIS_COMPILE"] == "1"


def test_the_image_has_the_extras_of_all_commands_for_operators() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    texts = project["optional-dependencies"]["all"][0], DOCKERFILE.read_text()
    known, installed = (set(re.search(r"\[(.*?)\]", text)[1].split(",")) for text in texts)
    assert {"backup", "http", "sql", "postgres", "mysql"} <= installed <= known
