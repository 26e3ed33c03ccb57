"""Commands that wait for a stopped cluster, and that replicate the topics of a grown one."""

from __future__ import annotations

import json

import pytest

from aegis_cluster.node.local_cluster.free_ports import free_base_port
from tests.cluster_directory import Directory
from tests.waiting import WAIT_MAX_S

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(400)]

JOBS = "from aegis_cluster import Worker; jobs = Worker('orders', 'packers', str)"


@pytest.fixture(scope="module")
def cluster(module_path):
    directory = Directory(module_path, free_base_port())
    try:
        directory.run("cluster", "up", "--nodes=1", f"--base-port={directory.base_port}")
        directory.run("topic", "create", "orders")
        yield directory
    finally:
        directory.run("cluster", "down")


def read_until(stream, words):
    assert any(words in line for line in stream), words


def test_a_worker_can_wait_for_its_cluster(cluster):
    (cluster.path / "app.py").write_text(JOBS)
    cluster.run("cluster", "down")
    address = f"--bootstrap=tcp://127.0.0.1:{cluster.base_port + 101}"
    assert "--wait-for-cluster" in cluster.run(
        "worker", "app:jobs", address, "--timeout=0.1", code=1
    )
    with cluster.start("worker", "app:jobs", "--wait-for-cluster") as worker:
        try:
            read_until(worker.stderr, b"Waiting for the cluster")
            cluster.run("cluster", "up")
            read_until(worker.stderr, b"app:jobs is running")
        finally:
            worker.terminate()
        assert worker.wait(WAIT_MAX_S) == 0


def test_a_grown_cluster_names_its_single_replicas_and_one_command_adds_more(cluster):
    assert "--allow-outage" in cluster.run("cluster", "chaos", code=1)
    assert "aegis node add" in cluster.run("cluster", "replicate", code=1)
    for is_enough in (False, True):
        with cluster.start("node", "add") as adding:
            _, notes = adding.communicate(timeout=WAIT_MAX_S)
        assert adding.returncode == 0, notes
        assert (b"aegis cluster replicate" in notes) == is_enough
    assert "orders cannot survive the loss of a node" in cluster.run("cluster", "status")
    assert json.loads(cluster.run("cluster", "replicate", "--json"))["topics"] == ["orders"]
    status = cluster.status()
    (orders,) = (topic for topic in status["topics"] if topic["name"] == "orders")
    assert len(orders["partitions"][0]["in_sync"]) == 3
