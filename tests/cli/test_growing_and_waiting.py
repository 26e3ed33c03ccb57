"""Commands that wait for a stopped cluster, and that replicate the topics of a grown one."""

from __future__ import annotations

import pytest

from aegis_cluster.node.local_cluster.free_ports import free_base_port
from tests.cluster_directory import Directory
from tests.waiting import WAIT_MAX_S, wait_until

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


def test_a_topic_that_named_no_factor_follows_the_cluster_and_any_other_is_a_risk(cluster):
    def in_sync():
        topics = cluster.status()["topics"]
        return {t["name"]: len(t["partitions"][0]["in_sync"]) for t in topics if not t["internal"]}

    assert "--allow-outage" in cluster.run("cluster", "chaos", code=1)
    cluster.run("topic", "create", "scratch", "--replication-factor", "1")
    for nodes in (2, 3):
        cluster.run("node", "add", "--wait")
        wait_until(lambda n=nodes: in_sync() == {"orders": n, "scratch": 1}, "orders has grown")
    assert "Needs attention: scratch cannot survive" in cluster.run("cluster", "status")
    assert "scratch cannot survive" in cluster.run("cluster", "status", "--ready", code=1)
    cluster.run("topic", "alter", "scratch", "--replication-factor", "3")
    assert "All is well" in cluster.run("cluster", "status", "--wait", "2m")
