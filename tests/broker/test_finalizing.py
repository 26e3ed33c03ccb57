"""An operator finalizes an upgrade once all nodes run the new release. There is no way back."""

from __future__ import annotations

import logging

import pytest

from aegis_cluster import versions
from aegis_cluster.errors import UnsupportedVersion
from aegis_cluster.wire.protocol import Api
from tests.broker.harness import Client, Cluster


def upgraded(**options) -> Cluster:
    """Starts nodes of the new release on data of the previous one."""
    cluster = Cluster(**options)
    cluster.registered()
    return cluster


def releases(cluster: Cluster) -> set[int]:
    return {host.alive.finalizing.release for host in cluster.alive}


def finalize(cluster: Cluster) -> None:
    client = Client(cluster, cluster.elect())
    # The request is repeated, as clients do, because links to all processes are only now opened.
    cluster.until(lambda: not client.ask(Api.FINALIZE, [""]).fields[1], "it is finalized")
    cluster.until(lambda: releases(cluster) == {versions.NEWEST}, "everybody knows of it")


def test_an_upgraded_cluster_is_finalized_on_request() -> None:
    cluster = upgraded(shards=2)
    cluster.tick(50)
    assert releases(cluster) == {versions.PREVIOUS}
    client = Client(cluster, cluster.elect())
    assert client.ask(Api.METADATA, [0, None]).fields[5] == versions.PREVIOUS
    finalize(cluster)
    cluster.until(
        lambda: all(cluster.host(node).finalized == versions.NEWEST for node in (1, 2, 3)),
        "every first shard has noted it on its disk",
    )
    assert client.ask(Api.METADATA, [0, None]).fields[5] == versions.NEWEST
    assert client.ask(Api.STATUS).fields[0]["release"] == versions.NEWEST
    finalize(cluster)  # a repeat changes nothing


def test_finalizing_names_a_node_that_does_not_answer() -> None:
    cluster = upgraded()
    cluster.elect()
    down = next(node for node in (1, 2, 3) if cluster.host(node) is not cluster.elect())
    cluster.kill(cluster.host(down))
    _, why = Client(cluster, cluster.elect()).ask(Api.FINALIZE, [""]).fields
    assert f"node-{down} does not answer" in why
    cluster.host(down).start()
    cluster.registered()
    cluster.tick(20)
    finalize(cluster)


def test_a_cluster_can_be_finalized_once_a_lost_node_is_replaced_by_an_empty_one() -> None:
    cluster = upgraded()
    lost = next(host for host in cluster.alive if host is not cluster.elect())
    cluster.kill(lost)
    node = lost.key.node
    _, why = Client(cluster, cluster.elect()).ask(Api.FINALIZE, [""]).fields
    assert f"start a new node-{node} with an empty data directory" in why
    cluster.wipe(node)
    lost.start()
    cluster.until(
        lambda: cluster.elect().alive.table.nodes[node].member == cluster.member(node),
        "the new one has its place",
    )
    finalize(cluster)


def test_a_node_of_the_old_release_prevents_finalizing_and_is_refused_afterwards(caplog) -> None:
    runs = f"runs aegis-cluster {versions.name_of(versions.PREVIOUS)}.0"
    cluster = upgraded()
    old = next(host for host in cluster.alive if host is not cluster.elect())
    cluster.kill(old)
    old.older = versions.PREVIOUS
    old.start()
    cluster.registered()
    cluster.tick(20)
    error = Client(cluster, cluster.elect()).refusal(Api.FINALIZE, [""])
    assert isinstance(error, UnsupportedVersion)
    assert f"node-{old.key.node} {runs}" in str(error)
    assert releases(cluster) == {versions.PREVIOUS}

    cluster.kill(old)
    old.older = 0
    old.start()
    cluster.registered()
    cluster.tick(20)
    finalize(cluster)
    cluster.kill(old)
    old.older = versions.PREVIOUS
    with caplog.at_level(logging.WARNING):
        old.start()
        cluster.tick(50)
    assert not old.alive.links.connected_peers()
    said = f"Node {old.key.node} {runs}, and this cluster is finalized at release"
    assert said in caplog.text


def test_a_node_that_is_two_releases_behind_gets_no_link_and_is_notified_both_ways(caplog) -> None:
    cluster = upgraded()
    old = next(host for host in cluster.alive if host is not cluster.elect())
    cluster.kill(old)
    old.older = versions.PREVIOUS - 1
    with caplog.at_level(logging.WARNING):
        old.start()
        cluster.tick(50)
    assert not old.alive.links.connected_peers()
    assert "Stop all nodes and start them with" in caplog.text
    assert "to upgrade one node at a time, go through release" in caplog.text


def test_a_new_cluster_is_finalized_from_the_start() -> None:
    cluster = Cluster(start=False)
    for host in cluster.hosts.values():
        host.finalized = versions.NEWEST
        host.start()

    def tables() -> list:
        return [host.alive.table for host in cluster.alive]

    def is_founded() -> bool:
        assert all(table.release == versions.NEWEST for table in tables() if table.nodes)
        return all(len(table.nodes) == 3 for table in tables())

    cluster.until(is_founded, "no table has a node before it has the release")


def test_a_snapshot_of_the_metadata_keeps_the_release() -> None:
    cluster = upgraded()
    finalize(cluster)
    state = cluster.elect().partition(0).state
    again = type(state)(type(state.state_machine)())
    loader = again.loader()
    for chunk in state.slices():
        loader.add(chunk)
    loader.finish()
    assert again.state_machine.table.release == versions.NEWEST
    assert list(again.slices()) == list(state.slices())


NEW = versions.FormatFeature("requests", "something new", versions.NEWEST)


@pytest.mark.parametrize(
    ("nodes", "wanted", "release"),
    [
        (1, str(NEW), versions.NEWEST),
        (1, "what a client of the previous release names", versions.PREVIOUS),
        (3, str(NEW), versions.PREVIOUS),
    ],
)
def test_a_client_finalizes_a_single_node_as_far_as_it_needs_but_no_cluster(
    nodes, wanted, release, monkeypatch
) -> None:
    monkeypatch.setattr(versions, "FORMAT_FEATURES", (NEW,))
    cluster = upgraded(nodes=nodes)
    client = Client(cluster, cluster.elect())
    cluster.until(lambda: not client.ask(Api.FINALIZE, [wanted]).fields[1], "an answer")
    assert releases(cluster) == {release}
    finalize(cluster)
