"""The files of settings that the manual shows are valid, and mean what their pages say."""

from __future__ import annotations

import configparser
import shutil
import subprocess
from pathlib import Path

from aegis_cluster.cdc.configuration import load_connector
from aegis_cluster.config import load_streaming_config
from aegis_cluster.node_config import node_config_of
from chaos.servers.mariadb_server import mariadb
from tests.needs import PROMTOOL, needs_mariadb, needs_prometheus
from tests.pages.blocks import ROOT
from tests.pages.fragments.running import aegis, fragment

NODE = '[node]\nname = "node-1"\ndata = "data"\npeers = ["127.0.0.1:7100"]\n'


def test_settings_of_clients():
    Path("aegis.toml").write_text(fragment("reference/configuration", "max_poll_records"))
    assert load_streaming_config().consumer.max_poll_records == 100
    Path("aegis.toml").write_text(fragment("operations/security", "[streaming.security]"))
    assert load_streaming_config().security.key == Path.cwd() / "keys/billing.key"


def test_settings_of_listeners():
    secure = fragment("operations/security", "[node.tls]").removeprefix("[node]\n")
    config = node_config_of(NODE + secure, Path("node.toml"))
    assert config.asks_login("kafka")
    assert config.asks_login("http")
    exception = fragment("operations/security", "without_login").removeprefix("[node]\n")
    assert node_config_of(NODE + exception, Path("node.toml")).without_login == ("kafka",)
    listeners = fragment("reference/kafka", "kafka_listeners")
    without_kafka = secure.partition("\n")[2]
    config = node_config_of(NODE + listeners + without_kafka, Path("node.toml"))
    assert [listener.name for listener in config.kafka_listeners] == ["host"]


def test_settings_of_a_connector():
    text = fragment("reference/connectors", "on_lost_slot")
    Path("shop.toml").write_text(text + fragment("reference/connectors", "[cdc.debezium]"))
    config = load_connector(Path("shop.toml"))
    assert len(config.mirrors) == len(config.outboxes) == 1
    assert config.debezium is not None


@needs_mariadb
def test_settings_and_rights_of_mysql():
    file = configparser.ConfigParser(inline_comment_prefixes="#")
    file.read_string(fragment("reference/cdc", "[mysqld]"))
    statements = fragment("reference/cdc", "CREATE USER", {"…": "secret"}).splitlines()
    with mariadb(**file["mysqld"]) as server:
        server.run("CREATE TABLE users (id int PRIMARY KEY)", *statements)
        address = server.url.replace("root@", "cdc:secret@")
        Path("shop.toml").write_text(f'[cdc]\nsource = "{address}"\n')
        assert "0 problems" in aegis("aegis cdc check shop.toml")


@needs_prometheus
def test_settings_of_prometheus():
    shutil.copy(ROOT / "nodes" / "chart" / "alerts.yml", ".")
    Path("prometheus.yml").write_text(fragment("operations/monitoring", "scrape_configs"))
    subprocess.run([PROMTOOL, "check", "config", "prometheus.yml"], check=True)
