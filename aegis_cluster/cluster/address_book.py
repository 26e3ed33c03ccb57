"""Where the nodes of a cluster are, as one of them remembers it between its starts.

The idea: the metadata has the addresses too, but a node needs some to get the metadata. So it keeps
those that worked last. Its configuration file only has seed addresses.

The rule it protects: a copy of a cluster that was given new addresses dials none of the old ones.
"""

from collections.abc import Iterable, Sequence

import msgspec

from aegis_cluster.config import NodeAddress
from aegis_cluster.ids import NodeId
from aegis_cluster.wire.descriptions import NodeInfo


class AddressBook(msgspec.Struct, frozen=True):
    """The addresses that a node remembers.

    name: that of the node that keeps it.
    listed: the addresses of other nodes that its file had.
    nodes: all that it has heard of, itself and removed ones too; None: the address is unknown.
    voters: those that should vote on the cluster view (the list of live nodes), if known.
    """

    name: str
    listed: tuple[NodeAddress, ...]
    nodes: dict[NodeId, NodeAddress | None]
    removed: tuple[NodeId, ...] = ()
    voters: tuple[NodeId, ...] = ()


def of_new_node(
    me: NodeId,
    name: str,
    address: NodeAddress,
    listed: Sequence[NodeAddress],
    nodes: Iterable[NodeInfo],
) -> AddressBook:
    """Return the first book of a node that joins a cluster with these nodes."""
    known: dict[NodeId, NodeAddress | None] = {
        info.node: NodeAddress(info.host, info.base_port) for info in nodes
    }
    return AddressBook(name, tuple(listed), known | {me: address})


def at_start(
    stored: AddressBook | None,
    *,
    me: NodeId,
    name: str,
    address: NodeAddress,
    peers: Sequence[NodeAddress],
    join: Sequence[NodeAddress],
) -> AddressBook:
    """Return the book with which a node starts.

    peers: node n is at position n - 1.
    join: addresses of any nodes.
    """
    listed = tuple(other for other in dict.fromkeys([*peers, *join]) if other != address)
    nodes: dict[NodeId, NodeAddress | None] = {
        NodeId(number): peer for number, peer in enumerate(peers, start=1)
    }
    stored = stored or AddressBook(name, listed, {})
    have_all_moved = (
        stored.nodes.get(me) != address
        and bool(listed)
        and {*stored.listed, *stored.nodes.values()}.isdisjoint(listed)
    )
    for node, known in stored.nodes.items():
        if known is None or have_all_moved:
            nodes.setdefault(node, None)
        else:
            nodes[node] = known
    return AddressBook(name, listed, nodes | {me: address}, stored.removed, stored.voters)
