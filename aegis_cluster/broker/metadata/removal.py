"""Ends a shard whose node was removed from its cluster.

The idea: a running node reads its removal in the metadata, and goes on for a moment, in which idle
clients learn of the other nodes from it. A node that was down is informed by the first node that it
greets.

The rule it protects: a removed node takes no part in its cluster again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aegis_cluster.cluster.controller import removed_node_error
from aegis_cluster.errors import WrongCluster

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.metadata.known import Metadata
    from aegis_cluster.errors import AegisError

FAREWELL_MS: Final = 11_000
"""A time longer than the time after which an idle client asks for the nodes again."""


class NodeRemoved(Exception):
    """The shard's process has to end for good.

    has_served: it was removed while it ran.
    """

    def __init__(self, why: str, *, has_served: bool) -> None:
        super().__init__(why)
        self.has_served = has_served


class NodeRemovalWatch:
    """Ends a shard whose node was removed, by raising `NodeRemoved` from a tick."""

    def __init__(self, env: Environment, metadata: Metadata) -> None:
        self._env = env
        self._metadata = metadata
        self._has_served = False
        self._why = ""
        self._end_ms = 0
        env.registry.register(follow=self.tick)

    def refused(self, error: AegisError) -> None:
        """Handle another node's refusal of our greeting."""
        if (
            isinstance(error, WrongCluster)
            and error.details.get("removed") == self._env.own_peer_key.node
        ):
            self._why = self._why or str(error)

    def tick(self) -> None:
        env = self._env
        info = env.metadata.removed.get(env.own_peer_key.node)
        if info is None:
            self._has_served = self._metadata.is_fresh
        elif not self._why:
            self._why = str(removed_node_error(info))
            self._end_ms = env.now_ms + FAREWELL_MS if self._has_served else 0
        if self._why and env.now_ms >= self._end_ms:
            raise NodeRemoved(self._why, has_served=self._has_served)
