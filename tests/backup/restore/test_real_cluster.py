"""The backup of an embedded engine becomes a cluster of real processes."""

from __future__ import annotations

import json

import pytest

from aegis_cluster.node.local_cluster.free_ports import free_base_port
from tests.cluster_directory import Directory

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(600)]


def test_cluster_up_starts_it_with_keys_and_a_topic_is_restored_into_it(orders):
    new, port = Directory(orders.new, 0), free_base_port()
    options = ("--nodes", 2, "--secure", "--base-port", port, "--json")
    said = orders.restore("--into", orders.new, *options)
    restored, _ = json.JSONDecoder().raw_decode(said)  # its notes follow
    try:
        new.run("cluster", "up", "--timeout", "90s")
        assert new.status()["cluster_id"] == restored["cluster_id"]
        new.run("backup", "restore", str(orders.backups), "--topic", "orders", "--as", "again")
        for topic in ("orders", "again"):
            assert [record["payload"] for record in new.consume(topic)] == ["first", "second"]
    finally:
        new.run("cluster", "down")
