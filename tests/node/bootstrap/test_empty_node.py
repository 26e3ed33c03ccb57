"""An empty node enters a cluster only durably, and only by an answer since the last roll call."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from unittest.mock import Mock

import pytest

from aegis_cluster.node.bootstrap import seeking
from aegis_cluster.node.bootstrap.empty_node import EmptyNode
from aegis_cluster.wire.descriptions import NodeInfo

FIRST = NodeInfo(1, "disk-1", "node-1", "127.0.0.1", 7100, 1, "")
SECOND = NodeInfo(2, "disk-2", "node-2", "127.0.0.1", 7200, 1, "")


def empty_node(me, store=lambda _: None):
    return EmptyNode(me, [], draw=lambda: "cluster", store=store)


def test_a_cluster_that_could_not_be_stored_is_not_announced():
    node = empty_node(FIRST, Mock(side_effect=[OSError("The disk is full."), None]))
    with pytest.raises(OSError, match="full"):
        node.create_cluster([FIRST, SECOND])
    assert node.status().cluster_id == ""
    assert node.create_cluster([FIRST, SECOND]).cluster_id == "cluster"


@pytest.mark.parametrize("has_roll_call", [False, True])
def test_an_answer_does_not_count_after_a_roll_call_has_overtaken_it(monkeypatch, has_roll_call):
    node = empty_node(SECOND)

    async def ask_all(*_):
        status = empty_node(FIRST).create_cluster([FIRST, SECOND])
        if has_roll_call:
            node.roll_call()
        return {"first": status}

    monkeypatch.setattr(seeking, "ask_all", ask_all)
    asyncio.run(seeking.ClusterDiscovery(node, [], lambda _: None)._try_once(None))
    assert (node.entry is None) == has_roll_call


@pytest.mark.parametrize("difference", [{"incarnation": "new disk"}, {"base_port": 7300}])
def test_an_initial_member_is_known_by_its_disk_and_its_address(difference):
    node = empty_node(replace(SECOND, **difference))
    assert not node.try_join(empty_node(FIRST).create_cluster([FIRST, SECOND]), node.roll_calls)
    assert node.entry is None
