"""Asks the shards of an HTTP gateway's own node for their status.

No metadata and no other node is needed. The `ShardHeartbeats` is shared memory that shows whether a
shard's event loop has stalled.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, NamedTuple

from aegis_cluster.client.admin.status import ask_shard

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.ids import NodeId
    from aegis_cluster.network.shard_board import ShardHeartbeats
    from aegis_cluster.wire.messages.records import Status


class OwnNode(NamedTuple):
    """The node of a gateway.

    shards: their control endpoints.
    certificate: the file with the certificate of its gateways; "": it has none.
    """

    id: NodeId
    shards: tuple[str, ...]
    board: ShardHeartbeats | None = None
    certificate: str = ""

    def stuck_ms(self) -> list[int]:
        """For how long each shard is stuck; 0 for one that is not."""
        board = self.board
        return [board.stuck_ms(number) if board else 0 for number in range(len(self.shards))]

    async def status(
        self, cluster: ClusterClient, deadline: float, *, brief: bool = False
    ) -> list[Status | None]:
        """The status of every shard; None for one that does not answer.

        brief: without replicas.
        """
        logs = () if brief else None

        async def ask(shard: str, stuck_ms: int) -> Status | None:
            return None if stuck_ms else await ask_shard(cluster, shard, deadline, logs)

        return await asyncio.gather(*map(ask, self.shards, self.stuck_ms(), strict=False))
