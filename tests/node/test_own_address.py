"""A node keeps its name, and waits for its address."""

from __future__ import annotations

import socket
from dataclasses import replace

import pytest

from aegis_cluster import node_config as settings
from aegis_cluster import versions
from aegis_cluster.errors import ConfigError
from aegis_cluster.node import own_address
from aegis_cluster.node.directory.adding import described
from aegis_cluster.node.directory.entering import enter_cluster, own_incarnation
from aegis_cluster.node.directory.identity import with_stored_node_id
from aegis_cluster.node_config import own_node_config
from aegis_cluster.storage.files.disk import RealDisk


@pytest.fixture
def names(monkeypatch):
    """The only names that resolve, with their addresses."""
    known = {"mq-1.test": "127.0.0.1", "mq-2.test": "127.0.0.2"}
    real = socket.getaddrinfo

    def look_up(host, *arguments, **options):
        options["flags"] = socket.AI_NUMERICHOST
        return real(known.get(host, host), *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    monkeypatch.setattr(settings, "is_this_machine", lambda host: known.get(host) == "127.0.0.1")
    return known


@pytest.fixture
def member(names, tmp_path, monkeypatch):
    """The directory of mq-1, which is node 7, and its settings in the environment."""
    monkeypatch.setenv("AEGIS_DATA", str(tmp_path))
    monkeypatch.setenv("AEGIS_PEERS", "mq-1.test,mq-2.test")
    monkeypatch.setenv("AEGIS_SECRET", "s" * 16)
    config = own_node_config(None)
    own_incarnation(RealDisk(), str(tmp_path), lambda: "disk")
    me = replace(described(config), node=7, incarnation="disk")
    enter_cluster(RealDisk(), tmp_path, config.others, "shop", versions.NEWEST, me, [], False)


def moved(monkeypatch):
    monkeypatch.setenv("AEGIS_HOST", "127.0.0.9")
    monkeypatch.setenv("AEGIS_PEERS", "127.0.0.9,mq-2.test")
    return with_stored_node_id(own_node_config(None))


@pytest.mark.usefixtures("member")
def test_a_node_without_a_name_keeps_its_name_and_id_at_a_new_address(monkeypatch):
    config = moved(monkeypatch)
    assert (config.name, config.node_id, config.host) == ("mq-1", 7, "127.0.0.9")
    own_address.require_no_original(config, lambda *_: None, is_named=False)
    own_address.require_no_original(config, lambda *_: 8, is_named=False)


@pytest.mark.usefixtures("member")
def test_a_copy_stays_refused_while_its_original_restarts(monkeypatch):
    config = moved(monkeypatch)
    for answer in (7, None):
        with pytest.raises(ConfigError, match=r"is a copy of mq-1, .* at mq-1\.test"):
            own_address.require_no_original(config, lambda *_, node=answer: node, is_named=False)


@pytest.mark.usefixtures("member")
@pytest.mark.parametrize("missing", [["mq-1.test"], ["mq-1.test", "mq-2.test"]])
def test_a_node_waits_until_its_name_resolves(names, missing, monkeypatch):
    withheld = {name: names.pop(name) for name in missing}
    reports = []

    def report(text):
        reports.append(text)
        names.update(withheld)

    monkeypatch.setattr(own_address, "RETRY_S", 0)
    assert own_address.config_with_address(None, report).host == "mq-1.test"
    assert [text.partition(".")[0] for text in reports] == ["This node waits for the network"]


@pytest.mark.usefixtures("member")
def test_a_wrong_setting_is_not_waited_for(monkeypatch):
    monkeypatch.setenv("AEGIS_SHARDS", "many")
    with pytest.raises(ConfigError, match="AEGIS_SHARDS"):
        own_address.config_with_address(None, pytest.fail)


@pytest.mark.usefixtures("member")
@pytest.mark.parametrize(("peer", "bind"), [("192.0.2.2", "0.0.0.0"), ("2001:db8::2", "::")])
def test_a_node_listens_in_the_family_of_its_peers(names, peer, bind):
    names["mq-2.test"] = peer
    assert own_node_config(None).bind == bind
