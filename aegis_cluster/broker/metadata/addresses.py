"""Keeps this shard linked to all nodes of its cluster, wherever they are now.

The idea: a shard sends its address to each node that it gets a link to, and learns where that node
reaches the others. While it misses a node, it asks again, and tries the addresses in its
configuration file. So one living address is enough to find all, also while there is no controller.
The node's first shard stores what it knows; see `cluster.address_book`.

The rule it protects: only addresses at which a node has answered are passed on, and a link that
works is never given up for another address.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from aegis_cluster.broker.network.transport import PeerKey
from aegis_cluster.cluster.internal_logs import replica_nodes
from aegis_cluster.config import NodeAddress, peers_endpoint
from aegis_cluster.errors import AegisError, PeerViolation
from aegis_cluster.ids import METADATA_LOG, METADATA_VOTERS, NodeId, ShardId
from aegis_cluster.limits import NODE_ID_MAX
from aegis_cluster.wire.messages.base import read
from aegis_cluster.wire.messages.joining import Addresses, AskAddresses, ReachableNode

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.metadata.known import Metadata
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.cluster.address_book import AddressBook
    from aegis_cluster.wire.descriptions import NodeInfo
    from aegis_cluster.wire.protocol import Reply

EVERY_MS: Final = 500
WAIT_MS: Final = 2_000

log = logging.getLogger(__name__)


def first_shard(node: int) -> PeerKey:
    return PeerKey(NodeId(node), ShardId(0))


class AddressKeeper:
    """Maintains `env.addresses`.

    store: durably writes the address book. It may raise `OSError`.
    """

    def __init__(
        self, env: Environment, metadata: Metadata, store: Callable[[AddressBook], None]
    ) -> None:
        self._env = env
        self._metadata = metadata
        self._store = store
        self._book = env.context.first_book()
        self._stored = env.context.book
        self._is_storing = False
        self._claims: dict[NodeId, NodeAddress] = {}
        """Other addresses of nodes, which count once the link to the present one is down."""
        self._registered: dict[NodeId, NodeInfo] | None = None
        """The nodes in the metadata, once that has caught up with the controller."""
        self._index = -1
        self._unnotified: set[NodeId] = set()
        self._turn = 0
        self._untried = {first_shard(-1 - n): at for n, at in enumerate(self._book.listed)}
        """The addresses in the node's file that have not answered yet, under keys of no node."""
        env.addresses |= {n: at for n, at in self._book.nodes.items() if self._stays(n)}
        env.registry.register(
            peer_handlers={AskAddresses: self._answer_addresses},
            jobs=[(EVERY_MS, self.tick)],
            on_metadata=self._metadata_changed,
        )

    def start(self) -> None:
        for node in sorted(self._env.addresses):
            self._link(node)
        self._try_listed(is_needed=True)

    def _stays(self, node: NodeId) -> bool:
        return node not in self._book.removed or node == self._env.own_peer_key.node

    def _link(self, node: NodeId) -> None:
        env = self._env
        for key in sorted({first_shard(node), *(k for k in env.links.open() if k.node == node)}):
            if key != env.own_peer_key:
                env.ensure_link(key)

    def _claim(self, node: NodeId, address: NodeAddress) -> None:
        """Note that a node is at this address."""
        env = self._env
        self._claims.pop(node, None)
        if (
            node == env.own_peer_key.node
            or not self._stays(node)
            or env.addresses.get(node) == address
        ):
            return
        if env.links.is_up(first_shard(node)):
            self._claims[node] = address
            return
        if env.addresses.get(node) is not None:
            log.info("Node %s is at %s now.", node, address)
        env.addresses[node] = address
        self._link(node)

    # ---- the metadata

    def _metadata_changed(self) -> None:
        env = self._env
        table = self._env.metadata
        before = self._registered
        if table.index < self._index or (table.index == self._index and before is not None):
            return
        self._index = table.index
        for node, info in table.nodes.items():
            if node not in env.addresses or (before is not None and before.get(node) != info):
                self._claim(node, NodeAddress(info.host, info.base_port))
        if not self._metadata.is_fresh:
            return
        self._registered = dict(table.nodes)
        first = [
            initial_member.node for initial_member in env.context.initial_members[:METADATA_VOTERS]
        ]
        voters = tuple(replica_nodes(table, first)) if table.nodes else ()
        removed = tuple(sorted(table.removed))
        if (removed, voters) != (self._book.removed, self._book.voters):
            self._book = replace(self._book, removed=removed, voters=voters)
            self._persist()  # at once, because the supervisor and commands read these

    # ---- other nodes

    def link_up(self, key: PeerKey) -> None:
        if key.shard == 0:
            self._ask(key)

    def _ask(self, key: PeerKey) -> None:
        env = self._env
        self._unnotified.discard(key.node)
        if env.links.greeting(key) is None:
            return

        def answered(reply: Reply | AegisError) -> None:
            try:
                if isinstance(reply, AegisError):
                    raise reply
                addresses = read(Addresses, reply.fields)
            except AegisError:
                self._unnotified.add(key.node)
                return
            self._metadata.heard_of(addresses.index)
            for node, host, base_port in addresses.nodes:
                self._claim(node, NodeAddress(host, base_port))

        request = AskAddresses(env.metadata.index, *env.context.address)
        env.call(key, request, answered, wait_ms=WAIT_MS)

    def _answer_addresses(self, exchange: Exchange, request: AskAddresses) -> None:
        env = self._env
        hello = exchange.client.hello
        if hello is None or not 1 <= hello.node <= NODE_ID_MAX:
            raise PeerViolation("Cannot register an address for a caller that is not a node.")
        self._claim(NodeId(hello.node), NodeAddress(request.host, request.base_port))
        self._metadata.heard_of(request.index)
        reached = [
            ReachableNode(key.node, *address)
            for key in env.links.connected_peers()
            if key.shard == 0 and (address := env.addresses.get(key.node)) is not None
        ]
        exchange.reply(Addresses(index=env.metadata.index, nodes=reached))

    def tick(self) -> None:
        env = self._env
        self._forget_removed()
        for node, address in list(self._claims.items()):
            self._claim(node, address)
        keys = [key for key in map(first_shard, sorted(env.addresses)) if key != env.own_peer_key]
        linked = [key for key in keys if env.links.is_up(key)]
        partition = env.partitions.get(METADATA_LOG)
        is_lost = partition is not None and partition.replica.lacks_leader
        misses = len(linked) < len(keys) or not self._metadata.is_fresh
        # `reader` polls other nodes for the metadata. Without one, the local replica is the source.
        if linked and (misses or (is_lost and self._metadata.reader is None)):
            self._turn += 1
            self._unnotified.add(linked[self._turn % len(linked)].node)
        for node in sorted(self._unnotified):
            self._ask(first_shard(node))
        self._try_listed(is_needed=misses)
        self._persist()

    def _forget_removed(self) -> None:
        env = self._env
        for node in [node for node in env.addresses if not self._stays(node)]:
            self._book = replace(self._book, nodes=self._book.nodes | {node: env.addresses[node]})
            del env.addresses[node]
            for key in env.links.open():
                if key.node == node:
                    env.links.close(key)

    def _try_listed(self, *, is_needed: bool) -> None:
        """Find out who is at the addresses in this node's file, and at those of other nodes."""
        env = self._env
        for key, node in env.links.take_unexpected():
            address = self._untried.pop(key, None) or env.addresses.get(key.node)
            if key.node < 0:
                env.links.close(key)
            if address is not None:
                self._claim(node, address)
        known = {*env.addresses.values(), *map(self._book.nodes.get, self._book.removed)}
        for key, address in self._untried.items():
            if is_needed and address not in known:
                env.links.ensure(key, peers_endpoint(*address))
            else:
                env.links.close(key)

    # ---- the node's directory

    def _persist(self) -> None:
        env = self._env
        book = replace(self._book, nodes=self._book.nodes | env.addresses)
        if env.context.shard != 0 or self._is_storing or book == self._stored:
            return
        self._is_storing = True

        def write() -> bool:
            try:
                self._store(book)
            except OSError:  # a full disk is reported by others
                return False
            return True

        def done(is_stored: bool) -> None:
            self._is_storing = False
            if is_stored:
                self._stored = book

        env.transport.run_in_thread(write, done)
