"""The directory of each release becomes three nodes, which then need it no longer."""

import asyncio

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.node.local_cluster.node_files import bootstrap_of
from tests.cluster_directory import Directory
from tests.integration.golden import unpack
from tests.released import every, program

pytestmark = [pytest.mark.processes, pytest.mark.release, pytest.mark.timeout(400)]


@every("data.tar.gz", "doors.tar.gz", "shop.tar.gz")
def test_every_feature_continues_without_the_first_node(file, tmp_path, monkeypatch):
    unpack(file, folder := tmp_path / "application")
    cluster = Directory(tmp_path / "cluster", free_base_port())
    try:
        cluster.run("cluster", "up", f"--from={folder}/engine", f"--base-port={cluster.base_port}")
        status = cluster.status()
        logs = [status["metadata"], *(p for topic in status["topics"] for p in topic["partitions"])]
        assert {len(log["replicas"]) for log in logs} == {3}
        cluster.run("cluster", "kill", "node-1")
        if file.name == "data.tar.gz":
            nodes = bootstrap_of(cluster.nodes())
            monkeypatch.setattr(
                StreamingEngine, "open", lambda _, **more: StreamingEngine.connect(nodes, **more)
            )
            asyncio.run(program.go_on(folder))
    finally:
        cluster.run("cluster", "down")
