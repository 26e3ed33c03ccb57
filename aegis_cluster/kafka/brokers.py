"""The addresses at which Kafka's clients reach the nodes.

The idea: each node announces the address of its gateway in the cluster view, and a gateway asks its
own node for them. A node without a gateway is no broker. What it leads is then served by another
gateway, its *stand-in*, which forwards requests as any client of the cluster does. All gateways
choose the same one, so a client that asks another gateway is not sent back and forth.

The rules it protects: every node that leads something has a broker that clients can connect to. And
a gateway names the other brokers also before its node has a view, because a client forgets all
addresses that an answer lacks.
"""

from __future__ import annotations

import asyncio
from functools import partial
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.client.connection.first_answer import first_answer
from aegis_cluster.errors import AegisError, NotReady
from aegis_cluster.ids import NodeId
from aegis_cluster.wire.messages.records import AskView

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from aegis_cluster.client.connection.cluster import ClusterClient

FIRST_LISTENER: Final = ""
"""The name of the listener at the address `kafka` of a node's file."""
FRESH_S: Final = 1.0
"""Seconds for which the addresses are used without asking again."""
ASK_S: Final = 0.5
"""The longest wait for the node's answer. Without one, the last known addresses stay valid."""
FIRST_VIEW_S: Final = 3.0
"""How long a new gateway waits for the view of any node, before it names only itself."""
AGAIN_S: Final = 0.1


class Broker(NamedTuple):
    """A node with a gateway, and the address of that. others: those of its other listeners."""

    node: NodeId
    host: str
    port: int
    others: Mapping[str, Sequence[Any]] = MappingProxyType({})

    def reached_by(self, listener: str) -> tuple[NodeId, str, int] | None:
        """The node, host and port for a client that has come through a listener; None if this
        broker has none of that name."""
        if listener == FIRST_LISTENER:
            return self.node, self.host, self.port
        address = self.others.get(listener)
        return None if address is None else (self.node, address[0], address[1])


class Brokers:
    """The brokers of the cluster, as this gateway's node knows them."""

    def __init__(
        self, own: Broker, cluster: ClusterClient, endpoint: str, others: Sequence[str] = ()
    ) -> None:
        """own: this gateway. endpoint: the control endpoint of its node; others: of the rest."""
        self._others = others
        self._has_view = False
        self._waits_until = cluster.now() + FIRST_VIEW_S
        self._own = own
        self._cluster = cluster
        self.endpoint = endpoint
        self._known = {own.node: own}
        self._down: set[NodeId] = set()
        self._fresh_until = 0.0
        self._renewing: asyncio.Task[None] | None = None

    def all(self) -> list[Broker]:
        """Return all brokers, by node. The own one is always among them."""
        return sorted(self._known.values())

    def reached_by(self, listener: str) -> list[tuple[NodeId, str, int]]:
        """Return the brokers that a client of this listener is told of."""
        return [address for broker in self.all() if (address := broker.reached_by(listener))]

    def of(self, leader: NodeId) -> Broker:
        """Return the broker that serves what this node leads."""
        found = self._known.get(leader)
        if found is not None:
            return found
        brokers = self.all()
        return brokers[leader % len(brokers)]

    def is_down(self, node: NodeId) -> bool:
        """Whether the cluster view says that this node is down."""
        return node in self._down

    def take(self, view: Mapping[str, Any]) -> None:
        """Use a node's copy of the cluster view. While the view is down, keep what is known; its
        last addresses are only better than none."""
        is_up = view.get("state") == "up"
        if not is_up and (self._has_view or not view.get("nodes")):
            return
        self._has_view = is_up
        known = {self._own.node: self._own}
        for said in view["nodes"]:
            if said["up"] and said.get("kafka"):
                (host, port), others = said["kafka"], said.get("kafka_listeners", {})
                known.setdefault(said["node"], Broker(NodeId(said["node"]), host, port, others))
        self._known = known
        self._down = {said["node"] for said in view["nodes"] if not said["up"]} - {self._own.node}

    async def renew(self) -> None:
        """Ask the own node for the addresses, unless it has answered a moment ago."""
        if self._cluster.now() < self._fresh_until:
            return
        if self._renewing is None or self._renewing.done():
            self._renewing = asyncio.create_task(self._ask())
        await asyncio.shield(self._renewing)

    async def _ask(self) -> None:
        while await self._ask_node(self.endpoint) is not True and self._others:
            await first_answer([partial(self._ask_node, other) for other in self._others], 0)
            if self._has_view or len(self._known) > 1 or self._cluster.now() >= self._waits_until:
                break
            await asyncio.sleep(AGAIN_S)
        self._fresh_until = self._cluster.now() + FRESH_S

    async def _ask_node(self, endpoint: str) -> bool | AegisError:
        """Take a node's copy of the view. Returns True, or why it is of no use."""
        deadline = self._cluster.now() + ASK_S
        try:
            view = (await self._cluster.ask(endpoint, AskView(), deadline)).view
        except AegisError as error:
            return error
        self.take(view)
        return view.get("state") == "up" or NotReady("The cluster view is down.")
