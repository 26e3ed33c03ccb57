"""A node with an empty disk, until it belongs to a cluster.

The idea: an empty node stores a random id of its disk, the incarnation. It gets a cluster in one of
three ways: the first peer creates it when asked by `aegis cluster init`; another initial member
finds its incarnation in the list of initial members that a peer has; any other node is admitted by
the controller.

The rule it protects: an empty node takes one cluster, and only by an answer that it has asked for
since the last roll call (the status request of `cluster init`). So whoever has twice heard "empty"
from the same disks knows that no earlier bootstrap can still reach them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from aegis_cluster import versions
from aegis_cluster.errors import ConfigError, NotReady
from aegis_cluster.wire.descriptions import node_from_fields, node_to_fields
from aegis_cluster.wire.messages.bootstrap import BootstrapStatus

if TYPE_CHECKING:
    from aegis_cluster.config import NodeAddress
    from aegis_cluster.wire.descriptions import NodeInfo


class ClusterEntry(NamedTuple):
    """A node's place in a cluster.

    nodes: those that it knows.
    is_initial_member: these are the initial members.
    """

    cluster_id: str
    release: int
    me: NodeInfo
    nodes: Sequence[NodeInfo]
    is_initial_member: bool


class EmptyNode:
    """A node with an empty disk, which may create a cluster or join one.

    me: with any id.
    draw: returns a new random id.
    store: makes an entry durable.
    is_duplicate: it was once refused, because another node with its name was running.
    store_refusal: makes that durable.
    is_restoring: returns whether a backup is being restored into its directory.
    """

    def __init__(
        self,
        me: NodeInfo,
        peers: Sequence[NodeAddress],
        *,
        draw: Callable[[], str],
        store: Callable[[ClusterEntry], None],
        is_duplicate: bool = False,
        store_refusal: Callable[[], None] = lambda: None,
        is_restoring: Callable[[], bool] = lambda: False,
    ) -> None:
        self._is_restoring = is_restoring
        self.me = me
        self.is_duplicate = is_duplicate
        self._store_refusal = store_refusal
        self.draw = draw
        self.entry: ClusterEntry | None = None
        self.roll_calls = 0
        self.why = "it has not asked its peers yet."
        """Why it still waits."""
        self._peers = peers
        self._store = store

    @property
    def waiting(self) -> str:
        """The sentence for clients and probes."""
        return f"{self.me.name} has an empty disk and waits: {self.why}"

    def status(self) -> BootstrapStatus:
        entry = self.entry
        if entry is None:
            return BootstrapStatus(
                "", versions.NEWEST, node_to_fields(self.me), [], list(self._peers)
            )
        initial_members = [node_to_fields(node) for node in entry.nodes if entry.is_initial_member]
        return BootstrapStatus(
            entry.cluster_id, entry.release, node_to_fields(entry.me), initial_members, []
        )

    def roll_call(self) -> BootstrapStatus:
        """Answer whoever is about to create or restore a cluster. Raises `ConfigError`."""
        if self._is_restoring():
            raise ConfigError(
                f"A backup is being restored into {self.me.name}. Wait for that, or run `aegis"
                " backup restore --waiting-node` there again if it was interrupted."
            )
        self.roll_calls += 1
        return self.status()

    def create_cluster(self, initial_members: Sequence[NodeInfo]) -> BootstrapStatus:
        """Create a cluster, unless this node has one. Raises `NotReady`."""
        if self.entry is None:
            if not initial_members or not self._is_me(initial_members[0]):
                raise NotReady(f"{self.me.name} is not the first of these initial members.")
            self.enter(
                ClusterEntry(
                    self.draw(), versions.NEWEST, initial_members[0], initial_members, True
                )
            )
        return self.status()

    def try_join(self, status: BootstrapStatus, roll_calls: int) -> bool:
        """Take a peer's cluster if this disk is among its initial members, and return whether it
        is.

        roll_calls: their number when the peer was asked.
        """
        initial_members = [node_from_fields(fields) for fields in status.initial_members]
        me = next(filter(self._is_me, initial_members), None)
        if me is not None and roll_calls == self.roll_calls:
            self.enter(ClusterEntry(status.cluster_id, status.release, me, initial_members, True))
        return me is not None

    def refuse_as_duplicate(self) -> None:
        """Keep this disk from ever replacing the node that has its name."""
        if not self.is_duplicate:
            self._store_refusal()
            self.is_duplicate = True

    def enter(self, entry: ClusterEntry) -> None:
        """Become a member, unless it is one. Nobody hears of that before it is durable."""
        if self.entry is None:
            self._store(entry)
            self.entry = entry

    def _is_me(self, node: NodeInfo) -> bool:
        """Disks that were cloned while they waited have one incarnation, but not one address."""
        me = self.me
        is_here = (node.host, node.base_port) == (me.host, me.base_port)
        return is_here and node.incarnation == me.incarnation
