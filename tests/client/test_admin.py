"""`cluster_status` combines the answers of several nodes."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster.client.admin.status import cluster_status
from aegis_cluster.ids import NodeId
from aegis_cluster.wire.descriptions import NodeInfo, node_to_fields
from aegis_cluster.wire.protocol import Api
from tests.client.fake_node import FakeNode, fake_node, mute, run, topic_info, until
from tests.ports import free_ports

if TYPE_CHECKING:
    from aegis_cluster.wire.protocol import Request


def test_status_shows_a_topic_that_the_first_node_does_not_know() -> None:
    async def main() -> None:
        async with fake_node() as lags, fake_node(topic_info("new")) as knows:
            nodes = [
                node_to_fields(
                    NodeInfo(NodeId(n), "boot", f"node-{n}", "127.0.0.1", node.base_port, 1, "boot")
                )
                for n, node in enumerate((lags, knows), start=1)
            ]

            def answers(node: FakeNode, index: int) -> None:
                def metadata(request: Request) -> list[Any]:
                    cluster_id, _, controller, _, *rest = node.metadata(request)
                    return [cluster_id, index, controller, nodes, *rest]

                node.answers[Api.METADATA] = metadata
                node.answers[Api.STATUS] = lambda _: [{"program": "0.8.0"}, [], [], []]
                node.answers[Api.CLUSTER_VIEW] = lambda _: [{}]

            answers(lags, 1)
            answers(knows, 2)
            status = await cluster_status(lags.endpoint, 5.0)
            assert [topic["name"] for topic in status["topics"]] == ["new"]

    run(main())


def test_a_cancelled_status_call_leaves_no_tasks_behind() -> None:
    """After Ctrl-C, Python would print a traceback for each task that is left."""

    async def main() -> None:
        async with fake_node() as node:
            away = NodeInfo(
                NodeId(2), "two", "node-2", "127.0.0.1", free_ports(2)[0] - 1, 1, "boot"
            )

            def metadata(request: Request) -> list[Any]:
                cluster_id, index, controller, nodes, *rest = node.metadata(request)
                return [cluster_id, index, controller, [*nodes, node_to_fields(away)], *rest]

            node.answers |= {Api.METADATA: metadata, Api.STATUS: mute, Api.CLUSTER_VIEW: mute}
            asking = asyncio.create_task(cluster_status(node.endpoint, 30.0))
            await until(lambda: node.count(Api.CLUSTER_VIEW) > 0)
            asking.cancel()
            with pytest.raises(asyncio.CancelledError):
                await asking
            left = [str(task.get_coro()) for task in asyncio.all_tasks()]
            assert not [
                remaining
                for remaining in left
                if "ask_view" in remaining or "_ask_node" in remaining
            ]

    run(main())
