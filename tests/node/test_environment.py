"""Every setting of a node can come from the environment."""

from __future__ import annotations

import json
import tomllib
from pathlib import Path

import pytest
import tomlkit

from aegis_cluster import config, node_config
from aegis_cluster.config import variable_of
from aegis_cluster.errors import ConfigError
from aegis_cluster.node_config import NodeConfig, load_node_config, own_node_config

LEAST = {
    "AEGIS_NAME": "a",
    "AEGIS_BASE_PORT": "7100",
    "AEGIS_DATA": "/data",
    "AEGIS_PEERS": "127.0.0.1:7100",
}
FILE = """
[node]
name = "a"
host = "10.0.0.1"
bind = "0.0.0.0"
base_port = 7100
data = "/data"
peers = ["10.0.0.1:7100", "[fd00::2]:7100"]
join = ["10.0.0.3:7100"]
id = 1
shards = 2
rack = "7"
durability = "memory"
page_cache = "1MB"
disk_warning = 4096
group_retention = "unlimited"
election_timeout = "1s"
insecure = true
kafka = "0.0.0.0:9092"
kafka_listeners = [{name = "out", address = "0.0.0.0:9094", advertised = "example.com:1"}]
http_allowed_origins = ["http://a.example.com", "http://b.example.com"]
http_trusted_proxies = ["10.0.0.0/8", "::1"]
tls = {certificate = "/tls.crt", key = "/tls.key"}
security = {key = "/a.key", peers = "/peers", clients = "/clients", gateway = "/gateway.key"}
"""


def test_variables_say_what_a_file_does(tmp_path):
    def text(value):
        if isinstance(value, list) and isinstance(value[0], str):
            return ", ".join(value)
        if isinstance(value, list):
            (tables := tomlkit.array()).extend(value)
            return tables.as_string()
        return value if isinstance(value, str) else json.dumps(value)

    (tmp_path / "a.toml").write_text(FILE)
    pairs = config.flatten(tomllib.loads(FILE), "")
    variables = {variable_of(key): text(value) for key, value in pairs}
    variables.setdefault("AEGIS_LOG_TO_STDERR", "false")  # without a file, it is on
    assert own_node_config(None, variables) == load_node_config(tmp_path / "a.toml")


def test_every_setting_has_a_variable_of_its_own():
    for key in config.kinds_of(NodeConfig, "node"):
        assert node_config._meant_key(variable_of(key)) == key


def test_a_variable_wins_and_its_path_is_not_relative_to_the_file(tmp_path):
    (tmp_path / "a.toml").write_text(FILE)
    variables = {
        "AEGIS_SHARDS": "3",
        "AEGIS_DATA": "here",
        "AEGIS_RACK": "",
        "AEGIS_KAFKA_LISTENERS": '[{name = "x", address = "0.0.0.0:1"}]',
    }
    node = own_node_config(tmp_path / "a.toml", variables)
    assert (node.shards, node.data, node.rack) == (3, Path.cwd() / "here", "7")
    assert [listener.name for listener in node.kafka_listeners] == ["x"]


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("AEGIS_SHARDS", "many", 'environment: `AEGIS_SHARDS` is "many"; allowed'),
        ("AEGIS_PEERS", "[1, 2", "`AEGIS_PEERS` is"),
        ("AEGIS_PEERS", '["127.0.0.1:7100"]', "commas between the items, and no brackets"),
        ("AEGIS_KAFKA_LISTENERS", '[{"name": "x"}]', "such as .{name = "),
        ("AEGIS_SHARD", "2", "did you mean `AEGIS_SHARDS`"),
        ("AEGIS_TLS_KEY", "x", "did you mean `AEGIS_TLS__KEY`"),
        ("AEGIS_NODE__RACK", "x", "did you mean `AEGIS_RACK`"),
        ("AEGIS_DATA", "", "`AEGIS_DATA` is missing"),
        ("AEGIS_BIND", "0.0.0.0", "this node has no keys"),
    ],
)
def test_a_mistake_is_named(name, text, message):
    with pytest.raises(ConfigError, match=message):
        own_node_config(None, LEAST | {name: text})


def test_variables_of_kubernetes_and_of_clients_are_left_alone():
    endings = ("PORT", "SERVICE_HOST", "SERVICE_PORT", "PORT_9092_TCP", "PORT_9092_TCP_ADDR")
    names = [f"{service}{end}" for service in ("", "KAFKA_", "HTTP_", "0_") for end in endings]
    names += ["BOOTSTRAP", "HOME", "ETC", "DEBUG", "DIRECTORY", "STREAMING__SECURITY__KEY"]
    others = {f"AEGIS_{name}": "x" for name in names}
    assert own_node_config(None, LEAST | others) == own_node_config(None, LEAST)
    assert node_config.without_node_settings(LEAST | others) == others
