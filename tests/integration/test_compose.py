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

from aegis_cluster.config import own_node_config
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
        assert [volume.split(":")[0] for volume in service["volumes"]] == [name]
        assert [port.split(":")[0] for port in service["ports"]] == ["127.0.0.1"]
        assert service["image"] == services["client"]["image"]
    (build,) = (service["build"] for service in services.values() if "build" in service)
    assert 'ENTRYPOINT ["aegis"]' in (ROOT / build["dockerfile"]).read_text(encoding="utf-8")


@needs.needs_compose
@pytest.mark.parametrize("option", ["", "yes"])
def test_docker_compose_publishes_what_the_brokers_advertise(option: str, monkeypatch) -> None:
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
        (port,) = service["ports"]
        mapped = [(port["target"], f"{port['host_ip']}:{port['published']}")] if option else []
        assert [(one.address.port, str(one.advertised)) for one in config.kafka_listeners] == mapped


def test_the_image_has_the_extras_of_all_commands_for_operators() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    texts = project["optional-dependencies"]["all"][0], DOCKERFILE.read_text()
    known, installed = (set(re.search(r"\[(.*?)\]", text)[1].split(",")) for text in texts)
    assert {"backup", "http", "sql", "postgres", "mysql"} <= installed <= known
