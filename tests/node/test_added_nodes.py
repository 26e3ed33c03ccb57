"""The files and directories of nodes that were added, have moved, or were removed."""

import shutil

import pytest

from aegis_cluster.cluster.address_book import AddressBook
from aegis_cluster.errors import ConfigError
from aegis_cluster.node.directory import adding
from aegis_cluster.node.directory.address_file import read_address_book, write_address_book
from aegis_cluster.node.directory.format_plan import format_nodes
from aegis_cluster.node.directory.identity import Identity, load_identity, with_stored_node_id
from aegis_cluster.node.local_cluster.local_keys import write_node_key
from aegis_cluster.node.local_cluster.node_files import (
    ClusterOptions,
    added_node,
    ensure_nodes,
    load_nodes,
    write,
)
from aegis_cluster.node.local_cluster.port_changes import moves_for
from aegis_cluster.node.node_security import node_keys
from aegis_cluster.node_config import load_node_config
from aegis_cluster.storage.files.disk import RealDisk


def formatted(directory, nodes):
    return format_nodes(RealDisk(), [node.config for node in nodes], str(directory / "plan"))


def grown(directory, **wanted):
    """Return three nodes that have run, and a fourth."""
    nodes = ensure_nodes(directory, ClusterOptions(nodes=3, **wanted))
    cluster_id = formatted(directory, nodes)[0].cluster_id
    for _, config in nodes:
        write_address_book(RealDisk(), config.data, AddressBook(config.name, config.others, {}))
    change = added_node(nodes, 4, {"rack": "b"})
    write_node_key(change.node.config, [node.config for node in nodes])
    adding.prepare(change.node.config, Identity(cluster_id, 4, "fourth", ()), [])
    write([change])
    return load_nodes(directory)


def remove(nodes, *ids):
    config = nodes[-1].config
    write_address_book(RealDisk(), config.data, AddressBook(config.name, (), {}, removed=ids))


def test_an_added_node_is_like_the_others_and_has_its_own_ports_and_key(tmp_path):
    first, _, last, new = (node.config for node in grown(tmp_path, secure=True, kafka=True))
    assert (new.name, new.node_id, new.base_port, new.rack) == ("node-4", 4, 7400, "b")
    assert new.kafka.port == last.kafka.port + 1
    assert node_keys(first).peer(node_keys(new).own.public) == "node-4"


def test_removed_nodes_are_forgotten_with_their_files_or_without(tmp_path):
    nodes = grown(tmp_path)
    remove(nodes, 1, 2)
    nodes[0].file.unlink()
    assert [node.name for node in load_nodes(tmp_path)] == ["node-3", "node-4"]
    assert len(load_nodes(tmp_path, with_removed=True)) == 3


def test_the_line_of_a_removed_node_may_be_deleted(tmp_path):
    file = grown(tmp_path)[2].file
    file.write_text(file.read_text().replace('"127.0.0.1:7100", ', ""))
    config = with_stored_node_id(load_node_config(file))
    assert config.node_id == load_identity(RealDisk(), config).node == 3
    assert config.numbered_peers == ()


def test_an_added_node_whose_directory_is_lost_keeps_its_id(tmp_path):
    shutil.rmtree(grown(tmp_path)[3].config.data)
    identity = formatted(tmp_path, load_nodes(tmp_path))[3]
    assert identity.node == 4
    assert identity.incarnation != "fourth"


def test_an_added_node_founds_no_cluster(tmp_path):
    grown(tmp_path)
    shutil.rmtree(tmp_path / "data")
    with pytest.raises(
        ConfigError, match="node-4 was added to a cluster and cannot initialize one"
    ):
        formatted(tmp_path, load_nodes(tmp_path))


def test_a_grown_cluster_moves_to_other_ports_and_keeps_its_ids(tmp_path):
    remove(grown(tmp_path), 1)
    write(moves_for(load_nodes(tmp_path), ClusterOptions(base_port=8000)))
    configs = [node.config for node in load_nodes(tmp_path)]
    assert [(c.node_id, c.base_port) for c in configs] == [(2, 8200), (3, 8300), (4, 8400)]
    assert all(other.base_port > 8000 for config in configs for other in config.others)


def test_a_damaged_file_of_addresses_counts_as_none(tmp_path):
    data = grown(tmp_path)[3].config.data
    assert read_address_book(data).nodes == {4: ("127.0.0.1", 7400)}
    (data / "addresses").write_bytes(b"damaged")
    assert read_address_book(data) is None
