"""The metadata of a client: nodes, topics, and the probable leader of each partition.

All of it may be outdated, except the log ids. A wrong leader costs one more request, because the
shard refuses the request and names the leader.

The rule it protects: no known topic is older than `current_at`. So the changes since that index
bring all of them up to date, and a client never needs the whole table twice.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol

from aegis_cluster import versions
from aegis_cluster.basics.changes import ChangedKeys
from aegis_cluster.config import base_address_of, control_endpoint, data_endpoint
from aegis_cluster.errors import Forbidden, TopicNotFound
from aegis_cluster.ids import NO_INDEX, LogId, LogIndex, NodeId, TopicPartition
from aegis_cluster.security.acl.model import Kind, Operation, Permission
from aegis_cluster.wire.descriptions import (
    NodeInfo,
    TopicInfo,
    node_from_fields,
    topic_from_fields,
)
from aegis_cluster.wire.messages import records as wire

NO_NODE: Final = NodeId(0)
"""Stands for a node that is not known."""
NAMES_MAX: Final = 3_000
"""More of the longest names would not fit a request, so all topics are asked for instead."""
SWEEP_SHARE: Final = 8
"""Late answers name the leaders of deleted logs again. All logs are looked through for these
whenever an eighth of them has been deleted."""


def no_topic(name: str) -> TopicNotFound:
    return TopicNotFound(f"There is no topic {name!r}. Create it, or check the name.", topic=name)


def hidden_topic(name: str, user: str) -> Forbidden:
    """The error for a topic that ACLs hide from this client.

    user: "" if no node has reported it.
    """
    from aegis_cluster.security.acl.advice import forbidden

    return forbidden(user or "NAME", Permission(Operation.DESCRIBE, Kind.TOPIC, name))


class ShardAddress(NamedTuple):
    """The address of a shard.

    endpoint: for produce and fetch requests.
    control: for all other requests.
    """

    node: NodeId
    shard: int
    endpoint: str
    control: str


class Routes(Protocol):
    """Finds the endpoints of a node from its description in the metadata."""

    def control(self, node: NodeInfo, shard: int = 0, /) -> str:
        """The endpoint for metadata, for the controller, and for coordinators."""

    def data(self, node: NodeInfo, shard: int, /) -> str:
        """The endpoint for produce and fetch requests."""


class TcpRoutes:
    """Computes TCP endpoints from the base port of a node.

    bootstrap: an address of the form `tcp://NAME@HOST:PORT` replaces that of the node with this
        name, as for ports that Docker or a tunnel forwards.
    """

    def __init__(self, bootstrap: Iterable[str] = ()) -> None:
        self._forwarded = {
            name: base_address_of(endpoint)
            for name, endpoint in map(split_node_name, bootstrap)
            if name
        }

    def control(self, node: NodeInfo, shard: int = 0) -> str:
        return control_endpoint(*self._address(node), shard)

    def data(self, node: NodeInfo, shard: int) -> str:
        return data_endpoint(*self._address(node), shard)

    def _address(self, node: NodeInfo) -> tuple[str, int]:
        return self._forwarded.get(node.name) or (node.host, node.base_port)


def split_node_name(address: str) -> tuple[str, str]:
    """Return the name in `tcp://NAME@HOST:PORT`, or "", and the address without it."""
    if not address.startswith("tcp://") or "@" not in address:
        return "", address
    name, _, rest = address.removeprefix("tcp://").partition("@")
    return name, f"tcp://{rest}"


class OneNodeRoutes:
    """Sends every request to the only shard of an embedded node, whatever address its node has
    registered."""

    def __init__(self, control: str, data: str) -> None:
        self._control = control
        self._data = data

    def control(self, _node: NodeInfo, _shard: int = 0) -> str:
        return self._control

    def data(self, _node: NodeInfo, _shard: int) -> str:
        return self._data


@dataclass(slots=True)
class Metadata:
    """The newest metadata from any node."""

    routes: Routes = field(default_factory=TcpRoutes)
    cluster_id: str = ""
    index: LogIndex = NO_INDEX
    controller: NodeId = NO_NODE
    release: int = versions.FIRST
    """The latest release to which the cluster has completed its upgrade."""
    nodes: dict[NodeId, NodeInfo] = field(default_factory=dict)
    topics: dict[str, TopicInfo] = field(default_factory=dict)
    leaders: dict[LogId, NodeId] = field(default_factory=dict)
    current_at: LogIndex = NO_INDEX
    is_complete: bool = False
    """Whether all topics that existed at `current_at` are known."""
    changes: ChangedKeys[str] = field(default_factory=ChangedKeys)
    """The topics whose descriptions have come, gone or changed here."""
    deletions: int = 0
    """Rises whenever a topic turns out to be deleted."""
    sweeps: int = 0
    """Rises with each look for the leaders of deleted logs; see `SWEEP_SHARE`."""
    hidden: dict[str, None] = field(default_factory=dict)
    """Names of topics that ACLs do not let this client see, the oldest first."""
    has_acls: bool = False
    """Whether ACLs may leave things out of the lists that this client gets."""
    unreadable: set[str] = field(default_factory=set)
    """The known topics that ACLs do not let this client read."""
    user: str = ""
    """The client's user; "": no ACL can apply to it."""
    _unswept: int = 0
    _departing: dict[str, dict[int, tuple[int, ...]]] = field(default_factory=dict)
    """By topic and partition, the nodes that it is moving away from."""
    _doubted: dict[str, TopicInfo] = field(default_factory=dict)
    """Topics that have left `topics` only because their description is outdated."""
    _asked: dict[LogId, NodeId] = field(default_factory=dict)
    """The node that `address_of` has returned last, for logs whose leader was not forgotten since
    then."""
    _failed: dict[LogId, NodeId] = field(default_factory=dict)
    """The node that has failed last as the leader of a log."""
    _addresses: dict[tuple[NodeId, int], ShardAddress] = field(default_factory=dict)
    """A cache of addresses, by node and shard."""

    def request(
        self, topics: Sequence[str] | None, *, stale_ok: bool = False, leaders: bool = True
    ) -> wire.AskMetadata:
        """The request for these topics; None: for all.

        leaders: False if only their descriptions matter. It then asks for what has changed, unless
            that says nothing about one of them.
        """
        names = None if topics is None or len(topics) > NAMES_MAX else list(topics)
        request = wire.AskMetadata(self.index, names, stale_ok)
        if leaders:
            return request
        are_known = topics is not None and all(
            name in self.topics or name in self._doubted for name in topics
        )
        if self.is_complete or (are_known and self.current_at > NO_INDEX):
            request.since = self.current_at
        return request

    def merge(self, answer: wire.Metadata, asked: Sequence[str] | None) -> bool:
        """Merge a reply. Returns False, and ignores the reply, if it is older than the present
        metadata, or from another cluster."""
        if self.cluster_id not in ("", answer.cluster_id):
            return False
        self.cluster_id = answer.cluster_id
        if answer.index < self.index:
            return False
        self.index = LogIndex(answer.index)
        self.controller = NodeId(answer.controller)
        self.release = max(self.release, answer.release)  # another node may have reported it first
        self.nodes = {info.node: info for info in map(node_from_fields, answer.nodes)}
        self._addresses.clear()
        covered = [] if answer.listed is wire.Listed.NONE else asked
        if answer.listed is wire.Listed.CHANGED:
            self.topics.update(self._doubted)
            self._doubted.clear()
            covered = answer.deleted if isinstance(answer.deleted, list) else []
        elif answer.listed is wire.Listed.ALL:
            covered = None
        if isinstance(answer.hidden, list):
            self.has_acls = answer.acl_index != 0
            self._note_hidden(answer, answer.hidden, asked or (), covered is None)
        self._merge_topics(
            answer.topics, [*self.topics, *self._doubted] if covered is None else covered
        )
        if isinstance(answer.user, str) and isinstance(answer.unreadable, list):
            self.user = answer.user
            self.unreadable.update(answer.unreadable)
        self.is_complete |= covered is None
        is_first = self.current_at == NO_INDEX and not self.is_complete
        if is_first or covered is None or answer.listed is wire.Listed.CHANGED:
            self.current_at = self.index
        return True

    def _note_hidden(
        self, answer: wire.Metadata, hidden: list[str], asked: Sequence[str], is_whole: bool
    ) -> None:
        """After a change of ACLs, a topic that a whole list lacks counts as hidden until it is
        asked for by name. A producer that took it for deleted would repeat sequence numbers."""
        if is_whole and isinstance(answer.acl_index, int) and answer.acl_index > self.current_at:
            listed = {led.topic[0] for led in answer.topics if led.topic}
            known = [*self.topics, *self._doubted]
            self.hidden.update(dict.fromkeys(name for name in known if name not in listed))
        if self.hidden:
            for name in asked:
                self.hidden.pop(name, None)
        for name in hidden:
            self.hidden[name] = None
        while len(self.hidden) > NAMES_MAX:
            del self.hidden[next(iter(self.hidden))]

    def _merge_topics(
        self, answered: Sequence[wire.TopicWithLeaders], covered: Sequence[str]
    ) -> None:
        """Take the topics of a node's answer.

        covered: topics that do not exist unless they are answered.
        """
        fresh: dict[str, TopicInfo | None] = dict.fromkeys(covered)
        for led in answered:
            info = topic_from_fields(led.topic)
            fresh[info.name] = info
            self._departing.pop(info.name, None)
            if led.departing:
                self._departing[info.name] = dict(led.departing)
            for partition, leader in zip(info.partitions, led.leaders, strict=False):
                if leader:
                    self.leaders[partition.log_id] = NodeId(leader)
        self.changes.version += 1
        for name, new in fresh.items():
            self._put(name, new)
        if self._unswept and SWEEP_SHARE * self._unswept >= max(
            len(self.leaders), len(self.topics)
        ):
            self._unswept = 0
            self.sweeps += 1
            known = self.log_ids()
            for nodes in (self.leaders, self._asked, self._failed):
                for log_id in nodes.keys() - known:
                    del nodes[log_id]

    def _put(self, name: str, new: TopicInfo | None) -> None:
        self.unreadable.discard(name)
        doubted = self._doubted.pop(name, None)
        old = self.topics.get(name, doubted)
        if new is None:
            self.topics.pop(name, None)
            self._departing.pop(name, None)
        else:
            self.topics[name] = new
            self.hidden.pop(name, None)
        if old != new:
            self.changes.note([name], len(self.topics))
        # A topic that was created again has other logs.
        if old is not None and (new is None or old.identity != new.identity):
            self.deletions += 1
            self._unswept += len(old.partitions)
            for partition in old.partitions:
                for nodes in (self.leaders, self._asked, self._failed):
                    nodes.pop(partition.log_id, None)

    def log_ids(self) -> set[LogId]:
        """The Raft logs of all topics that are not known to be deleted."""
        infos = (*self.topics.values(), *self._doubted.values())
        return {partition.log_id for info in infos for partition in info.partitions}

    def require(self, index: LogIndex, changed: Sequence[str]) -> None:
        """Ignore metadata older than `index` from now on, and forget the topics that have
        changed."""
        self.index = max(self.index, index)
        for name in changed:
            self.invalidate(name)

    def invalidate(self, name: str) -> None:
        """Forget the description of a topic, so that the next call requests it."""
        if name in self.topics:
            self._doubted[name] = self.topics.pop(name)

    def is_deleted(self, name: str) -> bool:
        """Whether a node has said that a topic which was known here no longer exists."""
        return name not in self.topics and name not in self._doubted and name not in self.hidden

    def topic(self, name: str) -> TopicInfo:
        """The description of a topic. Raises `TopicNotFound`, `Forbidden`."""
        try:
            return self.topics[name]
        except KeyError:
            self.require_visible(name)
            raise no_topic(name) from None

    def require_visible(self, name: str) -> None:
        """Raise `Forbidden` if a topic is missing here because ACLs hide it."""
        if name in self.hidden:
            raise hidden_topic(name, self.user) from None

    def logs_of(self, partitions: Iterable[TopicPartition]) -> dict[TopicPartition, LogId]:
        """The Raft logs of partitions. Raises `TopicNotFound`."""
        return {
            partition: self.topic(partition.topic).partitions[partition.partition].log_id
            for partition in partitions
        }

    def nodes_of(self, info: TopicInfo, partition: int) -> list[NodeId]:
        """The nodes of a partition's replicas, and during a move also those that it leaves."""
        nodes = [replica.node for replica in info.partitions[partition].replicas]
        departing = self._departing.get(info.name, {}).get(partition, ())
        return nodes + [NodeId(n) for n in departing if n in self.nodes and n not in nodes]

    def address_of(self, info: TopicInfo, partition: int) -> ShardAddress | None:
        """Our best guess at the leader's address for a partition: the last known leader, or else
        the replica after the one that has failed, which is the first to stand for election.

        Returns None if that node is not known; the caller should refresh the metadata then.
        """
        described = info.partitions[partition]
        leader = self.leaders.get(described.log_id)
        if leader is None or leader not in self.nodes:
            replicas = self.nodes_of(info, partition)
            failed = self._failed.get(described.log_id)
            following = replicas.index(failed) + 1 if failed in replicas else 0
            leader = replicas[following % len(replicas)]
        self._asked[described.log_id] = leader
        node = self.nodes.get(leader)
        if node is None:
            return None
        shard = node.shard_of(described.log_id)
        address = self._addresses.get((leader, shard))
        if address is None:
            data = self.routes.data(node, shard)
            control = self.routes.control(node, shard)
            address = self._addresses[leader, shard] = ShardAddress(leader, shard, data, control)
        return address

    def note_leader(self, log_id: LogId, leader: object) -> None:
        """Store the leader that a shard has named. If it does not know the leader, try the next
        replica."""
        if isinstance(leader, int) and leader in self.nodes:
            self.leaders[log_id] = NodeId(leader)
        else:
            self.forget_leader(log_id)

    def forget_leader(self, log_id: LogId) -> None:
        """Try the next replica, because the last one does not answer or does not lead.

        If several requests to the same replica fail together, only the first failure counts.
        Otherwise each would skip a replica, and they could return to the same one for ever.
        """
        failed = self._asked.pop(log_id, None)
        if failed is not None:
            self._failed[log_id] = failed
            self.leaders.pop(log_id, None)

    def control_endpoints(self) -> list[str]:
        """The control endpoints of all known nodes, the controller's first."""
        infos = sorted(self.nodes.values(), key=lambda n: (n.node != self.controller, n.node))
        return [self.routes.control(info) for info in infos]
