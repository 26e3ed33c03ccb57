"""A copy of a real cluster, beside its original."""

from __future__ import annotations

import json
import shutil

import pytest

from aegis_cluster.ids import AUDIT_TOPIC
from aegis_cluster.node.local_cluster.free_ports import free_base_port
from tests.cluster_directory import Directory

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(600)]


def topics(directory):
    names = json.loads(directory.run("topic", "list", "--json"))
    return [name for name in names if name != AUDIT_TOPIC]


@pytest.mark.release
def test_a_copy_and_its_original_never_reach_each_other(tmp_path):
    live = Directory(tmp_path / "live", free_base_port())
    copy = Directory(tmp_path / "copy", 0)
    try:
        live.run("cluster", "up", "--nodes", "2", "--secure", "--base-port", str(live.base_port))
        live.run("topic", "create", "orders")
        live.run("cluster", "kill", "node-2")
        shutil.copytree(live.path, copy.path, dirs_exist_ok=True)  # while node-1 runs
        assert "is stopped" in copy.run("topic", "delete", "orders", "--yes", code=1)
        assert "is a copy of the other" in copy.run("cluster", "up", code=1)
        assert "is a copy of the other" in copy.run("cluster", "restart", "node-2", code=1)
        copy.run("cluster", "down")

        copy.run("cluster", "up", "--base-port", str(live.base_port + 500))
        live.run("cluster", "up")
        copy.run("topic", "delete", "orders", "--yes")
        assert (topics(live), topics(copy)) == (["orders"], [])
        assert copy.status()["cluster_id"].startswith(f"{live.status()['cluster_id']}-")
    finally:
        for directory in (copy, live):
            if (directory.path / "nodes").exists():
                directory.run("cluster", "down")
