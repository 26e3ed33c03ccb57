"""The cluster view of real nodes while its leader is killed or paused, its library fails, or its
address is taken.

Each time the status must be right about nodes, leaders and replicas, messages must flow, and the
load figures must return without help.
"""

from __future__ import annotations

import asyncio
import os
import time
from typing import TYPE_CHECKING, Any

import pytest
import zmq

from aegis_cluster.client.admin.status import cluster_status
from aegis_cluster.client.connection.cluster import ClusterClient
from aegis_cluster.client.leases import Lease, Leases
from aegis_cluster.client.message import Message
from aegis_cluster.config import view_endpoint
from aegis_cluster.engine import TopicConfig
from aegis_cluster.errors import LeaseHeld
from tests.cluster_directory import ENVIRONMENT
from tests.integration.cluster import RunningCluster, cluster, run
from tests.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(300)]

BREAKS = "AEGIS_TEST_BREAKS_THE_VIEW"
SITECUSTOMIZE = f'''
import os, sys

if "aegis_cluster.node.view_host" in sys.orig_argv:
    from pysyncobj.syncobj import SyncObj

    tick = SyncObj._onTick

    def on_tick(self, wait_s=0.0):
        if os.path.exists(os.environ["{BREAKS}"]):
            raise RuntimeError("planted")
        tick(self, wait_s)

    SyncObj._onTick = on_tick
'''
"""Makes PySyncObj's tick raise in every view while a file exists."""


@pytest.fixture(scope="module")
def switch(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the path of the file that makes the library raise in every view while it
    exists."""
    return tmp_path_factory.mktemp("switch") / "broken"


@pytest.fixture(scope="module")
def nodes(module_path: Path, switch: Path) -> Iterator[RunningCluster]:
    hooks, place = module_path / "hooks", module_path / "view"
    hooks.mkdir()
    place.mkdir()
    (hooks / "sitecustomize.py").write_text(SITECUSTOMIZE)
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(ENVIRONMENT, "PYTHONPATH", f"{hooks}{os.pathsep}{ENVIRONMENT['PYTHONPATH']}")
        patch.setitem(ENVIRONMENT, BREAKS, str(switch))
        with cluster(place, shards=2) as running:
            yield running


@pytest.fixture
def whole(nodes: RunningCluster, switch: Path) -> RunningCluster:
    """Return the cluster with all nodes running and all load figures in the view."""
    switch.unlink(missing_ok=True)
    nodes.up()
    wait_until(lambda: is_whole(status(nodes)), "the view is whole", 40)
    return nodes


def status(nodes: RunningCluster) -> Any:
    return asyncio.run(cluster_status(nodes.bootstrap, 10.0))


def is_whole(found: Any) -> bool:
    shards = [shard for node in found["nodes"] for shard in node["shards"]]
    return (
        found["view"]["state"] == "up"
        and all(node["alive"] and node.get("announced") for node in found["nodes"])
        and all("memory_bytes" in shard.get("load", {}) for shard in shards)
    )


def view_leader(nodes: RunningCluster) -> str:
    return str(status(nodes)["view"]["leader"])


def test_the_status_shows_start_times_the_view_leader_and_load_figures(
    whole: RunningCluster,
) -> None:
    found = status(whole)
    assert [node["name"] for node in found["nodes"]] == ["node-1", "node-2", "node-3"]
    assert found["view"]["leader"] in {"node-1", "node-2", "node-3"}
    for node in found["nodes"]:
        assert time.time() - 600 < node["since_ms"] / 1000 <= time.time() + 1
        assert node["load"]["disk_free_bytes"] > 0
        assert node["load"]["memory_free_bytes"] > 0
        assert [shard["shard"] for shard in node["shards"]] == [0, 1]
        for shard in node["shards"]:
            assert shard["load"]["memory_bytes"] > 0
    shown = whole.run("cluster", "status", "--bootstrap", whole.bootstrap)
    assert "disk free" in shown
    assert "Load figures and leases are not available" not in shown


@pytest.mark.release
def test_the_view_elects_a_new_leader_after_a_kill(whole: RunningCluster) -> None:
    leader = view_leader(whole)
    whole.run("cluster", "kill", leader)
    wait_until(
        lambda: status(whole)["view"].get("leader") not in (None, leader), "a new leader", 30
    )
    found = {node["name"]: node for node in status(whole)["nodes"]}
    assert not found[leader]["alive"]
    assert all(node["alive"] for name, node in found.items() if name != leader)
    whole.up()
    wait_until(lambda: is_whole(status(whole)), "the view is whole again", 40)


@pytest.mark.release
def test_a_paused_view_and_supervisor_affect_only_load_figures(whole: RunningCluster) -> None:
    """The node's shards keep running: the node is alive, keeps its partitions and accepts
    messages."""

    async def publish(topic: str) -> None:
        async with whole.engine() as engine:
            await engine.create_topic(topic, TopicConfig(partitions=3), exist_ok=True)
            for number in range(30):
                await engine.publish(topic, Message(key=str(number), payload=number))

    run(publish("paused"))
    leader = view_leader(whole)
    supervisor, *_, view = whole.processes(leader)
    supervisor.suspend()
    view.suspend()
    try:
        wait_until(lambda: status(whole)["view"].get("leader") not in (None, leader), "another", 30)
        found = status(whole)
        assert all(node["alive"] for node in found["nodes"])
        assert all(part["leader"] for topic in found["topics"] for part in topic["partitions"])
        view_states = {node["name"]: node["view"]["state"] for node in found["nodes"]}
        assert view_states[leader] == "down"
        run(publish("paused"))
    finally:
        supervisor.resume()
        view.resume()
    wait_until(lambda: is_whole(status(whole)), "the view is whole again", 40)
    assert view_leader(whole) != leader


@pytest.mark.release
def test_the_cluster_works_while_the_view_fails_on_all_nodes(
    whole: RunningCluster, switch: Path
) -> None:
    switch.touch()
    wait_until(lambda: status(whole)["view"]["state"] == "down", "the view is down", 30)
    found = status(whole)
    assert all(node["alive"] for node in found["nodes"])
    assert found["view"]["why"]
    shown = whole.run("cluster", "status", "--bootstrap", whole.bootstrap)
    assert "Load figures and leases are not available" in shown

    async def publish() -> None:
        async with whole.engine() as engine:
            await engine.create_topic("broken", exist_ok=True)
            await engine.publish("broken", Message(payload=1))

    run(publish())
    whole.run("cluster", "restart", "node-2")  # a node also starts without the view
    assert all(node["alive"] for node in status(whole)["nodes"])
    switch.unlink()
    wait_until(lambda: is_whole(status(whole)), "the view is whole again", 60)


def test_a_lease_survives_the_loss_of_the_view_leader_and_passes_to_the_waiting_client(
    whole: RunningCluster,
) -> None:
    ttl = 300.0  # it does not end by itself, however long the election takes

    async def test() -> None:
        clients = [ClusterClient(whole.bootstrap.split(",")) for _ in range(2)]
        try:
            for client in clients:
                await client.connect(client.deadline(20))
            first, second = (Leases(client) for client in clients)
            async with await first.acquire("cdc/shop", ttl=ttl, holder="a", timeout=20) as held:
                with pytest.raises(LeaseHeld, match="a#"):
                    await second.acquire("cdc/shop", ttl=ttl, timeout=20)
                leader = await asyncio.to_thread(view_leader, whole)
                assert "cdc/shop" in await asyncio.to_thread(shown_leases, whole)
                await asyncio.to_thread(whole.run, "cluster", "kill", leader)
                taken = asyncio.create_task(wait_for(second, held))
                await held.renew(timeout=60)
                with pytest.raises(LeaseHeld, match="a#"):
                    await second.acquire("cdc/shop", ttl=ttl, timeout=60)
                assert held.is_valid
                assert not taken.done()
            lease = await taken
            assert lease.is_valid
            assert not held.is_valid
            assert lease.token > held.token
            await lease.release()
        finally:
            for client in clients:
                await client.close()

    async def wait_for(leases: Leases, held: Lease) -> Lease:
        lease = await leases.acquire("cdc/shop", ttl=ttl, holder="b", wait=True, timeout=60)
        assert not held.is_valid
        return lease

    run(test(), 120)


def shown_leases(nodes: RunningCluster) -> set[str]:
    return {lease["name"] for lease in status(nodes)["view"]["leases"]}


@pytest.mark.release
def test_a_taken_view_address_affects_only_that_node_s_view(whole: RunningCluster) -> None:
    endpoint = view_endpoint("127.0.0.1", whole.base_port + 300)
    whole.run("cluster", "kill", "node-3")
    with zmq.Context() as context, context.socket(zmq.ROUTER) as holder:
        wait_until(lambda: binds(holder, endpoint), "the address is free", 20)
        whole.run("cluster", "restart", "node-3")
        found = {node["name"]: node for node in status(whole)["nodes"]}
        assert found["node-3"]["alive"]
        wait_until(
            lambda: endpoint in str(status(whole)["nodes"][2]["view"]["why"]), "it is named", 20
        )
    wait_until(lambda: is_whole(status(whole)), "the view is whole again", 40)


def binds(socket: zmq.Socket[bytes], endpoint: str) -> bool:
    try:
        socket.bind(endpoint)
    except zmq.ZMQError:
        return False
    return True
