"""A node gets an id of its own, and finds the others by what it has stored."""

from dataclasses import replace

import pytest

from aegis_cluster.cluster.address_book import AddressBook, at_start
from aegis_cluster.cluster.joining import admitted
from aegis_cluster.cluster.metadata import RegisterNode, RemoveNode
from aegis_cluster.config import NodeAddress
from aegis_cluster.errors import ConfigError
from tests.cluster.test_controller import node
from tests.cluster.test_internal_logs import do, finalized

NEW = replace(node(9), node=1, name="new", boot_id="")


def id_of(table, wanted, *, replaces=False, running=(1, 2), reserved=()):
    return admitted(table, wanted, replaces=replaces, running=running, reserved=reserved).node


def test_an_id_is_never_used_again():
    assert id_of(do(finalized(3), RemoveNode(3)), NEW) == 4
    assert id_of(finalized(3), NEW, reserved=[5]) == 6, "a founder may not have started yet"


def test_a_repeat_gets_the_same_id():
    table = do(finalized(3), RegisterNode(replace(NEW, node=4)))
    assert id_of(table, replace(NEW, incarnation="again")) == 4


def test_a_successor_gets_the_id_of_its_name():
    assert id_of(finalized(3), replace(NEW, name="node-3"), replaces=True) == 3


@pytest.mark.parametrize(
    ("changes", "replaces", "says"),
    [
        ({"name": "node-3"}, False, "say --replace"),
        ({"name": "node-2"}, True, "stop it first"),
        ({}, True, "no node new to replace"),
        ({"base_port": 7202}, False, "node-2 has the ports"),
        ({"base_port": 7090, "shards": 2}, False, "node-1 has the ports"),
    ],
)
def test_a_node_that_would_disturb_another_is_refused(changes, replaces, says):
    with pytest.raises(ConfigError, match=says):
        id_of(finalized(3), replace(NEW, **changes), replaces=replaces)


def test_a_node_that_other_machines_cannot_reach_is_refused():
    table = do(finalized(0), RegisterNode(replace(node(1), host="node-1.example")))
    with pytest.raises(ConfigError, match="Set `host`"):
        id_of(table, NEW)


def at(*ports):
    return tuple(NodeAddress("127.0.0.1", port) for port in ports)


STORED = AddressBook("node-1", at(20, 30), dict(enumerate(at(10, 20, 31, 40), start=1)))


def started(stored, *ports):
    peers = at(*ports)
    book = at_start(stored, me=1, name="node-1", address=peers[0], peers=peers, join=())
    return [address and address.base_port for _, address in sorted(book.nodes.items())]


def test_stored_addresses_count_before_those_of_the_file():
    assert started(None, 10, 20, 30) == [10, 20, 30]
    assert started(STORED, 10, 20, 30) == [10, 20, 31, 40]
    assert started(STORED, 11, 20, 30) == [11, 20, 31, 40], "only this node has moved"


def test_a_copy_with_new_addresses_forgets_all_old_ones():
    assert started(STORED, 12, 22, 32) == [12, 22, 32, None]
