"""An application's directory becomes the first node of a cluster, or is left as it is."""

from unittest.mock import AsyncMock

import pytest

from aegis_cluster.cli.app import run
from aegis_cluster.client.admin import replication
from aegis_cluster.cluster.address_book import AddressBook
from aegis_cluster.errors import ConfigError, RequestTimeout
from aegis_cluster.node.directory.address_file import write_address_book
from aegis_cluster.node.directory.identity import cluster_id_in, write_identity
from aegis_cluster.node.in_process import new_identity
from aegis_cluster.node.local_cluster.control import LocalCluster
from aegis_cluster.node.local_cluster.node_files import added_node, load_nodes
from aegis_cluster.storage.files.disk import RealDisk, RealLock
from aegis_cluster.sync import StreamingEngine
from chaos.application.cluster import Cluster

replicate_all = replication.replicate_all


@pytest.fixture
def up(tmp_path, monkeypatch, capsys):
    """Runs `aegis cluster up` without starting a node, for what it says."""
    monkeypatch.chdir(tmp_path)
    for step in ("_require_ports", "_start_and_wait"):
        monkeypatch.setattr(LocalCluster, step, lambda *_: None)
    monkeypatch.setattr("aegis_cluster.node.local_cluster.discovery._is_stopped", lambda _: False)
    for step in ("replicate_all", "spread_leaders"):
        monkeypatch.setattr(replication, step, AsyncMock())

    def command(*options, code=0):
        assert run(["cluster", "up", *options]) == code
        return capsys.readouterr().err

    return command


def application(path):
    write_identity(RealDisk(), str(path), new_identity())
    return path


@pytest.mark.parametrize("name", ["data", 'the "shöp"', "data/log", "data/node-1"])
def test_the_directory_stays_and_the_other_nodes_are_outside_of_it(tmp_path, up, name):
    cluster_id = cluster_id_in(source := application(tmp_path / name))
    for _ in range(2):
        assert "AEGIS_BOOTSTRAP=tcp://" in up("--from", name)
    nodes = load_nodes(tmp_path)
    assert [cluster_id_in(node.config.data) for node in nodes] == [cluster_id] * 3
    first, *others = (
        node.config.data.resolve() for node in (*nodes, added_node(nodes, 4, {}).node)
    )
    assert first == source
    assert not any(data.is_relative_to(source) for data in others)


def test_any_later_up_finishes_the_replication_once(tmp_path, up):
    application(tmp_path / "data")
    replication.replicate_all.side_effect = [KeyboardInterrupt, None]
    assert "Not all data is replicated" in up("--from", "data", code=130)
    assert "3 replicas in sync" in up()
    assert up() == ""


@pytest.mark.parametrize("name", ["lock", "shared/users"])
def test_a_directory_in_use_is_rejected(tmp_path, up, name):
    (application(tmp_path / "data") / "shared").mkdir()
    lock = RealLock.open(f"data/{name}")
    assert lock.acquire(shared=True)
    assert "is in use by" in up("--from", "data", code=1)
    lock.release()
    assert [path.name for path in tmp_path.iterdir()] == ["data"]


def test_an_empty_cluster_names_the_data_beside_it_and_does_not_mix_with_it(tmp_path, up):
    application(tmp_path / "log")
    assert "does not have the data in ./log" in up()
    assert "belongs to another cluster" in up("--from", "log", code=2)


def test_only_a_whole_application_is_taken(tmp_path, up):
    assert "holds no engine's data" in up("--from", ".", code=2)
    part = application(tmp_path / "part")
    write_address_book(RealDisk(), part, AddressBook("node-1", (), {1: None, 2: None}))
    assert "one node of a larger cluster" in up("--from", "part", code=2)
    assert not (tmp_path / "nodes").exists()
    with pytest.raises(ConfigError, match="cannot be opened alone"):
        StreamingEngine.connect(part).start()


def test_replication_waits_for_every_node_and_then_the_first_can_be_lost():
    cluster, reported = Cluster(), []

    def replicate():
        cluster.run(replicate_all(cluster.engine.cluster, 3, 10, lambda *now: reported.append(now)))

    with cluster.running(seed=1, nodes=1):
        cluster.aegis("topic create orders")
        cluster.run(cluster.engine.publish("orders", "now"))
        cluster.run(cluster.engine.publish("orders", "later", delay="1h"))
        cluster.add_node()
        cluster.add_node()
        cluster.until("all have joined", cluster.is_whole)
        cluster.nodes[2].kill()
        with pytest.raises(RequestTimeout, match="waits for node-3, which does not answer"):
            replicate()
        assert 0 < reported[-1][0] < reported[-1][1]
        cluster.nodes[2].start()
        replicate()
        cluster.nodes[0].destroy("it is lost")
        assert cluster.payloads("orders") == ["now"]
        assert len(cluster.run(cluster.engine.list_delayed("orders"))) == 1
