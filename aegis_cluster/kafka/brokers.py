"""The brokers: where Kafka clients reach the nodes, and which of the nodes are down.

The idea: each node registers the addresses of its gateway in the cluster's metadata, and each
gateway finds out by itself which nodes answer, by a periodic probe (a *look*). A node is no broker
if it has no gateway, or says that its gateway has fallen silent. What it leads is then served by
another gateway, its *stand-in*, which forwards requests as any client of the cluster does. All
gateways choose the same one, so a client is not sent back and forth.

The rules it protects: every node that leads something has a broker that clients can connect to. And
a gateway that is cut off still names the other brokers, because a client forgets all addresses that
an answer lacks.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.basics.concurrency.backoff import Backoff, RetryDelays
from aegis_cluster.basics.concurrency.tasks import Tasks
from aegis_cluster.errors import AegisError
from aegis_cluster.wire.messages.records import AskMetadata, AskNodeState, NodeState

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.ids import NodeId
    from aegis_cluster.wire.descriptions import NodeInfo
    from aegis_cluster.wire.messages.records import Metadata

LOOK_EVERY_S: Final = 1.0
FIRST_LOOKS: Final = Backoff(0.02, 0.2)
NODE_ANSWER_S: Final = 0.5
"""The longest wait for one node."""
MISSES_MAX: Final = 4
"""A node is down once it has missed so many looks in a row, or a gateway's first one."""
REMEMBERED_S: Final = 1_200.0
"""A broker that is down is still advertised to librdkafka for so long. It remembers a coordinator
for 15 minutes after its last use, and hangs if that has left the metadata (librdkafka#5511). Other
clients do not get it, because their tools fail unless every broker answers."""
ISOLATED_S: Final = 3.0
"""Longer than the election of a controller takes."""
STARTING_S: Final = 3.0
"""How long a new gateway tries to learn all addresses, before it names those that it has."""


class Broker(NamedTuple):
    """A node with a gateway.

    listeners: the host and port of each, by its name.
    """

    node: NodeId
    listeners: Mapping[str, tuple[str, int]]

    def reached_by(self, listener: str) -> tuple[NodeId, str, int] | None:
        """The node, host and port for a client that has come through a listener; None if this
        broker has none of that name."""
        address = self.listeners.get(listener)
        return address and (self.node, *address)


class Brokers:
    """The brokers of the cluster, as one gateway knows them.

    local_broker: this gateway.
    endpoint: the control endpoint of its node.
    """

    def __init__(self, local_broker: Broker, cluster: ClusterClient, endpoint: str) -> None:
        self.endpoint = endpoint
        self.tasks = Tasks()
        self.table_sizes: Callable[[], dict[str, int]] = dict
        """Counts the entries of the gateway's in-memory collections, for its node's metrics."""
        self.is_cut_off = False
        """Whether there are other nodes, and none that knows a controller has answered the last
        look."""
        self.unreached: frozenset[NodeId] = frozenset()
        """The nodes that have not answered the last look, even if they lead."""
        self._connected_at = cluster.now()
        """When the last look has ended at which this node was not cut off."""
        self._own = local_broker
        self._cluster = cluster
        self._is_ready = asyncio.Event()
        self._misses: dict[NodeId, int] = {}
        self._silent: set[NodeId] = set()
        """The nodes that are up, but whose gateways do not work."""
        self._gone_since: dict[NodeId, float] = {}
        """Since when each broker is down or silent."""
        self._brokers: dict[NodeId, Broker] = {}
        self._made_from: Mapping[NodeId, NodeInfo] | None = None
        """The nodes of the metadata from which `_brokers` was made; None: it is out of date."""

    def all(self) -> list[Broker]:
        """Return the brokers that are not down, by node. The own one is always among them."""
        return list(self._by_node().values())

    def reached_by(self, listener: str) -> list[tuple[NodeId, str, int]]:
        """Return the brokers that are advertised to a client of this listener."""
        return [address for broker in self.all() if (address := broker.reached_by(listener))]

    def lately_reached_by(self, listener: str) -> list[tuple[NodeId, str, int]]:
        """Return the same for the brokers that are down, but for less than `REMEMBERED_S`."""
        nodes = self._cluster.metadata.nodes
        since = self._cluster.now() - REMEMBERED_S
        lately = (node for node, at in self._gone_since.items() if at > since and node in nodes)
        brokers = (self._broker_of(nodes[node]) for node in lately)
        return [address for broker in brokers if (address := broker.reached_by(listener))]

    def of(self, leader: NodeId) -> Broker:
        """Return the broker that serves what this node leads."""
        brokers = self._by_node()
        return brokers.get(leader) or self.all()[leader % len(brokers)]

    def is_down(self, node: NodeId) -> bool:
        return self._misses.get(node, 0) >= MISSES_MAX

    @property
    def stays_cut_off(self) -> bool:
        """Whether this node has been cut off for longer than an election takes."""
        return self.is_cut_off and self._cluster.now() - self._connected_at >= ISOLATED_S

    @property
    def is_isolated(self) -> bool:
        """Whether this node stays cut off, and knows no controller either. What it knows of topics
        and leaders may then be outdated."""
        return self.stays_cut_off and not self._cluster.metadata.controller

    def note_up(self, nodes: Iterable[NodeId]) -> None:
        """Note nodes that have answered, or that lead: clients may reach one that we do not."""
        for node in nodes:
            if self.is_down(node):
                self._made_from = None
            self._misses[node] = 0
            if node not in self._silent:
                self._gone_since.pop(node, None)

    def _is_gone(self, node: NodeId) -> bool:
        return self.is_down(node) or node in self._silent

    def _by_node(self) -> dict[NodeId, Broker]:
        nodes = self._cluster.metadata.nodes
        if nodes is not self._made_from:
            up = (self._broker_of(info) for info in nodes.values() if not self._is_gone(info.node))
            brokers = {broker.node: broker for broker in (*up, self._own) if broker.listeners}
            self._brokers = dict(sorted(brokers.items()))
            self._made_from = nodes
        return self._brokers

    def _broker_of(self, info: NodeInfo) -> Broker:
        listeners = info.listeners or ()
        return Broker(info.node, {name: (host, port) for name, host, port in listeners})

    # ---- looking at the nodes

    def watch(self) -> None:
        """Begin to look at the nodes regularly, unless that goes on already."""
        self.tasks.once("watch", self._watch)

    async def ready(self) -> None:
        """Wait until a new gateway has looked at the nodes."""
        self.watch()
        await self._is_ready.wait()

    async def _watch(self) -> None:
        starts_until = self._cluster.now() + STARTING_S
        pauses = RetryDelays(FIRST_LOOKS, starts_until)
        try:
            while not await self._discover() and self._cluster.now() < starts_until:
                await pauses.wait()
        finally:
            self._is_ready.set()
        while True:
            await asyncio.sleep(LOOK_EVERY_S)
            await self._discover()

    async def _discover(self) -> bool:
        """Ask all nodes. Returns whether it is known of all that are up where they are reached."""
        metadata = self._cluster.metadata
        if (local_reply := await self._ask_metadata(self.endpoint)) is not None:
            metadata.merge(local_reply, [])
        others = {node: info for node, info in metadata.nodes.items() if node != self._own.node}
        endpoints = {node: metadata.routes.control(info) for node, info in others.items()}
        up = await self._ask_states(endpoints)
        self._silent = {node for node, state in up.items() if state.is_gateway_silent}
        self.note_up(up)
        self.unreached = frozenset(others.keys() - up)
        # If nobody else knows a controller, it may be this node that is cut off.
        self.is_cut_off = bool(others) and not any(state.controller for state in up.values())
        if not self.is_cut_off:
            self._connected_at = self._cluster.now()
            # A new gateway has seen no node answer, and must not name one that is long dead.
            before = 0 if self._is_ready.is_set() else MISSES_MAX
            for node in sorted(self.unreached):
                self._misses[node] = self._misses.get(node, before) + 1
            for node in filter(self._is_gone, others):
                self._gone_since.setdefault(node, self._cluster.now())
        self._made_from = None
        unknown = [node for node, info in others.items() if info.listeners is None]
        return bool(metadata.nodes) and all(map(self.is_down, unknown))

    async def _ask_states(self, endpoints: Mapping[NodeId, str]) -> dict[NodeId, NodeState]:
        """Return the answers of these nodes. The own node is asked too, as a sign of life."""
        own = self._ask_state(self.endpoint, AskNodeState(self._own.node, self.table_sizes()))
        others = (self._ask_state(at, AskNodeState(self._own.node)) for at in endpoints.values())
        _, *states = await asyncio.gather(own, *others)
        return {node: state for node, state in zip(endpoints, states, strict=True) if state}

    async def _ask_state(self, endpoint: str, request: AskNodeState) -> NodeState | None:
        deadline = self._cluster.now() + NODE_ANSWER_S
        with contextlib.suppress(AegisError):
            return await self._cluster.ask(endpoint, request, deadline)
        return None

    async def _ask_metadata(self, endpoint: str) -> Metadata | None:
        deadline = self._cluster.now() + NODE_ANSWER_S
        with contextlib.suppress(AegisError):
            return await self._cluster.ask(endpoint, AskMetadata(0, [], stale_ok=True), deadline)
        return None
