"""A shard finds the node that grants producer ids, wherever the controller is."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from aegis_cluster.broker.environment import Environment
from aegis_cluster.broker.network.transport import PeerKey
from aegis_cluster.broker.records.producer_ids import ProducerIds
from aegis_cluster.errors import NotLeader
from aegis_cluster.ids import NodeId, ShardId
from aegis_cluster.wire.protocol import Reply


class Links:
    """Links that are all up. Only one of them leads to the controller."""

    def __init__(self, keys: list[PeerKey], controller: PeerKey) -> None:
        self.keys = keys
        self.controller = controller

    def connected_peers(self) -> list[PeerKey]:
        return self.keys

    def ensure(self, *_: Any) -> None:
        """Does nothing, because every link is up."""

    def call(self, key: PeerKey, *_: Any, call: Any, now_ms: int, parts: Any) -> None:
        is_controller = key == self.controller
        reply = Reply(0, 0, 0, 0, [1_001, 1_000], [])
        call.done(reply if is_controller else NotLeader("It does not lead the metadata."))


def at(links: Links) -> Environment:
    """A shard that holds no replica of the metadata."""
    context: Any = SimpleNamespace(me=SimpleNamespace(node=9), shard=ShardId(1), peers=())
    anything: Any = SimpleNamespace()
    there: Any = links
    return Environment(
        context=context,
        store=anything,
        transport=anything,
        links=there,
        partitions={},
        registry=SimpleNamespace(register=lambda **_: None),  # type: ignore[arg-type]
        find_table=lambda: SimpleNamespace(nodes={}),  # type: ignore[arg-type,return-value]
        handle_locally=anything,
        now_ms=0,
    )


@pytest.mark.parametrize("links", [1, 2, 3, 4])
@pytest.mark.parametrize("others", [0, 1])
def test_every_link_is_tried_in_turn(links: int, others: int) -> None:
    """others: how many other `ProducerIds` ask at the same time."""
    keys = [PeerKey(NodeId(number), ShardId(0)) for number in range(1, links + 1)]
    for controller in keys:
        env = at(Links(keys, controller))
        askers = [ProducerIds(env) for _ in range(1 + others)]
        got: list[Any] = []
        for ids in askers:
            ids.take(1_000, got.append)
        for _ in range(links):
            for ids in askers:
                ids.tick()
        assert got == [1_001] * len(askers)
