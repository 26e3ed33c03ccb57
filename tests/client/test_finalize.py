"""A client finalizes a cluster, or gets an error that names the node that prevents it."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from aegis_cluster import versions
from aegis_cluster.client.admin import status
from aegis_cluster.client.connection.cluster import ClusterClient
from aegis_cluster.errors import NotReady, UnsupportedVersion
from aegis_cluster.ids import NodeId
from aegis_cluster.wire.descriptions import NodeInfo, node_to_fields
from aegis_cluster.wire.protocol import Api
from tests.client.fake_node import FakeNode, fake_node, run


def of_release(node: FakeNode, release: int) -> None:
    """Make the node report this release of the cluster in its metadata."""
    node.release = release


def status_of_node(_) -> list:
    return [{}, [], [], []]


def test_finalize_returns_the_new_release_of_the_cluster() -> None:
    async def test() -> None:
        async with fake_node() as node:

            def decide(request) -> list[int]:
                of_release(node, versions.NEWEST)
                return [1, ""]

            of_release(node, versions.FIRST)
            node.answers[Api.STATUS] = status_of_node
            node.answers[Api.FINALIZE] = decide
            assert await status.finalize(node.endpoint, 10) == versions.name_of(versions.NEWEST)

    run(test())


def test_finalize_is_refused_while_a_controller_of_the_last_release_would_call_it_done() -> None:
    async def test() -> None:
        async with fake_node() as old, fake_node() as new:
            program = f"{versions.name_of(versions.PREVIOUS)}.0"
            old.answers[Api.HELLO] = lambda asked: [
                *new.hello(asked)[:7],
                versions.PREVIOUS,
                program,
            ]
            old.answers[Api.STATUS] = status_of_node
            old.answers[Api.FINALIZE] = lambda _: [1, ""]
            second = NodeInfo(NodeId(2), "two", "node-2", "127.0.0.1", new.base_port, 1, "boot")

            def with_both(request) -> list:
                found = old.metadata(request)
                found[3].append(node_to_fields(second))
                return found

            of_release(old, versions.PREVIOUS)
            old.answers[Api.METADATA] = with_both
            with pytest.raises(UnsupportedVersion, match=f"node-1 runs aegis-cluster {program}"):
                await status.finalize(old.endpoint, 30)
            assert old.count(Api.FINALIZE) == 0

    run(test())


@pytest.mark.parametrize(
    ("finalized", "programs", "way_back"),
    [
        (1, ["0.1.0"], None),
        (1, ["0.2.0.dev0", "0.3.0"], "0.1"),
        (2, ["0.2.0.dev0"], None),
        (2, ["0.2.0.dev0", "0.3.0"], "0.2"),
        (3, ["0.3.0"], None),
        (versions.NEWEST, [versions.PROGRAM, "9.9.0"], versions.name_of(versions.NEWEST)),
    ],
)
def test_there_is_a_way_back_while_a_node_is_ahead_of_its_cluster(finalized, programs, way_back):
    nodes = {
        program: [SimpleNamespace(identity={"program": program}), None] for program in programs
    }
    assert status._release(finalized, SimpleNamespace(nodes=nodes))["way_back"] == way_back


def test_finalize_waits_for_a_silent_node_and_then_names_it() -> None:
    async def test() -> None:
        async with fake_node() as node:
            node.answers[Api.STATUS] = status_of_node
            node.answers[Api.FINALIZE] = lambda _: [1, "node-3 does not answer"]
            with pytest.raises(NotReady, match="node-3 does not answer"):
                await status.finalize(node.endpoint, 1.5)
            assert node.count(Api.FINALIZE) > 1

    run(test())


def test_a_client_refuses_a_cluster_that_was_never_finalized_but_can_finalize_it() -> None:
    async def test() -> None:
        async with fake_node() as node:
            of_release(node, versions.FLOOR - 1)
            cluster = ClusterClient([node.endpoint])
            try:
                with pytest.raises(UnsupportedVersion, match="Run `aegis cluster finalize`"):
                    await cluster.connect(cluster.deadline(10))
                node.answers[Api.STATUS] = status_of_node
                node.answers[Api.FINALIZE] = lambda _: of_release(node, versions.FLOOR) or [1, ""]
                await status.finalize(node.endpoint, 10)
                await cluster.connect(cluster.deadline(10))
            finally:
                await cluster.close()

    run(test())


NEW = versions.FormatFeature("requests", "something new", versions.NEWEST)


@pytest.mark.parametrize(("finalizes", "may"), [(True, True), (False, False)])
def test_a_client_that_needs_a_new_format_finalizes_a_single_node(finalizes, may) -> None:
    async def test() -> None:
        async with fake_node() as node:

            def decide(request) -> list[int]:
                assert request.fields == [str(NEW)]
                of_release(node, versions.NEWEST if finalizes else versions.PREVIOUS)
                return [1, ""]

            of_release(node, versions.PREVIOUS)
            node.answers[Api.STATUS] = status_of_node
            node.answers[Api.FINALIZE] = decide
            cluster = ClusterClient([node.endpoint])
            try:
                await cluster.connect(cluster.deadline(10))
                ignored = NEW._replace(is_passed_over=True)
                assert await cluster.supports_feature(ignored, cluster.deadline(10))
                assert node.count(Api.FINALIZE) == 0
                assert await cluster.supports_feature(NEW, cluster.deadline(10)) is may
            finally:
                await cluster.close()

    run(test())
