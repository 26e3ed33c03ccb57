"""The state that all parts of a shard share: time, metadata, replicas, and calls to other shards.

Every part receives this small object, and by name the few other parts that it works with. It
registers its requests, jobs and report with `registry`. No part holds the whole shard: only
`loop.py` knows `shard.py`, which makes the parts.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from aegis_cluster.broker.network.links import PeerCall
from aegis_cluster.broker.network.transport import PeerKey
from aegis_cluster.config import NodeAddress, peers_endpoint
from aegis_cluster.errors import AegisError, NotLeader, Unavailable
from aegis_cluster.ids import METADATA_LOG, LogId, Member, NodeId, ShardId
from aegis_cluster.security.acl.authorizer import Authorizer
from aegis_cluster.wire.messages.peers import RELAYED, Relay

if TYPE_CHECKING:
    from aegis_cluster.broker.context import ShardContext
    from aegis_cluster.broker.network.links import Links
    from aegis_cluster.broker.network.transport import Transport
    from aegis_cluster.broker.parts import HandlerRegistry
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.cluster.metadata_table import MetadataTable
    from aegis_cluster.storage.store import ShardStore
    from aegis_cluster.wire.descriptions import TopicInfo, TopicSettings
    from aegis_cluster.wire.messages.base import Request
    from aegis_cluster.wire.protocol import Api, Reply, WireBuffer

    Done = Callable[[Reply | AegisError], None]


@dataclass(eq=False, kw_only=True)
class Environment:
    """The state and services that the parts of one shard share.

    now_ms: the shard's clock, which never goes back.
    partitions: the replicas that are open in this shard.
    addresses: where the nodes are, or None if that is unknown; see `metadata.addresses`.
    handle_locally: answers a call that this shard makes to itself.
    """

    context: ShardContext
    store: ShardStore
    transport: Transport
    links: Links
    partitions: Mapping[LogId, Partition]
    registry: HandlerRegistry
    find_table: Callable[[], MetadataTable]
    handle_locally: Callable[[Api, list[Any], Done, Sequence[WireBuffer]], None]
    now_ms: int
    active_ms: int = 0
    """When records were last committed or read. Heartbeats and waiting polls do not count."""
    is_pinned: bool = False
    """Whether a backup is copying log entries, so that retention and compaction wait."""
    addresses: dict[NodeId, NodeAddress | None] = field(default_factory=dict)
    full_nodes: frozenset[NodeId] = frozenset()
    """The other nodes that report a full disk; see `maintenance.disks`."""
    awaits_backup_cut: bool = False
    """Whether a backup is about to take a consistent cut, so that leader transfers should wait."""
    authorizer: Authorizer = field(init=False)
    """Decides what clients may do. Its listeners get refusals and administrative acts."""
    _candidate: int = 0
    """Selects the node to ask while the controller is unknown."""
    _relays: int = 0
    """The number of calls that went through a third node."""

    def __post_init__(self) -> None:
        self.authorizer = Authorizer(lambda: self.find_table().acls)

    @property
    def own_peer_key(self) -> PeerKey:
        return PeerKey(self.context.me.node, self.context.shard)

    @property
    def metadata(self) -> MetadataTable:
        """The newest committed metadata that this shard has."""
        return self.find_table()

    # ---- local replicas

    def has(self, partition: Partition) -> bool:
        """Whether this replica is still open, so it was neither removed nor reopened."""
        return self.partitions.get(partition.log_id) is partition

    def replica(self, log_id: LogId) -> Partition:
        """Return the local replica of a partition. Raises `NotLeader` if this shard has none."""
        partition = self.partitions.get(log_id)
        if partition is None:
            raise NotLeader("This shard has no replica of the partition; ask for metadata.")
        return partition

    def leader(self, log_id: LogId) -> Partition:
        """Return the local replica if it leads its partition. Raises `NotLeader`, `CorruptLog`."""
        partition = self.replica(log_id)
        if not partition.is_ready_leader:
            raise partition.integrity.not_serving_error()
        return partition

    def settings_of(self, log_id: LogId) -> TopicSettings:
        """Return the settings of the partition's topic. Raises `NotLeader` if no topic has it."""
        topic = self.topic_of(log_id)
        if topic is None:
            raise NotLeader("No topic has this partition, or it was deleted; ask for metadata.")
        return topic.settings

    def topic_of(self, log_id: LogId) -> TopicInfo | None:
        """Return the topic of a partition, or None if it was deleted or is not known yet."""
        return self.find_table().topic_of(log_id)

    def replicas_of(self, log_id: LogId) -> tuple[Member, ...]:
        """Return where a partition belongs, the preferred leader first; empty if it is unknown."""
        _, partition = self.metadata.partition_of(log_id) or (None, None)
        return () if partition is None else partition.replicas

    # ---- other shards

    def unreachable_or_full_nodes(self) -> frozenset[NodeId]:
        """Return the nodes that get new replicas last: those without a link, or without space."""
        fit = {key.node for key in self.links.connected_peers()} | {self.own_peer_key.node}
        full = self.full_nodes | ({self.own_peer_key.node} if self.store.space.is_full else set())
        return frozenset(self.metadata.nodes.keys() - (fit - full))

    def shard_of(self, node: NodeId, log_id: LogId) -> PeerKey:
        """Return the shard of `node` that owns its replica of a log."""
        if node == self.context.me.node:
            return PeerKey(node, ShardId(log_id % self.context.shards))
        info = self.metadata.nodes.get(node)
        return PeerKey(node, info.shard_of(log_id) if info else ShardId(0))

    def ensure_link(self, key: PeerKey) -> None:
        """Open a link to a shard, unless there is one already or its address is unknown."""
        address = self.addresses.get(key.node)
        if address is not None:
            self.links.ensure(key, peers_endpoint(address.host, address.base_port, key.shard))

    def call(
        self,
        key: PeerKey,
        request: Request[Any],
        done: Done,
        *,
        wait_ms: int,
        parts: Sequence[WireBuffer] = (),
    ) -> None:
        """Send a request to a shard, possibly this one. `done` gets the reply or the error.

        Without a link to it, some requests go through a third node; see `relay`.
        """
        if request.api in RELAYED and (third := self._relay_to(key)) is not None:
            self.ensure_link(key)
            request = Relay(key.node, key.shard, request.api, list(request))
            key = third
        self.call_directly(key, request.api, list(request), done, wait_ms, parts)

    def call_directly(
        self,
        key: PeerKey,
        api: Api,
        fields: list[Any],
        done: Done,
        wait_ms: int,
        parts: Sequence[WireBuffer],
    ) -> None:
        """Send a request as `call` does, but never through a third node."""
        if key == self.own_peer_key:
            self.handle_locally(api, fields, done, parts)
            return
        self.ensure_link(key)
        call = PeerCall(self.now_ms + wait_ms, done)
        self.links.call(key, api, fields, now_ms=self.now_ms, call=call, parts=parts)

    def _relay_to(self, key: PeerKey) -> PeerKey | None:
        """Return the next shard of a third node, if we have no link to this one."""
        if key.node == self.context.me.node or self.links.is_up(key):
            return None
        thirds = [
            third
            for third in self.links.connected_peers()
            if third.node not in (key.node, self.context.me.node)
        ]
        self._relays += 1
        return thirds[self._relays % len(thirds)] if thirds else None

    @property
    def controller(self) -> PeerKey | None:
        """The shard that leads `__cluster/0`. None if no local replica knows the leader."""
        partition = self.partitions.get(METADATA_LOG)
        leader = partition.replica.connected_leader if partition else None
        return PeerKey(leader.node, ShardId(0)) if leader else None

    def call_controller(self, request: Request[Any], done: Done, *, wait_ms: int) -> None:
        """Send a request to the controller.

        While the controller is unknown, each failed call moves on to the next node.
        """
        key = self.controller
        number = self._candidate
        if key is None:
            candidates = [link for link in self.links.connected_peers() if link.shard == 0]
            if not candidates:
                done(Unavailable("This node has no link to the cluster's controller now."))
                return
            key = candidates[number % len(candidates)]

        def answered(reply: Reply | AegisError) -> None:
            if isinstance(reply, AegisError) and self._candidate == number:
                self._candidate += 1  # only once for concurrent calls, or a node would be skipped
            done(reply)

        self.call(key, request, answered, wait_ms=wait_ms)
