"""Real nodes join by one address, come back at another, and outlive the node that they knew."""

import json
from contextlib import contextmanager

import pytest

from tests.integration.cluster import cluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(600)]

FILE = '[node]\nname = "far"\nbase_port = {}\ndata = "far"\njoin = "127.0.0.1:{}"\n'


@contextmanager
def serving(running):
    with running.start("node", "run", "--config", "far.toml") as process:
        try:
            yield
        finally:
            process.terminate()
            process.communicate()


@pytest.mark.release
def test_nodes_are_added_here_and_elsewhere_and_the_first_one_goes(tmp_path):
    with cluster(tmp_path, nodes=1) as running:
        first, file = (tmp_path / "nodes" / "node-1.toml"), tmp_path / "far.toml"
        before, base = first.read_text(), running.base_port
        running.run("topic", "create", "orders", "--partitions", "4")
        planned = json.loads(running.run("node", "add", "--dry-run", "--json"))
        assert (planned["node"], planned["plan"]["count"]) == (2, 2)
        running.run("node", "add")

        file.write_text(FILE.format(base + 500, base + 200))
        assert "far is node 3" in running.run("node", "add", "--config", "far.toml")
        with serving(running):
            assert "has its share" in running.run("node", "add", "--config", "far.toml", "--wait")
        file.write_text(FILE.format(base + 600, base + 200))
        with serving(running):
            wait_until(lambda: len(running.alive()) == 3, "it is reached at its new address")
            wait_until(lambda: running.in_sync("orders"), "its partitions are led again")
            remedy = "topic alter orders --replication-factor 2"
            assert remedy in running.run("node", "decommission", "node-1", code=1)
            running.run(*remedy.split(), "--yes")
            running.run("node", "decommission", "node-1", "--wait")
            wait_until(lambda: len(running.nodes()) == 1, "node-1 is forgotten")
            running.down()
            assert "1 node serves" in running.run("cluster", "up")
            wait_until(lambda: running.alive() == ["node-2", "far"], "both find each other")
            wait_until(lambda: running.status()["view"]["state"] == "up", "there are leases")
        assert first.read_text() == before
