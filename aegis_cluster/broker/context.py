"""The properties of a shard that do not change while it runs."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

from aegis_cluster import versions
from aegis_cluster.cluster.address_book import AddressBook, at_start
from aegis_cluster.limits import ELECTION_TIMEOUT_MS_DEFAULT, LINK_TIMEOUT_MS_DEFAULT
from aegis_cluster.wire.descriptions import NodeInfo
from aegis_cluster.wire.hello import Hello
from aegis_cluster.wire.protocol import PROTOCOL_VERSION

if TYPE_CHECKING:
    from aegis_cluster.config import NodeAddress
    from aegis_cluster.ids import Member, ShardId
    from aegis_cluster.security.key_owner import KeyFile
    from aegis_cluster.wire.descriptions import Listener
    from aegis_cluster.wire.messages.records import AskView, LeaseAction, LeaseState, View


class Timeouts(NamedTuple):
    """The timeouts of one node.

    election_ms: a follower campaigns after this time without a heartbeat, up to twice as long.
    link_ms: a connection counts as lost after this time without a byte.
    """

    election_ms: int = ELECTION_TIMEOUT_MS_DEFAULT
    link_ms: int = LINK_TIMEOUT_MS_DEFAULT

    @classmethod
    def of(cls, election_ms: int, link_ms: int | None) -> Timeouts:
        """Derive the timeouts of a node from its settings.

        link_ms: None: long enough not to cut the election timeout short.
        """
        return cls(election_ms, link_ms or max(LINK_TIMEOUT_MS_DEFAULT, 2 * election_ms))

    @property
    def stuck_ms(self) -> int:
        """A shard counts as stuck after this time without a message from its loop."""
        return 2 * self.link_ms


@dataclass(frozen=True, slots=True)
class ShardContext:
    """The identity and the fixed settings of one shard.

    initial_members: the nodes that bootstrap `__cluster` together; empty on a node that joins an
        existing cluster.
    peers: addresses from the node's configuration file; node n is at position n - 1.
    join: other addresses from that file, of any nodes.
    book: the addresses that the node has stored.
    in_memory: `durability = "memory"`: users' writes are acknowledged before they are synced.
    event_index: the file for the index of event streams, beside which those of delayed messages
        are. None keeps them in memory, for simulations.
    scratch_directory: where the shard makes its `ScratchFile`.
    embedded: no client can remain from an earlier run.
    finalized: the release that this node's data directory has irreversibly upgraded to; see
        `versions`.
    listeners: where Kafka clients reach this node.
    """

    cluster_id: str
    me: Member
    name: str
    address: NodeAddress
    shard: ShardId
    shards: int
    boot_id: str
    initial_members: tuple[Member, ...]
    peers: tuple[NodeAddress, ...]
    in_memory: bool = False
    event_index: str | None = None
    scratch_directory: str | None = None
    embedded: bool = False
    finalized: int = versions.FLOOR
    listeners: tuple[Listener, ...] = ()
    rack: str = ""
    group_retention_ms: int | None = None
    machine: Callable[[], dict[str, Any]] = dict
    """Measures what `node.diagnostics` describes."""
    join: tuple[NodeAddress, ...] = ()
    book: AddressBook | None = None
    gateway_keys: tuple[str, ...] = ()
    """The public keys of this node's gateways, the usual one first."""
    has_keys: bool = False
    has_secret: bool = False
    has_gone_back: bool = False
    """Whether its directory was found to be an old copy, and so has rejoined as a new member."""
    first_nodes: tuple[NodeInfo, ...] = ()
    """The initial members, as they were described then."""
    client_keys: Callable[[], tuple[KeyFile, ...]] = tuple
    """Lists the public keys of the clients that may connect."""
    leases: Callable[[AskView | LeaseAction], View | LeaseState] | None = None
    """Answers requests about leases and live nodes on a node without a supervisor."""
    timeouts: Timeouts = field(default_factory=Timeouts)
    leader_return_ms: int | None = None
    memory_share: float = 1.0
    """The factor that shrinks its caches and buffers under a memory limit; see `sizing`."""
    remote_storage: str = ""
    """The location of the cluster's remote storage; empty if the node has none."""
    inode: int = 0
    """That of the data directory."""

    def first_book(self) -> AddressBook:
        """Where the nodes are, as far as this one knows at its start."""
        me = self.me.node
        peers = self.peers
        join = self.join
        return at_start(
            self.book, me=me, name=self.name, address=self.address, peers=peers, join=join
        )

    @property
    def hello(self) -> Hello:
        return Hello(
            PROTOCOL_VERSION,
            "peer",
            self.cluster_id,
            self.me.node,
            self.me.incarnation,
            self.boot_id,
            self.shard,
        )

    @property
    def node_info(self) -> NodeInfo:
        """The description that this node registers in the metadata."""
        return NodeInfo(
            self.me.node,
            self.me.incarnation,
            self.name,
            self.address.host,
            self.address.base_port,
            self.shards,
            self.boot_id,
            self.listeners,
            self.rack,
            self.gateway_keys[0] if self.gateway_keys else "",
        )
